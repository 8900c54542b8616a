package chains

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"

	"detcd.io/conformance/internal/process"
)

// The roles in which a server presents the chain.
const (
	roleDialing = "dialing a peer: allowed CN"
	roleTool    = "detcdctl vs. etcd's client"
	roleEtcdctl = "detcdctl vs. etcdctl"
)

// server presents a chain, and reports the first handshake that a client completes or aborts with an alert.
type server struct {
	net.Listener
	host     string
	verdicts chan verdict
}

func serve(one *chain) (*server, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	s := &server{listener, "127.0.0.1", make(chan verdict, 1)}
	if one.id%3 == 0 {
		s.host = "localhost"
	}
	config := one.config()
	config.NextProtos = []string{"h2", "http/1.1"}
	go func() {
		for done := false; ; {
			socket, err := listener.Accept()
			if err != nil {
				return
			}
			if !done {
				_ = socket.SetDeadline(time.Now().Add(timeout))
				err = tls.Server(socket, config).Handshake()
				// A client that disconnects without an alert has timed out, and will retry.
				if done = !errors.Is(err, io.EOF) && !errors.Is(err, syscall.ECONNRESET) && !errors.Is(err, syscall.EPIPE); done {
					s.verdicts <- verdict{refusal: err}
				}
			}
			socket.Close()
		}
	}()
	return s, nil
}

func (s *server) url() string {
	return fmt.Sprintf("https://%s:%d", s.host, s.Addr().(*net.TCPAddr).Port)
}

func (s *server) await(ctx context.Context) verdict {
	select {
	case v := <-s.verdicts:
		return v
	case <-ctx.Done():
		return verdict{failure: context.Cause(ctx)}
	}
}

// compareDialing bootstraps a member with one peer for each chain.
func (c *comparison) compareDialing(chains []*chain) error {
	m, err := c.prepare(chains, allowedNames)
	if err != nil {
		return err
	}
	var verdicts [2][]verdict
	for i, member := range m {
		if verdicts[i], err = c.dialAll(member, chains); err != nil {
			return err
		}
	}
	for i, one := range chains {
		c.record(roleDialing, one, verdicts[0][i], verdicts[1][i])
	}
	return nil
}

func (c *comparison) dialAll(member *process.Member, chains []*chain) (verdicts []verdict, err error) {
	var servers []*server
	for _, one := range chains {
		s, err := serve(one)
		if err != nil {
			return nil, err
		}
		defer s.Close()
		servers = append(servers, s)
		member.Place.Initial += fmt.Sprintf(",m%d=%s", one.id, s.url())
	}
	if err := member.Launch(); err != nil {
		return nil, err
	}
	defer member.Kill()
	ctx, cancel := context.WithTimeout(c.ctx, 2*timeout)
	defer cancel()
	for _, s := range servers {
		verdicts = append(verdicts, s.await(ctx))
	}
	return verdicts, nil
}

func (c *comparison) compareTools(one *chain) {
	trusted := filepath.Join(c.dir, fmt.Sprint(one.id, ".pem"))
	if err := os.WriteFile(trusted, one.trustedPEM(), 0o600); err != nil {
		c.check(err)
		return
	}
	detcdctl := c.runTool(filepath.Join(filepath.Dir(c.binaries.Detcd), "detcdctl"), one, trusted)
	c.record(roleTool, one, dialAsEtcdClient(one, trusted), detcdctl)
	if one.id%23 == 0 {
		c.record(roleEtcdctl, one, c.runTool(c.Etcdctl, one, trusted), detcdctl)
	}
}

func dialAsEtcdClient(one *chain, trusted string) verdict {
	config, err := transport.TLSInfo{TrustedCAFile: trusted}.ClientConfig()
	if err != nil {
		return verdict{refusal: err}
	}
	s, err := serve(one)
	if err != nil {
		return verdict{failure: err}
	}
	defer s.Close()
	config.ServerName = s.host
	conn, err := tls.Dial("tcp", s.Addr().String(), config)
	if err == nil {
		conn.Close()
	}
	return verdict{refusal: err}
}

func (c *comparison) runTool(program string, one *chain, trusted string) verdict {
	s, err := serve(one)
	if err != nil {
		return verdict{failure: err}
	}
	defer s.Close()
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	command := exec.CommandContext(ctx, program, "--cacert", trusted, "--endpoints", s.url(),
		"--dial-timeout", timeout.String(), "--command-timeout", timeout.String(), "get", "key")
	command.Env = process.CleanEnv()
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		output, _ := command.CombinedOutput()
		// A tool that cannot load the trusted certificates exits without connecting.
		if state := command.ProcessState; state != nil && state.Exited() && !one.isTrustable() {
			select {
			case s.verdicts <- verdict{refusal: errors.New(string(output))}:
			default:
			}
		}
	}()
	defer func() { cancel(); <-exited }()
	return s.await(ctx)
}
