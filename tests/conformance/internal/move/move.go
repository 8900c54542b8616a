// Package move tests migrating data directories from etcd to detcd and back.
//
// etcd writes a directory of each kind. etcd and detcd start on copies of it and must have the same state: every key at
// every uncompacted revision, hashes, leases, alarms and members. Then detcd writes more, its directory is exported,
// etcd starts on the export and writes more, and detcd starts on the result. The state must match at each step. detcd
// must reject an unsupported directory with a specific error and leave it unchanged.
package move

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/process"
)

// Config says what to run and where.
type Config struct {
	Etcd, Etcdutl, Detcd, Detcdutl string
	Root                           string
	Older                          string // an older etcd that writes the directories; defaults to Etcd
	Only                           string // one kind; empty is all
	Keep                           bool   // keep the directories of passing runs too
	Out                            io.Writer
}

// Run tests the round trip for every kind of directory.
func Run(ctx context.Context, config Config) (passed, failed int) {
	for _, kind := range fixtures {
		if config.Only != "" && config.Only != kind.name {
			continue
		}
		if ctx.Err() != nil {
			return passed, failed + 1
		}
		dir := filepath.Join(config.Root, "move-"+kind.name)
		count, err := (&roundTrip{Config: &config, kind: kind, dir: dir}).check(ctx)
		passed += count
		if err == nil && !config.Keep {
			err = os.RemoveAll(dir)
		}
		if err != nil {
			failed++
			fmt.Fprintf(config.Out, "move %s: DIFFERENCE\n%v\n", kind.name, err)
			continue
		}
		fmt.Fprintf(config.Out, "move %s: %d values match\n", kind.name, count)
	}
	return passed, failed
}

// Kinds returns the names of all kinds of directories.
func Kinds() []string {
	var names []string
	for _, kind := range fixtures {
		names = append(names, kind.name)
	}
	return names
}

type roundTrip struct {
	*Config
	kind  fixture
	dir   string
	count int
}

func (j *roundTrip) check(ctx context.Context) (int, error) {
	source, err := j.Config.make(ctx, j.kind, filepath.Join(j.dir, "source"))
	if err != nil {
		return 0, fmt.Errorf("creating the source directory with etcd: %w", err)
	}
	if j.kind.refused != "" {
		return 1, j.checkRefusal(source)
	}
	etcd, err := j.start("etcd", j.Etcd, source, j.kind.firstStartFlags...)
	if err != nil {
		return 0, err
	}
	expected, err := j.readState(ctx, etcd)
	if err := errors.Join(err, stopMember(etcd)); err != nil {
		return 0, err
	}
	detcd, err := j.start("detcd", j.Detcd, source, j.kind.firstStartFlags...)
	if err != nil {
		return 0, err
	}
	if err := j.checkState(ctx, "detcd on etcd's directory", expected, detcd); err != nil {
		return j.count, err
	}
	return j.count, j.exportAndReimport(ctx, detcd)
}

// exportAndReimport migrates detcd's directory to etcd, and the result back to detcd.
func (j *roundTrip) exportAndReimport(ctx context.Context, detcd *process.Member) error {
	expected, err := j.writeMore(ctx, detcd)
	if err != nil {
		return err
	}
	running := exec.CommandContext(ctx, j.Detcdutl, "export", "--data-dir", detcd.DataDir(), "--output-dir", filepath.Join(j.dir, "early"))
	if out, err := running.CombinedOutput(); err == nil || !strings.Contains(string(out), "locked by another process") {
		return fmt.Errorf("export of a running member's directory did not fail on the lock: %v\n%s", err, out)
	}
	detcd.Kill() // leaves the store behind the WAL
	exported := filepath.Join(j.dir, "exported", "data")
	args := []string{"export", "--data-dir", detcd.DataDir(), "--output-dir", exported}
	if j.kind.separateWAL {
		args = append(args, "--wal-dir", separateWALDir(detcd.DataDir()))
	}
	if err := os.MkdirAll(filepath.Dir(exported), 0o700); err != nil {
		return err
	}
	if err := j.run(ctx, j.Detcdutl, args...); err != nil {
		return err
	}
	if j.kind.separateWAL {
		if err := os.Rename(filepath.Join(exported, "member", "wal"), separateWALDir(exported)); err != nil {
			return err
		}
	}
	etcd, err := j.start("etcd-again", j.Etcd, exported)
	if err != nil {
		return err
	}
	if err := j.checkState(ctx, "etcd on detcd's export", expected, etcd); err != nil {
		return err
	}
	expected, err = j.writeMore(ctx, etcd)
	if err := errors.Join(err, stopMember(etcd)); err != nil {
		return err
	}
	again, err := j.start("detcd-again", j.Detcd, etcd.DataDir())
	if err != nil {
		return err
	}
	if err := j.checkState(ctx, "detcd on that directory again", expected, again); err != nil {
		return err
	}
	return stopMember(again)
}

// writeMore makes a few writes and returns the member's resulting state.
func (j *roundTrip) writeMore(ctx context.Context, member *process.Member) (*memberState, error) {
	client, err := j.dial(member)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	alarms, err := client.AlarmList(ctx)
	if err != nil {
		return nil, err
	}
	if len(alarms.Alarms) > 0 {
		_, err = client.Delete(ctx, "key-3")
	} else {
		err = write(ctx, client, 9)
	}
	if err != nil {
		return nil, fmt.Errorf("writing more keys: %w", err)
	}
	if j.kind.hasUsers {
		if err := addLateUser(ctx, client, member); err != nil {
			return nil, fmt.Errorf("adding a user: %w", err)
		}
	}
	return readState(ctx, client, member)
}

// dial connects with full permissions.
func (j *roundTrip) dial(member *process.Member) (*clientv3.Client, error) {
	if j.kind.authEnabled {
		return dialAs(member, root)
	}
	return dial(member)
}

func (j *roundTrip) readState(ctx context.Context, member *process.Member) (*memberState, error) {
	client, err := j.dial(member)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	return readState(ctx, client, member)
}

func (j *roundTrip) checkState(ctx context.Context, where string, expected *memberState, member *process.Member) error {
	found, err := j.readState(ctx, member)
	if err != nil {
		return fmt.Errorf("%s: %w\n%s", where, err, member.Tail())
	}
	if difference := expected.difference(found); difference != "" {
		return fmt.Errorf("%s: %s", where, difference)
	}
	j.count += found.count()
	return nil
}

// start starts a server on a copy of a directory.
func (j *roundTrip) start(name, binary, directory string, flags ...string) (*process.Member, error) {
	member := process.New(name, binary, filepath.Join(j.dir, name))
	member.Flags = flags
	if err := copyTree(directory, member.DataDir()); err != nil {
		return nil, err
	}
	if j.kind.separateWAL {
		if err := copyTree(separateWALDir(directory), separateWALDir(member.DataDir())); err != nil {
			return nil, err
		}
		member.Flags = append(member.Flags, "--wal-dir", separateWALDir(member.DataDir()))
	}
	return member, member.Start()
}

func stopMember(member *process.Member) error {
	_, err := member.Stop()
	return err
}

// checkRefusal checks that detcd fails to start with the expected error and leaves the directory unchanged.
func (j *roundTrip) checkRefusal(source string) error {
	before, err := fingerprint(source)
	if err != nil {
		return err
	}
	member := process.New("detcd", j.Detcd, filepath.Join(j.dir, "detcd"))
	if err := copyTree(source, member.DataDir()); err != nil {
		return err
	}
	err = member.Start()
	if err == nil {
		member.Kill()
		return errors.New("detcd started on a directory that it should reject")
	}
	if !strings.Contains(err.Error(), j.kind.refused) {
		return fmt.Errorf("detcd rejected the directory with an unexpected error: %w", err)
	}
	after, err := fingerprint(member.DataDir())
	if err != nil {
		return err
	}
	if before != after {
		return fmt.Errorf("the refused start changed the directory:\n%s\n%s", before, after)
	}
	return nil
}

// make has etcd write a data directory and returns its path.
func (c *Config) make(ctx context.Context, kind fixture, dir string) (string, error) {
	m := &builder{Config: c, member: process.New("source", cmp.Or(c.Older, c.Etcd), dir)}
	m.member.Flags = kind.flags
	if kind.separateWAL {
		m.member.Flags = append(m.member.Flags, "--wal-dir", separateWALDir(m.member.DataDir()))
	}
	if err := m.member.Start(); err != nil {
		return "", err
	}
	defer m.member.Kill()
	var err error
	if m.client, err = dial(m.member); err != nil {
		return "", err
	}
	defer func() { _ = m.client.Close() }()
	ctx, cancel := context.WithTimeout(ctx, 3*callTimeout)
	defer cancel()
	if err := kind.write(ctx, m); err != nil {
		return "", err
	}
	for _, step := range kind.end {
		if err := step(ctx, m); err != nil {
			return "", err
		}
	}
	return m.member.DataDir(), nil
}

func separateWALDir(dataDir string) string { return dataDir + "-log" }

func copyTree(from, to string) error {
	if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
		return err
	}
	out, err := exec.Command("cp", "-a", "--sparse=always", from, to).CombinedOutput()
	if err != nil {
		return fmt.Errorf("cp: %w\n%s", err, out)
	}
	return nil
}

// fingerprint lists every file under dir with a hash of its content. It skips the lock file, which holds no data.
func fingerprint(dir string) (string, error) {
	var text strings.Builder
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || entry.Name() == "lock" {
			return err
		}
		bytes, err := os.ReadFile(path)
		name, _ := filepath.Rel(dir, path)
		fmt.Fprintf(&text, "%s %x\n", name, sha256.Sum256(bytes))
		return err
	})
	return text.String(), err
}
