package twin

import (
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
	parent    string
	network   *machine.Network
	authority *certificates.Authority
	drivers   Drivers
}

// OpenSite creates the hosts. All files go into dir. It needs machine.Isolate.
func OpenSite(dir string, drivers Drivers) (s *Site, err error) {
	s = &Site{parent: dir, drivers: drivers}
	var addresses []net.IP
	for host := range firstClientHost {
		addresses = append(addresses, machine.Address(host))
	}
	if s.authority, err = certificates.NewLasting(filepath.Join(dir, "tls"), 365*24*time.Hour, addresses...); err != nil {
		return nil, err
	}
	s.network, err = machine.NewNetwork(dir, hostCount)
	return s, err
}

// Close removes the hosts.
func (s *Site) Close() { s.network.Close() }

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
