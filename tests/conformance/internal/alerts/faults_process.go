// Process faults: crashes, lack of memory, overload, failed starts and leader changes.

package alerts

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
)

func kill(indexes ...int) func(context.Context, *testEnv) error {
	return func(_ context.Context, s *testEnv) error {
		for _, index := range indexes {
			s.Members[index].Kill()
		}
		return nil
	}
}

func changeLeaders(ctx context.Context, s *testEnv) error {
	for i := range 9 {
		if err := s.Lead(ctx, s.Members[i%len(s.Members)]); err != nil {
			return err
		}
	}
	return nil
}

func floodWithLists(ctx context.Context, s *testEnv) error {
	if err := s.putMegabytes(ctx, "listed/", 20); err != nil {
		return err
	}
	flood, stop := context.WithCancel(ctx)
	defer stop()
	for range 100 {
		go func() {
			for flood.Err() == nil {
				ctx, cancel := context.WithTimeout(flood, 200*time.Millisecond)
				_, _ = s.target.Client.Get(ctx, "listed/", clientv3.WithPrefix())
				cancel()
			}
		}()
	}
	return s.awaitData(ctx, "etcd_server_client_requests_shed_total")
}

func crashLoop(ctx context.Context, s *testEnv) error {
	for crashes := 1; crashes <= 5; crashes++ {
		s.target.Kill()
		if err := s.target.Restart(); err != nil {
			return err
		}
		// A process that starts and exits between two scrapes would not be counted.
		if err := s.awaitData(ctx, fmt.Sprint("changes(process_start_time_seconds[1h]) >= ", crashes)); err != nil {
			return err
		}
	}
	return nil
}

// failStart makes one start fail, removes the cause, and starts the target again.
func failStart(obstruct func(*ensemble.Member) (undo func() error, err error)) func(context.Context, *testEnv) error {
	return func(_ context.Context, s *testEnv) error {
		s.target.Kill()
		undo, err := obstruct(s.target)
		if err != nil {
			return err
		}
		if err := errors.Join(startAndAwaitExit(s.target), undo()); err != nil {
			return err
		}
		return s.target.Restart()
	}
}

func startAndAwaitExit(member *ensemble.Member) error {
	if err := member.Launch(); err != nil {
		return err
	}
	_, err := member.Ended()
	return err
}

func hideWAL(member *ensemble.Member) (func() error, error) {
	hidden := member.DataDir() + "-wal"
	return func() error { return os.Rename(hidden, member.WALDir()) }, os.Rename(member.WALDir(), hidden)
}

func occupyPeerPort(member *ensemble.Member) (func() error, error) {
	listener, err := net.Listen("tcp", member.PeerAddr())
	if err != nil {
		return nil, err
	}
	return listener.Close, nil
}

// startWithoutQuorum lets the target wait for its peers for over a minute.
func startWithoutQuorum(ctx context.Context, s *testEnv) error {
	for _, member := range s.Members {
		member.Kill()
	}
	if err := s.target.Launch(); err != nil {
		return err
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(62 * time.Second):
		return s.Members[1].Restart()
	}
}

// recordUnsupportedStart writes the counter that such a start leaves, because this machine is a supported one.
func recordUnsupportedStart(_ context.Context, s *testEnv) error {
	s.target.Kill()
	if err := os.WriteFile(s.target.DataDir()+".boot.json", []byte(`{"unsupported_arch_runs":1}`), 0o600); err != nil {
		return err
	}
	return s.target.Restart()
}

// backUpTo restarts the target with a backup to dir, by default beside its data directory.
func backUpTo(dir string) func(context.Context, *testEnv) error {
	return func(_ context.Context, s *testEnv) error {
		s.target.Kill()
		s.target.Flags = append(s.target.Flags, "--backup-url="+cmp.Or(dir, s.target.DataDir()+"-archive"))
		return s.target.Restart()
	}
}

// emptyBackupSnapshot starts a backup, and truncates its snapshot while the target is down.
func emptyBackupSnapshot(ctx context.Context, s *testEnv) error {
	if err := backUpTo("")(ctx, s); err != nil {
		return err
	}
	return ensemble.Until(ctx, "a snapshot", func(context.Context) error {
		parts, _ := filepath.Glob(s.target.DataDir() + "-archive/*/snapshots/*.1of?")
		if len(parts) == 0 {
			return errors.New("the archive has no snapshot")
		}
		s.target.Kill()
		return errors.Join(os.Truncate(parts[0], 0), s.target.Restart())
	})
}

// rollBackBehindBackup starts a backup, and then reverts the target's data directory to an earlier copy.
func rollBackBehindBackup(ctx context.Context, s *testEnv) error {
	dir := s.target.DataDir()
	awaitUpload := func(revision int64) error {
		return ensemble.Until(ctx, "an upload", func(context.Context) error {
			parts, _ := filepath.Glob(dir + "-archive/*/*/*.1of1")
			for _, part := range parts {
				// The fourth field of a segment's name is its revision.
				if stored, _ := strconv.ParseInt(strings.Split(filepath.Base(part), "-")[3], 10, 64); stored >= revision {
					return nil
				}
			}
			return fmt.Errorf("the archive lacks revision %d", revision)
		})
	}
	if err := errors.Join(backUpTo("")(ctx, s), awaitUpload(1)); err != nil {
		return err
	}
	s.target.Kill()
	if err := errors.Join(os.CopyFS(dir+"-earlier", os.DirFS(dir)), s.target.Restart()); err != nil {
		return err
	}
	var revision int64
	err := ensemble.Until(ctx, "a write", func(ctx context.Context) error {
		response, err := s.target.Client.Put(ctx, "only-in-the-backup", "")
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	if err := errors.Join(err, awaitUpload(revision)); err != nil {
		return err
	}
	s.target.Kill()
	return errors.Join(os.RemoveAll(dir), os.Rename(dir+"-earlier", dir), s.target.Restart())
}

// fillMemory adds long keys, which the key index holds in memory, until the target refuses them.
func fillMemory(ctx context.Context, s *testEnv) error {
	for i := range 8192 {
		_, err := s.target.Client.Put(ctx, fmt.Sprint(i, strings.Repeat("k", 64<<10)), "")
		if err != nil {
			// The alert shows whether memory was the cause.
			return ctx.Err()
		}
	}
	return errors.New("the memory limit was not reached")
}
