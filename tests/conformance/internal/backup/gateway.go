package backup

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

const foreignKey = "<Contents><Key>drill//snapshot.db</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"

// gateway serves the S3 server over HTTPS with a private CA, and adds a foreign key to each listing.
//
// If immutable, it combines the providers' rules: a PUT needs a checksum, as with S3 Object Lock, and nothing is
// replaced or deleted, as with GCS Bucket Lock. Otherwise it rejects checksums, as some S3 servers do.
type gateway struct {
	*httptest.Server
	immutable bool

	mutex          sync.Mutex
	written        map[string]bool
	violation      error
	refusedDeletes int
	// outage starts with the next download of a snapshot, and lasts until outageEnd.
	outage    time.Duration
	outageEnd time.Time
}

// startGateway points this process's environment at a gateway to the current endpoint.
func startGateway(dir string, immutable bool) (*gateway, error) {
	target, err := url.Parse(os.Getenv("AWS_ENDPOINT_URL"))
	if err != nil {
		return nil, err
	}
	// Killed members leave broken connections.
	quiet := log.New(io.Discard, "", 0)
	proxy := &httputil.ReverseProxy{ErrorLog: quiet, ModifyResponse: addForeignKey, Rewrite: func(request *httputil.ProxyRequest) {
		request.SetURL(target)
		request.Out.Host = request.In.Host
	}}
	g := &gateway{immutable: immutable, written: map[string]bool{}}
	g.Server = httptest.NewUnstartedServer(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		if status, code := g.refusal(request); status != 0 {
			_, _ = io.Copy(io.Discard, request.Body)
			http.Error(response, "<Error><Code>"+code+"</Code></Error>", status)
			return
		}
		proxy.ServeHTTP(response, request)
	}))
	g.Config.ErrorLog = quiet
	bundle := filepath.Join(dir, "ca.pem")
	authority, err := g.startTLS()
	if err != nil {
		return nil, err
	}
	os.Setenv("AWS_ENDPOINT_URL", g.URL)
	os.Setenv("AWS_CA_BUNDLE", bundle)
	return g, os.WriteFile(bundle, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: authority}), 0o600)
}

// startTLS returns the CA's certificate.
func (g *gateway) startTLS() ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	ca := x509.Certificate{NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour)}
	leaf := ca
	ca.Subject.CommonName, ca.IsCA, ca.BasicConstraintsValid = "drill", true, true
	leaf.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 1)}
	certificate, err := x509.CreateCertificate(rand.Reader, &leaf, &ca, key.Public(), key)
	if err != nil {
		return nil, err
	}
	g.TLS = &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{certificate}, PrivateKey: key}}}
	g.StartTLS()
	return x509.CreateCertificate(rand.Reader, &ca, &ca, key.Public(), key)
}

func addForeignKey(response *http.Response) error {
	if !response.Request.URL.Query().Has("list-type") {
		return nil
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	response.Body = io.NopCloser(bytes.NewReader(bytes.Replace(body, []byte("<Contents>"), []byte(foreignKey+"<Contents>"), 1)))
	response.Header.Del("Content-Length")
	return err
}

// refusal returns the status and the code of an error response, or zero.
func (g *gateway) refusal(request *http.Request) (int, string) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	path, isPut := request.URL.Path, request.Method == http.MethodPut
	hasChecksum := request.Header.Get("X-Amz-Checksum-Sha256") != ""
	if g.outage > 0 && request.Method == http.MethodGet && strings.Contains(path, "/snapshots/") {
		g.outage, g.outageEnd = 0, time.Now().Add(g.outage)
	}
	switch {
	case time.Now().Before(g.outageEnd):
		return http.StatusServiceUnavailable, "SlowDown"
	case !g.immutable && isPut && hasChecksum:
		return http.StatusNotImplemented, "NotImplemented"
	case !g.immutable:
	case isPut && !hasChecksum:
		g.violation = fmt.Errorf("PUT %s had no checksum", path)
		return http.StatusBadRequest, "InvalidRequest"
	case isPut && g.written[path]:
		g.violation = fmt.Errorf("%s was written twice", path)
		return http.StatusForbidden, "RetentionPolicyNotMet"
	case isPut:
		g.written[path] = true
	case request.Method == http.MethodDelete || request.URL.Query().Has("delete"):
		g.refusedDeletes++
		return http.StatusForbidden, "RetentionPolicyNotMet"
	}
	return 0, ""
}

func (g *gateway) interruptNextRestore(outage time.Duration) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.outage = outage
}

func (g *gateway) check() error {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if g.outageEnd.IsZero() || g.immutable && g.refusedDeletes == 0 {
		return errors.New("no restore was interrupted, or no delete refused")
	}
	return g.violation
}
