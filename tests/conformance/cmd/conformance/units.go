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
	"detcd.io/conformance/internal/proxies"
	"detcd.io/conformance/internal/refusals"
	"detcd.io/conformance/internal/run"
	"detcd.io/conformance/internal/signals"
	"detcd.io/conformance/internal/starts"
)

// unit is a comparison that shares no state with the others. Units mostly wait, so several run concurrently.
type unit struct {
	name    string
	compare func(context.Context) run.Score
}

// units returns the enabled comparisons, slowest first.
func units(ctx context.Context, o options, config run.Config) (all []unit, err error) {
	add := func(name string, compare func(context.Context) run.Score) { all = append(all, unit{name, compare}) }
	addComparison := func(name string, enabled bool, compare comparison) {
		if enabled {
			add(name, func(ctx context.Context) run.Score {
				return runComparison(ctx, name, compare, config.Binaries, config.Root)
			})
		}
	}
	if o.tools {
		compare, err := toolComparison(ctx, o, "")
		if err != nil {
			return nil, err
		}
		addComparison("tools", true, compare)
	}
	if o.certificates {
		compare, err := certificateComparison(ctx, o.etcdctl, o.seed, chains.DefaultRandom)
		if err != nil {
			return nil, err
		}
		addComparison("certificates", true, compare)
	}
	addComparison("starts", o.starts, starts.Run)
	addComparison("dropin", o.starts, dropin.Run)
	addComparison("proxies", o.starts, proxies.Run)
	addComparison("api", o.api, api.Run)
	addComparison("addresses", o.starts, addresses.Run)
	for _, scenario := range when(o.mixed, mixed.Stories()) {
		add("mixed "+scenario, func(ctx context.Context) run.Score {
			root := filepath.Join(config.Root, "mixed")
			return compareMixed(ctx, mixed.Config{Binaries: config.Binaries, Root: root, Seed: o.seed, Ops: mixedOps, Only: scenario, Out: out})
		})
	}
	addComparison("peers", o.peers, peers.Run)
	for _, scenario := range when(o.clusters, clusters.Stories()) {
		add("clusters "+scenario, func(ctx context.Context) run.Score {
			return compareClusters(ctx, clusters.Config{Binaries: config.Binaries, Root: config.Root, Only: scenario, Out: out})
		})
	}
	for i := range o.seeds {
		seed := o.seed + uint64(i)
		add(fmt.Sprint("seed ", seed), func(ctx context.Context) run.Score { return run.Seed(ctx, config, seed) })
		if o.users {
			all = append(all, users(config, seed)...)
		}
	}
	addComparison("refusals", o.users, refusals.Run)
	addComparison("signals", o.starts, signals.Run)
	addComparison("locks", o.locks, locks.Run)
	addComparison("packages", o.packages, packages.Run)
	if o.move {
		base, err := moveConfig(ctx, o, config.Root)
		if err != nil {
			return nil, err
		}
		for _, kind := range move.Kinds() {
			add("move "+kind, func(ctx context.Context) run.Score {
				kindConfig := base
				kindConfig.Only = kind
				passed, failed := move.Run(ctx, kindConfig)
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
	addComparison("quota", o.quota, run.Quota)
	addComparison("gateway", o.gateway, gateway.Run)
	return all, nil
}

func when(enabled bool, names []string) []string {
	if enabled {
		return names
	}
	return nil
}

// runParallel runs up to jobs units at a time and prints the slowest ones.
func runParallel(ctx context.Context, all []unit, jobs int) (total run.Score) {
	type timing struct {
		name string
		time time.Duration
	}
	var (
		mu      sync.Mutex
		longest []timing
		workers sync.WaitGroup
	)
	queue := make(chan unit)
	for range jobs {
		workers.Go(func() {
			for unit := range queue {
				started := time.Now()
				score := unit.compare(ctx)
				mu.Lock()
				total.Add(score)
				longest = append(longest, timing{unit.name, time.Since(started)})
				mu.Unlock()
			}
		})
	}
	for _, unit := range all {
		if ctx.Err() != nil {
			break
		}
		queue <- unit
	}
	close(queue)
	workers.Wait()
	slices.SortFunc(longest, func(a, b timing) int { return int(b.time - a.time) })
	var text []string
	for _, entry := range longest[:min(len(longest), 8)] {
		text = append(text, fmt.Sprintf("%s %.0f s", entry.name, entry.time.Seconds()))
	}
	fmt.Fprintf(out, "took longest: %s\n", strings.Join(text, ", "))
	return total
}

// comparison starts both servers under root and returns the number of passed checks and the differences.
type comparison func(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string)

// runComparison runs a comparison and prints its result.
func runComparison(ctx context.Context, name string, compare comparison, binaries pair.Binaries, root string) run.Score {
	passed, differences := compare(ctx, binaries, root)
	for _, difference := range differences {
		fmt.Fprintf(out, "%s: DIFFERENCE\n  %s\n", name, strings.ReplaceAll(difference, "\n", "\n  "))
	}
	fmt.Fprintf(out, "%s: %d agree\n", name, passed)
	return run.Score{Passed: passed, Failed: len(differences)}
}
