// Package preflight runs `detcdutl preflight` on what a real etcd has written, with and without injected differences.
package preflight

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"go.etcd.io/bbolt"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
)

const compactions = 10

// Run saves a snapshot, writes at least this many more revisions, and kills etcd.
func Run(ctx context.Context, etcd, detcdutl, dir string, revisions int64) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	cluster, err := ensemble.Found(pair.Binaries{Etcd: etcd}, "e", dir, "--max-wals=0", "--bcrypt-cost=4", "--log-level=error")
	if err != nil {
		return err
	}
	defer cluster.End()
	member, saved := cluster.Members[0], filepath.Join(dir, "snapshot.db")
	if err := write(ctx, member, saved, revisions); err != nil {
		return err
	}
	member.Kill()
	check := func(code int, text string) error {
		command := exec.CommandContext(ctx, detcdutl, "preflight", member.DataDir(), "--snapshot", saved)
		out, err := command.CombinedOutput()
		for line := range bytes.Lines(out) {
			if command.ProcessState.ExitCode() == code && bytes.Contains(line, []byte(text)) {
				return failure(os.Stdout.Write(line))
			}
		}
		return errors.Join(err, fmt.Errorf("expected exit code %d and %q:\n%s", code, text, out))
	}
	if err := check(0, "replayed revisions"); err != nil {
		return err
	}
	// Each is earlier than the one before, because the report names the first.
	for _, inject := range []func(*bbolt.Bucket) ([]byte, error){removeRecentRow, removeCompactedRow} {
		revision, err := edit(filepath.Join(member.DataDir(), "member", "snap", "db"), inject)
		if err = errors.Join(err, check(1, fmt.Sprintf("blocker  revision %d ", revision))); err != nil {
			return err
		}
	}
	return nil
}

func write(ctx context.Context, member *ensemble.Member, saved string, revisions int64) error {
	if err := errors.Join(failure(member.Client.Put(ctx, "never rewritten", "")), enableAuth(ctx, member.Client)); err != nil {
		return err
	}
	login := func(user string) clientv3.Config {
		return clientv3.Config{Endpoints: []string{member.URL()}, Username: user, Password: password, Logger: zap.NewNop()}
	}
	root, rootErr := clientv3.New(login("root"))
	user, err := clientv3.New(login("user"))
	if err = errors.Join(rootErr, err); err != nil {
		return err
	}
	defer root.Close()
	defer user.Close()
	// The margin covers what the kill leaves only in the WAL.
	step := revisions/compactions + 500
	for round := int64(1); round <= 1+compactions && err == nil; round++ {
		err = errors.Join(traffic{root, user}.until(ctx, round*step), failure(root.Compact(ctx, round*step/2)))
		if round == 1 && err == nil {
			err = failure(snapshot.SaveWithVersion(ctx, zap.NewNop(), login("root"), saved))
		}
	}
	return err
}

// edit returns the revision of the row that inject has changed.
func edit(path string, inject func(*bbolt.Bucket) ([]byte, error)) (revision uint64, err error) {
	database, err := bbolt.Open(path, 0o600, nil)
	if err != nil {
		return 0, err
	}
	err = database.Update(func(tx *bbolt.Tx) error {
		key, err := inject(tx.Bucket([]byte("key")))
		revision = binary.BigEndian.Uint64(key)
		return err
	})
	return revision, errors.Join(err, database.Close())
}

func removeRecentRow(rows *bbolt.Bucket) ([]byte, error) {
	key, _ := rows.Cursor().Last()
	return key, rows.Delete(key)
}

// removeCompactedRow loses a live key, as a faulty compaction would.
func removeCompactedRow(rows *bbolt.Bucket) ([]byte, error) {
	key, _ := rows.Cursor().First()
	return key, rows.Delete(key)
}
