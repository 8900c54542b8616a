// Package snapshots compares the snapshots of both servers: row by row, by hash, and by restoring detcd's with etcdutl.
package snapshots

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"time"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/authpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/script"
)

const (
	timeout       = 60 * time.Second
	revisionBytes = 17 // length of a revision in the "key" bucket
)

// side is one of the two servers.
type side struct {
	name   string
	client *clientv3.Client
	file   string
	rows   map[string][]byte
	users  map[string]string // users, roles and the auth status
	leases int
	hash   uint32
}

// Compare compacts, snapshots and defragments both servers, then starts an etcd (binary) on detcd's snapshot. It
// returns the number of passed checks. Afterwards both servers are compacted and have one more key. If hasUsers is set,
// it authenticates as script.Keeper.
func Compare(ctx context.Context, etcd, detcd *process.Member, binary, dir string, hasUsers bool) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	sides := []*side{{name: "etcd"}, {name: "detcd"}}
	for i, member := range []*process.Member{etcd, detcd} {
		client, err := connect(member, hasUsers)
		if err != nil {
			return 0, err
		}
		defer client.Close()
		sides[i].client, sides[i].file = client, filepath.Join(dir, sides[i].name+".snapshot")
		if err := sides[i].take(ctx); err != nil {
			return 0, fmt.Errorf("%s: %w", sides[i].name, err)
		}
	}
	theirs, ours := sides[0], sides[1]
	if err := equalRows(theirs.rows, ours.rows); err != nil {
		return 0, err
	}
	if !maps.Equal(theirs.users, ours.users) {
		return 0, fmt.Errorf("users and roles in etcd's snapshot\n%v\nin detcd's\n%v", theirs.users, ours.users)
	}
	if theirs.leases != ours.leases {
		return 0, fmt.Errorf("etcd's snapshot has %d leases, detcd's %d", theirs.leases, ours.leases)
	}
	if theirs.hash != ours.hash {
		return 0, fmt.Errorf("after defragmentation etcd's hash is %d, detcd's %d", theirs.hash, ours.hash)
	}
	hash, err := restoredHash(ctx, ours, binary, dir, hasUsers)
	if err == nil && hash != ours.hash {
		// A restart can change what etcd hashes, even on its own snapshot.
		var own uint32
		if own, err = restoredHash(ctx, theirs, binary, dir, hasUsers); err == nil && hash != own {
			err = fmt.Errorf("the hash is %d, that of etcd's own snapshot %d, and detcd's was %d", hash, own, ours.hash)
		}
	}
	if err != nil {
		return 0, fmt.Errorf("detcd's snapshot restored by etcd: %w", err)
	}
	return len(ours.rows) + len(ours.users) + 3, nil
}

func connect(member *process.Member, hasUsers bool) (*clientv3.Client, error) {
	config := clientv3.Config{Endpoints: []string{member.URL()}, DialTimeout: timeout, Logger: zap.NewNop()}
	if hasUsers {
		config.Username, config.Password = script.Keeper, script.KeeperPassword
	}
	if member.Authority != nil {
		var err error
		if config.TLS, err = member.Authority.Client(""); err != nil {
			return nil, err
		}
	}
	return clientv3.New(config)
}

// take compacts, saves and reads a snapshot, and defragments.
func (s *side) take(ctx context.Context) error {
	if _, err := s.client.AlarmDisarm(ctx, &clientv3.AlarmMember{}); err != nil {
		return err
	}
	// Compact at a plain put: at such a revision etcd keeps all values.
	put, err := s.client.Put(ctx, "\xff\xffsnapshot", "taken")
	if err != nil {
		return err
	}
	if _, err := s.client.Compact(ctx, put.Header.Revision, clientv3.WithCompactPhysical()); err != nil {
		return err
	}
	if err := s.save(ctx); err != nil {
		return err
	}
	if _, err := s.client.Defragment(ctx, s.client.Endpoints()[0]); err != nil {
		return fmt.Errorf("defragment: %w", err)
	}
	hash, err := s.client.HashKV(ctx, s.client.Endpoints()[0], 0)
	if err != nil {
		return err
	}
	s.hash = hash.Hash
	return nil
}

func (s *side) save(ctx context.Context) error {
	stream, err := s.client.SnapshotWithVersion(ctx)
	if err != nil {
		return err
	}
	if stream.Version != "3.7.0" {
		return fmt.Errorf("the snapshot's version is %q", stream.Version)
	}
	file, err := os.Create(s.file)
	if err != nil {
		return err
	}
	_, err = io.Copy(file, stream.Snapshot)
	if err := errors.Join(err, file.Close(), stream.Snapshot.Close()); err != nil {
		return err
	}
	status, err := snapshot.NewV3(zap.NewNop()).Status(s.file)
	if err != nil {
		return fmt.Errorf("status: %w", err)
	}
	if status.Version != "3.7.0" {
		return fmt.Errorf("the file's version is %q", status.Version)
	}
	return s.read()
}

func (s *side) read() error {
	db, err := bolt.Open(s.file, 0o600, &bolt.Options{ReadOnly: true, Timeout: time.Second})
	if err != nil {
		return err
	}
	defer db.Close()
	s.rows, s.users = map[string][]byte{}, map[string]string{}
	return db.View(func(tx *bolt.Tx) error {
		for err := range tx.Check() {
			return fmt.Errorf("bbolt check: %w", err)
		}
		s.leases = tx.Bucket([]byte("lease")).Stats().KeyN
		if err := readUsers(tx, s.users); err != nil {
			return err
		}
		return tx.Bucket([]byte("key")).ForEach(func(k, v []byte) error {
			s.rows[string(k)] = bytes.Clone(v)
			return nil
		})
	})
}

// readUsers reads users and roles as etcd stores them, ignoring the salt of password hashes.
func readUsers(tx *bolt.Tx, into map[string]string) error {
	for _, bucket := range []string{"auth", "authUsers", "authRoles"} {
		err := tx.Bucket([]byte(bucket)).ForEach(func(k, v []byte) error {
			text := fmt.Sprintf("%x", v)
			if bucket == "authUsers" {
				var user authpb.User
				if err := proto.Unmarshal(v, &user); err != nil {
					return err
				}
				cost, err := bcrypt.Cost(user.Password)
				text = fmt.Sprintf("%s, roles %q, password of cost %d (%v), options %v", user.Name, user.Roles, cost, err, user.Options)
			}
			into[bucket+" "+string(k)] = text
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func equalRows(theirs, ours map[string][]byte) error {
	for key, value := range theirs {
		if our, present := ours[key]; !present || !bytes.Equal(our, value) {
			return fmt.Errorf("row %s of etcd's snapshot is %q in detcd's (present: %v), not %q", revision(key), our, present, value)
		}
	}
	for key := range ours {
		if _, present := theirs[key]; !present {
			return fmt.Errorf("row %s of detcd's snapshot is not in etcd's", revision(key))
		}
	}
	return nil
}

func revision(key string) string {
	if len(key) < revisionBytes {
		return fmt.Sprintf("%q", key)
	}
	return fmt.Sprintf("%d.%d%s", binary.BigEndian.Uint64([]byte(key[:8])), binary.BigEndian.Uint64([]byte(key[9:revisionBytes])), key[revisionBytes:])
}

// restoredHash restores a snapshot with etcdutl's code, starts etcd on the result and returns its hash.
func restoredHash(ctx context.Context, source *side, binary, dir string, hasUsers bool) (uint32, error) {
	member := process.New("etcd on the snapshot of "+source.name, binary, filepath.Join(dir, "restored-"+source.name))
	err := snapshot.NewV3(zap.NewNop()).Restore(snapshot.RestoreConfig{
		SnapshotPath: source.file, Name: process.MemberName, OutputDataDir: member.DataDir(),
		PeerURLs: []string{process.PeerURL}, InitialCluster: process.MemberName + "=" + process.PeerURL,
		InitialClusterToken: process.ClusterToken,
	})
	if err != nil {
		return 0, err
	}
	if err := member.Start(); err != nil {
		return 0, err
	}
	defer member.Kill()
	client, err := connect(member, hasUsers)
	if err != nil {
		return 0, err
	}
	defer client.Close()
	hash, err := client.HashKV(ctx, client.Endpoints()[0], 0)
	if err != nil {
		return 0, err
	}
	return hash.Hash, nil
}
