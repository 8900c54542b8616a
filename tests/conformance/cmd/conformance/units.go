package main

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"detcd.io/conformance/internal/addresses"
	"detcd.io/conformance/internal/api"
	"detcd.io/conformance/internal/chains"
	"detcd.io/conformance/internal/clusters"
	"detcd.io/conformance/internal/dropin"
	"detcd.io/conformance/internal/gateway"
	"detcd.io/conformance/internal/locks"
	"detcd.io/conformance/internal/mixed"
	"detcd.io/conformance/internal/move"
	"detcd.io/conformance/internal/packages"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/peers"
	"detcd.io/conformance/internal/refusals"
	"detcd.io/conformance/internal/run"
	"detcd.io/conformance/internal/signals"
	"detcd.io/conformance/internal/starts"
)

// unit is one comparison that shares nothing with the others, so that several can be made side by side: each waits more than it works.
type unit struct {
	name    string
	compare func(context.Context) run.Score
}

// units are the comparisons that are asked for, those that take long first.
func units(ctx context.Context, o options, config run.Config) (all []unit, err error) {
	add := func(name string, compare func(context.Context) run.Score) { all = append(all, unit{name, compare}) }
	onBoth := func(name string, isWanted bool, compare comparison) {
		if isWanted {
			add(name, func(ctx context.Context) run.Score { return told(ctx, name, compare, config.Binaries, config.Root) })
		}
	}
	if o.tools {
		compare, err := sameTools(ctx, o, "")
		if err != nil {
			return nil, err
		}
		onBoth("tools", true, compare)
	}
	if o.certificates {
		compare, err := sameCertificates(ctx, o.etcdctl, o.seed, chains.DefaultRandom)
		if err != nil {
			return nil, err
		}
		onBoth("certificates", true, compare)
	}
	onBoth("starts", o.starts, starts.Run)
	onBoth("dropin", o.starts, dropin.Run)
	onBoth("api", o.api, api.Run)
	onBoth("addresses", o.starts, addresses.Run)
	for _, story := range when(o.mixed, mixed.Stories()) {
		add("mixed "+story, func(ctx context.Context) run.Score {
			root := filepath.Join(config.Root, "mixed")
			return mixedClusters(ctx, mixed.Config{Binaries: config.Binaries, Root: root, Seed: o.seed, Ops: mixedOps, Only: story, Out: out})
		})
	}
	onBoth("peers", o.peers, peers.Run)
	for _, story := range when(o.clusters, clusters.Stories()) {
		add("clusters "+story, func(ctx context.Context) run.Score {
			return sameClusters(ctx, clusters.Config{Binaries: config.Binaries, Root: config.Root, Only: story, Out: out})
		})
	}
	for i := range o.seeds {
		seed := o.seed + uint64(i)
		add(fmt.Sprint("seed ", seed), func(ctx context.Context) run.Score { return run.Seed(ctx, config, seed) })
		if o.users {
			all = append(all, users(config, seed)...)
		}
	}
	onBoth("refusals", o.users, refusals.Run)
	onBoth("signals", o.starts, signals.Run)
	onBoth("locks", o.locks, locks.Run)
	onBoth("packages", o.packages, packages.Run)
	if o.move {
		moving, err := moveConfig(ctx, o, config.Root)
		if err != nil {
			return nil, err
		}
		for _, kind := range move.Kinds() {
			add("move "+kind, func(ctx context.Context) run.Score {
				one := moving
				one.Only = kind
				passed, failed := move.Run(ctx, one)
				return run.Score{Passed: passed, Failed: failed}
			})
		}
	}
	if o.ctl {
		if config.Etcdctl, err = tool(ctx, o.etcdctl, "etcdctl", "go.etcd.io/etcd/etcdctl/v3", "version"); err != nil {
			return nil, err
		}
		add("etcdctl", func(ctx context.Context) run.Score { return run.Smoke(ctx, config) })
	}
	onBoth("quota", o.quota, run.Quota)
	onBoth("gateway", o.gateway, gateway.Run)
	return all, nil
}

func when(isWanted bool, names []string) []string {
	if isWanted {
		return names
	}
	return nil
}

// sideBySide makes the comparisons, so many at a time, and says which took longest.
func sideBySide(ctx context.Context, all []unit, jobs int) (total run.Score) {
	type took struct {
		name string
		time time.Duration
	}
	var (
		mu      sync.Mutex
		longest []took
		working sync.WaitGroup
	)
	waiting := make(chan unit)
	for range jobs {
		working.Go(func() {
			for unit := range waiting {
				began := time.Now()
				score := unit.compare(ctx)
				mu.Lock()
				total.Add(score)
				longest = append(longest, took{unit.name, time.Since(began)})
				mu.Unlock()
			}
		})
	}
	for _, unit := range all {
		if ctx.Err() != nil {
			break
		}
		waiting <- unit
	}
	close(waiting)
	working.Wait()
	slices.SortFunc(longest, func(one, other took) int { return int(other.time - one.time) })
	var text []string
	for _, one := range longest[:min(len(longest), 8)] {
		text = append(text, fmt.Sprintf("%s %.0f s", one.name, one.time.Seconds()))
	}
	fmt.Fprintf(out, "took longest: %s\n", strings.Join(text, ", "))
	return total
}

// comparison starts both servers below a directory and returns how much agreed, and what did not.
type comparison func(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string)

// told makes a comparison and prints what came of it.
func told(ctx context.Context, name string, compare comparison, binaries pair.Binaries, root string) run.Score {
	passed, differences := compare(ctx, binaries, root)
	for _, difference := range differences {
		fmt.Fprintf(out, "%s: DIFFERENCE\n  %s\n", name, strings.ReplaceAll(difference, "\n", "\n  "))
	}
	fmt.Fprintf(out, "%s: %d agree\n", name, passed)
	return run.Score{Passed: passed, Failed: len(differences)}
}
