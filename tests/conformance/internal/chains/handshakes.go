package chains

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"time"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/pair"
)

// TimeHandshakes reports how long a Go client's TLS 1.3 handshake takes with each server, alternating between them.
// All certificates are ECDSA P-256, and the client presents one.
func TimeHandshakes(ctx context.Context, binaries pair.Binaries, root string, out io.Writer) error {
	const rounds = 1000
	authority, err := certificates.New(filepath.Join(root, "authority"))
	if err != nil {
		return err
	}
	config, err := authority.Client("anna")
	if err != nil {
		return err
	}
	config.ServerName, config.NextProtos = "localhost", []string{"h2"}
	m, err := (&comparison{ctx: ctx, binaries: binaries, dir: root, authority: authority}).start(nil)
	defer m.kill()
	if err != nil {
		return err
	}
	var times [2][]time.Duration
	var states [2]tls.ConnectionState
	for range rounds {
		for i, member := range m {
			socket, err := net.Dial("tcp", member.Addr())
			if err != nil {
				return err
			}
			conn, start := tls.Client(socket, config), time.Now()
			if err := conn.HandshakeContext(ctx); err != nil {
				return err
			}
			times[i], states[i] = append(times[i], time.Since(start)), conn.ConnectionState()
			conn.Close()
			// Lets the server finish, so that it does not compete with the next handshake.
			time.Sleep(2 * time.Millisecond)
		}
	}
	for i, member := range m {
		slices.Sort(times[i])
		fmt.Fprintf(out, "%-5s median %v, p10 %v, p90 %v, group %v, HelloRetryRequest %t\n", member.Name,
			times[i][rounds/2].Round(time.Microsecond), times[i][rounds/10].Round(time.Microsecond),
			times[i][rounds*9/10].Round(time.Microsecond), states[i].CurveID, states[i].HelloRetryRequest)
	}
	return nil
}
