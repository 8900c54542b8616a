package machine

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// Large packets keep the cost of routing low.
	mtu = 32_000
	// A link drops packets beyond this many in flight.
	linkPackets = 1024
	// A link with limited bandwidth drops a packet that would wait for longer than this.
	queueingMax = 100 * time.Millisecond
)

// Rule impairs the packets from some hosts to others.
type Rule struct {
	From, To []int
	BothWays bool
	Delay    time.Duration
	// Loss is the share of dropped packets, among those of at least MinBytes.
	Loss     float64
	MinBytes int
	// BytesPerSecond limits each direction between two hosts, unless it is zero.
	BytesPerSecond int
}

func (r *Rule) matches(from, to int) bool {
	return slices.Contains(r.From, from) && slices.Contains(r.To, to) ||
		r.BothWays && slices.Contains(r.From, to) && slices.Contains(r.To, from)
}

// Network routes IP packets between the TUN devices of network namespaces. Unlike netem and netfilter, this needs no
// optional kernel module. Host 0 is this process.
type Network struct {
	dir     string
	devices []*os.File

	mutex sync.RWMutex
	rules []*Rule
}

// Address is the IP address of a host.
func Address(host int) net.IP { return net.IPv4(10, 77, 0, byte(host+1)) }

// NewNetwork creates the hosts. Call Isolate first.
func NewNetwork(dir string, hosts int) (*Network, error) {
	n := &Network{dir: dir}
	for host := range hosts {
		if err := n.addHost(host); err != nil {
			n.Close()
			return nil, err
		}
	}
	for host := range hosts {
		go n.route(host)
	}
	return n, nil
}

func (n *Network) namespace(host int) string { return filepath.Join(n.dir, fmt.Sprint("netns-", host)) }

// Wrapper is the command that executes its arguments on a host.
func (n *Network) Wrapper(host int) []string {
	if host == 0 {
		return nil
	}
	return []string{"nsenter", "--net=" + n.namespace(host)}
}

func (n *Network) addHost(host int) error {
	name := fmt.Sprint("host", host)
	request, err := unix.NewIfreq(name)
	if err != nil {
		return err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("open /dev/net/tun: %w; run as root, or as a user who may read and write it", err)
	}
	err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
	n.devices = append(n.devices, os.NewFile(uintptr(fd), name))
	if path := n.namespace(host); host > 0 {
		err = errors.Join(err, os.WriteFile(path, nil, 0o600), run("unshare", "--net="+path, "true"),
			run("ip", "link", "set", name, "netns", path))
	}
	ip := func(args ...string) error { return run(slices.Concat(n.Wrapper(host), []string{"ip"}, args)...) }
	return errors.Join(err, ip("link", "set", "lo", "up"), ip("address", "add", Address(host).String()+"/24", "dev", name),
		ip("link", "set", name, "mtu", fmt.Sprint(mtu), "up"))
}

// Close removes the hosts.
func (n *Network) Close() {
	for host, device := range n.devices {
		_ = errors.Join(device.Close(), unix.Unmount(n.namespace(host), unix.MNT_DETACH), os.Remove(n.namespace(host)))
	}
}

// Impair applies a rule in addition to the others, until heal is called.
func (n *Network) Impair(rule Rule) (heal func()) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.rules = append(n.rules, &rule)
	return func() {
		n.mutex.Lock()
		defer n.mutex.Unlock()
		n.rules = slices.DeleteFunc(n.rules, func(other *Rule) bool { return other == &rule })
	}
}

func (n *Network) impairment(from, to, size int) (delay, transmission time.Duration, isLost bool) {
	n.mutex.RLock()
	defer n.mutex.RUnlock()
	for _, rule := range n.rules {
		if rule.matches(from, to) {
			delay += rule.Delay
			isLost = isLost || size >= rule.MinBytes && rand.Float64() < rule.Loss
			if rule.BytesPerSecond > 0 {
				transmission = max(transmission, time.Duration(size)*time.Second/time.Duration(rule.BytesPerSecond))
			}
		}
	}
	return delay, transmission, isLost
}

type packet struct {
	data []byte
	due  time.Time
}

func (n *Network) route(from int) {
	links := make([]chan packet, len(n.devices))
	for to, device := range n.devices {
		links[to] = make(chan packet, linkPackets)
		defer close(links[to])
		go func() {
			for packet := range links[to] {
				time.Sleep(time.Until(packet.due))
				_, _ = device.Write(packet.data)
			}
		}()
	}
	buffer := make([]byte, mtu)
	// When each link will have sent the packets that it has accepted.
	idleAt := make([]time.Time, len(n.devices))
	for {
		size, err := n.devices[from].Read(buffer)
		if err != nil {
			return
		}
		isIPv4, to := buffer[0]>>4 == 4, int(buffer[19])-1
		if !isIPv4 || to < 0 || to >= len(n.devices) {
			continue
		}
		delay, transmission, isLost := n.impairment(from, to, size)
		queueing := max(0, time.Until(idleAt[to]))
		switch {
		case isLost:
		case delay == 0 && transmission == 0:
			_, _ = n.devices[to].Write(buffer[:size])
		case len(links[to]) < linkPackets && queueing <= queueingMax:
			idleAt[to] = time.Now().Add(queueing + transmission)
			links[to] <- packet{bytes.Clone(buffer[:size]), idleAt[to].Add(delay)}
		}
	}
}
