package mixed

import (
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/script"
)

// scenario is one test of a cluster of etcd and detcd members.
type scenario struct {
	name           string
	initialMembers string
	setting        script.Setting // empty without users
	run            func(context.Context, *runner) error
}

var scenarios = []scenario{
	{"founded-by-two-etcd-and-one-detcd", "eed", "", rotateAndKill},
	{"founded-by-one-etcd-and-two-detcd", "edd", "", rotateAndKill},
	{"detcd-joins-etcd", "e", "", func(ctx context.Context, p *runner) error {
		return migrateByJoining(ctx, p, ensemble.Detcd, etcdRetainedEntries)
	}},
	{"etcd-joins-detcd", "d", "", func(ctx context.Context, p *runner) error {
		return migrateByJoining(ctx, p, ensemble.Etcd, detcdRetainedEntries)
	}},
	{"exchanged-in-place", "eee", "", replaceInPlace},
	{"users-of-detcd", "ddd", script.Users, rotateAndKill},
	{"users-of-both", "eed", script.Users, rotateAndKill},
	{"users-when-detcd-joins-etcd", "e", script.Users, func(ctx context.Context, p *runner) error {
		return migrateByJoining(ctx, p, ensemble.Detcd, etcdRetainedEntries)
	}},
	{"users-with-tls", "edd", script.UsersTLS, rotateBriefly},
	{"users-with-signed-tokens", "edd", script.UsersSigned, rotateBriefly},
}

// Upper bounds on the entries that a leader retains for slow followers. Beyond that, a new member needs a snapshot.
const (
	etcdRetainedEntries  = 5_000 + 200
	detcdRetainedEntries = 10_000 + 200
)

// rotateAndKill makes each member leader in turn, and kills each member once as leader and once as follower.
func rotateAndKill(ctx context.Context, p *runner) error {
	rounds := 2 * len(p.Members)
	for round := range rounds {
		member := p.Members[round%len(p.Members)]
		if err := p.runWithLeader(ctx, member, p.config.Ops/(2*rounds)); err != nil {
			return err
		}
		victim := member // the leader, or in later rounds a follower
		if round >= len(p.Members) {
			victim = p.Members[(round+1)%len(p.Members)]
		}
		if err := p.runWithout(ctx, victim, p.config.Ops/(2*rounds)); err != nil {
			return err
		}
	}
	return p.sweep(ctx)
}

// rotateBriefly makes each of the first two members leader, and kills the other for a while. The leader is never
// killed, so there is no election to wait for.
func rotateBriefly(ctx context.Context, p *runner) error {
	for i := range 2 {
		if err := p.runWithLeader(ctx, p.Members[i], p.config.Ops/3); err != nil {
			return err
		}
		if err := p.runWithout(ctx, p.Members[1-i], p.config.Ops/6); err != nil {
			return err
		}
	}
	return p.sweep(ctx)
}

// replaceInPlace replaces each etcd with detcd in turn, on the data directory that etcd left when it was stopped or
// killed. It then rolls one member back to etcd with an export.
func replaceInPlace(ctx context.Context, p *runner) error {
	share := p.config.Ops / 6
	if err := p.runOps(ctx, share); err != nil {
		return err
	}
	for i, member := range p.Members {
		if err := p.runWithLeader(ctx, p.Members[(i+1)%len(p.Members)], share/2); err != nil {
			return err
		}
		if err := p.replace(ctx, member, ensemble.Detcd, i == 1, member.DataDir()); err != nil {
			return err
		}
		if err := p.runWithLeader(ctx, member, share/2); err != nil {
			return err
		}
	}
	if _, err := p.join(ctx, p.Members[0], ensemble.Etcd, true); err != nil {
		return err
	}
	rolledBack := p.Members[0]
	exported := rolledBack.DataDir() + "-exported"
	export := func() error {
		tool := filepath.Join(filepath.Dir(p.config.Binaries.Detcd), "detcdutl")
		out, err := exec.CommandContext(ctx, tool, "export", "--data-dir", rolledBack.DataDir(), "--output-dir", exported).CombinedOutput()
		if err != nil {
			return fmt.Errorf("export: %w\n%s", err, out)
		}
		return nil
	}
	if err := p.replaceAfter(ctx, rolledBack, ensemble.Etcd, true, exported, export); err != nil {
		return err
	}
	if err := p.runWithLeader(ctx, rolledBack, share); err != nil {
		return err
	}
	return p.sweep(ctx)
}

func (p *runner) replace(ctx context.Context, member *ensemble.Member, kind ensemble.Kind, isKilled bool, dataDir string) error {
	return p.replaceAfter(ctx, member, kind, isKilled, dataDir, func() error { return nil })
}

// replaceAfter stops or kills a member, continues without it, calls prepareDir, and starts the given kind of server on
// dataDir in its place.
func (p *runner) replaceAfter(
	ctx context.Context, member *ensemble.Member, kind ensemble.Kind, isKilled bool, dataDir string, prepareDir func() error,
) error {
	p.note("stopping %s, killed: %v", member.Name, isKilled)
	p.disconnect(member)
	if isKilled {
		member.Kill()
	} else if _, err := member.Stop(); err != nil {
		return err
	}
	if err := p.Settle(ctx); err != nil {
		return fmt.Errorf("without %s: %w", member.Name, err)
	}
	if err := p.runOps(ctx, p.config.Ops/20); err != nil {
		return fmt.Errorf("without %s: %w", member.Name, err)
	}
	if err := prepareDir(); err != nil {
		return err
	}
	if err := p.Exchange(member, kind, dataDir); err != nil {
		return err
	}
	p.note("%s started as the replacement", member.Name)
	if err := p.Settle(ctx); err != nil {
		return err
	}
	return p.checkConsistency(ctx)
}

// migrateByJoining adds two members of another kind, the first via a snapshot and the second as a learner, and removes
// the original member.
func migrateByJoining(ctx context.Context, p *runner, kind ensemble.Kind, retainedEntries int) error {
	first, share := p.Members[0], p.config.Ops/7
	if err := p.runOps(ctx, share); err != nil {
		return err
	}
	if err := p.fill(ctx, first, retainedEntries); err != nil {
		return err
	}
	second, err := p.join(ctx, first, kind, false)
	if err != nil {
		return err
	}
	if err := requireSnapshot(ctx, second); err != nil {
		return err
	}
	if err := p.runOps(ctx, share); err != nil {
		return err
	}
	for _, leader := range []*ensemble.Member{second, first} {
		if err := p.runWithLeader(ctx, leader, share); err != nil {
			return err
		}
	}
	third, err := p.join(ctx, second, kind, true)
	if err != nil {
		return err
	}
	if err := p.runWithout(ctx, second, share); err != nil {
		return err
	}
	if err := p.sweep(ctx); err != nil {
		return err
	}
	p.disconnect(first)
	if err := p.Remove(ctx, third, first); err != nil {
		return err
	}
	if err := p.sweep(ctx); err != nil {
		return err
	}
	return p.runWithLeader(ctx, third, share)
}

func (p *runner) note(format string, values ...any) {
	p.trace = append(p.trace, "  -- "+fmt.Sprintf(format, values...)+"\n")
}

func (p *runner) runWithLeader(ctx context.Context, leader *ensemble.Member, ops int) error {
	p.note("transferring leadership to %s", leader.Name)
	if err := p.Lead(ctx, leader); err != nil {
		return fmt.Errorf("transfer leadership to %s: %w", leader.Name, err)
	}
	if err := p.Settle(ctx); err != nil {
		return err
	}
	return p.runOps(ctx, ops)
}

// runWithout kills a member, runs operations, and restarts it.
func (p *runner) runWithout(ctx context.Context, victim *ensemble.Member, ops int) error {
	p.note("%s is killed", victim.Name)
	p.disconnect(victim)
	victim.Kill()
	if err := p.Settle(ctx); err != nil {
		return fmt.Errorf("without %s: %w", victim.Name, err)
	}
	if err := p.runOps(ctx, ops); err != nil {
		return fmt.Errorf("without %s: %w", victim.Name, err)
	}
	if err := victim.Restart(); err != nil {
		return err
	}
	p.note("%s restarted", victim.Name)
	if err := p.Settle(ctx); err != nil {
		return err
	}
	return p.checkConsistency(ctx)
}

func (p *runner) join(ctx context.Context, via *ensemble.Member, kind ensemble.Kind, isLearner bool) (*ensemble.Member, error) {
	joined, err := p.Join(ctx, via, kind, isLearner)
	if err != nil {
		return nil, err
	}
	p.note("%s joined", joined.Name)
	if err := p.Settle(ctx); err != nil {
		return nil, err
	}
	return joined, p.checkConsistency(ctx)
}

// fill appends Raft log entries that change nothing: transactions whose comparison fails.
func (p *runner) fill(ctx context.Context, via *ensemble.Member, count int) error {
	const workers = 200
	never := clientv3.Compare(clientv3.Version("never there"), ">", 0)
	errs := make([]error, workers)
	var wg sync.WaitGroup
	for i := range workers {
		wg.Go(func() {
			for range count/workers + 1 {
				_, err := via.Client.Txn(ctx).If(never).Then(clientv3.OpPut("never there", "")).Commit()
				if err != nil {
					errs[i] = err
					return
				}
			}
		})
	}
	wg.Wait()
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

// requireSnapshot checks in the member's server log that it received a snapshot.
func requireSnapshot(_ context.Context, member *ensemble.Member) error {
	if !strings.Contains(member.Log(), "applied snapshot") {
		return fmt.Errorf("%s joined without a snapshot\n%s", member.Name, member.Tail())
	}
	return nil
}
