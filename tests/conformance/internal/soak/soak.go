// Package soak runs a cluster with all features on under overlapping faults. See docs/internals/soak.md.
//
// A run is a series of rounds. Each injects faults (schedule.go, faults.go), heals them, and checks the settled cluster
// (settle.go, growth.go, backup.go). The clients (kv.go, watches.go, leases.go, availability.go) never pause.
package soak

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/machine"
	"detcd.io/conformance/internal/soak/history"
)

const ms = time.Millisecond

// Options select one run.
type Options struct {
	Seed uint64
	// No round starts after Duration, except the first.
	Duration time.Duration
	// Faults is a comma-separated list of faults and presets. The default is all faults.
	Faults string
	// Members is drawn from the seed if it is zero.
	Members, Leases int
	Detcd           string
	// If Previous is set, one member runs it, and another runs Etcd.
	Previous, Etcd string
}

type run struct {
	Options
	// ctx ends with the first violation, which is its cause.
	ctx      context.Context
	cancel   context.CancelCauseFunc
	tasks    sync.WaitGroup
	cleanups []func()
	dir      string
	timeline io.Writer

	authority *certificates.Authority
	network   *machine.Network
	members   []*server
	proxy     *server
	// bucketFault is how the bucket currently fails, or nil.
	bucketFault atomic.Pointer[string]
	root        *client
	history     *history.History
	// health is impaired by the faults that may stop the whole cluster.
	health health
	// latency is impaired while round trips between members are slow.
	latency      health
	values       atomic.Int64
	isOverloaded atomic.Bool
	// lastLeaseLoss is in Unix seconds.
	lastLeaseLoss atomic.Int64

	mutex  sync.Mutex
	counts map[string]int
	claims map[string]bool
}

// Run keeps all files in dir. It needs machine.Isolate.
func Run(ctx context.Context, options Options, dir string) error {
	faults, err := selectFaults(options.Faults, options.Previous != "")
	if err != nil {
		return err
	}
	if options.Members == 0 {
		options.Members = []int{5, 3, 4, 3}[options.Seed%4]
	}
	if options.Members < 3 || options.Members > 5 {
		return errors.New("the cluster must have 3 to 5 members")
	}
	if options.Duration < 0 || options.Leases < 0 {
		return errors.New("the duration and the number of leases must not be negative")
	}
	if _, err := exec.LookPath("weed"); err != nil {
		return fmt.Errorf("the bucket needs SeaweedFS; see docs/internals/soak.md: %w", err)
	}
	timeline, err := os.Create(filepath.Join(dir, "timeline.txt"))
	if err != nil {
		return err
	}
	defer timeline.Close()
	r := newRun(ctx, options, dir, io.MultiWriter(timeline, os.Stdout), faults)
	if r.check(r.startCluster()); r.ctx.Err() == nil {
		r.runRounds(faults)
	}
	return r.finish()
}

func newRun(ctx context.Context, options Options, dir string, timeline io.Writer, faults []fault) *run {
	r := &run{Options: options, dir: dir, timeline: timeline, counts: initialCounts(faults), claims: map[string]bool{}}
	r.ctx, r.cancel = context.WithCancelCause(ctx)
	r.history = history.New(r.check)
	r.log("%+v", options)
	return r
}

// finish stops everything, and returns the first violation.
func (r *run) finish() error {
	err := context.Cause(r.ctx)
	r.cancel(nil)
	r.tasks.Wait()
	for _, cleanup := range slices.Backward(r.cleanups) {
		cleanup()
	}
	for _, name := range slices.Sorted(maps.Keys(r.counts)) {
		fmt.Fprintf(r.timeline, "%9d %s\n", r.counts[name], name)
	}
	return err
}

// initialCounts makes the summary list a selected fault even if no round injects it.
func initialCounts(faults []fault) map[string]int {
	counts := map[string]int{}
	for _, f := range faults {
		counts[f.counter()] = 0
	}
	return counts
}

func (r *run) runRounds(faults []fault) {
	r.startWatches()
	r.startKV()
	r.startLeases()
	r.startProbes()
	r.settle()
	started := time.Now()
	for round := uint64(1); r.ctx.Err() == nil && (round == 1 || time.Since(started) < r.Duration); round++ {
		first := r.history.Recorded()
		r.log("round %d starts at revision %d", round, first)
		r.injectAll(drawSchedule(rand.New(rand.NewPCG(r.Seed, round)), faults))
		r.log("all faults are healed")
		r.settle()
		r.checkBackup(first)
		r.count("rounds")
	}
	if r.ctx.Err() == nil {
		r.log("seed %d passed after %v", r.Seed, time.Since(started).Round(time.Second))
	}
}

func (r *run) isMixed() bool { return r.Previous != "" }

// log adds a line to the timeline. Like the server logs, that is in UTC.
func (r *run) log(format string, args ...any) {
	fmt.Fprintln(r.timeline, time.Now().UTC().Format("15:04:05.000"), fmt.Sprintf(format, args...))
}

// check ends the run on an error.
func (r *run) check(err error) {
	if err != nil && r.ctx.Err() == nil {
		r.cancel(err)
		r.log("VIOLATION: %v", err)
	}
}

func (r *run) fail(format string, args ...any) { r.check(fmt.Errorf(format, args...)) }

func (r *run) count(name string) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.counts[name]++
}

func (r *run) currentCounts() map[string]int {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return maps.Clone(r.counts)
}

// repeat calls step in the background until the run ends.
func (r *run) repeat(pause, timeout time.Duration, step func(context.Context)) {
	r.tasks.Go(func() {
		for sleep(r.ctx, pause/2+rand.N(pause)) {
			ctx, cancel := context.WithTimeout(r.ctx, timeout)
			step(ctx)
			cancel()
		}
	})
}

// eventually ends the run unless an attempt succeeds within 90 s.
func (r *run) eventually(subject string, attempt func(context.Context) error) {
	for started := time.Now(); r.ctx.Err() == nil; sleep(r.ctx, 300*ms) {
		ctx, cancel := context.WithTimeout(r.ctx, 15*time.Second)
		err := attempt(ctx)
		cancel()
		switch elapsed := time.Since(started).Round(time.Second); {
		case err == nil && elapsed > 10*time.Second:
			r.log("%s took %v", subject, elapsed)
			return
		case err == nil:
			return
		case elapsed > 90*time.Second:
			r.fail("%s: %w", subject, err)
		}
	}
}

// sleep returns false once ctx has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

func pick[T any](choices ...T) T { return choices[rand.N(len(choices))] }
