package chains

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"

	"detcd.io/conformance/internal/process"
)

// The roles that vary something other than the chain.
const (
	roleFiles = "key files and CA bundles"
	roleHello = "handshake parameters"
)

// recordSetup requires equal verdicts, or with an exception, different ones.
func (c *comparison) recordSetup(role, name, exception string, etcd, detcd error) {
	if isSame := (etcd == nil) == (detcd == nil); isSame != (exception == "") {
		c.check(fmt.Errorf("%s: %s\netcd: %v\ndetcd: %v\nexpected difference: %q", role, name, etcd, detcd, exception))
	} else if isSame {
		c.record(role, nil, verdict{refusal: etcd}, verdict{refusal: detcd})
	}
}

// compareFiles has detcdctl and etcd's client configuration complete a mutual handshake with each set of files. In both
// projects, members load their files with the same code.
func (c *comparison) compareFiles() error {
	caFile, certFile, keyFile := c.authority.Files()
	server := &tls.Config{Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(certFile, keyFile))}, ClientAuth: tls.RequireAnyClientCert}
	info := transport.TLSInfo{CertFile: filepath.Join(c.dir, "own.pem"), KeyFile: filepath.Join(c.dir, "own.key"), TrustedCAFile: filepath.Join(c.dir, "bundle.pem")}
	for _, set := range fileSets(string(must(os.ReadFile(caFile)))) {
		for path, text := range map[string]string{info.CertFile: set.certificate, info.KeyFile: set.key, info.TrustedCAFile: set.bundle} {
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				return err
			}
		}
		etcd := c.acceptOne(server, func(ctx context.Context, address string) error {
			config, err := info.ClientConfig()
			if err != nil {
				return err
			}
			conn, err := tls.Dial("tcp", address, config)
			if err != nil {
				return err
			}
			<-ctx.Done()
			return conn.Close()
		})
		detcd := c.acceptOne(server, func(ctx context.Context, address string) error {
			command := exec.CommandContext(ctx, filepath.Join(filepath.Dir(c.binaries.Detcd), "detcdctl"), "get", "key",
				"--endpoints", "https://"+address, "--cert", info.CertFile, "--key", info.KeyFile, "--cacert", info.TrustedCAFile,
				"--dial-timeout", timeout.String(), "--command-timeout", timeout.String())
			command.Env = process.CleanEnv()
			output, _ := command.CombinedOutput()
			return errors.New(string(output))
		})
		c.recordSetup(roleFiles, set.name, set.exception, etcd, detcd)
	}
	return nil
}

// acceptOne returns the result of the client's first handshake, or the client's error if it never connects.
func (c *comparison) acceptOne(config *tls.Config, client func(ctx context.Context, address string) error) error {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	exited := make(chan error, 1)
	go func() {
		exited <- client(ctx, listener.Addr().String())
		listener.Close()
	}()
	socket, err := listener.Accept()
	if err != nil {
		return <-exited
	}
	defer func() { cancel(); socket.Close(); <-exited }()
	return tls.Server(socket, config).HandshakeContext(ctx)
}

type hello struct {
	name      string
	change    func(*tls.Config)
	exception string
}

func hellos() []hello {
	groups := func(ids ...tls.CurveID) func(*tls.Config) { return func(c *tls.Config) { c.CurvePreferences = ids } }
	protocols := func(names ...string) func(*tls.Config) { return func(c *tls.Config) { c.NextProtos = names } }
	all := []hello{
		{"TLS 1.3", func(*tls.Config) {}, ""},
		{"TLS 1.1", func(c *tls.Config) { c.MinVersion, c.MaxVersion = tls.VersionTLS10, tls.VersionTLS11 }, ""},
		{"no certificate", func(c *tls.Config) { c.Certificates = nil }, ""},
		{"X25519", groups(tls.X25519), ""},
		{"P-256", groups(tls.CurveP256), ""},
		{"P-384", groups(tls.CurveP384), ""},
		{"P-521", groups(tls.CurveP521), "tls-key-exchange"},
		{"HelloRetryRequest", groups(tls.SecP384r1MLKEM1024, tls.X25519), ""},
		{"ALPN http/1.1", protocols("other", "http/1.1"), ""},
		{"ALPN unknown", protocols("other"), ""},
	}
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		all = append(all, hello{"wrong key, " + tls.VersionName(version), func(c *tls.Config) {
			c.MaxVersion = version
			c.Certificates = []tls.Certificate{{Certificate: c.Certificates[0].Certificate, PrivateKey: keys["P-256/other"]()}}
		}, ""})
	}
	for _, suite := range tls.CipherSuites() {
		if strings.Contains(suite.Name, "ECDSA") {
			one := hello{suite.Name, func(c *tls.Config) { c.MaxVersion, c.CipherSuites = tls.VersionTLS12, []uint16{suite.ID} }, ""}
			if strings.Contains(suite.Name, "CBC") {
				one.exception = "tls-ciphers"
			}
			all = append(all, one)
		}
	}
	return all
}

// compareHellos combines handshake parameters with server names, on both ports. The longest name spans two records.
func (c *comparison) compareHellos() error {
	m, err := c.start(nil)
	defer m.kill()
	if err != nil {
		return err
	}
	for _, name := range []string{"", "localhost", "localhost:2379", "[::1]:2379", "a:1,b:2", "-a..\xfc", strings.Repeat("a", 17_000)} {
		for _, one := range hellos() {
			config := must(c.authority.Client("anna"))
			config.ServerName, config.InsecureSkipVerify = name, true
			one.change(config)
			for port, address := range map[string]func(*process.Member) string{"client": (*process.Member).Addr, "peer": (*process.Member).PeerAddr} {
				label := fmt.Sprintf("%s port, %s, server name %.20q", port, one.name, name)
				exception := one.exception
				if port == "peer" && one.name == "ALPN unknown" {
					exception = "tls-peer-alpn"
				}
				c.recordSetup(roleHello, label, exception, request(address(m[0]), config), request(address(m[1]), config))
			}
		}
	}
	return nil
}

func request(address string, config *tls.Config) error {
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: timeout}, "tcp", address, config)
	if err != nil {
		return err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(timeout))
	if _, err = io.WriteString(conn, "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"); err == nil {
		_, err = http.ReadResponse(bufio.NewReader(conn), nil)
	}
	return err
}
