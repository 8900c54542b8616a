package dropin

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

// swapper alternates etcd and detcd on one data directory. Each run must find every key that earlier runs wrote.
type swapper struct {
	testEnv
	ctx     context.Context
	written int64
}

func (s *swapper) run(binary string) func() error {
	return func() error {
		s.member.Become(filepath.Base(binary), binary, "")
		if err := s.member.Start(); err != nil {
			return err
		}
		return withClient(func(client *clientv3.Client) error {
			found, err := client.Get(s.ctx, "k/", clientv3.WithPrefix(), clientv3.WithCountOnly())
			if err == nil && found.Count != s.written {
				return fmt.Errorf("%s has %d of %d keys", s.member.Name, found.Count, s.written)
			}
			for range 20 {
				if err == nil {
					s.written++
					_, err = client.Put(s.ctx, fmt.Sprint("k/", s.written), "v")
				}
			}
			return err
		}, s.member.URL())
	}
}

func (s *swapper) stop() error {
	_, err := s.member.Stop()
	return err
}

func (s *swapper) kill() error {
	s.member.Kill()
	return nil
}

func (s *swapper) etcdFails() error {
	s.member.Become("etcd", s.Etcd, "")
	outcome, err := s.member.Attempt()
	if outcome == process.Serves {
		return errors.New("etcd serves a directory that was not exported")
	}
	return err
}

func (s *swapper) expectFile(name string, expected bool) func() error {
	return func() error {
		if _, err := os.Stat(filepath.Join(s.member.DataDir(), "member", name)); (err == nil) != expected {
			return fmt.Errorf("member/%s exists: %v", name, err == nil)
		}
		return nil
	}
}

func rollback(ctx context.Context, env testEnv) error {
	s := &swapper{testEnv: env, ctx: ctx}
	s.member.Flags, s.member.Env = []string{"--snapshot-count=5"}, []string{"DETCD_EXPORT_ON_STOP=true"}
	detcd, etcd := s.run(s.Detcd), s.run(s.Etcd)
	export := s.expectOutput(ctx, "in place", "utl", "export", "--in-place", "--data-dir", s.member.DataDir())
	return steps(
		detcd, s.expectFile("snap/README", true), s.stop,
		// An export that etcd has not used is retired without an import.
		detcd, s.expectFile("snap/db", false), s.expectFile("snap/db.imported", false), s.stop,
		etcd, s.stop, detcd, s.expectFile("lmdb.stale", true), s.stop,
		etcd, s.kill, detcd, s.kill,
		// After a crash there is no export, and etcd's failed start leaves the directory usable.
		s.etcdFails, detcd, s.kill, s.etcdFails, export, export, etcd, s.stop, detcd,
	)
}

// rollbackWithoutExport leaves a WAL without a snapshot, from which etcd rebuilds its entire state.
func rollbackWithoutExport(ctx context.Context, env testEnv) error {
	s := &swapper{testEnv: env, ctx: ctx}
	return steps(s.run(s.Detcd), s.stop, s.expectFile("snap/db", false), s.run(s.Etcd), s.stop, s.run(s.Detcd), s.expectFile("lmdb.stale", true))
}

func rollbackAfterDowngrade(ctx context.Context, env testEnv) error {
	s := &swapper{testEnv: env, ctx: ctx}
	enable := func() error {
		return ensemble.Until(ctx, "enable the downgrade", func(ctx context.Context) error {
			return s.expectOutput(ctx, "success", "ctl", "--endpoints", s.member.URL(), "downgrade", "enable", "3.6")()
		})
	}
	return steps(s.run(s.Detcd), enable, s.stop, s.expectFile("snap/db", true), s.run(s.Etcd))
}
