package slow

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"detcd.io/conformance/internal/process"
)

const retransmitInterval = 200 * time.Millisecond

// Filter drops packets between Member and each of Peers. As in TCP, one blocks its connection.
type Filter struct {
	Member *process.Member
	Peers  []*process.Member
	// MinBytes is the size from which packets are dropped.
	MinBytes int
	// OnlyOutgoing spares the packets to Member.
	OnlyOutgoing bool
}

// Drop takes effect at once. It may be called once.
func (n *Network) Drop(filter Filter) { n.filter.Store(&filter) }

func (n *Network) dropper(conn net.Conn, target *process.Member, fromTarget bool) func(int) bool {
	var once sync.Once
	var matches bool
	return func(bytes int) bool {
		filter := n.filter.Load()
		if filter == nil || filter.OnlyOutgoing && fromTarget != (target == filter.Member) {
			return false
		}
		once.Do(func() {
			if target == filter.Member {
				matches = isDialedBy(conn, filter.Peers...)
			} else if slices.Contains(filter.Peers, target) {
				matches = isDialedBy(conn, filter.Member)
			}
		})
		return matches && filter.MinBytes <= bytes
	}
}

// isDialedBy looks for the other end of conn among the members' descriptors, because not every request names its sender.
func isDialedBy(conn net.Conn, members ...*process.Member) bool {
	port := func(address net.Addr) string { return fmt.Sprintf(":%04X", address.(*net.TCPAddr).Port) }
	local, remote := port(conn.RemoteAddr()), port(conn.LocalAddr())
	table, _ := os.ReadFile("/proc/net/tcp")
	socket := "none"
	for line := range strings.Lines(string(table)) {
		if fields := strings.Fields(line); strings.HasSuffix(fields[1], local) && strings.HasSuffix(fields[2], remote) {
			socket = "socket:[" + fields[9] + "]"
		}
	}
	return slices.ContainsFunc(members, func(member *process.Member) bool {
		paths, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", member.PID()))
		return slices.ContainsFunc(paths, func(path string) bool {
			link, _ := os.Readlink(path)
			return link == socket
		})
	})
}
