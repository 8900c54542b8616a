package move

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/files"
	"detcd.io/conformance/internal/process"
)

// builder has etcd write one data directory.
type builder struct {
	*Config
	member *process.Member
	client *clientv3.Client
}

// fixture is one kind of data directory.
type fixture struct {
	name  string
	why   string
	flags []string // additional etcd flags
	write func(context.Context, *builder) error
	// end stops or kills etcd. Any later steps modify its files.
	end []func(context.Context, *builder) error
	// firstStartFlags apply to the first start on the directory.
	firstStartFlags []string
	// refused is the error with which detcd rejects the directory. If it is empty, detcd must start.
	refused string
	// hasUsers is set if users exist, and authEnabled if authentication is enabled at the end.
	hasUsers, authEnabled bool
	// separateWAL puts the WAL in its own directory.
	separateWAL bool
	// golden directories are kept in the repository for detcd's own tests.
	golden bool
}

var fixtures = []fixture{
	{name: "plain", why: "stopped in order", write: plain, end: steps(stop)},
	{name: "killed", why: "leases, an alarm and a compaction, then SIGKILL: the database is behind the log",
		write: all(plain, compacted, leases, alarm, plain), end: steps(kill), golden: true},
	{name: "young", why: "killed as soon as it served", write: all(), end: steps(kill), golden: true},
	{name: "leases", why: "leases with and without keys", write: all(plain, leases), end: steps(stop)},
	{name: "alarm", why: "NOSPACE is raised", write: all(plain, alarm), end: steps(stop)},
	{name: "compacted", why: "half of the history is gone", write: all(plain, compacted, plain), end: steps(stop)},
	{name: "unfinished-compaction", why: "a compaction was decided and not carried out",
		write: plain, end: steps(stop, scheduleCompaction), golden: true},
	{name: "snapshots", why: "several .snap files, a log that begins behind them, and left-over files",
		flags: []string{"--snapshot-count", "20", "--snapshot-catchup-entries", "5"},
		write: all(plain, plain, plain), end: steps(stop, addStaleFiles)},
	{name: "wal-apart", why: "the log lies in a directory of its own", write: plain, end: steps(kill), separateWAL: true},
	{name: "restored", why: "made by etcdutl snapshot restore, never started",
		write: all(plain, leases), end: steps(restore()), golden: true},
	{name: "restored-bumped", why: "the same with its revision raised",
		write: plain, end: steps(restore("--bump-revision", "1000", "--mark-compacted")), golden: true},
	{name: "restored-by-detcdutl", why: "with users and leases, made by detcdutl snapshot restore",
		write: all(plain, leases, users, enableAuth), end: steps(restoreByBoth()), hasUsers: true, authEnabled: true},
	{name: "bumped-by-detcdutl", why: "made by detcdutl snapshot restore with its revision raised",
		write: plain, end: steps(restoreByBoth("--bump-revision", "1000", "--mark-compacted"))},
	{name: "version-3.6", why: "with the storage version of 3.6", write: plain, end: steps(stop, migrate("3.6")), golden: true},
	{name: "cluster-3.6", why: "of a cluster of 3.6: its version is raised after the start",
		write: plain, end: steps(stop, migrate("3.6"), olderCluster), golden: true},
	{name: "version-3.5", why: "without a storage version, as 3.5 left it", write: plain, end: steps(stop, migrate("3.5"))},
	{name: "log-of-3.5", why: "the log began under etcd 3.5", write: plain, end: steps(stop, backTo35(""))},
	{name: "log-of-3.5-killed", why: "the log began under etcd 3.5 and is ahead of the database", write: plain, end: steps(kill, resetBackend, backTo35(""))},
	{name: "auth", why: "users and roles, and authentication is on: a part of it is only in the log",
		write: all(plain, users, awaitBackendCommit, enableAuth, plain), end: steps(kill), hasUsers: true, authEnabled: true, golden: true},
	{name: "auth-stopped", why: "the same, stopped in order",
		write: all(plain, users, enableAuth, plain), end: steps(stop), hasUsers: true, authEnabled: true},
	{name: "auth-in-log", why: "the same, all of it in the log",
		write: all(plain, users, enableAuth, plain), end: steps(kill, resetBackend), hasUsers: true, authEnabled: true},
	{name: "auth-off", why: "the same, but authentication was switched off again",
		write: all(plain, users, enableAuth, disableAuth), end: steps(kill), hasUsers: true, golden: true},
	{name: "auth-restored", why: "with users, made by etcdutl snapshot restore",
		write: all(plain, users, enableAuth), end: steps(restore()), hasUsers: true, authEnabled: true},
	{name: "auth-sent", why: "with users, in a database that a leader sent and that was not put in its place yet",
		flags: []string{"--snapshot-count", "20", "--snapshot-catchup-entries", "5"},
		write: all(plain, users, enableAuth, plain), end: steps(stop, pendingSnapshot), hasUsers: true, authEnabled: true},
	{name: "long-name", why: "the log has a user whose name is longer than detcd's tables take", write: longName, end: steps(kill, resetBackend), golden: true,
		refused: "importing a name of 600 bytes for a user or role (entry"},
	{name: "learner", why: "a learner was added", write: add(true), end: steps(stop), golden: true},
	{name: "two-members", why: "a second member was added and never came: the first goes on alone", write: add(false), end: steps(kill),
		firstStartFlags: []string{"--force-new-cluster"}},
	{name: "lost-learner", why: "a learner was added, and is given up", write: add(true), end: steps(kill),
		firstStartFlags: []string{"--force-new-cluster"}},
}

func steps(all ...func(context.Context, *builder) error) []func(context.Context, *builder) error {
	return all
}

func all(parts ...func(context.Context, *builder) error) func(context.Context, *builder) error {
	return func(ctx context.Context, m *builder) error {
		for _, part := range parts {
			if err := part(ctx, m); err != nil {
				return err
			}
		}
		return nil
	}
}

// plain writes keys that are put once, overwritten, deleted, re-created, or put together in one transaction.
func plain(ctx context.Context, m *builder) error { return write(ctx, m.client, 12) }

func write(ctx context.Context, client *clientv3.Client, rounds int) error {
	for i := range rounds {
		key := fmt.Sprintf("key-%d", i%7)
		if _, err := client.Put(ctx, key, strings.Repeat(fmt.Sprintf("value %d ", i), 1+i%3)); err != nil {
			return err
		}
		if i%4 == 3 {
			if _, err := client.Delete(ctx, key); err != nil {
				return err
			}
		}
		if i%5 == 4 {
			_, err := client.Txn(ctx).Then(
				clientv3.OpPut("pair/a", fmt.Sprint(i)), clientv3.OpPut("pair/b", fmt.Sprint(i)),
				clientv3.OpDelete("key-0"), clientv3.OpPut("\x00\xff", ""),
			).Commit()
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func compacted(ctx context.Context, m *builder) error {
	now, err := m.client.Get(ctx, "key-1")
	if err != nil {
		return err
	}
	_, err = m.client.Compact(ctx, now.Header.Revision/2, clientv3.WithCompactPhysical())
	return err
}

func leases(ctx context.Context, m *builder) error {
	for i := range 4 {
		id := clientv3.LeaseID(0x7000 + i)
		if _, err := pb.NewLeaseClient(m.client.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(id), TTL: int64(3600 + i)}); err != nil {
			return err
		}
		for k := range i {
			if _, err := m.client.Put(ctx, fmt.Sprintf("leased-%d-%d", i, k), "x", clientv3.WithLease(id)); err != nil {
				return err
			}
		}
	}
	return nil
}

func alarm(ctx context.Context, m *builder) error {
	status, err := m.client.Status(ctx, m.client.Endpoints()[0])
	if err != nil {
		return err
	}
	raise := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: status.Header.MemberId, Alarm: pb.AlarmType_NOSPACE}
	_, err = pb.NewMaintenanceClient(m.client.ActiveConnection()).Alarm(ctx, raise)
	if err != nil {
		return err
	}
	// An active alarm rejects puts, so the fixture's later steps only delete.
	_, err = m.client.Delete(ctx, "key-2")
	if err != nil {
		return err
	}
	m.client.Close()
	m.client, err = dialNoSpace(m.member)
	return err
}

func add(learner bool) func(context.Context, *builder) error {
	return func(ctx context.Context, m *builder) error {
		if err := plain(ctx, m); err != nil {
			return err
		}
		join := m.client.MemberAdd
		if learner {
			join = m.client.MemberAddAsLearner
		}
		_, err := join(ctx, []string{"http://127.0.0.1:9"})
		return err
	}
}

// awaitBackendCommit waits for etcd to commit its backend, which it does every 100 ms.
func awaitBackendCommit(ctx context.Context, _ *builder) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(time.Second / 2):
		return nil
	}
}

func stop(_ context.Context, m *builder) error {
	_, err := m.member.Stop()
	return err
}

func kill(_ context.Context, m *builder) error {
	m.member.Kill()
	return nil
}

func (m *builder) database() string { return filepath.Join(m.member.DataDir(), "member", "snap", "db") }

// edit changes the database of a stopped etcd.
func (m *builder) edit(change func(*bbolt.Tx) error) error {
	db, err := bbolt.Open(m.database(), 0o600, &bbolt.Options{NoFreelistSync: true})
	if err != nil {
		return err
	}
	return errors.Join(db.Update(change), db.Close())
}

// scheduleCompaction simulates a crash after a compaction is scheduled but before it runs.
func scheduleCompaction(_ context.Context, m *builder) error {
	return m.edit(func(tx *bbolt.Tx) error {
		rows := tx.Bucket([]byte("key")).Cursor()
		key, _ := rows.Seek([]byte{0, 0, 0, 0, 0, 0, 0, 9})
		revision := append(append([]byte(nil), key[:8]...), "_\x00\x00\x00\x00\x00\x00\x00\x00"...)
		return tx.Bucket([]byte("meta")).Put([]byte("scheduledCompactRev"), revision)
	})
}

// olderCluster sets the cluster version to 3.6, as it is before an upgrade to 3.7.
func olderCluster(_ context.Context, m *builder) error {
	return m.edit(func(tx *bbolt.Tx) error {
		return tx.Bucket([]byte("cluster")).Put([]byte("clusterVersion"), []byte("3.6.0"))
	})
}

// resetBackend simulates a crash before the first backend commit: all data is only in the WAL.
func resetBackend(_ context.Context, m *builder) error {
	return m.edit(func(tx *bbolt.Tx) error {
		for _, name := range []string{"auth", "authUsers", "authRoles", "key", "members", "cluster", "meta"} {
			if err := tx.DeleteBucket([]byte(name)); err != nil && !errors.Is(err, bbolt.ErrBucketNotFound) {
				return err
			}
			if _, err := tx.CreateBucket([]byte(name)); err != nil {
				return err
			}
		}
		return nil
	})
}

// pendingSnapshot simulates a crash after a snapshot was received from the leader: the new database exists, named after
// the index of the WAL's latest snapshot record.
func pendingSnapshot(ctx context.Context, m *builder) error {
	snaps, err := filepath.Glob(filepath.Join(filepath.Dir(m.database()), "*.snap"))
	if err != nil || len(snaps) == 0 {
		return fmt.Errorf("no .snap file: %w", err)
	}
	_, index, _ := strings.Cut(strings.TrimSuffix(filepath.Base(slices.Max(snaps)), ".snap"), "-")
	if err := copyTree(m.database(), filepath.Join(filepath.Dir(m.database()), index+".snap.db")); err != nil {
		return err
	}
	return resetBackend(ctx, m)
}

// backTo35 rewrites the WAL as if etcd 3.5 had started it.
func backTo35(path string) func(context.Context, *builder) error {
	return func(_ context.Context, m *builder) error { return files.BackTo35(m.member.WALDir(), path) }
}

// addStaleFiles adds leftover files that startup does not need.
func addStaleFiles(_ context.Context, m *builder) error {
	snap := filepath.Join(m.member.DataDir(), "member", "snap")
	for _, name := range []string{"0000000000000003.snap.db", "tmp123", "db.tmp.77", "0000000000000001-0000000000000001.snap"} {
		if err := os.WriteFile(filepath.Join(snap, name), []byte("left over"), 0o600); err != nil {
			return err
		}
	}
	return nil
}

func migrate(version string) func(context.Context, *builder) error {
	return func(ctx context.Context, m *builder) error {
		// The WAL requires 3.7 once a 3.7 member has published its attributes, so --force skips that check.
		return m.run(ctx, m.Etcdutl, "migrate", "--force", "--data-dir", m.member.DataDir(), "--target-version", version)
	}
}

func restore(flags ...string) func(context.Context, *builder) error {
	return func(ctx context.Context, m *builder) error {
		stream, err := m.client.Snapshot(ctx)
		if err != nil {
			return err
		}
		file, err := os.Create(m.saved())
		if err != nil {
			return err
		}
		_, err = io.Copy(file, stream)
		if err := errors.Join(err, file.Close(), stream.Close(), stop(ctx, m), os.RemoveAll(m.member.DataDir())); err != nil {
			return err
		}
		return m.restoreBy(ctx, m.Etcdutl, flags)
	}
}

// restoreByBoth restores a backup with both tools and keeps detcdutl's result. Its rows must match etcdutl's.
func restoreByBoth(flags ...string) func(context.Context, *builder) error {
	return func(ctx context.Context, m *builder) error {
		status := func() (snapshot.Status, error) {
			return snapshot.NewV3(zap.NewNop()).Status(filepath.Join(m.member.DataDir(), "member", "snap", "db"))
		}
		if err := restore(flags...)(ctx, m); err != nil {
			return err
		}
		etcdStatus, err := status()
		if err := errors.Join(err, os.RemoveAll(m.member.DataDir()), m.restoreBy(ctx, m.Detcdutl, flags)); err != nil {
			return err
		}
		detcdStatus, err := status()
		if err == nil && detcdStatus.Hash != etcdStatus.Hash {
			err = fmt.Errorf("etcdutl restores %+v, detcdutl %+v", etcdStatus, detcdStatus)
		}
		return err
	}
}

func (m *builder) saved() string { return filepath.Join(filepath.Dir(m.member.DataDir()), "saved.db") }

func (m *builder) restoreBy(ctx context.Context, tool string, flags []string) error {
	return m.run(ctx, tool, append([]string{"snapshot", "restore", m.saved(), "--data-dir", m.member.DataDir(),
		"--name", process.MemberName, "--initial-cluster", process.MemberName + "=" + process.PeerURL,
		"--initial-cluster-token", process.ClusterToken, "--initial-advertise-peer-urls", process.PeerURL}, flags...)...)
}

func (c *Config) run(ctx context.Context, program string, args ...string) error {
	out, err := exec.CommandContext(ctx, program, args...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s %s: %w\n%s", filepath.Base(program), strings.Join(args, " "), err, out)
	}
	return nil
}
