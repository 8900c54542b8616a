package proxies

import (
	"errors"
	"fmt"
	"strings"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/process"
)

// guarantees checks what only detcd's proxy provides.
func guarantees(e *testEnv) {
	check(e.member.Start())
	direct := e.client(e.member, "")
	failover(e, direct)
	proxy := e.start("grpc-proxy", e.member.Addr(), "--namespace=ns/")
	streams(e, direct, e.client(proxy, ""))
	slowClient(e, direct, proxy)
	permissions(e, direct, proxy)
}

// failover reaches the member through two gateways. The one that carries the watcher hangs.
func failover(e *testEnv, direct *clientv3.Client) {
	first, second := e.start("gateway", e.member.Addr()), e.start("gateway", e.member.Addr())
	check(second.Signal(syscall.SIGSTOP))
	proxy := e.start("grpc-proxy", first.Addr()+","+second.Addr())
	start := must(direct.Put(e.ctx, "f", "v")).Header.Revision
	live, late := e.watch(e.client(proxy, ""), "f"), e.watch(e.client(proxy, ""), "f", clientv3.WithRev(start))
	e.await("the watchers to merge", func() bool { return e.memberWatchers() == 1 })
	check(errors.Join(first.Signal(syscall.SIGSTOP), second.Signal(syscall.SIGCONT)))
	for range 3 {
		must(direct.Put(e.ctx, "f", "v"))
	}
	check(errors.Join(expectRevisions(live, start+1, start+3), expectRevisions(late, start, start+3)))
	second.Kill()
	must(direct.Put(e.ctx, "f", "v"))
	check(first.Signal(syscall.SIGCONT))
	check(expectRevisions(live, start+4, start+4))
}

func expectProgress(responses clientv3.WatchChan, revision int64) {
	response := <-responses
	require(response.IsProgressNotify() && response.Header.Revision == revision, "got %v instead of progress at %d", response, revision)
}

func streams(e *testEnv, direct, client *clientv3.Client) {
	quiet := e.watch(client, "quiet")
	revision := must(direct.Put(e.ctx, "ns/k", "v")).Header.Revision
	check(client.RequestProgress(e.ctx))
	expectProgress(quiet, revision)
	expectProgress(e.watch(client, "periodic", clientv3.WithProgressNotify()), revision)
	chunk := must(must(pb.NewKVClient(client.ActiveConnection()).RangeStream(e.ctx, &pb.RangeRequest{Key: []byte("k")})).Recv())
	require(len(chunk.RangeResponse.Kvs) == 1 && string(chunk.RangeResponse.Kvs[0].Key) == "k", "RangeStream returned %v", chunk)

	const count = 200
	lease, renewals := must(client.Grant(e.ctx, 600)), must(pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(e.ctx))
	for range count {
		check(renewals.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
	}
	check(renewals.CloseSend())
	for range count {
		require(must(renewals.Recv()).TTL == 600, "a renewal failed")
	}
	renewed := number(e.get(e.member.URL()+"/metrics"), "etcd_debugging_lease_renewed_total")
	require(0 < renewed && renewed < count/2, "%d keep-alives caused %.0f renewals", count, renewed)
}

// slowClient writes more than a stream's outbox holds, while one of two watchers does not read.
func slowClient(e *testEnv, direct *clientv3.Client, proxy *process.Member) {
	fast, slow := e.watch(e.client(proxy, ""), "s"), must(pb.NewWatchClient(e.client(proxy, "").ActiveConnection()).Watch(e.ctx))
	create := &pb.WatchCreateRequest{Key: []byte("s"), RangeEnd: []byte("t"), WatchId: 7}
	check(slow.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	var last int64
	next := must(slow.Recv()).Header.Revision + 1
	for range 15 {
		last = must(direct.Put(e.ctx, "ns/s", strings.Repeat("v", 500_000))).Header.Revision
		check(expectRevisions(fast, last, last))
	}
	queued := number(e.get(proxy.URL()+"/proxy/metrics"), "detcd_grpc_proxy_watch_queued_bytes")
	require(queued < 5<<20, "the proxy queues %.0f bytes", queued)
	for next <= last {
		response := must(slow.Recv())
		for _, event := range response.Events {
			require(response.WatchId == 7 && event.Kv.ModRevision == next, "the slow watcher missed revision %d", next)
			next++
		}
	}
}

// permissions changes values and permissions behind the proxy, while it has a cached range and a watcher.
func permissions(e *testEnv, direct *clientv3.Client, proxy *process.Member) {
	ctx, anonymous := e.ctx, e.client(proxy, "")
	for _, name := range []string{"root", "reader", "other"} {
		must(direct.UserAdd(ctx, name, name))
		must(direct.RoleAdd(ctx, name))
		must(direct.UserGrantRole(ctx, name, name))
	}
	must(direct.RoleGrantPermission(ctx, "reader", "ns/p", "ns/q", clientv3.PermissionType(clientv3.PermRead)))
	allowed := func(client *clientv3.Client, value string) clientv3.WatchChan {
		for range 2 {
			got := must(client.Get(ctx, "p", clientv3.WithPrefix(), clientv3.WithSerializable())).Kvs[0].Value
			require(string(got) == value, "read %q instead of %q", got, value)
		}
		return e.watch(client, "p")
	}
	denied := func(client *clientv3.Client, expected error) {
		_, err := client.Get(ctx, "p", clientv3.WithPrefix(), clientv3.WithSerializable())
		require(errors.Is(err, expected), "a forbidden read returned %v", err)
		response := <-client.Watch(ctx, "p", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		require(strings.Contains(fmt.Sprint(response.Err()), expected.Error()), "a forbidden watch returned %v", response)
	}
	var revision int64
	for _, value := range []string{"old", "new"} {
		revision = must(direct.Put(ctx, "ns/p", value)).Header.Revision
		allowed(anonymous, value)
	}
	must(direct.AuthEnable(ctx))
	denied(anonymous, rpctypes.ErrUserEmpty)
	reader := e.client(proxy, "reader")
	responses := allowed(reader, "new")
	check(reader.RequestProgress(ctx))
	expectProgress(responses, revision)
	allowed(reader, "new")
	denied(e.client(proxy, "other"), rpctypes.ErrPermissionDenied)
	must(e.client(e.member, "root").UserRevokeRole(ctx, "reader", "reader"))
	denied(reader, rpctypes.ErrPermissionDenied)
	require(number(e.get(proxy.URL()+"/proxy/metrics"), "etcd_grpc_proxy_cache_hits_total") >= 4, "the cache was not used")
	e.await("health with auth", func() bool { return strings.HasPrefix(e.get(proxy.URL()+"/health"), "200") })
}
