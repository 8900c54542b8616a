// Faults of disks and stores: slow, full, or wrong.

package alerts

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

// slowDisk is beyond the highest threshold, which is a second.
func slowDisk(_ context.Context, s *stage) error { return s.delaySyncs(1100 * time.Millisecond) }

// stallDisk holds a follower back for much longer than a shortened minute, while the others go on.
func stallDisk(_ context.Context, s *stage) error { return s.delaySyncs(15 * time.Second) }

// delaySyncs starts the subject again under strace, which needs no privileges and works for Go and Rust alike.
//
// On such a disk a start may never end. So strace delays only the files of another directory,
// and the subject's directory gets that name once it serves.
func (s *stage) delaySyncs(by time.Duration) error {
	usual, err := filepath.EvalSymlinks(s.subject.DataDir())
	if err != nil {
		return err
	}
	slow := usual + "-slow"
	program := s.config.Binaries.Etcd
	if s.isOfDetcd() {
		program = s.config.Binaries.Detcd
	}
	// With --daemonize the member stays our child, and so ends with us.
	strace := []string{
		"--daemonize", "--follow-forks", "--seccomp-bpf", "--output=syncs.txt",
		"--trace=fsync,fdatasync", fmt.Sprint("--inject=fsync,fdatasync:delay_exit=", by.Microseconds()),
		"--trace-path", filepath.Join(slow, "member", "wal", "0000000000000000-0000000000000000.wal"),
		"--trace-path", s.storeIn(slow),
	}
	s.subject.Kill()
	s.subject.Become(s.subject.Name, "strace", s.subject.DataDir())
	s.subject.Words = func(_ *process.Member, words []string) ([]string, error) {
		return slices.Concat(strace, []string{program}, words), nil
	}
	if err := s.subject.Restart(); err != nil {
		return err
	}
	return errors.Join(os.Rename(usual, slow), os.Symlink(slow, usual))
}

// fillDisk restarts the subject under strace, which fails the allocation of the next WAL segment with ENOSPC.
func fillDisk(_ context.Context, s *stage) error {
	dir, err := filepath.EvalSymlinks(s.subject.DataDir())
	if err != nil {
		return err
	}
	spare := filepath.Join(dir, "member", "wal", "0.tmp")
	strace := []string{
		"--daemonize", "--follow-forks", "--seccomp-bpf", "--output=allocations.txt",
		"--trace=fallocate", "--inject=fallocate:error=ENOSPC", "--trace-path", spare,
	}
	s.subject.Kill()
	if err := os.Remove(spare); err != nil {
		return err
	}
	s.subject.Become(s.subject.Name, "strace", s.subject.DataDir())
	s.subject.Words = func(_ *process.Member, words []string) ([]string, error) {
		return slices.Concat(strace, []string{s.config.Binaries.Detcd}, words), nil
	}
	return s.subject.Launch()
}

// storeIn is the file of the subject's store in a data directory.
func (s *stage) storeIn(dir string) string {
	if s.isOfDetcd() {
		return filepath.Join(dir, "member", "lmdb", "data.mdb")
	}
	return filepath.Join(dir, "member", "snap", "db")
}

func fillStore(ctx context.Context, s *stage) error {
	err := s.putMegabytes(ctx, "filling/", 128)
	if errors.Is(err, rpctypes.ErrNoSpace) {
		return nil
	}
	return errors.Join(errors.New("the quota was not reached"), err)
}

// fragmentStore leaves more than 100 MiB in use, and more than that free: etcd's rule ignores smaller stores.
func fragmentStore(ctx context.Context, s *stage) error {
	if err := errors.Join(s.putMegabytes(ctx, "deleted/", 120), s.putMegabytes(ctx, "kept/", 102)); err != nil {
		return err
	}
	return ensemble.Until(ctx, "delete and compact", func(ctx context.Context) error {
		deleted, err := s.subject.Client.Delete(ctx, "deleted/", clientv3.WithPrefix())
		if err == nil {
			_, err = s.subject.Client.Compact(ctx, deleted.Header.Revision)
		}
		return err
	})
}

func (s *stage) putMegabytes(ctx context.Context, prefix string, count int) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	value := strings.Repeat("x", 1<<20)
	for i := range count {
		if _, err := s.subject.Client.Put(ctx, fmt.Sprint(prefix, i), value); err != nil {
			return err
		}
		time.Sleep(pace)
	}
	return nil
}

// spoilStore changes one letter of a value behind the subject's back.
func spoilStore(ctx context.Context, s *stage) error {
	const written, rotten = "what was written", "what was w~itten"
	err := ensemble.Until(ctx, "put", func(ctx context.Context) error {
		_, err := s.subject.Client.Put(ctx, "spoiled", written)
		return err
	})
	if err != nil {
		return err
	}
	if _, err := s.subject.Stop(); err != nil {
		return err
	}
	path := s.storeIn(s.subject.DataDir())
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if err := os.WriteFile(path, bytes.ReplaceAll(data, []byte(written), []byte(rotten)), 0o600); err != nil {
		return err
	}
	return s.subject.Launch()
}
