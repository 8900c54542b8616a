package twin

import (
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"time"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/machine"
)

// Server is a program that runs as a member.
type Server struct {
	Name, Binary string
	Flags        []string
}

// Site is what all runs share. It holds one run at a time.
type Site struct {
	parent string
	// network is nil if the site has no hosts. All processes then share this machine's loopback interface.
	network              *machine.Network
	clientPort, peerPort string
	authority            *certificates.Authority
	drivers              Drivers
}

// ErrNeedsHosts is the error for a situation that impairs links, on a site without hosts.
var ErrNeedsHosts = errors.New("impairing a link needs network namespaces and TUN devices")

// OpenSite creates the hosts, if machine.Isolate has been called. All files go into dir.
func OpenSite(dir string, drivers Drivers) (s *Site, err error) {
	s = &Site{parent: dir, drivers: drivers, clientPort: "2379", peerPort: "2380"}
	var addresses []net.IP
	for host := range firstClientHost {
		addresses = append(addresses, machine.Address(host))
	}
	if s.authority, err = certificates.NewLasting(filepath.Join(dir, "tls"), 365*24*time.Hour, addresses...); err != nil {
		return nil, err
	}
	if !machine.IsIsolated() {
		return s, s.chooseFreePorts()
	}
	s.network, err = machine.NewNetwork(dir, hostCount)
	return s, err
}

// chooseFreePorts keeps the harness away from any etcd that runs on this machine.
func (s *Site) chooseFreePorts() error {
	for _, port := range []*string{&s.clientPort, &s.peerPort} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		defer listener.Close()
		*port = fmt.Sprint(listener.Addr().(*net.TCPAddr).Port)
	}
	return nil
}

// Close removes the hosts.
func (s *Site) Close() {
	if s.network != nil {
		s.network.Close()
	}
}

// Servers are the two programs that a drill compares.
type Servers struct{ Detcd, Etcd Server }

// Lineup returns a server for each letter: d for detcd, and e for etcd. The first member starts as the leader.
func (s Servers) Lineup(kinds string) (servers []Server, err error) {
	for _, kind := range kinds {
		switch kind {
		case 'd':
			servers = append(servers, s.Detcd)
		case 'e':
			servers = append(servers, s.Etcd)
		}
	}
	if kinds == "" || len(servers) != len(kinds) {
		return nil, fmt.Errorf("%q is not a cluster; write d for each detcd member and e for each etcd member", kinds)
	}
	return servers, nil
}
