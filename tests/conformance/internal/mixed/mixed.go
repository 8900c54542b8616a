// Package mixed gives one sequence of operations to a single real etcd and to a cluster of both kinds, and compares every answer.
//
// Operations come one after the other, each through any member of the cluster, so a cluster that keeps its promises
// answers as one member does. Between them leaders move, members are killed, stopped for good, added and removed.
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
	Ops      int // of each story
	Only     string
	Keep     bool // the directories of what agreed, too
	Out      io.Writer
}

// Run plays all stories and returns how many operations and checks agreed.
func Run(ctx context.Context, config Config) (passed int, differences []string) {
	for _, story := range stories {
		if config.Only != "" && config.Only != story.name {
			continue
		}
		began := time.Now()
		p, err := begin(config, story)
		if err == nil && p.access.HasUsers {
			err = p.users(ctx)
		}
		if err == nil {
			err = story.play(ctx, p)
			passed += p.passed
			if err != nil {
				err = fmt.Errorf("%w\nthe last operations:\n%s%s", err, p.recent(), p.tails())
			}
			p.end()
		}
		if err == nil && !config.Keep {
			err = os.RemoveAll(config.dir(story))
		}
		if err != nil {
			differences = append(differences, fmt.Sprintf("%s, seed %d: %v", story.name, config.Seed, err))
		}
		fmt.Fprintf(config.Out, "mixed: %s: %d operations and checks agree, %v\n", story.name, p.passed, time.Since(began).Round(time.Second))
	}
	return passed, differences
}

// Stories are the names of all.
func Stories() []string {
	var names []string
	for _, story := range stories {
		names = append(names, story.name)
	}
	return names
}

func (c *Config) dir(story story) string { return filepath.Join(c.Root, story.name) }

// play is one run of a story.
type play struct {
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
	done      []string
	sticky    *ensemble.Member // who is asked next, too
	stickyFor int
	witnesses map[int64]map[*ensemble.Member]bool // of each compaction: who has run ever since
}

func begin(config Config, story story) (*play, error) {
	dir := config.dir(story)
	p := &play{
		config:    config,
		single:    process.New("etcd alone", config.Binaries.Etcd, filepath.Join(dir, "alone")),
		sessions:  map[*ensemble.Member]*compare.Session{},
		witnesses: map[int64]map[*ensemble.Member]bool{},
		generator: generate.New(config.Seed),
		rng:       rand.New(rand.NewPCG(config.Seed, 0x6d69786564)),
		access:    compare.Access{HasUsers: story.setting != "", Tokens: compare.NewTokens()},
		revision:  1,
	}
	if p.access.HasUsers {
		p.generator = generate.WithUsers(config.Seed, story.setting)
	}
	authority, flags, err := pair.Prepare(story.setting, dir)
	if err != nil {
		return p, err
	}
	p.single.Flags, p.single.Authority, p.access.Authority = flags, authority, authority
	if p.Cluster, err = ensemble.FoundWith(config.Binaries, authority, story.founders, dir, flags...); err != nil {
		return p, err
	}
	if err = p.single.Start(); err == nil {
		p.reference, err = compare.Dial(p.single.Addr(), compare.Access{Authority: authority, HasUsers: p.access.HasUsers})
	}
	if err != nil {
		p.end()
	}
	return p, err
}

func (p *play) end() {
	for _, session := range p.sessions {
		session.Close()
	}
	if p.reference != nil {
		p.reference.Close()
	}
	p.single.Kill()
	p.End()
}

// session is the connection to a member, made anew after each start.
func (p *play) session(member *ensemble.Member) (*compare.Session, error) {
	if session := p.sessions[member]; session != nil {
		return session, nil
	}
	session, err := compare.Dial(member.Addr(), p.access)
	p.sessions[member] = session
	return session, err
}

func (p *play) forget(member *ensemble.Member) {
	if session := p.sessions[member]; session != nil {
		session.Close()
		delete(p.sessions, member)
	}
	for _, witnesses := range p.witnesses {
		delete(witnesses, member)
	}
}

// compacted notes who runs at a compaction.
func (p *play) compacted(revision int64) {
	p.witnesses[revision] = map[*ensemble.Member]bool{}
	for _, member := range p.Members {
		p.witnesses[revision][member] = member.Running()
	}
}

// asksForLostHash says whether an operation asks a member for the hash of a compaction from before its start.
// Both kinds keep that hash in memory only, and without it answer from what the compaction left. The single etcd never starts again.
func (p *play) asksForLostHash(op script.Op, member *ensemble.Member) bool {
	request, is := op.Request.(*pb.HashKVRequest)
	if !is {
		return false
	}
	witnesses, isCompaction := p.witnesses[request.Revision]
	return isCompaction && !witnesses[member]
}

// isShared says whether an operation means the same to a member of a cluster as to one that is alone.
func isShared(op script.Op) bool {
	switch op.Kind {
	case script.MemberList, script.Status, script.Watch, script.Kill, script.Stop:
		return false
	}
	// The hash of a compaction at 0 is told for that of the newest revision, by etcd too, until a member starts again.
	if compaction, is := op.Request.(*pb.CompactionRequest); is && compaction.Revision == 0 {
		return false
	}
	method := op.Kind.Method()
	return method == nil || method.Parent().Name() == "Auth"
}

// operate gives the next operations to both, each through a member that is drawn.
func (p *play) operate(ctx context.Context, count int) error {
	for range count {
		op := p.generator.Next(p.revision)
		for !isShared(op) {
			op = p.generator.Next(p.revision)
		}
		if err := p.do(ctx, op, p.anyone()); err != nil {
			return err
		}
	}
	return nil
}

// anyone draws a running member. Who compacted is asked for the hashes that follow.
func (p *play) anyone() *ensemble.Member {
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

func (p *play) do(ctx context.Context, op script.Op, by *ensemble.Member) error {
	if p.asksForLostHash(op, by) {
		return nil
	}
	session, err := p.session(by)
	if err != nil {
		return err
	}
	p.done = append(p.done, fmt.Sprintf("  by %s: %v\n", by.Name, op))
	// What a member answers from its own state is to be the newest.
	if err := session.CatchUp(ctx); err != nil {
		return fmt.Errorf("%s does not read: %w", by.Name, err)
	}
	if p.access.HasUsers {
		// That may have renewed the keeper's token: both sides must hold tokens of the same age.
		if err := p.reference.CatchUp(ctx); err != nil {
			return fmt.Errorf("%s does not read: %w", p.single.Name, err)
		}
	}
	if op.As.User != "" {
		// Each member has its own client of this user. A kept one may hold an older token than the single etcd's, or none and go by its certificate.
		defer session.LogOut(op.As)
		defer p.reference.LogOut(op.As)
	}
	verdict := compare.RunElsewhere(ctx, p.reference, session, op)
	// A hash depends on how far a compaction has come.
	for began := time.Now(); verdict.Differs() && op.Kind == script.HashKV && time.Since(began) < 5*time.Second; {
		time.Sleep(50 * time.Millisecond)
		verdict = compare.RunElsewhere(ctx, p.reference, session, op)
	}
	if verdict.Differs() {
		return fmt.Errorf("by %s (the second of the two below): %v\n%s", by.Name, op, verdict.Why)
	}
	if op.Kind == script.Compact {
		p.sticky, p.stickyFor = by, 2
	}
	if compaction, is := op.Request.(*pb.CompactionRequest); is && !verdict.Failed {
		p.compacted(compaction.Revision)
	}
	p.revision = max(p.revision, verdict.Revision)
	p.passed++
	return nil
}

// users switches authentication on, from where on the cluster is led in the keeper's name.
func (p *play) users(ctx context.Context) error {
	if err := p.operate(ctx, p.generator.Drawn()); err != nil {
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

// agree compares members after one of them has come, or come back: it knows no earlier tokens, so that everybody logs in again.
func (p *play) agree(ctx context.Context) error {
	p.passed++
	if err := p.Agree(ctx); err != nil || !p.access.HasUsers {
		return err
	}
	p.access.Tokens.Forget()
	p.reference.Tokens.Forget()
	for _, op := range p.generator.Logins() {
		if err := p.do(ctx, op, p.anyone()); err != nil {
			return err
		}
	}
	return nil
}

// sweep compares all that is stored, through everyone, and everyone with everyone.
func (p *play) sweep(ctx context.Context) error {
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
			if !isShared(op) {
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

func (p *play) recent() string {
	return strings.Join(p.done[max(0, len(p.done)-recentMax):], "")
}

func (p *play) tails() string {
	var out strings.Builder
	for _, member := range p.Members {
		out.WriteString(member.Tail() + "\n")
	}
	return out.String()
}
