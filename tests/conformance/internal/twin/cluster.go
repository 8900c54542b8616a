package twin

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/machine"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/slow"
)

const password = "twin"

// member is one server on its own host. Only its one spell starts or stops its process.
type member struct {
	*process.Member
	host   int
	server Server
	disk   slow.Disk
	// direct is the operator's client for this member alone.
	direct     *clientv3.Client
	pid        atomic.Int64
	wasEvicted bool
}

func (m *member) launch() error {
	err := m.Launch()
	if err == nil {
		m.pid.Store(int64(m.PID()))
	}
	return err
}

func (r *run) url(host int, port string) string {
	scheme := "http://"
	if r.Cluster.TLS {
		scheme = "https://"
	}
	return scheme + r.address(host) + ":" + port
}

func (r *run) address(host int) string {
	if r.Cluster.OnLoopback {
		return fmt.Sprint("127.0.0.", host+1)
	}
	return machine.Address(host).String()
}

func (r *run) clientURLs(members ...*member) (urls []string) {
	for _, m := range members {
		urls = append(urls, r.url(m.host, r.clientPort))
	}
	return urls
}

func hosts(members ...*member) (numbers []int) {
	for _, m := range members {
		numbers = append(numbers, m.host)
	}
	return numbers
}

// startCluster returns once the cluster serves.
func (r *run) startCluster() (err error) {
	var peers []string
	for index := range r.Cluster.Members {
		r.members = append(r.members, &member{host: firstMemberHost + index, server: r.servers[index%len(r.servers)]})
		peers = append(peers, fmt.Sprint("m", index, "=", r.url(firstMemberHost+index, r.peerPort)))
	}
	distant := r.members
	if r.Cluster.IsOneDistant {
		distant = r.members[1:2]
	}
	if r.Cluster.RoundTrip > 0 {
		r.onEnd(r.network.Impair(machine.Rule{From: hosts(distant...), To: hosts(r.members...), BothWays: true, Delay: r.Cluster.RoundTrip / 2}))
	}
	for index, m := range r.members {
		if err := r.startMember(m, fmt.Sprint("m", index), strings.Join(peers, ",")); err != nil {
			return err
		}
	}
	if r.Cluster.Auth {
		if err := r.enableAuth(); err != nil {
			return err
		}
	}
	for _, m := range r.members {
		if m.direct, err = r.connect(r.Cluster.Auth, m); err != nil {
			return err
		}
	}
	if r.operator, err = r.connect(r.Cluster.Auth, r.members...); err != nil {
		return err
	}
	return r.awaitAllMembers()
}

func (r *run) startMember(m *member, name, initialCluster string) (err error) {
	dir := filepath.Join(r.dir, name)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	m.Member = process.New(name, m.server.Binary, dir)
	m.Place = &process.Place{Name: name, Client: r.address(m.host) + ":" + r.clientPort}
	flags := []string{
		"--name", name, "--data-dir", m.DataDir(), "--initial-cluster", initialCluster, "--bcrypt-cost=4",
		"--listen-client-urls", r.url(m.host, r.clientPort), "--advertise-client-urls", r.url(m.host, r.clientPort),
		"--listen-peer-urls", r.url(m.host, r.peerPort), "--initial-advertise-peer-urls", r.url(m.host, r.peerPort),
	}
	flags = append(flags, m.server.Flags...)
	if r.Cluster.TLS {
		flags = slices.Concat(flags, r.authority.Flags(), r.authority.PeerFlags())
	}
	m.Words = func(*process.Member, []string) ([]string, error) { return flags, nil }
	if r.has(SlowDisk, SlowDisks, SlowDisksInTurn) {
		if m.disk, err = slow.NewDisk(m.Member, dir); err != nil {
			return err
		}
	}
	confinement, err := r.confine(m.host, r.Cluster.Limits)
	if err != nil {
		return err
	}
	m.Wrapper = append(confinement, m.Wrapper...)
	r.onEnd(func() {
		_ = m.disk.SetDelay(0) // fails if the member has no slow disk
		m.Kill()
		_ = os.RemoveAll(m.DataDir())
	})
	return m.launch()
}

// confine returns the command that executes its arguments on a host, within these limits.
func (r *run) confine(host int, limits Limits) ([]string, error) {
	group, err := machine.NewCgroup(fmt.Sprint("host", host), limits, r.dir)
	r.onEnd(group.Remove)
	if r.Cluster.OnLoopback {
		return group.Wrapper(), err
	}
	return append(group.Wrapper(), r.network.Wrapper(host)...), err
}

// connect returns a client of the harness. It reconnects quickly, so that it sees a member's recovery.
func (r *run) connect(logsIn bool, members ...*member) (client *clientv3.Client, err error) {
	reconnect := grpc.ConnectParams{
		Backoff: backoff.Config{BaseDelay: 50 * ms, Multiplier: 2, MaxDelay: 300 * ms}, MinConnectTimeout: 3 * time.Second,
	}
	config := clientv3.Config{
		Endpoints: r.clientURLs(members...), Logger: zap.NewNop(), DialTimeout: 5 * time.Second,
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect), grpc.WithNoProxy()},
	}
	if logsIn {
		config.Username, config.Password = "root", password
	}
	if r.Cluster.TLS {
		if config.TLS, err = r.authority.Client(""); err != nil {
			return nil, err
		}
	}
	err = ensemble.Until(r.ctx, "connect", func(context.Context) (err error) {
		if client, err = clientv3.New(config); err == nil {
			r.onEnd(func() { client.Close() })
		}
		return err
	})
	return client, err
}

func (r *run) enableAuth() error {
	client, err := r.connect(false, r.members...)
	if err != nil {
		return err
	}
	if err := ensemble.Until(r.ctx, "start", func(ctx context.Context) error { return errorOf(client.Get(ctx, "ready")) }); err != nil {
		return err
	}
	return errors.Join(errorOf(client.UserAdd(r.ctx, "root", password)), errorOf(client.UserGrantRole(r.ctx, "root", "root")),
		errorOf(client.AuthEnable(r.ctx)))
}

// awaitAllMembers waits until every member serves a linearizable read.
func (r *run) awaitAllMembers() error {
	for _, m := range r.members {
		read := func(ctx context.Context) error { return errorOf(m.direct.Get(ctx, "ready")) }
		if err := ensemble.Until(r.ctx, "read through "+m.Name, read); err != nil {
			return fmt.Errorf("%w\n%s", err, m.Tail())
		}
	}
	return nil
}

// findLeader returns the leader's index.
func (r *run) findLeader(ctx context.Context) (int, error) {
	for index, m := range r.members {
		if status, err := m.direct.Status(ctx, r.clientURLs(m)[0]); err == nil && status.Leader == status.Header.MemberId {
			return index, nil
		}
	}
	return 0, errors.New("no member leads")
}

// numberFromLeader makes member 0 the leader. If the members are all alike, it only renumbers them.
func (r *run) numberFromLeader() error {
	isMixed := slices.ContainsFunc(r.servers, func(server Server) bool { return server.Name != r.servers[0].Name })
	if isMixed || r.Cluster.IsOneDistant {
		return r.lead(r.members[0])
	}
	return r.try("find the leader", func(ctx context.Context) error {
		leader, err := r.findLeader(ctx)
		r.members = slices.Concat(r.members[leader:], r.members[:leader])
		return err
	})
}

// lead transfers leadership to next.
func (r *run) lead(next *member) error {
	return r.try("transfer leadership to "+next.Name, func(ctx context.Context) error {
		status, err := next.direct.Status(ctx, r.clientURLs(next)[0])
		if err != nil || status.Leader == status.Header.MemberId {
			return err
		}
		leader, err := r.findLeader(ctx)
		if err != nil {
			return err
		}
		return errorOf(r.members[leader].direct.MoveLeader(ctx, status.Header.MemberId))
	})
}

// measureMemory samples the members' anonymous memory until stop is called, which returns the highest sample of one
// member. The page cache is left out, because it can be reclaimed.
func (r *run) measureMemory(interval time.Duration) (stop func() (peakBytes int)) {
	ctx, cancel := context.WithCancel(r.ctx)
	members, peak := slices.Clone(r.members), make(chan int, 1)
	go func() {
		highest := 0
		for isLast := false; !isLast; {
			isLast = !sleep(ctx, interval)
			for _, m := range members {
				highest = max(highest, m.memory("RssAnon"))
			}
		}
		peak <- highest
	}()
	return func() int {
		cancel()
		return <-peak
	}
}

// memory returns a size from /proc/PID/status in bytes, or zero if the member has exited.
func (m *member) memory(field string) (bytes int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.pid.Load()))
	_, line, _ := strings.Cut(string(status), field+":")
	_, _ = fmt.Sscan(line, &bytes)
	return bytes << 10
}

func errorOf(_ any, err error) error { return err }

// sleep returns false once ctx has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}
