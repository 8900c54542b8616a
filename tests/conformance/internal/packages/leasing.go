package packages

import (
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/leasing"
)

const (
	leasingPrefix = "/leased/" // prefix of the ownership keys
	sessionTTL    = 5          // seconds that a reader's keys stay owned after it disconnects
)

// reader caches the keys it has read until another client writes them.
type reader struct {
	user
	client *clientv3.Client
	close  func()
}

func (t *recorder) reader(name string) reader {
	client := t.connect(clientv3.Config{})
	kv, closeKV, err := leasing.NewKV(client, leasingPrefix, concurrency.WithTTL(sessionTTL))
	t.record(name+" starts", err)
	return reader{user{t, name, kv}, client, closeKV}
}

// acquire reads a key until the reader owns it. A reader cannot reacquire a key in the first seconds after losing it.
func (r reader) acquire(key string) {
	r.until(r.name+" acquires "+key, func() bool {
		if _, err := r.kv.Get(r.ctx, key); err != nil {
			return false
		}
		return r.recorder.lease(key) != 0
	})
	r.get(key)
}

// lease returns the lease of the key's owner, or 0.
func (t *recorder) lease(key string) clientv3.LeaseID {
	resp, err := t.client.Get(t.ctx, leasingPrefix+key)
	if err != nil || len(resp.Kvs) == 0 {
		return 0
	}
	return clientv3.LeaseID(resp.Kvs[0].Lease)
}

func leasingScenario(t *recorder) {
	plain := user{t, "plain", t.client}
	one, two := t.reader("one"), t.reader("two")
	defer two.close()

	plain.put("k", "1")
	one.get("k")
	plain.put("k", "2") // bypasses leasing, so one keeps its cached value
	one.get("k")
	one.get("k", clientv3.WithKeysOnly())
	one.get("k", clientv3.WithCountOnly())
	one.get("k", clientv3.WithMinModRev(3))
	one.get("k", clientv3.WithRev(2))
	one.get("k", clientv3.WithPrefix())
	one.get("nothing")
	two.get("k")
	two.get("k", clientv3.WithSerializable())
	one.put("k", "3")
	one.get("k")
	t.keys()

	two.put("k", "4")
	t.keys()
	one.acquire("k")
	two.put("k", "5", clientv3.WithPrevKV())
	one.acquire("k")
	two.delete("k", clientv3.WithPrevKV())
	one.acquire("k")
	one.put("k", "6", clientv3.WithLease(0x77))
	one.acquire("k")
	t.keys()

	valueIs := func(key, value string) []clientv3.Cmp {
		return []clientv3.Cmp{clientv3.Compare(clientv3.Value(key), "=", value)}
	}
	puts := []clientv3.Op{clientv3.OpPut("k", "7"), clientv3.OpPut("l", "1"), clientv3.OpGet("k")}
	reads := []clientv3.Op{clientv3.OpGet("k")}
	one.txn("reads its own key", valueIs("k", "6"), reads, reads)
	one.txn("writes its own key", nil, puts, nil)
	one.get("k")
	two.acquire("l")
	two.txn("writes a key that one owns", valueIs("l", "1"), puts, reads)
	two.txn("does not write", valueIs("l", "2"), puts, reads)
	one.acquire("k")
	two.txn("deletes all", nil, []clientv3.Op{clientv3.OpDelete("k", clientv3.WithRange("m")), clientv3.OpPut("n", "1")}, nil)
	t.keys()

	one.acquire("n")
	two.delete("a", clientv3.WithRange("z"))
	one.put("n", "2")
	one.acquire("n")
	_, err := t.client.Revoke(t.ctx, t.lease("n"))
	t.record("revoke one's lease", err)
	two.put("n", "3")
	one.acquire("n")
	one.close()
	_ = one.client.Close()
	two.put("n", "4") // waits for one's lease to expire
	t.keys()
}
