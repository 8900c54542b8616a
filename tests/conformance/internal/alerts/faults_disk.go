// Disk and backend faults: latency, lack of space, and corruption.

package alerts

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

// slowDisk exceeds the highest latency threshold, which is one second.
func slowDisk(_ context.Context, s *testEnv) error { return s.delaySyncs(1100 * time.Millisecond) }

// stallDisk stalls a follower for much longer than a shortened minute, while the other members make progress.
func stallDisk(_ context.Context, s *testEnv) error { return s.delaySyncs(15 * time.Second) }

// delaySyncs restarts the target under strace, which needs no privileges and works for both Go and Rust.
//
// On such a slow disk, startup may never finish. So strace delays only files in another directory, and the target's
// data directory is renamed to that once the target serves.
func (s *testEnv) delaySyncs(delay time.Duration) error {
	dataDir, err := filepath.EvalSymlinks(s.target.DataDir())
	if err != nil {
		return err
	}
	slow := dataDir + "-slow"
	program := s.config.Binaries.Etcd
	if s.targetIsDetcd() {
		program = s.config.Binaries.Detcd
	}
	// With --daemonize the member remains a child of this process, and so exits with it.
	strace := []string{
		"--daemonize", "--follow-forks", "--seccomp-bpf", "--output=syncs.txt",
		"--trace=fsync,fdatasync", fmt.Sprint("--inject=fsync,fdatasync:delay_exit=", delay.Microseconds()),
		"--trace-path", filepath.Join(slow, "member", "wal", "0000000000000000-0000000000000000.wal"),
		"--trace-path", s.backendPath(slow),
	}
	s.target.Kill()
	s.target.Become(s.target.Name, "strace", s.target.DataDir())
	s.target.Words = func(_ *process.Member, args []string) ([]string, error) {
		return slices.Concat(strace, []string{program}, args), nil
	}
	if err := s.target.Restart(); err != nil {
		return err
	}
	return errors.Join(os.Rename(dataDir, slow), os.Symlink(slow, dataDir))
}

// fillDisk restarts the target under strace, which fails the allocation of the next WAL segment with ENOSPC.
func fillDisk(ctx context.Context, s *testEnv) error {
	// A smaller WAL needs no second segment yet.
	if err := s.putMegabytes(ctx, "large/", 25); err != nil {
		return err
	}
	dir, err := filepath.EvalSymlinks(s.target.DataDir())
	if err != nil {
		return err
	}
	spare := filepath.Join(dir, "member", "wal", "0.tmp")
	strace := []string{
		"--daemonize", "--follow-forks", "--seccomp-bpf", "--output=allocations.txt",
		"--trace=fallocate", "--inject=fallocate:error=ENOSPC", "--trace-path", spare,
	}
	s.target.Kill()
	if err := os.Remove(spare); err != nil {
		return err
	}
	s.target.Become(s.target.Name, "strace", s.target.DataDir())
	s.target.Words = func(_ *process.Member, args []string) ([]string, error) {
		return slices.Concat(strace, []string{s.config.Binaries.Detcd}, args), nil
	}
	return s.target.Launch()
}

// backendPath returns the path of the target's backend file in a data directory.
func (s *testEnv) backendPath(dir string) string {
	if s.targetIsDetcd() {
		return filepath.Join(dir, "member", "lmdb", "data.mdb")
	}
	return filepath.Join(dir, "member", "snap", "db")
}

func fillStore(ctx context.Context, s *testEnv) error {
	err := s.putMegabytes(ctx, "filling/", 128)
	if errors.Is(err, rpctypes.ErrNoSpace) {
		return nil
	}
	return errors.Join(errors.New("the quota was not reached"), err)
}

// fragmentStore leaves more than 100 MiB in use, and more than that free: etcd's rule ignores smaller stores.
func fragmentStore(ctx context.Context, s *testEnv) error {
	if err := errors.Join(s.putMegabytes(ctx, "deleted/", 120), s.putMegabytes(ctx, "kept/", 102)); err != nil {
		return err
	}
	return ensemble.Until(ctx, "delete and compact", func(ctx context.Context) error {
		deleted, err := s.target.Client.Delete(ctx, "deleted/", clientv3.WithPrefix())
		if err == nil {
			_, err = s.target.Client.Compact(ctx, deleted.Header.Revision)
		}
		return err
	})
}

func (s *testEnv) putMegabytes(ctx context.Context, prefix string, count int) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	// Random, because the store compresses values.
	noise := make([]byte, 1<<20)
	rand.Read(noise)
	value := string(noise)
	for i := range count {
		if _, err := s.target.Client.Put(ctx, fmt.Sprint(prefix, i), value); err != nil {
			return err
		}
		time.Sleep(requestInterval)
	}
	return nil
}

var written, corrupted = []byte("what was written"), []byte("what was w~itten")

// divergeStore changes one byte of a value in the target's store, without breaking a checksum.
func divergeStore(ctx context.Context, s *testEnv) error {
	return s.changeStore(ctx, func() error { return s.target.Diverge(written, corrupted) })
}

// divergeRole renames a role in the target's store. The target then leads, because the leader reports the mismatch.
func divergeRole(ctx context.Context, s *testEnv) error {
	if _, err := s.target.Client.RoleAdd(ctx, "intact role"); err != nil {
		return err
	}
	rename := func() error { return s.target.Diverge([]byte("intact role"), []byte("broken role")) }
	if err := s.changeStore(ctx, rename); err != nil {
		return err
	}
	return s.Lead(ctx, s.target)
}

// corruptStore changes one byte of a value in the target's backend file.
func corruptStore(ctx context.Context, s *testEnv) error {
	return s.changeStore(ctx, func() error {
		path := s.backendPath(s.target.DataDir())
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		return os.WriteFile(path, bytes.ReplaceAll(data, written, corrupted), 0o600)
	})
}

// changeStore writes the value, and runs change while the target is stopped.
func (s *testEnv) changeStore(ctx context.Context, change func() error) error {
	// With --snapshot-count=1, the further puts keep the WAL from rebuilding the store.
	for _, key := range []string{"spoiled", "a", "b"} {
		err := ensemble.Until(ctx, "put", func(ctx context.Context) error {
			_, err := s.target.Client.Put(ctx, key, string(written))
			return err
		})
		if err != nil {
			return err
		}
	}
	if _, err := s.target.Stop(); err != nil {
		return err
	}
	if err := change(); err != nil {
		return err
	}
	return s.target.Launch()
}
