// Package sick measures what etcd's Go client sees while one member has a slow disk or a broken link.
package sick

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/slow"
)

const ms, hang = time.Millisecond, time.Hour

type fault struct {
	name       string
	wal, store time.Duration
	// peers is the number of peers to which packets from minBytes on are dropped, starting with the leader.
	peers, minBytes            int
	onlyOutgoing, followerOnly bool
}

const allPeers = 9

var faults = []fault{
	{name: "none", followerOnly: true},
	{name: "fsync-200ms", wal: 200 * ms, store: 200 * ms},
	{name: "fsync-900ms", wal: 900 * ms, store: 900 * ms},
	{name: "fsync-hangs", wal: hang, store: hang},
	{name: "store-hangs", store: hang},
	{name: "isolated", peers: allPeers},
	{name: "cut-from-leader", peers: 1, followerOnly: true},
	{name: "large-packets", peers: allPeers, minBytes: 301},
	{name: "large-packets-out", peers: allPeers, minBytes: 301, onlyOutgoing: true},
}

// Run prints a Markdown row for each cluster, fault and role whose CLUSTER/FAULT/ROLE matches only. A cluster has one
// letter per member: d for detcd, e for etcd. A detcd cluster fails the run if it loses requests, leases or events.
func Run(ctx context.Context, binaries pair.Binaries, dir, only string, clusters []string) error {
	selected, err := regexp.Compile(only)
	if err != nil {
		return err
	}
	fmt.Println("| cluster | fault | on | succeeded | p99 | watch lag | leases lost |\n|---|---|---|--:|--:|--:|--:|")
	var errs []error
	for _, kinds := range clusters {
		for _, f := range faults {
			for victim, role := range []string{"leader", "follower"} {
				name := kinds + "/" + f.name + "/" + role
				if victim == 0 && f.followerOnly || !selected.MatchString(name) {
					continue
				}
				r, err := f.run(ctx, binaries, dir, kinds, victim)
				if err != nil {
					return fmt.Errorf("%s: %w", name, err)
				}
				fmt.Printf("| %s | %s | %s | %.1f %% | %d ms | %d ms | %d |\n", kinds, f.name, role, r.percent, r.p99/ms, r.lag/ms, r.lost)
				if !strings.Contains(kinds, "e") && (r.percent < 99.9 || r.lost > 0 || r.missing > 0) {
					err = fmt.Errorf("%s showed at the clients", name)
				}
				errs = append(errs, err)
			}
		}
	}
	if len(errs) == 0 {
		return fmt.Errorf("no row matches %q; an example is ddd/isolated/leader", only)
	}
	return errors.Join(errs...)
}

func (f fault) run(ctx context.Context, binaries pair.Binaries, parent, kinds string, victim int) (result, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	dir, err := os.MkdirTemp(parent, fmt.Sprint(kinds, "-", f.name, "-", victim, "-"))
	if err != nil {
		return result{}, err
	}
	var network slow.Network
	var disk slow.Disk
	var members []*process.Member
	defer network.Close()
	cluster, err := ensemble.FoundPrepared(binaries, kinds, dir, func(member *process.Member) (err error) {
		if len(members) == victim {
			disk, err = slow.NewDisk(member, dir)
		}
		members = append(members, member)
		if f.peers > 0 {
			return errors.Join(err, network.Add(member))
		}
		return err
	})
	if err != nil {
		return result{}, err
	}
	defer cluster.End()
	defer disk.SetDelay(0)
	if err := cluster.Lead(ctx, cluster.Members[0]); err != nil {
		return result{}, err
	}
	peers := slices.Delete(slices.Clone(members), victim, victim+1)
	return measure(ctx, cluster.KeepAddresses(), func() error {
		network.Drop(slow.Filter{Member: members[victim], Peers: peers[:min(f.peers, len(peers))], MinBytes: f.minBytes, OnlyOutgoing: f.onlyOutgoing})
		return disk.SetDelays(f.wal, f.store)
	})
}
