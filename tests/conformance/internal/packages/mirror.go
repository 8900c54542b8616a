package packages

import (
	"crypto/sha256"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/mirror"

	"detcd.io/conformance/internal/lines"
)

func mirrorScenario(t *recorder) {
	const transactions, each = 30, 100
	for i := range transactions {
		var puts []clientv3.Op
		for j := range each {
			n := i*each + j
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%c/%04d", "abc"[n%3], n), fmt.Sprint("value ", n)))
		}
		if _, err := t.client.Txn(t.ctx).Then(puts...).Commit(); err != nil {
			t.recordResponse("fill", nil, err)
			return
		}
	}
	plain := user{t, "plain", t.client}
	all := t.base("all", "", 0)
	some := t.base("some", "b/", 0)
	t.base("nothing", "d/", 0)
	old := t.base("past revision", "", 12)
	t.base("future revision", "", 1_000)

	plain.put("a/new", "1")
	plain.put("b/new", "1")
	plain.delete("b/00", clientv3.WithPrefix())
	plain.put("b/0001", "again")
	t.events("updates of all", all.SyncUpdates(t.ctx), 36)
	t.events("updates of some", some.SyncUpdates(t.ctx), 35)
	t.events("updates since then", old.SyncUpdates(t.ctx), 1_936)

	_, err := t.client.Compact(t.ctx, 20)
	t.record("compact", err)
	t.base("compacted revision", "", 12)
	t.events("compacted updates", old.SyncUpdates(t.ctx), 1)
}

// base records the keyspace at a revision; 0 means the latest.
func (t *recorder) base(label, prefix string, revision int64) mirror.Syncer {
	syncer := mirror.NewSyncer(t.client, prefix, revision)
	responses, errs := syncer.SyncBase(t.ctx)
	for resp := range responses {
		text := lines.Text((*pb.RangeResponse)(resp), nil)
		t.record(label, len(resp.Kvs), "of", resp.Count, "more:", resp.More, "at", resp.Header.Revision, fmt.Sprintf("%x", sha256.Sum256([]byte(text))))
	}
	t.record(label, "ends with", <-errs)
	return syncer
}
