// Package run runs seeds against both servers and counts the results.
//
// A seed starts a fresh pair and runs a sequence of random operations, interleaved with a crash, a restart and hash
// checks. It then reads the whole state, and finally compares the snapshots and WALs of both servers. The first
// difference ends the seed, and the sequence is shrunk.
package run

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"detcd.io/conformance/internal/ctl"
	"detcd.io/conformance/internal/files"
	"detcd.io/conformance/internal/generate"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/script"
	"detcd.io/conformance/internal/shrink"
	"detcd.io/conformance/internal/snapshots"
)

const (
	hashEvery     = 200
	progressEvery = 1000
)

// Config configures a run.
type Config struct {
	Binaries pair.Binaries
	Etcdctl  string
	Root     string // temporary data directories
	Scripts  string // output directory for shrunk mismatch scripts
	Setting  script.Setting
	Ops      int           // random operations per seed
	Shrink   time.Duration // time limit for shrinking; 0 disables it
	Keep     bool          // keep the data directories of a failed seed
	Out      io.Writer
}

// Score counts comparisons. A failed comparison ends its seed, so a seed has at most one failure.
type Score struct{ Passed, Failed int }

// Add adds another score.
func (s *Score) Add(other Score) {
	s.Passed += other.Passed
	s.Failed += other.Failed
}

type seedRun struct {
	Config
	seed      uint64
	name      string
	pair      *pair.Pair
	generator *generate.Generator
	history   []script.Op
	revision  int64
	rejected  int // operations that failed on both servers
	score     Score
}

// Seed runs one seed to its end or to its first difference.
func Seed(ctx context.Context, config Config, seed uint64) Score {
	r := &seedRun{Config: config, seed: seed, revision: 1, name: fmt.Sprint("seed ", seed), generator: generate.New(seed)}
	if config.Setting != "" {
		r.name = fmt.Sprintf("%s, seed %d", config.Setting, seed)
		r.generator = generate.WithUsers(seed, config.Setting)
	}
	p, err := pair.StartIn(config.Binaries, config.Root, config.Setting)
	if err != nil {
		r.fail(fmt.Sprintf("start: %v", err))
		return r.score
	}
	r.pair = p
	if r.runOps(ctx) && r.compareSnapshots(ctx) {
		r.compareWALs()
	}
	if r.score.Failed > 0 && r.Keep {
		r.pair.Kill()
		fmt.Fprintf(r.Out, "%s: both data directories are kept in %s\n", r.name, r.pair.Dir())
	} else {
		r.pair.Remove()
	}
	return r.score
}

// runOps generates and runs the operations. It returns false on a difference.
func (r *seedRun) runOps(ctx context.Context) bool {
	for i := range r.Ops {
		switch {
		case i > 0 && i == r.Ops/3 && !r.steps(ctx, r.restart(script.Kill)):
			return false
		case i > 0 && i == r.Ops*2/3 && !r.steps(ctx, r.restart(script.Stop)):
			return false
		case i > 0 && i%hashEvery == 0 && !r.steps(ctx, r.generator.Sweep(0)):
			return false
		}
		if !r.step(ctx, r.generator.Next(r.revision)) {
			return false
		}
		if (i+1)%progressEvery == 0 {
			fmt.Fprintf(r.Out, "%s: %d of %d operations, revision %d\n", r.name, i+1, r.Ops, r.revision)
		}
	}
	return r.steps(ctx, r.generator.Sweep(r.revision))
}

func (r *seedRun) restart(kind script.Kind) []script.Op {
	return append([]script.Op{{Kind: kind, Via: script.Stub}}, r.generator.Sweep(r.revision)...)
}

func (r *seedRun) steps(ctx context.Context, ops []script.Op) bool {
	for _, op := range ops {
		if !r.step(ctx, op) {
			return false
		}
	}
	return true
}

func (r *seedRun) step(ctx context.Context, op script.Op) bool {
	if err := ctx.Err(); err != nil {
		r.fail(fmt.Sprintf("after %d operations: %v", len(r.history), err))
		return false
	}
	r.history = append(r.history, op)
	verdict := r.pair.Do(ctx, op)
	r.revision = max(r.revision, verdict.Revision)
	if verdict.Differs() {
		if ctx.Err() != nil {
			verdict.Why = fmt.Sprintf("%v\n%s", ctx.Err(), verdict.Why)
		}
		r.fail(fmt.Sprintf("operation %d %v\n%s", len(r.history), op, verdict.Why))
		r.shrink(ctx)
		return false
	}
	r.score.Passed++
	if verdict.Failed {
		r.rejected++
	}
	if verdict.Expected != "" {
		fmt.Fprintf(r.Out, "%s: operation %d is a known difference: %s\n", r.name, len(r.history), verdict.Expected)
	}
	return true
}

func (r *seedRun) compareSnapshots(ctx context.Context) bool {
	passed, err := snapshots.Compare(ctx, r.pair.Etcd, r.pair.Detcd, r.Binaries.Etcd, r.pair.Dir(), r.Setting != "")
	r.score.Passed += passed
	if err != nil {
		r.fail("the snapshots differ: " + err.Error())
		r.save(r.history)
		return false
	}
	return true
}

// compareWALs stops both servers and compares their WALs, as read by etcd's code.
func (r *seedRun) compareWALs() {
	if err := r.pair.Stop(); err != nil {
		r.fail(err.Error())
		return
	}
	passed, err := files.Compare(r.pair.Etcd.WALDir(), r.pair.Detcd.WALDir())
	r.score.Passed += passed
	if err != nil {
		r.fail("the WALs differ: " + err.Error())
		r.save(r.history)
		return
	}
	fmt.Fprintf(r.Out, "%s: %d operations (%d of them rejected) and %d WAL entries agree\n",
		r.name, len(r.history), r.rejected, passed)
}

func (r *seedRun) fail(reason string) {
	r.score.Failed++
	fmt.Fprintf(r.Out, "%s: DIFFERENCE\n%s\n", r.name, indent(reason))
}

// shrink searches for a shorter sequence that still differs, and saves it.
func (r *seedRun) shrink(ctx context.Context) {
	shrunk := r.history
	if r.Shrink > 0 && ctx.Err() == nil {
		r.pair.Kill()
		shrinkCtx, cancel := context.WithTimeout(ctx, r.Shrink)
		defer cancel()
		attempts := 0
		shrunk = shrink.Shrink(shrinkCtx, r.history, func(ctx context.Context, ops []script.Op) (int, error) {
			attempts++
			mismatch, err := pair.Replay(ctx, r.Binaries, r.Root, script.Script{Setting: r.Setting, Ops: ops})
			if err != nil || mismatch == nil {
				return -1, err
			}
			return mismatch.At, nil
		})
		fmt.Fprintf(r.Out, "%s: shrunk to %d of %d operations in %d attempts\n", r.name, len(shrunk), len(r.history), attempts)
		const shown = 40
		for i, op := range shrunk[:min(shown, len(shrunk))] {
			fmt.Fprintf(r.Out, "  %d. %v\n", i+1, op)
		}
	}
	r.save(shrunk)
}

func (r *seedRun) save(ops []script.Op) {
	name := fmt.Sprintf("mismatch-%d.json", r.seed)
	if r.Setting != "" {
		name = fmt.Sprintf("mismatch-%s-%d.json", r.Setting, r.seed)
	}
	path := filepath.Join(r.Scripts, name)
	if err := os.MkdirAll(r.Scripts, 0o755); err != nil {
		fmt.Fprintln(r.Out, err)
		return
	}
	if err := script.Write(path, script.Script{Setting: r.Setting, Ops: ops}); err != nil {
		fmt.Fprintln(r.Out, err)
		return
	}
	fmt.Fprintf(r.Out, "%s: reproduce with -replay %s\n", r.name, path)
}

// Replay runs a saved script.
func Replay(ctx context.Context, config Config, script script.Script) Score {
	ops := script.Ops
	mismatch, err := pair.Replay(ctx, config.Binaries, config.Root, script)
	switch {
	case err != nil:
		fmt.Fprintf(config.Out, "replay: %v\n", err)
		return Score{Failed: 1}
	case mismatch != nil:
		fmt.Fprintf(config.Out, "operation %d of %d %v\n%s\n", mismatch.At+1, len(ops), ops[mismatch.At], indent(mismatch.Verdict.Why))
		return Score{Passed: mismatch.At, Failed: 1}
	}
	return Score{Passed: len(ops)}
}

// Smoke runs etcdctl and the probes against a fresh pair.
func Smoke(ctx context.Context, config Config) Score {
	p, err := pair.Start(config.Binaries, config.Root)
	if err != nil {
		fmt.Fprintf(config.Out, "etcdctl: %v\n", err)
		return Score{Failed: 1}
	}
	defer p.Remove()
	passed, differences := ctl.Smoke(ctx, config.Etcdctl, p)
	for _, difference := range differences {
		fmt.Fprintf(config.Out, "etcdctl: DIFFERENCE\n%s\n", indent(difference))
	}
	fmt.Fprintf(config.Out, "etcdctl: %d commands and probes agree\n", passed)
	return Score{Passed: passed, Failed: len(differences)}
}

func indent(text string) string {
	return "  " + strings.ReplaceAll(strings.TrimRight(text, "\n"), "\n", "\n  ")
}
