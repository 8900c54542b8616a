// Package overload offers a cluster more requests than it can serve, and measures what etcd's Go client gets. It
// is a preset of the twin harness, with a load of its own.
package overload

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"detcd.io/conformance/internal/twin"
)

// A bottleneck limits each member.
type bottleneck struct {
	name    string
	limits  twin.Limits
	request request
	// loop is the number of clients that measure the capacity.
	loop  int
	loads []load
	// Up to this factor, detcd must keep leases, leader, probes and the light client.
	required float64
}

// A load is a multiple of the capacity.
type load struct {
	name   string
	factor float64
	// stall stops all members for this long. Clients then retry their failed requests.
	stall time.Duration
}

var (
	twice, four, eight = load{"2x", 2, 0}, load{"4x", 4, 0}, load{"8x", 8, 0}

	bottlenecks = []bottleneck{
		{name: "cpu", limits: twin.Limits{Cores: 0.1}, request: mixed, loop: 1000, loads: []load{twice, four, eight, {"stall", 0.8, 10 * time.Second}}, required: 2},
		{name: "disk", limits: twin.Limits{WriteBytesPerSecond: 3 << 20}, request: mixed, loop: 1000, loads: []load{four, eight}, required: 8},
		{name: "apply", limits: twin.Limits{Cores: 0.3}, request: costlyTxn, loop: 100, loads: []load{four}, required: 2},
		{name: "uploads", limits: twin.Limits{Cores: 0.1}, request: largePut, loop: 12, loads: []load{twice}, required: 2},
		{name: "lists", limits: twin.Limits{Cores: 0.2}, request: list, loop: 12, loads: []load{twice}, required: 2},
	}
)

// Run prints a Markdown row for each CLUSTER/LIMIT/LOAD that matches only. A cluster has one letter per member: d for
// detcd, e for etcd.
func Run(ctx context.Context, site *twin.Site, servers twin.Servers, only string, clusters []string) error {
	selected, err := regexp.Compile(only)
	if err != nil {
		return err
	}
	debug.SetGCPercent(800) // the generator shares the machine
	debug.SetMemoryLimit(6 << 30)
	fmt.Println("| Cluster | Limit | Load | Offered/s | In time/s | Rejected/s | Light client, % | Watch lag, ms | Leases lost | Elections | Failed probes | Recovery, s |")
	fmt.Println("|---|---|---|" + strings.Repeat("--:|", 9))
	var errs []error
	for _, b := range bottlenecks {
		for _, kinds := range clusters {
			loads := slices.DeleteFunc(slices.Clone(b.loads), func(l load) bool {
				return !selected.MatchString(kinds + "/" + b.name + "/" + l.name)
			})
			if len(loads) > 0 {
				errs = append(errs, b.runAll(ctx, site, servers, kinds, loads))
			}
		}
	}
	if len(errs) == 0 {
		return fmt.Errorf("no row matches %q; an example is ddd/cpu/2x", only)
	}
	return errors.Join(errs...)
}

// runAll first measures the capacity, with a closed loop.
func (b bottleneck) runAll(ctx context.Context, site *twin.Site, servers twin.Servers, kinds string, loads []load) (failed error) {
	lineup, err := servers.Lineup(kinds)
	if err != nil {
		return err
	}
	var capacity float64
	for _, l := range append([]load{{name: "closed"}}, loads...) {
		name := kinds + "/" + b.name + "/" + l.name
		r, err := b.run(ctx, site, lineup, l, capacity)
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		fmt.Printf("| %s | %s | %s | %.0f | %.0f | %.0f | %.1f | %d | %d | %d | %d | %s |\n", kinds, b.name, l.name,
			r.offered, r.served, r.rejected, r.lightPercent, r.watchLag.Milliseconds(), r.leasesLost, r.elections, r.failedProbes, r.recovery)
		isHarmed := r.lightPercent < 99 || r.leasesLost+r.elections+r.failedProbes > 0
		if l.factor == 0 {
			capacity, isHarmed = max(r.served, 1), isHarmed || r.rejected > 0
		}
		if isHarmed && l.stall == 0 && l.factor <= b.required && !strings.Contains(kinds, "e") {
			failed = errors.Join(failed, fmt.Errorf("%s missed its goal", name))
		}
	}
	return failed
}

func (b bottleneck) run(ctx context.Context, site *twin.Site, lineup []twin.Server, l load, capacity float64) (r result, err error) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	situation := twin.Situation{Cluster: twin.Cluster{Members: len(lineup), OnLoopback: true}}
	if l.stall > 0 {
		for member := range lineup {
			situation.Spells = append(situation.Spells, twin.Spell{Fault: twin.Paused, Member: member, Start: warmUp, Length: l.stall})
		}
	}
	err = site.Host(ctx, situation, lineup, func(cluster twin.Stage) error {
		clients, err := connect(ctx, cluster.URLs())
		defer clients.close()
		if err := errors.Join(err, cluster.Limit(b.limits)); err != nil {
			return err
		}
		return cluster.UnderFaults(func() error {
			r = clients.measure(ctx, b, l, l.factor*capacity)
			return nil
		})
	})
	return r, err
}
