package starts

import (
	"context"
	"fmt"
	"net"
	"strings"
	"time"

	"detcd.io/conformance/internal/process"
)

// addresses are attempts with different hosts in the client and peer listen URLs.
var addresses = []attempt{
	listening("0.0.0.0"), listening("[::]"), listening("localhost"), listening("127.0.0.1"), listening(""), listening("vm.invalid"),
}

func listening(host string) attempt {
	return attempt{
		name: fmt.Sprintf("listening on %q", host),
		args: func(_ *process.Member, defaults []string) ([]string, error) {
			out := make([]string, len(defaults))
			for i, arg := range defaults {
				if i > 0 && strings.HasPrefix(defaults[i-1], "--listen-") {
					arg = strings.Replace(arg, "127.0.0.1", host, 1)
				}
				out[i] = arg
			}
			return out, nil
		},
		describe: reachability,
	}
}

// reachability reports whether the member's ports accept IPv4 and IPv6 connections.
func reachability(ctx context.Context, m *process.Member) (string, error) {
	var out strings.Builder
	dialer := net.Dialer{Timeout: 5 * time.Second}
	for _, address := range []string{m.Addr(), m.PeerAddr()} {
		_, port, err := net.SplitHostPort(address)
		if err != nil {
			return "", err
		}
		for _, host := range []string{"127.0.0.1", "::1"} {
			connection, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(host, port))
			fmt.Fprintf(&out, ", %s: %v", host, err == nil)
			if err == nil {
				_ = connection.Close()
			}
		}
	}
	return out.String(), nil
}
