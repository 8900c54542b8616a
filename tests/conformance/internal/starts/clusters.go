package starts

import (
	"fmt"
	"net"
	"strings"
	"sync/atomic"

	"detcd.io/conformance/internal/process"
)

// invalidClusters have --initial-cluster values that can be rejected without contacting a peer. OWN is the member's own
// URL; A and B are peers that accept connections but never respond.
var invalidClusters = []attempt{
	{name: "its own URL under another name", cluster: "other=OWN,a=A,b=B"},
	{name: "its own URL under another name, and its name with another URL", cluster: process.MemberName + "=http://127.0.0.1:9,other=OWN,a=A,b=B"},
	{name: "its own URL under two names", cluster: process.MemberName + "=OWN,other=OWN,a=A,b=B"},
	{name: "a URL under two names", cluster: process.MemberName + "=OWN,a=A,b=A"},
	{name: "its own URL under another name in an existing cluster", cluster: "other=OWN,a=A,b=B", flags: []string{"--initial-cluster-state=existing"}},
	{name: "its own URL with another host", cluster: process.MemberName + "=" + strings.Replace(process.PeerURL, "127.0.0.1", "localhost", 1)},
	{name: "its own URL with another host that is not its own", cluster: process.MemberName + "=" + strings.Replace(process.PeerURL, "127.0.0.1", "127.0.0.2", 1) + ",a=A,b=B"},
}

// silentPeer accepts connections but never responds.
type silentPeer struct {
	listener net.Listener
	accepted atomic.Int32
}

func newSilentPeer() (*silentPeer, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	s := &silentPeer{listener: listener}
	go func() {
		var open []net.Conn // kept open, so that the caller blocks
		for {
			connection, err := listener.Accept()
			if err != nil {
				break
			}
			s.accepted.Add(1)
			open = append(open, connection)
		}
		for _, connection := range open {
			_ = connection.Close()
		}
	}()
	return s, nil
}

func (s *silentPeer) url() string { return "http://" + s.listener.Addr().String() }

// inCluster starts the member with a.cluster, and adds to the outcome whether it contacted a peer.
func (a attempt) inCluster(m *process.Member) (string, error) {
	first, err := newSilentPeer()
	if err != nil {
		return "", err
	}
	defer first.listener.Close()
	second, err := newSilentPeer()
	if err != nil {
		return "", err
	}
	defer second.listener.Close()
	list := strings.NewReplacer("OWN", process.PeerURL, "A", first.url(), "B", second.url()).Replace(a.cluster)
	m.Flags = append([]string{"--initial-cluster=" + list}, a.flags...)
	status, err := m.Attempt()
	return fmt.Sprintf("%s, peers contacted: %v", normalizeExit(status), first.accepted.Load()+second.accepted.Load() > 0), err
}
