// Package certificates generates a test CA, server and client certificates, and JWT signing keys.
package certificates

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"
)

// defaultLifetime outlasts any test run. Certificates are also backdated, to allow for clock skew.
const defaultLifetime = 24 * time.Hour

// Authority is the certificate authority (CA) of one test run.
type Authority struct {
	dir         string
	key         *ecdsa.PrivateKey
	certificate *x509.Certificate
	addresses   []net.IP

	mu       sync.Mutex
	serial   int64
	lifetime time.Duration
	clients  map[string]*tls.Config
}

// New creates a CA and a server certificate for localhost in dir.
func New(dir string) (*Authority, error) { return NewLasting(dir, defaultLifetime) }

// NewLasting is like New, but the certificates expire after lifetime, and also cover the addresses.
func NewLasting(dir string, lifetime time.Duration, addresses ...net.IP) (*Authority, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	a := &Authority{dir: dir, key: key, addresses: addresses, lifetime: lifetime, clients: map[string]*tls.Config{}}
	template := a.template("the conformance tests")
	template.IsCA, template.BasicConstraintsValid, template.KeyUsage = true, true, x509.KeyUsageCertSign
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	if a.certificate, err = x509.ParseCertificate(der); err != nil {
		return nil, err
	}
	if err := a.write("authority.pem", "CERTIFICATE", der); err != nil {
		return nil, err
	}
	return a, a.Renew(lifetime)
}

// Renew replaces the server key and certificate. This and all later certificates expire after lifetime.
func (a *Authority) Renew(lifetime time.Duration) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.lifetime = lifetime
	server, serverKey, err := a.issue("")
	if err != nil {
		return err
	}
	private, err := x509.MarshalPKCS8PrivateKey(serverKey)
	if err != nil {
		return err
	}
	if err := a.write("server.pem", "CERTIFICATE", server); err != nil {
		return err
	}
	return a.write("server.key", "PRIVATE KEY", private)
}

// Files returns the paths of the CA certificate, the server certificate and its key. The server certificate is also
// valid for client authentication.
func (a *Authority) Files() (authority, certificate, key string) {
	return a.path("authority.pem"), a.path("server.pem"), a.path("server.key")
}

// Flags returns the server flags for client TLS with client certificate authentication.
func (a *Authority) Flags() []string {
	return []string{
		"--cert-file", a.path("server.pem"), "--key-file", a.path("server.key"),
		"--trusted-ca-file", a.path("authority.pem"), "--client-cert-auth",
	}
}

// PeerFlags returns the equivalent of Flags for peer TLS.
func (a *Authority) PeerFlags() []string {
	return []string{
		"--peer-cert-file", a.path("server.pem"), "--peer-key-file", a.path("server.key"),
		"--peer-trusted-ca-file", a.path("authority.pem"), "--peer-client-cert-auth",
	}
}

// Client returns a client TLS configuration whose certificate has the given common name, which may be empty.
func (a *Authority) Client(name string) (*tls.Config, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if cached := a.clients[name]; cached != nil {
		return cached.Clone(), nil
	}
	der, key, err := a.issue(name)
	if err != nil {
		return nil, err
	}
	trusted := x509.NewCertPool()
	trusted.AddCert(a.certificate)
	config := &tls.Config{
		MinVersion: tls.VersionTLS12, RootCAs: trusted,
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
	}
	a.clients[name] = config
	return config.Clone(), nil
}

// issue generates a key and a certificate for a common name, valid for clients and for servers on localhost.
func (a *Authority) issue(name string) ([]byte, *ecdsa.PrivateKey, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	template := a.template(name)
	template.KeyUsage = x509.KeyUsageDigitalSignature
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	template.IPAddresses, template.DNSNames = append([]net.IP{net.IPv4(127, 0, 0, 1)}, a.addresses...), []string{"localhost"}
	der, err := x509.CreateCertificate(rand.Reader, template, a.certificate, key.Public(), a.key)
	return der, key, err
}

func (a *Authority) template(name string) *x509.Certificate {
	a.serial++
	return &x509.Certificate{
		SerialNumber: big.NewInt(a.serial),
		Subject:      pkix.Name{CommonName: name, Organization: []string{"detcd"}},
		NotBefore:    time.Now().Add(-time.Hour), NotAfter: time.Now().Add(a.lifetime),
	}
}

func (a *Authority) path(name string) string { return filepath.Join(a.dir, name) }

func (a *Authority) write(name, kind string, der []byte) error {
	return write(a.path(name), kind, der)
}

func write(path, kind string, der []byte) error {
	return os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
}

// TokenKeys writes a JWT signing key pair to dir and returns the paths.
func TokenKeys(dir string) (public, private string, err error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return "", "", err
	}
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return "", "", err
	}
	privateDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return "", "", err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", "", err
	}
	public, private = filepath.Join(dir, "tokens.pub"), filepath.Join(dir, "tokens.key")
	if err := write(public, "PUBLIC KEY", der); err != nil {
		return "", "", err
	}
	return public, private, write(private, "PRIVATE KEY", privateDER)
}
