package packages

import (
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
)

func namespaceScenario(t *recorder) {
	const lease = 0x10
	_, err := pb.NewLeaseClient(t.client.ActiveConnection()).LeaseGrant(t.ctx, &pb.LeaseGrantRequest{ID: lease, TTL: 600})
	t.record("grant", err)
	plain := user{t, "plain", t.client}
	for _, key := range []string{"app", "app.", "app0", "\xff", "\xffz"} {
		plain.put(key, "outside", clientv3.WithLease(lease))
	}
	// The second prefix is at the very end of the keyspace.
	for _, prefix := range []string{"app/", "\xff\xff"} {
		inside := user{t, fmt.Sprintf("inside %q", prefix), namespace.NewKV(t.client.KV, prefix)}
		for _, key := range []string{"a", "b", "c", "\xff", ""} {
			inside.put(key, "1", clientv3.WithLease(lease))
		}
		inside.put("b", "2", clientv3.WithPrevKV())
		inside.get("b")
		inside.get("")
		inside.get("", clientv3.WithPrefix())
		inside.get("", clientv3.WithFromKey())
		inside.get("b", clientv3.WithFromKey(), clientv3.WithLimit(2))
		inside.get("a", clientv3.WithRange("c"), clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend))
		inside.get("b", clientv3.WithRev(1_000))
		nested := clientv3.OpTxn(
			[]clientv3.Cmp{clientv3.Compare(clientv3.Version("a").WithRange("c"), ">", 1)},
			[]clientv3.Op{clientv3.OpGet("a")},
			[]clientv3.Op{clientv3.OpGet("a", clientv3.WithFromKey()), clientv3.OpDelete("c", clientv3.WithPrevKV())},
		)
		inside.txn("runs a nested txn", []clientv3.Cmp{
			clientv3.Compare(clientv3.CreateRevision("a").WithPrefix(), ">", 0),
			clientv3.Compare(clientv3.Value("b"), "=", "2"),
		}, []clientv3.Op{clientv3.OpPut("d", "1", clientv3.WithPrevKV()), clientv3.OpPut("e", "1"), nested}, nil)
		inside.txn("writes twice", nil, []clientv3.Op{clientv3.OpPut("d", "2"), clientv3.OpPut("d", "3")}, nil)

		resp, err := namespace.NewLease(t.client.Lease, prefix).TimeToLive(t.ctx, lease, clientv3.WithAttachedKeys())
		if err != nil {
			t.recordResponse("lease", nil, err)
			return
		}
		slices.SortFunc(resp.Keys, slices.Compare) // etcd returns them unordered
		t.record("lease", resp.GrantedTTL, fmt.Sprintf("%q", resp.Keys))

		inside.delete("d", clientv3.WithFromKey(), clientv3.WithPrevKV())
		inside.delete("", clientv3.WithPrefix())
		t.keys()

		watcher := namespace.NewWatcher(t.client.Watcher, prefix)
		t.events("everything", watcher.Watch(t.ctx, "", clientv3.WithPrefix(), clientv3.WithRev(1), clientv3.WithPrevKV()), 13)
		t.events("to the end", watcher.Watch(t.ctx, "c", clientv3.WithFromKey(), clientv3.WithRev(1)), 8)
		t.events("one key", watcher.Watch(t.ctx, "b", clientv3.WithRev(1), clientv3.WithFilterPut()), 1)
		live := watcher.Watch(t.ctx, "", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		created := <-live
		t.record("created", created.Created, created.Header.GetRevision(), created.Err())
		plain.put("app0", "outside")
		inside.put("a", "live")
		t.events("live", live, 1)
	}
}
