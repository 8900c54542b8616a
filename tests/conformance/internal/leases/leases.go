// Package leases checks that leases survive while etcd's Go client renews them, and measures renewal and expiry rates.
package leases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/slow"
)

const ms = time.Millisecond

type scenario struct {
	name string
	// kinds has one letter per member. The first member starts as the leader.
	kinds string
	// Each stream is one client. The first connects to the leader, and each further one to the next member.
	streams, leases int
	// ttl is in seconds.
	ttl                           int64
	roundTrip, fsync, leaderFsync time.Duration
	restarts, transfers           int
	// measure, if set, replaces the check that all leases survive.
	measure func(*stage, context.Context) (string, error)
}

var scenarios = []scenario{
	{name: "single-restart", kinds: "d", streams: 1, leases: 2_000, ttl: 15, fsync: 10 * ms, restarts: 1},
	{name: "leader-restart", kinds: "ddd", streams: 1, leases: 3_000, ttl: 15, restarts: 1},
	{name: "slow-link", kinds: "ddd", streams: 3, leases: 900, ttl: 10, roundTrip: 80 * ms},
	{name: "slow-leader", kinds: "ddd", streams: 6, leases: 6, ttl: 5, leaderFsync: 900 * ms},
	{name: "etcd-leader", kinds: "edd", streams: 3, leases: 3_000, ttl: 10, roundTrip: 80 * ms},
	{name: "etcd-follower", kinds: "dee", streams: 2, leases: 44, ttl: 10, roundTrip: 80 * ms},
	{name: "mixed", kinds: "dde", streams: 3, leases: 900, ttl: 15, restarts: 3, transfers: 6},
	{name: "rolling", kinds: "ddd", streams: 10, leases: 10_000, ttl: 15, restarts: 3, transfers: 20},
	{name: "rolling-slow", kinds: "ddd", streams: 10, leases: 10_000, ttl: 15, restarts: 3, transfers: 20, roundTrip: 100 * ms, fsync: 10 * ms},
	{name: "rolling-large", kinds: "ddd", streams: 10, leases: 100_000, ttl: 15, restarts: 3, transfers: 20},
	{name: "renewal-rate", kinds: "ddd", streams: 10, leases: 100_000, ttl: 200, measure: (*stage).renewalRate},
	{name: "expiry-rate", kinds: "ddd", streams: 1, leases: 40_000, ttl: 40, measure: (*stage).expiryRate},
}

// stage is a scenario with its running cluster.
type stage struct {
	scenario
	cluster *ensemble.Cluster
	network slow.Network
	disks   []slow.Disk
}

// Run runs the scenarios in the comma-separated list only, or all. etcd's results are printed, and fail nothing.
func Run(ctx context.Context, binaries pair.Binaries, dir, only string, withEtcd bool) error {
	selected := scenarios
	if only != "" {
		selected = nil
		for name := range strings.SplitSeq(only, ",") {
			index := slices.IndexFunc(scenarios, func(s scenario) bool { return s.name == name })
			if index < 0 {
				return fmt.Errorf("unknown scenario %q; see internal/leases/leases.go", name)
			}
			selected = append(selected, scenarios[index])
		}
	}
	report := func(s scenario, program string) error {
		result, err := (&stage{scenario: s}).run(ctx, binaries, dir)
		if err != nil {
			result, err = err.Error(), fmt.Errorf("%s: %w", s.name, err)
		}
		fmt.Printf("%-15s %-6s %s\n", s.name, program, result)
		return err
	}
	var errs []error
	for _, s := range selected {
		errs = append(errs, report(s, "detcd"))
		if withEtcd && !strings.Contains(s.kinds, "e") {
			s.kinds = strings.Repeat("e", len(s.kinds))
			_ = report(s, "etcd")
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	return errors.Join(errs...)
}

func (s *stage) run(ctx context.Context, binaries pair.Binaries, parent string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	dir, err := os.MkdirTemp(parent, s.name+"-"+s.kinds)
	if err != nil {
		return "", err
	}
	defer s.network.Close()
	s.cluster, err = ensemble.FoundPrepared(binaries, s.kinds, dir, func(member *process.Member) error {
		if s.fsync+s.leaderFsync > 0 {
			disk, err := slow.NewDisk(member, dir)
			if err != nil {
				return err
			}
			s.disks = append(s.disks, disk)
		}
		if s.roundTrip > 0 {
			return s.network.Add(member)
		}
		return nil
	})
	if err != nil {
		return "", err
	}
	defer s.cluster.End()
	if err := s.cluster.Lead(ctx, s.cluster.Members[0]); err != nil {
		return "", err
	}
	if s.measure != nil {
		return s.measure(s, ctx)
	}
	return s.survive(ctx)
}

// grant grants all leases, and calls granted for each, concurrently.
func (s *stage) grant(ctx context.Context, granted func(index int, id clientv3.LeaseID) error) error {
	const workers = 200
	return concurrently(workers, func(worker int) error {
		for index := worker; index < s.leases; index += workers {
			lease, err := s.cluster.Members[0].Client.Grant(ctx, s.ttl)
			if err == nil {
				err = granted(index, lease.ID)
			}
			if err != nil {
				return fmt.Errorf("grant: %w", err)
			}
		}
		return nil
	})
}

// concurrently runs count calls of work, and returns one of their errors.
func concurrently(count int, work func(int) error) error {
	errs := make([]error, count)
	var group sync.WaitGroup
	for index := range count {
		group.Go(func() { errs[index] = work(index) })
	}
	group.Wait()
	return cmp.Or(errs...)
}

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
}
