// Package leases checks that leases survive while etcd's Go client renews them, and measures renewal and expiry rates.
// It is a preset of the twin harness.
package leases

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"detcd.io/conformance/internal/twin"
)

const (
	ms = time.Millisecond
	// The first restart begins after firstRestart, and each has restartInterval to finish.
	firstRestart, restartInterval = 3 * time.Second, 8 * time.Second
	// After the last disruption, leases are renewed for their TTL and this much longer.
	aftermath = 10 * time.Second
	// grantsAtOnce keeps the grants from being an overload of their own.
	grantsAtOnce = 200
)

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
	measure func(stage, context.Context) (string, error)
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
	{name: "renewal-rate", kinds: "ddd", streams: 10, leases: 100_000, ttl: 200, measure: stage.renewalRate},
	{name: "expiry-rate", kinds: "ddd", streams: 1, leases: 40_000, ttl: 40, measure: stage.expiryRate},
}

// Run runs the scenarios in the comma-separated list only, or all. etcd's results are printed, and fail nothing.
func Run(ctx context.Context, site *twin.Site, servers twin.Servers, only string, withEtcd bool) error {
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
		result, err := s.run(ctx, site, servers)
		if errors.Is(err, twin.ErrNeedsHosts) {
			result, err = fmt.Sprint("skipped: ", err), nil
		} else if err != nil {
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

func (s scenario) run(ctx context.Context, site *twin.Site, servers twin.Servers) (result string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	lineup, err := servers.Lineup(s.kinds)
	if err != nil {
		return "", err
	}
	if s.measure != nil {
		situation := twin.Situation{Cluster: twin.Cluster{Members: len(lineup), OnLoopback: true}}
		err = site.Host(ctx, situation, lineup, func(cluster twin.Stage) (err error) {
			result, err = s.measure(stage{s, cluster}, ctx)
			return err
		})
		return result, err
	}
	outcome, err := site.Play(ctx, s.situation(), lineup...)
	if err == nil {
		err = outcome.Breakdown()
	}
	if err != nil {
		return "", err
	}
	// A lease is kept if its key still exists at the end, and its client has not given it up.
	kept := 0
	for _, experience := range outcome.Experiences {
		kept += experience.Streams - experience.LostLeases
	}
	result = fmt.Sprintf("kept %d of %d leases", kept, s.leases)
	if kept < s.leases {
		return "", errors.New(result)
	}
	return result, nil
}

// situation restarts the members one after another, and then moves the leader.
func (s scenario) situation() twin.Situation {
	situation := twin.Situation{Cluster: twin.Cluster{Members: len(s.kinds), RoundTrip: s.roundTrip}}
	ttl := time.Duration(s.ttl) * time.Second
	for index := range s.streams {
		situation.Clients = append(situation.Clients, twin.Client{
			Library: twin.Go, Route: twin.OneMemberThenAll, Member: index % len(s.kinds),
			Work: twin.Work{Kind: twin.RenewedLeases, Count: s.leases / s.streams, Workers: grantsAtOnce, TTL: ttl},
		})
	}
	var spells []twin.Spell
	var end time.Duration
	for member := range s.restarts {
		end = firstRestart + time.Duration(member)*restartInterval
		spells = append(spells, twin.Spell{Fault: twin.Stopped, Member: member, Start: end})
	}
	if s.transfers > 0 {
		moves := twin.Spell{Fault: twin.LeaderMoves, Start: end + restartInterval, Length: time.Duration(s.transfers) * time.Second}
		spells, end = append(spells, moves), moves.Start+moves.Length
	}
	situation.Load = end + ttl + aftermath
	if s.fsync > 0 {
		spells = append(spells, twin.Spell{Fault: twin.SlowDisks, Fsync: s.fsync, Length: situation.Load})
	}
	if s.leaderFsync > 0 {
		spells = append(spells, twin.Spell{Fault: twin.SlowDisk, Fsync: s.leaderFsync, Length: situation.Load})
	}
	situation.Spells = spells
	return situation
}
