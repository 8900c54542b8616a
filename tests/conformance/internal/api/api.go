// Package api has both servers carry out every method and every route of the gateway, and answer with every error.
//
// Only what running servers have answered counts. Methods and routes come from etcd's own descriptors, so a new one fails the run.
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

// story is what happens to a new cluster of one kind.
type story struct {
	name    string
	members int
	flags   []string
	// tries are more than one where a race must be won.
	tries int
	play  func(*visit)
}

const (
	raceTries = 8
	moveTries = 3 // a leader gives up on handing over to a member that is slow
)

var stories = []story{
	{"methods", 1, pair.UserFlags(), moveTries, tour},
	{"routes", 1, pair.UserFlags(), moveTries, func(v *visit) { v.isJSON = true; tour(v) }},
	{"mistakes", 1, []string{"--max-request-bytes=10000", "--max-txn-ops=2"}, 1, mistakes},
	{"steps aside", 1, []string{"--feature-gates=StopGRPCServiceOnDefrag=true"}, 1, stepsAside},
	{"no majority", 1, nil, raceTries, noMajority},
	{"leader lost", 3, nil, raceTries, leaderLost},
	{"leader back", 2, nil, raceTries, leaderBack},
}

// Run plays all stories on both kinds. It fails, too, for each method, route and row that none of them came to.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	seen := map[string]bool{}
	for _, story := range stories {
		var theirs, ours *visit
		var both sync.WaitGroup
		both.Go(func() { theirs = story.on(ctx, binaries, root, ensemble.Etcd) })
		both.Go(func() { ours = story.on(ctx, binaries, root, ensemble.Detcd) })
		both.Wait()
		same, difference := lines.Compare(theirs.told, ours.told)
		if err := errors.Join(theirs.err, ours.err); err != nil {
			difference = err.Error()
		}
		if passed += same; difference != "" {
			differences = append(differences, story.name+": "+difference)
		}
		maps.Copy(seen, ours.seen)
	}
	if len(differences) > 0 {
		return passed, differences // what is missing would be their echo
	}
	return passed, missing(seen)
}

func (s story) on(ctx context.Context, binaries pair.Binaries, root string, kind ensemble.Kind) (v *visit) {
	for range s.tries {
		if v = s.once(ctx, binaries, root, kind); v.err == nil || ctx.Err() != nil {
			break
		}
	}
	return v
}

func (s story) once(ctx context.Context, binaries pair.Binaries, root string, kind ensemble.Kind) *visit {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	v := &visit{ctx: ctx, seen: map[string]bool{}}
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
	if s.play(v); v.err != nil {
		v.err = fmt.Errorf("%s: %w", v.member.Name, v.err)
	}
	return v
}

// missing says what was not seen and has no reason for it, and what has one and was seen.
func missing(seen map[string]bool) (all []string) {
	names := slices.Collect(maps.Keys(rows))
	for name, method := range methods {
		names = append(append(names, name), routes(method)...)
	}
	slices.Sort(names)
	for _, name := range names {
		if hasReason := never[name]+onlyEtcd[name]+elsewhere[name].test != ""; seen[name] == hasReason {
			all = append(all, name+" must have either a case, or a reason why there is none")
		}
	}
	return all
}
