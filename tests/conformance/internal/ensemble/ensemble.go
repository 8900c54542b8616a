// Package ensemble runs clusters of etcd members, detcd members, or a mix of both.
package ensemble

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

const retryTimeout = 30 * time.Second

// Kind is the implementation that a member runs.
type Kind byte

// A cluster is described by one letter per member: "edd" is one etcd and two detcd.
const (
	Etcd  Kind = 'e'
	Detcd Kind = 'd'
)

// Member is a member process and a client connected to it.
type Member struct {
	*process.Member
	Kind   Kind
	Client *clientv3.Client
	login  *Login
}

// Login holds the credentials for managing and comparing members. If it is empty, clients do not authenticate.
type Login struct{ User, Password string }

// Cluster tracks the current members of a cluster.
type Cluster struct {
	Members []*Member
	Login   Login

	binaries  pair.Binaries
	authority *certificates.Authority
	dir       string
	nextIndex int
}

// Found bootstraps a cluster with an etcd for each `e` and a detcd for each `d`, all with the given flags.
func Found(binaries pair.Binaries, kinds, dir string, flags ...string) (*Cluster, error) {
	return FoundWith(binaries, nil, kinds, dir, flags...)
}

// FoundWith is like Found, but enables client and peer TLS if authority is not nil.
func FoundWith(binaries pair.Binaries, authority *certificates.Authority, kinds, dir string, flags ...string) (*Cluster, error) {
	c := &Cluster{binaries: binaries, authority: authority, dir: dir}
	for _, kind := range kinds {
		if _, err := c.newMember(Kind(kind)); err != nil {
			return nil, err
		}
	}
	initialCluster := c.initialCluster()
	started := make(chan error)
	for _, member := range c.Members {
		member.Place.Initial, member.Place.State = initialCluster, "new"
		member.Flags = flags
		go func() { started <- member.Restart() }()
	}
	var errs []error
	for range c.Members {
		errs = append(errs, <-started)
	}
	if err := errors.Join(errs...); err != nil {
		c.End()
		return nil, err
	}
	return c, nil
}

// newMember appends a member to c.Members without starting it.
func (c *Cluster) newMember(kind Kind) (*Member, error) {
	ports, err := process.Ports(1)
	if err != nil {
		return nil, err
	}
	name, binary := c.program(kind)
	id := fmt.Sprintf("m%d", c.nextIndex)
	c.nextIndex++
	member := &Member{Member: process.New(name+" "+id, binary, filepath.Join(c.dir, id)), Kind: kind, login: &c.Login}
	member.Place = &process.Place{Name: id, Peer: ports[0]}
	member.Authority = c.authority
	c.Members = append(c.Members, member)
	return member, nil
}

func (c *Cluster) program(kind Kind) (name, binary string) {
	if kind == Detcd {
		return "detcd", c.binaries.Detcd
	}
	return "etcd", c.binaries.Etcd
}

func (c *Cluster) initialCluster() string {
	var all []string
	for _, member := range c.Members {
		all = append(all, member.Place.Name+"="+member.PeerURL())
	}
	return strings.Join(all, ",")
}

// Restart starts or restarts the member and connects to it.
func (m *Member) Restart() error {
	if err := m.Start(); err != nil {
		return err
	}
	return m.Connect()
}

// Connect replaces the member's client.
func (m *Member) Connect() error {
	if m.Client != nil {
		_ = m.Client.Close()
	}
	var tlsConfig *tls.Config
	if m.Authority != nil {
		var err error
		if tlsConfig, err = m.Authority.Client(""); err != nil {
			return err
		}
	}
	// A client with credentials authenticates immediately, which requires a leader.
	return Until(context.Background(), "connect to "+m.Name, func(context.Context) (err error) {
		m.Client, err = clientv3.New(clientv3.Config{
			Endpoints: []string{m.URL()}, TLS: tlsConfig, DialTimeout: 5 * time.Second, Logger: zap.NewNop(),
			Username: m.login.User, Password: m.login.Password,
		})
		return err
	})
}

// Status returns the member's endpoint status.
func (m *Member) Status(ctx context.Context) (*clientv3.StatusResponse, error) {
	return m.Client.Status(ctx, m.URL())
}

// KeepAddresses pins each member's client address across restarts, and returns the client URLs.
func (c *Cluster) KeepAddresses() []string {
	var urls []string
	for _, member := range c.Members {
		member.Place.Client = member.Addr()
		urls = append(urls, member.URL())
	}
	return urls
}

// End kills all members and closes their clients.
func (c *Cluster) End() {
	for _, member := range c.Members {
		member.Kill()
		if member.Client != nil {
			_ = member.Client.Close()
		}
	}
}

// Until retries an operation that may fail while the cluster converges, until it succeeds or times out.
func Until(ctx context.Context, operation string, try func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, retryTimeout)
	defer cancel()
	for {
		attempt, done := context.WithTimeout(ctx, 5*time.Second)
		err := try(attempt)
		done()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s: %w", operation, err)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// Leader returns the running member that reports itself as leader.
func (c *Cluster) Leader(ctx context.Context) (*Member, error) {
	for _, member := range c.Members {
		if !member.Running() {
			continue
		}
		status, err := member.Status(ctx)
		if err == nil && status.Leader == status.Header.MemberId {
			return member, nil
		}
	}
	return nil, errors.New("no leader")
}

// Lead transfers leadership to next.
func (c *Cluster) Lead(ctx context.Context, next *Member) error {
	return Until(ctx, "transfer leadership", func(ctx context.Context) error {
		status, err := next.Status(ctx)
		if err != nil || status.Leader == status.Header.MemberId {
			return err
		}
		leader, err := c.Leader(ctx)
		if err != nil {
			return err
		}
		if _, err := leader.Client.MoveLeader(ctx, status.Header.MemberId); err != nil {
			return err
		}
		return errors.New("leadership transfer not yet observed")
	})
}

// Settle waits until all running members agree on the leader and term, and serve linearizable reads.
func (c *Cluster) Settle(ctx context.Context) error {
	return Until(ctx, "wait for a stable leader", func(ctx context.Context) error {
		leader, err := c.Leader(ctx)
		if err != nil {
			return err
		}
		first, err := leader.Status(ctx)
		if err != nil {
			return err
		}
		for _, member := range c.Members {
			if !member.Running() {
				continue
			}
			if _, err := member.Client.Get(ctx, "settled"); err != nil {
				return fmt.Errorf("%s: %w", member.Name, err)
			}
			status, err := member.Status(ctx)
			if err != nil {
				return err
			}
			if status.Leader != first.Leader || status.RaftTerm != first.RaftTerm {
				return fmt.Errorf("%s follows %x in term %d, %s leads in term %d", member.Name, status.Leader, status.RaftTerm, leader.Name, first.RaftTerm)
			}
		}
		return nil
	})
}

// Agree waits until all running members report the same revision, KV hash and member list.
func (c *Cluster) Agree(ctx context.Context) error {
	return Until(ctx, "wait for matching hashes and member lists", func(ctx context.Context) error {
		var first *clientv3.HashKVResponse
		var members, firstName string
		for _, member := range c.Members {
			if !member.Running() {
				continue
			}
			hash, err := member.Client.HashKV(ctx, member.URL(), 0)
			if err != nil {
				return fmt.Errorf("%s: %w", member.Name, err)
			}
			listed, err := member.Client.MemberList(ctx)
			if err != nil {
				return fmt.Errorf("%s: %w", member.Name, err)
			}
			list := fmt.Sprint(listed.Members)
			if first == nil {
				first, members, firstName = hash, list, member.Name
			}
			if hash.Hash != first.Hash || hash.HashRevision != first.HashRevision || hash.CompactRevision != first.CompactRevision {
				return fmt.Errorf("%s has %v, %s has %v", firstName, first, member.Name, hash)
			}
			if list != members {
				return fmt.Errorf("%s lists %s, %s lists %s", firstName, members, member.Name, list)
			}
		}
		return nil
	})
}

// Join adds a member through via and waits until it serves. With isLearner, it joins as a learner and is then promoted.
func (c *Cluster) Join(ctx context.Context, via *Member, kind Kind, isLearner bool) (*Member, error) {
	joining, id, err := c.add(ctx, via, kind, isLearner)
	if err != nil {
		return nil, err
	}
	if !isLearner {
		return joining, joining.Restart()
	}
	// etcd reports a learner as unhealthy, so it is promoted while Restart waits for it to become healthy.
	started := make(chan error, 1)
	go func() { started <- joining.Restart() }()
	err = Until(ctx, "promote "+joining.Name, func(ctx context.Context) error {
		_, err := via.Client.MemberPromote(ctx, id)
		return err
	})
	return joining, errors.Join(err, <-started)
}

// Learn adds a learner and waits for it to catch up, without promoting it.
func (c *Cluster) Learn(ctx context.Context, via *Member, kind Kind) (*Member, error) {
	learner, _, err := c.add(ctx, via, kind, true)
	if err != nil {
		return nil, err
	}
	learner.Place.IsLearner = true
	if err := learner.Restart(); err != nil {
		return nil, err
	}
	return learner, Until(ctx, "wait for "+learner.Name+" to catch up", func(ctx context.Context) error {
		viaStatus, err := via.Status(ctx)
		if err != nil {
			return err
		}
		status, err := learner.Status(ctx)
		if err == nil && (!status.IsLearner || status.RaftAppliedIndex < viaStatus.RaftAppliedIndex) {
			err = fmt.Errorf("applied index is %d, want %d", status.RaftAppliedIndex, viaStatus.RaftAppliedIndex)
		}
		return err
	})
}

// add registers a new member with the cluster, without starting it.
func (c *Cluster) add(ctx context.Context, via *Member, kind Kind, isLearner bool) (joining *Member, id uint64, err error) {
	if joining, err = c.newMember(kind); err != nil {
		return nil, 0, err
	}
	urls := []string{joining.PeerURL()}
	err = Until(ctx, "add "+joining.Name, func(ctx context.Context) error {
		add := via.Client.MemberAdd
		if isLearner {
			add = via.Client.MemberAddAsLearner
		}
		added, err := add(ctx, urls)
		if err == nil {
			id = added.Member.ID
		}
		return err
	})
	joining.Place.Initial, joining.Place.State = c.initialCluster(), "existing"
	return joining, id, err
}

// Exchange restarts a stopped member as the given kind, on the data directory that it left.
func (c *Cluster) Exchange(member *Member, kind Kind, dataDir string) error {
	name, binary := c.program(kind)
	member.Kind = kind
	member.Become(name+" "+member.Place.Name, binary, dataDir)
	return member.Restart()
}

// Remove removes a member through via. The removed member must exit by itself.
func (c *Cluster) Remove(ctx context.Context, via, removed *Member) error {
	status, err := removed.Status(ctx)
	if err != nil {
		return err
	}
	err = Until(ctx, "remove "+removed.Name, func(ctx context.Context) error {
		_, err := via.Client.MemberRemove(ctx, status.Header.MemberId)
		return err
	})
	if err != nil {
		return err
	}
	var remaining []*Member
	for _, member := range c.Members {
		if member != removed {
			remaining = append(remaining, member)
		}
	}
	c.Members = remaining
	exitStatus, err := removed.Ended()
	if err != nil || exitStatus != "exit status 0" {
		removed.Kill()
		return fmt.Errorf("%s was removed and exited with %q: %w\n%s", removed.Name, exitStatus, err, removed.Tail())
	}
	return removed.Client.Close()
}
