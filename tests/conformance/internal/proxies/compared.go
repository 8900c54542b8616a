package proxies

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	_ "google.golang.org/grpc/encoding/gzip" // registers the compressor
	"google.golang.org/grpc/status"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/process"
)

var varying = regexp.MustCompile(`"(cluster_id|member_id|raft_term)":\d+|127\.0\.0\.1:\d+`)

// note adds a response to the transcript. It omits the error code, which etcd's proxy often replaces with Unknown.
func (e *testEnv) note(response any, err error) {
	if err != nil {
		response = status.Convert(err).Message()
	}
	e.transcript = append(e.transcript, varying.ReplaceAllString(string(must(json.Marshal(response))), "_"))
}

func services(e *testEnv) {
	check(e.member.Start())
	direct := e.client(e.member, "")
	for index, namespace := range []string{"", "ns/"} {
		proxy := e.start("grpc-proxy", e.member.Addr(), "--namespace", namespace, "--max-send-bytes=10000",
			fmt.Sprint("--experimental-serializable-ordering=", index == 1))
		client := e.client(proxy, "")
		keysAndWatches(e, client)
		leasesAndLocks(e, client, direct, int64(index+1))
		e.note(direct.Get(e.ctx, "", clientv3.WithPrefix()))
		e.note(client.MemberList(e.ctx))
		e.note(client.AlarmList(e.ctx))
		e.note(client.UserList(e.ctx))
		e.note(len(must(io.ReadAll(must(client.SnapshotWithVersion(e.ctx)).Snapshot)))%512, nil)
		e.await("health", func() bool { return strings.HasPrefix(e.get(proxy.URL()+"/health"), "200") })
		for _, path := range []string{"/health", "/proxy/health", "/version"} {
			e.note(e.get(proxy.URL()+path), nil)
		}
		number(e.get(proxy.URL()+"/metrics"), "etcd_server_has_leader")
		for _, name := range []string{"watchers_coalescing", "events_coalescing", "cache_keys", "cache_hits", "cache_misses"} {
			e.note(regexp.MustCompile("TYPE etcd_grpc_proxy_"+name+".*").FindString(e.get(proxy.URL()+"/proxy/metrics")), nil)
		}
	}
	dead := must(process.Ports(1))[0]
	e.note(e.client(e.start("gateway", dead+","+e.member.URL()), "").Put(e.ctx, "gateway", "v"))
	registration(e, direct)
	for _, line := range []string{
		"gateway", "gateway start --unknown", "gateway start --endpoints=" + dead, "grpc-proxy start --help",
		"grpc-proxy start --resolver-ttl=1", "grpc-proxy start --resolver-prefix=p", "grpc-proxy start --tls-min-version=1",
		"grpc-proxy start --tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
	} {
		if line != "gateway" {
			line += " --listen-addr=" + dead
		}
		e.note(line, exec.CommandContext(e.ctx, e.proxy, strings.Fields(line)...).Run())
	}
	for _, kind := range []string{"gateway", "grpc-proxy"} {
		flags := map[string]bool{}
		help := string(must(exec.CommandContext(e.ctx, e.proxy, kind, "start", "--help").Output()))
		for _, match := range regexp.MustCompile(`(?m)^ {6}--([a-z-]+)`).FindAllStringSubmatch(help, -1) {
			flags[match[1]] = true
		}
		// Only detcd's proxy has a user of its own, and can permit pings on idle connections.
		delete(flags, "user")
		delete(flags, "password-file")
		delete(flags, "grpc-keepalive-permit-without-stream")
		e.note(flags, nil)
	}
}

func keysAndWatches(e *testEnv, client *clientv3.Client) {
	ctx, previous := e.ctx, clientv3.WithPrevKV()
	all, deletes := e.watch(client, "k", previous), e.watch(client, "k", clientv3.WithFilterPut())
	first := must(client.Put(ctx, "z", "last")).Header.Revision
	for _, value := range []string{"1", "2"} {
		e.note(client.Put(ctx, "k", value, previous))
		e.note((<-all).Events, nil)
		for range 2 {
			e.note(client.Get(ctx, "k", clientv3.WithSerializable()))
		}
	}
	e.note((<-e.watch(client, "z", clientv3.WithRev(first))).Events, nil)
	e.note(client.Get(ctx, "a", clientv3.WithFromKey()))
	e.note(client.Get(ctx, "a", clientv3.WithRange("l"), clientv3.WithKeysOnly()))
	e.note(pb.NewKVClient(client.ActiveConnection()).Range(ctx, &pb.RangeRequest{Key: []byte("k")}, grpc.UseCompressor("gzip")))
	e.note(client.Put(ctx, "", "v"))
	e.note(client.Put(ctx, "large", strings.Repeat("v", 20_000)))
	nested := clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpGet("z"), clientv3.OpPut("k2", "v")}, nil)
	for range 2 {
		e.note(client.Txn(ctx).If(clientv3.Compare(clientv3.Value("k"), "=", "2")).
			Then(clientv3.OpPut("k", "3", previous), nested).Else(clientv3.OpDelete("k2", previous)).Commit())
		e.note((<-all).Events, nil)
	}
	e.note((<-deletes).Events, nil)
	e.note(client.Delete(ctx, "k", clientv3.WithPrefix(), previous))
	e.note(client.Get(ctx, "z", clientv3.WithRev(first), clientv3.WithSerializable()))
	e.note(client.Compact(ctx, first+2))
	e.note(client.Get(ctx, "z", clientv3.WithRev(first), clientv3.WithSerializable()))
	e.note(client.Get(ctx, "z", clientv3.WithRev(1000)))
	e.note((<-client.Watch(ctx, "old", clientv3.WithRev(first))).CompactRevision, nil)
}

func leasesAndLocks(e *testEnv, client, direct *clientv3.Client, id int64) {
	ctx, conn, lease := e.ctx, client.ActiveConnection(), clientv3.LeaseID(id)
	e.note(pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600}))
	must(direct.Put(ctx, "outside", "v", clientv3.WithLease(lease)))
	e.note(len(must(client.TimeToLive(ctx, lease, clientv3.WithAttachedKeys())).Keys), nil)
	must(direct.Delete(ctx, "outside"))
	must(client.Put(ctx, "inside", "v", clientv3.WithLease(lease)))
	e.note(must(client.TimeToLive(ctx, lease, clientv3.WithAttachedKeys())).Keys, nil)
	e.note(client.KeepAliveOnce(ctx, lease))
	e.note(client.KeepAliveOnce(ctx, 99))
	e.note(client.Leases(ctx))
	e.note(v3lockpb.NewLockClient(conn).Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: id}))
	elections := v3electionpb.NewElectionClient(conn)
	e.note(elections.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("e"), Lease: id, Value: []byte("v")}))
	e.note(must(elections.Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte("e")})).Recv())
	e.note(client.Revoke(ctx, lease))
	e.note(client.Revoke(ctx, lease))
}

func registration(e *testEnv, direct *clientv3.Client) {
	var client *clientv3.Client
	for range 2 {
		client = e.client(e.start("grpc-proxy", e.member.Addr(), "--resolver-prefix=proxies", "--resolver-ttl=60", "--namespace=r/"), "")
	}
	e.await("two registrations", func() bool { return len(must(client.MemberList(e.ctx)).Members) == 2 })
	e.note(client.MemberList(e.ctx))
	for _, kv := range must(direct.Get(e.ctx, "r/", clientv3.WithPrefix())).Kvs {
		e.note([]any{string(kv.Key), string(kv.Value), kv.Lease != 0}, nil)
	}
}

func mutualTLS(e *testEnv) {
	authority := must(certificates.New(e.dir))
	e.member.Authority, e.tls = authority, must(authority.Client("client"))
	check(e.member.Start())
	ca, certificate, key := authority.Files()
	identity := func(name string) []string {
		own, path := must(authority.Client(name)).Certificates[0], filepath.Join(e.dir, "proxy"+name+".pem")
		text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: own.Certificate[0]})
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(own.PrivateKey))})...)
		check(os.WriteFile(path, text, 0o600))
		return []string{"--cacert", ca, "--cert", path, "--key", path}
	}
	ports := must(process.Ports(2))
	proxy := e.start("grpc-proxy", e.member.URL(), append(identity(""), "--cert-file", certificate, "--key-file", key,
		"--trusted-ca-file", ca, "--tls-min-version=TLS1.3", "--metrics-addr=https://"+ports[0], "--advertise-client-url", "")...)
	e.note(e.client(proxy, "").Put(e.ctx, "k", "v"))
	e.note(len(must(e.client(proxy, "").MemberList(e.ctx)).Members[0].PeerURLs), nil)
	e.note(e.client(e.start("gateway", e.member.URL()), "").Get(e.ctx, "k"))
	e.await("metrics", func() bool { return strings.Contains(e.get("https://"+ports[0]+"/metrics"), "etcd_server_has_leader") })
	old := e.tls.Clone()
	old.MaxVersion = tls.VersionTLS12
	for _, e.tls = range []*tls.Config{e.tls, old, {RootCAs: old.RootCAs}} {
		e.note(e.get("https://"+proxy.Addr()+"/"), nil)
	}
	named := append([]string{"grpc-proxy", "start", "--listen-addr", ports[1], "--endpoints", e.member.URL()}, identity("root")...)
	output, err := exec.CommandContext(e.ctx, e.proxy, named...).CombinedOutput()
	require(err != nil && strings.Contains(string(output), "non empty Common Name (root)"), "accepted a common name: %s", output)
}
