package chains

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"detcd.io/conformance/internal/process"
)

// The roles in which a member verifies the chain of an incoming connection.
const (
	roleClient     = "client"
	roleUser       = "client: user name"
	roleClientHost = "client: allowed hostname, CRL"
	rolePeer       = "peer: allowed CN, address"
	rolePeerHost   = "peer: allowed hostname, CRL"
	roleStart      = "start with a malformed trusted CA"
)

const (
	timeout      = 30 * time.Second
	allowedNames = "--peer-cert-allowed-cn=anna,jürgen"
	allowedHosts = "localhost,etcd-0.etcd,a.b.example.com,10.0.0.1,::1"
)

// members is an etcd and a detcd.
type members [2]*process.Member

func (m members) kill() {
	for _, member := range m {
		if member != nil {
			member.Kill()
		}
	}
}

// prepare sets up members that trust the chains' roots on both ports.
func (c *comparison) prepare(chains []*chain, flags ...string) (m members, err error) {
	dir, err := os.MkdirTemp(c.dir, "members-")
	if err != nil {
		return m, err
	}
	caFile, _, _ := c.authority.Files()
	trusted, err := os.ReadFile(caFile)
	if err != nil {
		return m, err
	}
	for _, one := range chains {
		trusted = append(trusted, one.trustedPEM()...)
	}
	path := filepath.Join(dir, "trusted.pem")
	if err := os.WriteFile(path, trusted, 0o600); err != nil {
		return m, err
	}
	peers, err := process.Ports(2)
	if err != nil {
		return m, err
	}
	for i, name := range []string{"etcd", "detcd"} {
		m[i] = process.New(name, []string{c.binaries.Etcd, c.binaries.Detcd}[i], filepath.Join(dir, name))
		m[i].Authority = c.authority
		m[i].Place = &process.Place{Name: "a", Peer: peers[i], Initial: "a=https://" + peers[i], State: "new"}
		m[i].Words = func(_ *process.Member, defaults []string) ([]string, error) {
			common := []string{"--trusted-ca-file", path, "--peer-trusted-ca-file", path, "--log-level=error", "--unsafe-no-fsync"}
			return slices.Concat(defaults, common, flags), nil
		}
	}
	return m, nil
}

func (c *comparison) start(chains []*chain, flags ...string) (members, error) {
	m, err := c.prepare(chains, flags...)
	if err != nil {
		return m, err
	}
	return m, errors.Join(m[0].Start(), m[1].Start())
}

// compareNames covers the client port, user names, and the peer port with its checks of common name and address.
func (c *comparison) compareNames(chains []*chain) error {
	m, err := c.start(chains, allowedNames)
	defer m.kill()
	if err != nil {
		return err
	}
	named := filter(chains, func(one *chain) bool { return one.leaf != nil && one.varies("string encodings", "damage") })
	for _, member := range m {
		if err := c.enableAuth(member, named); err != nil {
			return fmt.Errorf("%s: enable authentication: %w", member.Name, err)
		}
	}
	each(chains, func(one *chain) {
		etcd, detcd := c.present(one, m[0].Addr()), c.present(one, m[1].Addr())
		c.record(roleClient, one, etcd, detcd)
		if etcd == (verdict{}) && slices.Contains(named, one) {
			c.record(roleUser, one, c.isUser(one, m[0]), c.isUser(one, m[1]))
		}
		if !needsDNS(one) {
			c.record(rolePeer, one, c.present(one, m[0].PeerAddr()), c.present(one, m[1].PeerAddr()))
		}
	})
	return nil
}

// needsDNS reports whether the peer address check would query a name server.
func needsDNS(one *chain) bool {
	return one.leaf != nil && one.leaf.VerifyHostname("127.0.0.1") != nil &&
		slices.ContainsFunc(one.leaf.DNSNames, func(name string) bool { return name != "localhost" })
}

// compareHosts covers allowed hostnames and revocation lists on both ports.
func (c *comparison) compareHosts(chains []*chain) error {
	chains = filter(chains, func(one *chain) bool { return needsDNS(one) || one.varies("name forms", "serial", "version") })
	issuer := &x509.Certificate{KeyUsage: x509.KeyUsageCRLSign, SubjectKeyId: []byte{1}}
	entry := x509.RevocationListEntry{SerialNumber: new(big.Int).SetBytes(revokedSerial), RevocationTime: time.Now()}
	list := &x509.RevocationList{Number: big.NewInt(1), RevokedCertificateEntries: []x509.RevocationListEntry{entry}}
	crl := filepath.Join(c.dir, "revoked.crl")
	if err := os.WriteFile(crl, must(x509.CreateRevocationList(rand.Reader, list, issuer, keys["P-256/other"]())), 0o600); err != nil {
		return err
	}
	m, err := c.start(chains, "--client-cert-allowed-hostname="+allowedHosts, "--peer-cert-allowed-hostname="+allowedHosts,
		"--client-crl-file="+crl, "--peer-crl-file="+crl, "--peer-skip-client-san-verification")
	defer m.kill()
	if err != nil {
		return err
	}
	each(chains, func(one *chain) {
		c.record(roleClientHost, one, c.present(one, m[0].Addr()), c.present(one, m[1].Addr()))
		c.record(rolePeerHost, one, c.present(one, m[0].PeerAddr()), c.present(one, m[1].PeerAddr()))
	})
	return nil
}

// compareStart covers a chain whose trusted certificates Go cannot parse.
func (c *comparison) compareStart(one *chain) {
	m, err := c.prepare([]*chain{one})
	if err != nil {
		c.check(err)
		return
	}
	defer m.kill()
	var verdicts [2]verdict
	for i, member := range m {
		var outcome string
		if outcome, verdicts[i].failure = member.Attempt(); outcome != process.Serves {
			verdicts[i].refusal = errors.New(outcome)
		}
	}
	c.record(roleStart, one, verdicts[0], verdicts[1])
}

// present connects with the chain as a client certificate.
func (c *comparison) present(one *chain, address string) verdict {
	for range 5 {
		// On a busy machine a refusal may only be the peer port's read timeout of 5 s.
		start := time.Now()
		if v := c.presentOnce(one, address); v.refusal == nil || time.Since(start) < 4*time.Second {
			return v
		}
	}
	return verdict{failure: errors.New("every attempt was refused, but may have timed out")}
}

// presentOnce sends a request, because in TLS 1.3 only a response shows that the chain was accepted.
func (c *comparison) presentOnce(one *chain, address string) verdict {
	socket, err := (&net.Dialer{}).DialContext(c.ctx, "tcp", address)
	if err != nil {
		return verdict{failure: err}
	}
	defer socket.Close()
	_ = socket.SetDeadline(time.Now().Add(timeout))
	conn := tls.Client(socket, one.config())
	if _, err = io.WriteString(conn, "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n"); err == nil {
		_, err = http.ReadResponse(bufio.NewReader(conn), nil)
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return verdict{failure: err}
	}
	if state := conn.ConnectionState(); err == nil && state.Version == tls.VersionTLS13 {
		if state.CurveID != tls.X25519MLKEM768 || state.HelloRetryRequest {
			return verdict{failure: fmt.Errorf("negotiated %v, HelloRetryRequest %t", state.CurveID, state.HelloRetryRequest)}
		}
	}
	return verdict{refusal: err}
}

func (c *comparison) withAuth(member *process.Member, config *tls.Config, call func(context.Context, pb.AuthClient) error) error {
	conn, err := grpc.NewClient("passthrough:///"+member.Addr(), grpc.WithTransportCredentials(credentials.NewTLS(config)), grpc.WithNoProxy())
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	return call(ctx, pb.NewAuthClient(conn))
}

// enableAuth adds a user for each common name that Go reads.
func (c *comparison) enableAuth(member *process.Member, chains []*chain) error {
	config, err := c.authority.Client("root")
	if err != nil {
		return err
	}
	names := map[string]bool{"root": true}
	for _, one := range chains {
		names[one.leaf.Subject.CommonName] = true
	}
	delete(names, "")
	return c.withAuth(member, config, func(ctx context.Context, auth pb.AuthClient) error {
		for name := range names {
			if _, err := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Options: &authpb.UserAddOptions{NoPassword: true}}); err != nil {
				return err
			}
		}
		if _, err := auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}); err != nil {
			return err
		}
		_, err := auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
		return err
	})
}

// isUser checks that the member reads the same common name as Go: an ordinary user may look up only itself.
func (c *comparison) isUser(one *chain, member *process.Member) verdict {
	return verdict{refusal: c.withAuth(member, one.config(), func(ctx context.Context, auth pb.AuthClient) error {
		_, err := auth.UserGet(ctx, &pb.AuthUserGetRequest{Name: one.leaf.Subject.CommonName})
		return err
	})}
}
