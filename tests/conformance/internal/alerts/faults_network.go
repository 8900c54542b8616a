// Faults of connections: slow ones, and their certificates.

package alerts

import (
	"context"
	"io"
	"net"
	"os"
	"slices"
	"time"

	"detcd.io/conformance/internal/process"
)

const latency = 300 * time.Millisecond

// slowNetwork moves the subject's neighbour behind a relay that takes its time.
func slowNetwork(ctx context.Context, s *stage) error {
	far := s.Members[1]
	behind, err := process.Ports(1)
	if err != nil {
		return err
	}
	far.Kill()
	listener, err := net.Listen("tcp", far.PeerAddr())
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { listener.Close() })
	go func() {
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			go relay(caller, behind[0])
		}
	}()
	far.Flags = slices.Concat(far.Flags, []string{"--listen-peer-urls", "https://" + behind[0]})
	return far.Restart()
}

func relay(caller net.Conn, to string) {
	defer caller.Close()
	called, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	go func() {
		defer called.Close()
		_, _ = io.Copy(called, caller)
	}()
	_, _ = io.Copy(late{caller}, called)
}

type late struct{ to io.Writer }

func (l late) Write(data []byte) (int, error) {
	time.Sleep(latency)
	return l.to.Write(data)
}

func shortCertificate(_ context.Context, s *stage) error { return s.authority.Renew(13 * day) }

// damageKey first gives the subject a copy of its own, since Prometheus reads the usual file, too.
func damageKey(_ context.Context, s *stage) error {
	_, _, usual := s.authority.Files()
	key, err := os.ReadFile(usual)
	if err != nil {
		return err
	}
	own := usual + ".own"
	if err := os.WriteFile(own, key, 0o600); err != nil {
		return err
	}
	s.subject.Kill()
	s.subject.Words = func(_ *process.Member, words []string) ([]string, error) {
		return append(words, "--key-file", own), nil
	}
	if err := s.subject.Restart(); err != nil {
		return err
	}
	return os.WriteFile(own, key[:len(key)/2], 0o600)
}
