package soak

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/machine"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/slow"
)

const (
	memoryLimitMiB = 256
	quotaMiB       = 64
	password       = "soak"
)

func (r *run) startCluster() (err error) {
	hosts := r.Members + 2 // with the clients and the proxy
	var addresses []net.IP
	for host := range hosts {
		addresses = append(addresses, machine.Address(host))
	}
	if r.authority, err = certificates.NewLasting(filepath.Join(r.dir, "tls"), 365*24*time.Hour, addresses...); err != nil {
		return err
	}
	if r.network, err = machine.NewNetwork(r.dir, hosts); err != nil {
		return err
	}
	r.cleanups = append(r.cleanups, r.network.Close)
	if err := r.startBucket(); err != nil {
		return err
	}
	for index := range r.Members {
		r.members = append(r.members, &server{name: fmt.Sprint("m", index), host: index + 1, isCurrent: true})
	}
	r.proxy = &server{name: "proxy", host: hosts - 1, isCurrent: true}
	for _, s := range r.servers() {
		if err := r.startServer(s); err != nil {
			return err
		}
	}
	r.root = r.connect("root", byCertificate, r.members...)
	for _, member := range r.members {
		member.root = r.connect("root", byCertificate, member)
	}
	r.enableAuth()
	r.proxy.root = r.connect("root", byPassword, r.proxy)
	return nil
}

func (r *run) servers() []*server { return slices.Concat(r.members, []*server{r.proxy}) }

func (r *run) volumeDir(s *server) string { return filepath.Join(r.dir, s.name, "data") }

func (r *run) startServer(s *server) error {
	binary, volumeMiB := r.Detcd, 400
	if r.isMixed() && (s == r.members[1] || s == r.members[2]) {
		// They may not adapt to a small volume.
		binary, s.isCurrent, volumeMiB = r.Previous, false, 2048
		if s == r.members[1] {
			binary = r.Etcd
		}
	}
	flags := r.memberFlags(s, binary == r.Etcd)
	if s == r.proxy {
		flags = r.proxyFlags()
	}
	if err := r.startMachine(s, binary, volumeMiB, flags); err != nil {
		return err
	}
	r.watchMemory(s)
	return nil
}

// startMachine gives a server its volume, clock and network, starts it, and supervises it.
func (r *run) startMachine(s *server, binary string, volumeMiB int, flags []string) (err error) {
	dir := filepath.Join(r.dir, s.name)
	if s.volume, err = machine.NewVolume(r.volumeDir(s), volumeMiB); err != nil {
		return err
	}
	s.process = process.New(s.name, binary, dir)
	r.cleanups = append(r.cleanups, func() {
		_, metrics, _ := s.process.Get("/metrics")
		s.process.Kill()
		_ = errors.Join(os.WriteFile(filepath.Join(dir, "metrics.txt"), []byte(metrics), 0o600), s.volume.Unmount())
	})
	s.process.Place, s.process.Authority = &process.Place{Name: s.name, Client: s.address() + ":2379"}, r.authority
	s.process.Words = func(*process.Member, []string) ([]string, error) { return flags, nil }
	if s.clock, err = machine.NewClock(dir); err != nil {
		return err
	}
	if s.disk, err = slow.NewDisk(s.process, dir); err != nil {
		return err
	}
	s.process.Wrapper = append(r.network.Wrapper(s.host), s.process.Wrapper...)
	s.process.Env = append(s.clock.Env(), "AWS_ENDPOINT_URL=http://"+bucketAddress, "TZ=UTC")
	if err := s.launch(); err != nil {
		return err
	}
	r.supervise(s)
	return nil
}

// memberFlags shortens all intervals, so that each round has snapshots, purges, scrubs and uploads.
func (r *run) memberFlags(s *server, isEtcd bool) []string {
	flags := slices.Concat(r.authority.Flags(), r.authority.PeerFlags(), s.addressFlags(r.volumeDir(s)), []string{
		"--bcrypt-cost=4", "--watch-progress-notify-interval=1s",
		"--snapshot-count=1000", "--snapshot-catchup-entries=500", "--max-wals=2",
	})
	var peers []string
	for _, member := range r.members {
		peers = append(peers, member.name+"="+member.peerURL())
	}
	if r.isMixed() {
		flags = append(flags, "--initial-cluster", strings.Join(peers, ","))
	} else {
		flags = append(flags, "--auto-cluster", strings.Join(peers, ","), fmt.Sprint("--auto-cluster-size=", r.Members))
	}
	if !isEtcd {
		flags = append(flags, "--backup-url", archiveURL, "--backup-interval=1s", "--backup-snapshot-interval=40s",
			"--backup-retention=6m", "--store-scrub-interval=30s")
	}
	if s.isCurrent {
		flags = append(flags, fmt.Sprint("--memory-limit=", memoryLimitMiB<<20), "--audit-log-outputs=audit.log",
			fmt.Sprint("--quota-backend-bytes=", quotaMiB<<20), "--quota-auto-recover", "--auto-defrag-delay=10s")
	}
	return flags
}

func (r *run) proxyFlags() []string {
	authority, certificate, key := r.authority.Files()
	return []string{
		"grpc-proxy", "start", "--listen-addr", r.proxy.address() + ":2379", "--endpoints", strings.Join(clientURLs(r.members), ","),
		"--cacert", authority, "--cert", certificate, "--key", key,
		"--trusted-ca-file", authority, "--cert-file", certificate, "--key-file", key,
	}
}

// enableAuth confines each user except root to the prefix of its name.
func (r *run) enableAuth() {
	// An earlier attempt may have taken effect.
	done := func(_ any, err error) error {
		if errors.Is(err, rpctypes.ErrUserAlreadyExist) || errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
			return nil
		}
		return err
	}
	r.eventually("bootstrap", func(ctx context.Context) (err error) {
		for _, name := range []string{"root", "app", "tenant"} {
			err = errors.Join(err, done(r.root.UserAdd(ctx, name, password)), done(r.root.RoleAdd(ctx, name)),
				done(r.root.RoleGrantPermission(ctx, name, "/"+name+"/", "/"+name+"0", clientv3.PermissionType(clientv3.PermReadWrite))),
				done(r.root.UserGrantRole(ctx, name, name)))
		}
		return errors.Join(err, done(r.root.AuthEnable(ctx)),
			done(r.root.Put(ctx, "/_detcd/quota//tenant/", `{"bytes":100000}`)))
	})
}

// leader returns nil if no member responds as the leader at once.
func (r *run) leader() *server {
	ctx, cancel := context.WithTimeout(r.ctx, 500*ms)
	defer cancel()
	leaders := make(chan *server, len(r.members))
	for _, member := range r.members {
		go func() {
			if status, err := member.root.status(ctx); err == nil && status.Leader == status.Header.MemberId {
				leaders <- member
			}
		}()
	}
	select {
	case leader := <-leaders:
		return leader
	case <-ctx.Done():
		return nil
	}
}

func (r *run) transferLeadership(ctx context.Context, to *server) error {
	status, err := to.root.status(ctx)
	if err != nil {
		return err
	}
	leader := r.leader()
	if leader == nil {
		return rpctypes.ErrNoLeader
	}
	_, err = leader.root.MoveLeader(ctx, status.Header.MemberId)
	return err
}
