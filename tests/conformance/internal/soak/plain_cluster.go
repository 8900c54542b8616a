package soak

import (
	"context"
	"fmt"
	"strings"

	"detcd.io/conformance/internal/machine"
)

// startPlainCluster starts members with etcd's defaults, on machines like those of the soak test.
func (r *run) startPlainCluster() (err error) {
	hosts := r.Members + 2
	if r.network, err = machine.NewNetwork(r.dir, hosts); err != nil {
		return err
	}
	r.cleanups = append(r.cleanups, r.network.Close)
	// Partitions name the proxy's host, although nothing runs there.
	r.proxy = &server{name: "proxy", host: hosts - 1}
	var peers []string
	for index := range r.Members {
		member := &server{name: fmt.Sprint("m", index), host: index + 1, isCurrent: true, isPlaintext: true}
		r.members = append(r.members, member)
		peers = append(peers, member.name+"="+member.peerURL())
	}
	for _, member := range r.members {
		flags := append(member.addressFlags(r.volumeDir(member)), "--initial-cluster", strings.Join(peers, ","))
		if err := r.startMachine(member, r.Detcd, 1024, flags); err != nil {
			return err
		}
	}
	for _, member := range r.members {
		member.root = r.connect("root", anonymously, member)
	}
	r.awaitPlainCluster()
	return nil
}

// awaitPlainCluster waits until each member serves a linearizable read.
func (r *run) awaitPlainCluster() {
	for _, member := range r.members {
		r.eventually("recovery of "+member.name, func(ctx context.Context) error {
			_, err := member.root.Get(ctx, "/probe")
			return err
		})
	}
}
