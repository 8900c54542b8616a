// Package mixed sends one sequence of operations to a single etcd and to a cluster of etcd and detcd members, and
// compares every response.
//
// Operations run sequentially, each through a random member, so a correct cluster responds exactly as a single member
// does. Between operations, leadership moves and members are killed, stopped permanently, added and removed.
package mixed

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/compare"
	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/generate"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/script"
)

// Config says what to run.
type Config struct {
	Binaries pair.Binaries
	Root     string
	Seed     uint64
	Ops      int // per scenario
	Only     string
	Keep     bool // keep the directories of passing scenarios too
	Out      io.Writer
}

// Run runs all scenarios and returns the number of operations and checks that matched.
func Run(ctx context.Context, config Config) (passed int, differences []string) {
	for _, scenario := range scenarios {
		if config.Only != "" && config.Only != scenario.name {
			continue
		}
		start := time.Now()
		p, err := newRunner(config, scenario)
		if err == nil && p.access.HasUsers {
			err = p.enableAuth(ctx)
		}
		if err == nil {
			err = scenario.run(ctx, p)
			passed += p.passed
			if err != nil {
				err = fmt.Errorf("%w\nthe last operations:\n%s%s", err, p.recent(), p.tails())
			}
			p.close()
		}
		if err == nil && !config.Keep {
			err = os.RemoveAll(config.dir(scenario))
		}
		if err != nil {
			differences = append(differences, fmt.Sprintf("%s, seed %d: %v", scenario.name, config.Seed, err))
		}
		fmt.Fprintf(config.Out, "mixed: %s: %d operations and checks agree, %v\n", scenario.name, p.passed, time.Since(start).Round(time.Second))
	}
	return passed, differences
}

// Stories returns the names of all scenarios.
func Stories() []string {
	var names []string
	for _, scenario := range scenarios {
		names = append(names, scenario.name)
	}
	return names
}

func (c *Config) dir(scenario scenario) string { return filepath.Join(c.Root, scenario.name) }

// runner holds the state of one scenario run.
type runner struct {
	*ensemble.Cluster
	config Config

	single    *process.Member
	reference *compare.Session
	access    compare.Access // to the cluster
	sessions  map[*ensemble.Member]*compare.Session
	generator *generate.Generator
	rng       *rand.Rand
	revision  int64
	passed    int
	trace     []string
	sticky    *ensemble.Member // also receives the next stickyFor operations
	stickyFor int
	upSince   map[int64]map[*ensemble.Member]bool // per compaction: the members running ever since
}

func newRunner(config Config, scenario scenario) (*runner, error) {
	dir := config.dir(scenario)
	p := &runner{
		config:    config,
		single:    process.New("etcd alone", config.Binaries.Etcd, filepath.Join(dir, "alone")),
		sessions:  map[*ensemble.Member]*compare.Session{},
		upSince:   map[int64]map[*ensemble.Member]bool{},
		generator: generate.New(config.Seed),
		rng:       rand.New(rand.NewPCG(config.Seed, 0x6d69786564)),
		access:    compare.Access{HasUsers: scenario.setting != "", Tokens: compare.NewTokens()},
		revision:  1,
	}
	if p.access.HasUsers {
		p.generator = generate.WithUsers(config.Seed, scenario.setting)
	}
	ca, flags, err := pair.Prepare(scenario.setting, dir)
	if err != nil {
		return p, err
	}
	p.single.Flags, p.single.Authority, p.access.Authority = flags, ca, ca
	if p.Cluster, err = ensemble.FoundWith(config.Binaries, ca, scenario.initialMembers, dir, flags...); err != nil {
		return p, err
	}
	if err = p.single.Start(); err == nil {
		p.reference, err = compare.Dial(p.single.Addr(), compare.Access{Authority: ca, HasUsers: p.access.HasUsers})
	}
	if err != nil {
		p.close()
	}
	return p, err
}

func (p *runner) close() {
	for _, session := range p.sessions {
		session.Close()
	}
	if p.reference != nil {
		p.reference.Close()
	}
	p.single.Kill()
	p.End()
}

// session returns the connection to a member. It reconnects after each restart.
func (p *runner) session(member *ensemble.Member) (*compare.Session, error) {
	if session := p.sessions[member]; session != nil {
		return session, nil
	}
	session, err := compare.Dial(member.Addr(), p.access)
	if err != nil {
		return nil, err
	}
	session.IsEtcd = member.Kind == ensemble.Etcd
	p.sessions[member] = session
	return session, nil
}

func (p *runner) disconnect(member *ensemble.Member) {
	if session := p.sessions[member]; session != nil {
		session.Close()
		delete(p.sessions, member)
	}
	for _, members := range p.upSince {
		delete(members, member)
	}
}

// compacted records which members are running at a compaction.
func (p *runner) compacted(revision int64) {
	p.upSince[revision] = map[*ensemble.Member]bool{}
	for _, member := range p.Members {
		p.upSince[revision][member] = member.Running()
	}
}

// requestsLostHash reports whether op requests the hash of a compaction from before the member last started. etcd and
// detcd keep that hash in memory only, and without it hash the compacted data. The single etcd never restarts.
func (p *runner) requestsLostHash(op script.Op, member *ensemble.Member) bool {
	request, ok := op.Request.(*pb.HashKVRequest)
	if !ok {
		return false
	}
	members, isCompaction := p.upSince[request.Revision]
	return isCompaction && !members[member]
}

// isComparable reports whether op means the same on a cluster member as on a standalone member.
func isComparable(op script.Op) bool {
	switch op.Kind {
	case script.MemberList, script.Status, script.Watch, script.Kill, script.Stop:
		return false
	}
	// Until a member restarts, it returns the hash of a compaction at 0 for the latest revision. So does etcd.
	if compaction, ok := op.Request.(*pb.CompactionRequest); ok && compaction.Revision == 0 {
		return false
	}
	method := op.Kind.Method()
	return method == nil || method.Parent().Name() == "Auth"
}

// runOps sends the next operations to the single etcd and to the cluster, each through a random member.
func (p *runner) runOps(ctx context.Context, count int) error {
	for range count {
		op := p.generator.Next(p.revision)
		for !isComparable(op) {
			op = p.generator.Next(p.revision)
		}
		if err := p.do(ctx, op, p.randomMember()); err != nil {
			return err
		}
	}
	return nil
}

// randomMember picks a running member. The member that served a compaction also serves the hashes that follow it.
func (p *runner) randomMember() *ensemble.Member {
	if p.stickyFor > 0 && p.sticky.Running() {
		p.stickyFor--
		return p.sticky
	}
	for {
		if member := p.Members[p.rng.IntN(len(p.Members))]; member.Running() {
			return member
		}
	}
}

func (p *runner) do(ctx context.Context, op script.Op, via *ensemble.Member) error {
	if p.requestsLostHash(op, via) {
		return nil
	}
	session, err := p.session(via)
	if err != nil {
		return err
	}
	p.trace = append(p.trace, fmt.Sprintf("  via %s: %v\n", via.Name, op))
	// Responses from the member's local state must be up to date.
	if err := session.CatchUp(ctx); err != nil {
		return fmt.Errorf("read from %s failed: %w", via.Name, err)
	}
	if p.access.HasUsers {
		// CatchUp may have renewed the token of script.Keeper. Both sides must hold tokens of the same age.
		if err := p.reference.CatchUp(ctx); err != nil {
			return fmt.Errorf("read from %s failed: %w", p.single.Name, err)
		}
	}
	if op.As.User != "" {
		// Each member has its own client for this user. A cached client may hold an older token than the single etcd's,
		// or have none and authenticate with its certificate.
		defer session.LogOut(op.As)
		defer p.reference.LogOut(op.As)
	}
	verdict := compare.RunElsewhere(ctx, p.reference, session, op)
	// The hash depends on the progress of a running compaction.
	for start := time.Now(); verdict.Differs() && op.Kind == script.HashKV && time.Since(start) < 5*time.Second; {
		time.Sleep(50 * time.Millisecond)
		verdict = compare.RunElsewhere(ctx, p.reference, session, op)
	}
	if verdict.Differs() {
		return fmt.Errorf("via %s (the second of the two below): %v\n%s", via.Name, op, verdict.Why)
	}
	if op.Kind == script.Compact {
		p.sticky, p.stickyFor = via, 2
	}
	if compaction, ok := op.Request.(*pb.CompactionRequest); ok && !verdict.Failed {
		p.compacted(compaction.Revision)
	}
	p.revision = max(p.revision, verdict.Revision)
	p.passed++
	return nil
}

// enableAuth enables authentication. From then on, the cluster is administered as script.Keeper.
func (p *runner) enableAuth(ctx context.Context) error {
	if err := p.runOps(ctx, p.generator.Drawn()); err != nil {
		return err
	}
	p.Login = ensemble.Login{User: script.Keeper, Password: script.KeeperPassword}
	for _, member := range p.Members {
		if err := member.Connect(); err != nil {
			return err
		}
	}
	return nil
}

// checkConsistency compares the members after one has joined or restarted. That member knows no earlier tokens, so
// every user logs in again.
func (p *runner) checkConsistency(ctx context.Context) error {
	p.passed++
	if err := p.Agree(ctx); err != nil || !p.access.HasUsers {
		return err
	}
	p.access.Tokens.Forget()
	p.reference.Tokens.Forget()
	for _, op := range p.generator.Logins() {
		if err := p.do(ctx, op, p.randomMember()); err != nil {
			return err
		}
	}
	return nil
}

// sweep compares the members with each other, and the full state of each with the single etcd.
func (p *runner) sweep(ctx context.Context) error {
	if err := p.Settle(ctx); err != nil {
		return err
	}
	if err := p.Agree(ctx); err != nil {
		return err
	}
	for _, member := range p.Members {
		if !member.Running() {
			continue
		}
		for _, op := range p.generator.Sweep(p.revision) {
			if !isComparable(op) {
				continue
			}
			if err := p.do(ctx, op, member); err != nil {
				return err
			}
		}
	}
	p.passed++
	return nil
}

const recentMax = 12

func (p *runner) recent() string {
	return strings.Join(p.trace[max(0, len(p.trace)-recentMax):], "")
}

func (p *runner) tails() string {
	var out strings.Builder
	for _, member := range p.Members {
		out.WriteString(member.Tail() + "\n")
	}
	return out.String()
}
