// Package pair runs the real etcd and detcd side by side through one sequence of operations.
//
// A run stops at the first difference, because later ones would only be its consequences.
package pair

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/compare"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/script"
)

// Binaries are the two servers to compare.
type Binaries struct{ Etcd, Detcd string }

// Pair is one etcd and one detcd member, started with empty data directories.
type Pair struct {
	Etcd, Detcd *process.Member

	dir      string
	access   []compare.Access
	sessions []*compare.Session
}

// bcryptCost is the minimum cost: test passwords need no protection.
const bcryptCost = "4"

// Start starts both servers in a new directory under root, with flags appended to the defaults.
func Start(binaries Binaries, root string, flags ...string) (*Pair, error) {
	return StartIn(binaries, root, "", flags...)
}

// StartIn is like Start, with an authentication setting.
func StartIn(binaries Binaries, root string, setting script.Setting, flags ...string) (*Pair, error) {
	dir, err := os.MkdirTemp(root, "pair-")
	if err != nil {
		return nil, err
	}
	p := &Pair{
		Etcd:  process.New("etcd", binaries.Etcd, filepath.Join(dir, "etcd")),
		Detcd: process.New("detcd", binaries.Detcd, filepath.Join(dir, "detcd")),
		dir:   dir,
	}
	authority, settingFlags, err := Prepare(setting, dir)
	if err != nil {
		return nil, err
	}
	for _, member := range p.members() {
		member.Flags, member.Authority = slices.Concat(settingFlags, flags), authority
		p.access = append(p.access, compare.Access{Authority: authority, HasUsers: setting != "", Tokens: compare.NewTokens()})
	}
	if err := p.start(); err != nil {
		p.Kill()
		return nil, err
	}
	return p, nil
}

// UserFlags returns the flags for servers that use authentication.
func UserFlags() []string { return []string{"--bcrypt-cost", bcryptCost} }

// Prepare writes the files that a setting needs, and returns its CA, if any, and its flags.
func Prepare(setting script.Setting, dir string) (*certificates.Authority, []string, error) {
	flags := UserFlags()
	switch setting {
	case "":
		return nil, nil, nil
	case script.Users:
		return nil, flags, nil
	case script.UsersTLS:
		authority, err := certificates.New(filepath.Join(dir, "tls"))
		return authority, flags, err
	case script.UsersSigned, script.UsersChecked:
		public, private, err := certificates.TokenKeys(filepath.Join(dir, "tls"))
		tokens := "jwt,sign-method=ES256,pub-key=" + public
		if setting == script.UsersSigned {
			tokens += ",priv-key=" + private
		}
		return nil, append(flags, "--auth-token", tokens), err
	}
	return nil, nil, fmt.Errorf("unknown setting %q", setting)
}

// Dir holds both data directories and logs.
func (p *Pair) Dir() string { return p.dir }

// Remove kills both servers and deletes their files.
func (p *Pair) Remove() {
	p.Kill()
	_ = os.RemoveAll(p.dir)
}

func (p *Pair) start() error {
	errs := make(chan error)
	for _, member := range p.members() {
		go func() { errs <- member.Start() }()
	}
	if err := errors.Join(<-errs, <-errs); err != nil {
		return err
	}
	for i, member := range p.members() {
		p.access[i].Tokens.Forget()
		session, err := compare.Dial(member.Addr(), p.access[i])
		if err != nil {
			return err
		}
		p.sessions = append(p.sessions, session)
	}
	return nil
}

func (p *Pair) members() []*process.Member { return []*process.Member{p.Etcd, p.Detcd} }

func (p *Pair) disconnect() {
	for _, session := range p.sessions {
		session.Close()
	}
	p.sessions = nil
}

// Kill kills both servers, simulating a crash.
func (p *Pair) Kill() {
	p.disconnect()
	for _, member := range p.members() {
		member.Kill()
	}
}

// Stop sends SIGTERM to both servers and compares their exit statuses.
func (p *Pair) Stop() error {
	p.disconnect()
	theirs, err := p.Etcd.Stop()
	ours, oursErr := p.Detcd.Stop()
	if err := errors.Join(err, oursErr); err != nil {
		return err
	}
	if theirs != ours {
		return fmt.Errorf("after SIGTERM etcd exited with %q, detcd with %q", theirs, ours)
	}
	return nil
}

// Do runs the operation on both servers. A failed restart is reported as a difference.
func (p *Pair) Do(ctx context.Context, op script.Op) compare.Verdict {
	var err error
	switch op.Kind {
	case script.Kill:
		p.Kill()
		err = p.start()
	case script.Stop:
		if err = p.Stop(); err == nil {
			err = p.start()
		}
	default:
		verdict := compare.Run(ctx, p.sessions[0], p.sessions[1], op)
		if verdict.Differs() {
			verdict.Why += p.crashReport()
		}
		return verdict
	}
	if err != nil {
		return compare.Verdict{Why: err.Error()}
	}
	return compare.Verdict{}
}

// crashReport describes any member that has exited, since the crash then explains the difference.
func (p *Pair) crashReport() string {
	var out string
	for _, member := range p.members() {
		if !member.Running() {
			out += "\n" + member.Name + " has exited\n" + member.Tail()
		}
	}
	return out
}

// Mismatch is the first difference of a run.
type Mismatch struct {
	At      int // index of the operation that differs
	Verdict compare.Verdict
}

// Replay runs the operations from the start and returns the first difference, or nil.
func Replay(ctx context.Context, binaries Binaries, root string, script script.Script) (*Mismatch, error) {
	p, err := StartIn(binaries, root, script.Setting)
	if err != nil {
		return nil, err
	}
	defer p.Remove()
	for i, op := range script.Ops {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		verdict := p.Do(ctx, op)
		if verdict.Differs() && ctx.Err() == nil {
			return &Mismatch{At: i, Verdict: verdict}, nil
		}
	}
	return nil, ctx.Err()
}
