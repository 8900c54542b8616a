package slow

import (
	"bytes"
	"net"
	"sync/atomic"
	"time"

	"detcd.io/conformance/internal/process"
)

// Network relays peer connections with a delay. A relay accepts connections while its member is down, so peers see no
// refusal.
type Network struct {
	oneWay    atomic.Int64
	listeners []net.Listener
	filter    atomic.Pointer[Filter]
}

// SetRoundTrip takes effect at once.
func (n *Network) SetRoundTrip(delay time.Duration) { n.oneWay.Store(int64(delay / 2)) }

// Add puts a relay on a member's advertised peer address, and makes the member listen behind it.
func (n *Network) Add(member *process.Member) error {
	behind, err := process.Ports(1)
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", member.Place.Peer)
	if err != nil {
		return err
	}
	n.listeners = append(n.listeners, listener)
	member.Words = func(_ *process.Member, args []string) ([]string, error) {
		return append(args, "--listen-peer-urls", "http://"+behind[0]), nil
	}
	go func() {
		for {
			peer, err := listener.Accept()
			if err != nil {
				return
			}
			go n.relay(peer, member, behind[0])
		}
	}()
	return nil
}

// Close stops accepting connections.
func (n *Network) Close() {
	n.filter.Store(nil)
	for _, listener := range n.listeners {
		listener.Close()
	}
}

func (n *Network) relay(peer net.Conn, target *process.Member, address string) {
	time.Sleep(2 * time.Duration(n.oneWay.Load())) // the TCP handshake
	member, err := net.Dial("tcp", address)
	if err != nil {
		peer.Close()
		return
	}
	go n.copy(peer, member, n.dropper(peer, target, true))
	n.copy(member, peer, n.dropper(peer, target, false))
}

func (n *Network) copy(to, from net.Conn, drops func(bytes int) bool) {
	type packet struct {
		data []byte
		due  time.Time
	}
	packets := make(chan packet, 1024)
	defer close(packets)
	go func() {
		defer to.Close()
		for packet := range packets {
			time.Sleep(time.Until(packet.due))
			for drops(len(packet.data)) {
				time.Sleep(retransmitInterval)
			}
			_, _ = to.Write(packet.data) // the opposite direction sees a failure too, and closes from
		}
	}()
	buffer := make([]byte, 32<<10)
	for {
		count, err := from.Read(buffer)
		packets <- packet{bytes.Clone(buffer[:count]), time.Now().Add(time.Duration(n.oneWay.Load()))}
		if err != nil {
			return
		}
	}
}
