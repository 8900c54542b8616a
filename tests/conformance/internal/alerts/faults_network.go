// Connection faults: latency and TLS certificates.

package alerts

import (
	"context"
	"io"
	"net"
	"os"
	"slices"
	"time"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

const latency = 300 * time.Millisecond

// slowNetwork puts one of the target's peers behind a relay that adds latency.
func slowNetwork(ctx context.Context, s *testEnv) error {
	if err := moveBehindRelay(ctx, s.Members[1], relay); err != nil {
		return err
	}
	return s.Members[1].Restart()
}

// moveBehindRelay kills a member and gives it a new peer port. Each connection to the old port goes to relay.
func moveBehindRelay(ctx context.Context, peer *ensemble.Member, relay func(downstream net.Conn, to string)) error {
	backend, err := process.Ports(1)
	if err != nil {
		return err
	}
	peer.Kill()
	listener, err := net.Listen("tcp", peer.PeerAddr())
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { listener.Close() })
	go func() {
		for {
			downstream, err := listener.Accept()
			if err != nil {
				return
			}
			go relay(downstream, backend[0])
		}
	}()
	peer.Flags = slices.Concat(peer.Flags, []string{"--listen-peer-urls", "https://" + backend[0]})
	return nil
}

func relay(downstream net.Conn, to string) {
	defer downstream.Close()
	upstream, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	go func() {
		defer upstream.Close()
		_, _ = io.Copy(upstream, downstream)
	}()
	_, _ = io.Copy(delayedWriter{downstream}, upstream)
}

type delayedWriter struct{ to io.Writer }

func (w delayedWriter) Write(data []byte) (int, error) {
	time.Sleep(latency)
	return w.to.Write(data)
}

func expiringCertificate(_ context.Context, s *testEnv) error { return s.authority.Renew(13 * day) }

// truncateKey corrupts the target's private key. It works on a copy, since Prometheus reads the shared key file too.
func truncateKey(_ context.Context, s *testEnv) error {
	_, _, shared := s.authority.Files()
	key, err := os.ReadFile(shared)
	if err != nil {
		return err
	}
	private := shared + ".own"
	if err := os.WriteFile(private, key, 0o600); err != nil {
		return err
	}
	s.target.Kill()
	s.target.Words = func(_ *process.Member, args []string) ([]string, error) {
		return append(args, "--key-file", private), nil
	}
	if err := s.target.Restart(); err != nil {
		return err
	}
	return os.WriteFile(private, key[:len(key)/2], 0o600)
}
