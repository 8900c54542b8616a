// Package api exercises every gRPC method, gateway route and client-visible error on both etcd and detcd.
//
// Only responses from running servers count as coverage. Methods and routes come from etcd's protobuf descriptors, so a
// new one fails the run until it is covered.
package api

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/lines"
	"detcd.io/conformance/internal/pair"
)

// scenario is a sequence of steps run on a new cluster of a single kind.
type scenario struct {
	name    string
	members int
	flags   []string
	// attempts is more than one for scenarios that depend on winning a race.
	attempts int
	steps    func(*session)
}

const (
	raceAttempts     = 8
	transferAttempts = 3 // leadership transfer times out if the transferee is slow
)

var scenarios = []scenario{
	{"methods", 1, pair.UserFlags(), transferAttempts, callAllMethods},
	{"routes", 1, pair.UserFlags(), transferAttempts, func(v *session) { v.useGateway = true; callAllMethods(v) }},
	{"mistakes", 1, []string{"--max-request-bytes=10000", "--max-txn-ops=2"}, 1, invalidRequests},
	{"steps aside", 1, []string{"--feature-gates=StopGRPCServiceOnDefrag=true"}, 1, healthDuringDefrag},
	{"no majority", 1, nil, raceAttempts, quorumLoss},
	{"leader lost", 3, nil, raceAttempts, leaderFailover},
	{"leader back", 2, nil, raceAttempts, leaderRestart},
}

// Run runs all scenarios on etcd and detcd. It also reports each method, route and error that no scenario covered.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	covered := map[string]bool{}
	for _, scenario := range scenarios {
		var etcd, detcd *session
		var wg sync.WaitGroup
		wg.Go(func() { etcd = scenario.run(ctx, binaries, root, ensemble.Etcd) })
		wg.Go(func() { detcd = scenario.run(ctx, binaries, root, ensemble.Detcd) })
		wg.Wait()
		same, difference := lines.Compare(etcd.transcript, detcd.transcript)
		if err := errors.Join(etcd.err, detcd.err); err != nil {
			difference = err.Error()
		}
		if passed += same; difference != "" {
			differences = append(differences, scenario.name+": "+difference)
		}
		maps.Copy(covered, detcd.covered)
	}
	if len(differences) > 0 {
		return passed, differences // coverage gaps would only be a consequence of these
	}
	return passed, missing(covered)
}

func (s scenario) run(ctx context.Context, binaries pair.Binaries, root string, kind ensemble.Kind) (v *session) {
	for range s.attempts {
		if v = s.runOnce(ctx, binaries, root, kind); v.err == nil || ctx.Err() != nil {
			break
		}
	}
	return v
}

func (s scenario) runOnce(ctx context.Context, binaries pair.Binaries, root string, kind ensemble.Kind) *session {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	v := &session{ctx: ctx, covered: map[string]bool{}}
	dir, err := os.MkdirTemp(root, "api-")
	if !v.check(err) {
		return v
	}
	defer os.RemoveAll(dir)
	if v.Cluster, v.err = ensemble.Found(binaries, strings.Repeat(string(kind), s.members), dir, s.flags...); v.err != nil {
		return v
	}
	defer v.End()
	v.member = v.Members[0]
	if s.steps(v); v.err != nil {
		v.err = fmt.Errorf("%s: %w", v.member.Name, v.err)
	}
	return v
}

// missing lists items that are neither covered nor exempt, and items that are exempt but were covered.
func missing(covered map[string]bool) (all []string) {
	names := slices.Collect(maps.Keys(wireErrors))
	for name, method := range methods {
		names = append(append(names, name), routes(method)...)
	}
	slices.Sort(names)
	for _, name := range names {
		if hasReason := neverSent[name]+onlyEtcd[name]+coveredByRustTests[name].test != ""; covered[name] == hasReason {
			all = append(all, name+" must have either a test case or an exemption in rows.go, but not both")
		}
	}
	return all
}
