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

// swaps runs both programs in turn on one directory. Each must find all that the earlier runs wrote.
type swaps struct {
	stage
	ctx     context.Context
	written int64
}

func (s *swaps) run(binary string) func() error {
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

func (s *swaps) stop() error {
	_, err := s.member.Stop()
	return err
}

func (s *swaps) kill() error {
	s.member.Kill()
	return nil
}

func (s *swaps) etcdFails() error {
	s.member.Become("etcd", s.Etcd, "")
	outcome, err := s.member.Attempt()
	if outcome == process.Serves {
		return errors.New("etcd serves a directory that was not exported")
	}
	return err
}

func (s *swaps) has(name string, expected bool) func() error {
	return func() error {
		if _, err := os.Stat(filepath.Join(s.member.DataDir(), "member", name)); (err == nil) != expected {
			return fmt.Errorf("member/%s exists: %v", name, err == nil)
		}
		return nil
	}
}

func rollback(ctx context.Context, stage stage) error {
	s := &swaps{stage: stage, ctx: ctx}
	s.member.Flags, s.member.Env = []string{"--snapshot-count=5"}, []string{"DETCD_EXPORT_ON_STOP=true"}
	detcd, etcd := s.run(s.Detcd), s.run(s.Etcd)
	export := s.says(ctx, "in place", "utl", "export", "--in-place", "--data-dir", s.member.DataDir())
	return steps(
		detcd, s.has("snap/README", true), s.stop,
		// An export that etcd has not used is retired without an import.
		detcd, s.has("snap/db", false), s.has("snap/db.imported", false), s.stop,
		etcd, s.stop, detcd, s.has("lmdb.stale", false), s.stop,
		etcd, s.kill, detcd, s.kill,
		// After a crash there is no export, and etcd's attempt does no harm.
		s.etcdFails, detcd, s.kill, s.etcdFails, export, export, etcd, s.stop, detcd,
	)
}

// rollbackWithoutExport has a WAL without a snapshot, from which etcd rebuilds everything.
func rollbackWithoutExport(ctx context.Context, stage stage) error {
	s := &swaps{stage: stage, ctx: ctx}
	return steps(s.run(s.Detcd), s.stop, s.has("snap/db", false), s.run(s.Etcd), s.stop, s.run(s.Detcd), s.has("lmdb.stale", true))
}

func rollbackAfterDowngrade(ctx context.Context, stage stage) error {
	s := &swaps{stage: stage, ctx: ctx}
	enable := func() error {
		return ensemble.Until(ctx, "enable the downgrade", func(ctx context.Context) error {
			return s.says(ctx, "success", "ctl", "--endpoints", s.member.URL(), "downgrade", "enable", "3.6")()
		})
	}
	return steps(s.run(s.Detcd), enable, s.stop, s.has("snap/db", true), s.run(s.Etcd))
}
