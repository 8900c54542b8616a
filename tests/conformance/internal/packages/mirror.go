package packages

import (
	"crypto/sha256"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/mirror"

	"detcd.io/conformance/internal/lines"
)

func mirrorStory(t *teller) {
	const transactions, each = 30, 100
	for i := range transactions {
		var puts []clientv3.Op
		for j := range each {
			n := i*each + j
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%c/%04d", "abc"[n%3], n), fmt.Sprint("value ", n)))
		}
		if _, err := t.client.Txn(t.ctx).Then(puts...).Commit(); err != nil {
			t.note("fill", nil, err)
			return
		}
	}
	plain := user{t, "plain", t.client}
	all := t.base("all", "", 0)
	some := t.base("some", "b/", 0)
	t.base("nothing", "d/", 0)
	old := t.base("the past", "", 12)
	t.base("the future", "", 1_000)

	plain.put("a/new", "1")
	plain.put("b/new", "1")
	plain.delete("b/00", clientv3.WithPrefix())
	plain.put("b/0001", "again")
	t.events("updates of all", all.SyncUpdates(t.ctx), 36)
	t.events("updates of some", some.SyncUpdates(t.ctx), 35)
	t.events("updates since then", old.SyncUpdates(t.ctx), 1_936)

	_, err := t.client.Compact(t.ctx, 20)
	t.write("compact", err)
	t.base("what is gone", "", 12)
	t.events("updates that are gone", old.SyncUpdates(t.ctx), 1)
}

// base writes down how everything was at a revision, 0 being the latest.
func (t *teller) base(what, prefix string, revision int64) mirror.Syncer {
	syncer := mirror.NewSyncer(t.client, prefix, revision)
	answers, failed := syncer.SyncBase(t.ctx)
	for answer := range answers {
		text := lines.Text((*pb.RangeResponse)(answer), nil)
		t.write(what, len(answer.Kvs), "of", answer.Count, "more:", answer.More, "at", answer.Header.Revision, fmt.Sprintf("%x", sha256.Sum256([]byte(text))))
	}
	t.write(what, "ends with", <-failed)
	return syncer
}
