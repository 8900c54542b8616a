package packages

import (
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/leasing"
)

const (
	leased     = "/leased/" // who holds a key
	holdsOnFor = 5          // seconds after a reader went away
)

// reader keeps what it has read until somebody else wants to write it.
type reader struct {
	user
	client *clientv3.Client
	close  func()
}

func (t *teller) reader(name string) reader {
	client := t.connect(clientv3.Config{})
	kv, end, err := leasing.NewKV(client, leased, concurrency.WithTTL(holdsOnFor))
	t.write(name+" begins", err)
	return reader{user{t, name, kv}, client, end}
}

// holds reads a key until the reader may keep it, which it may not in the first seconds after it lost it.
func (r reader) holds(key string) {
	r.until(r.name+" holds "+key, func() bool {
		if _, err := r.kv.Get(r.ctx, key); err != nil {
			return false
		}
		return r.teller.lease(key) != 0
	})
	r.get(key)
}

// lease is that of whoever holds a key.
func (t *teller) lease(key string) clientv3.LeaseID {
	answer, err := t.client.Get(t.ctx, leased+key)
	if err != nil || len(answer.Kvs) == 0 {
		return 0
	}
	return clientv3.LeaseID(answer.Kvs[0].Lease)
}

func leasingStory(t *teller) {
	plain := user{t, "plain", t.client}
	one, two := t.reader("one"), t.reader("two")
	defer two.close()

	plain.put("k", "1")
	one.get("k")
	plain.put("k", "2") // one is not asked for the key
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
	one.holds("k")
	two.put("k", "5", clientv3.WithPrevKV())
	one.holds("k")
	two.delete("k", clientv3.WithPrevKV())
	one.holds("k")
	one.put("k", "6", clientv3.WithLease(0x77))
	one.holds("k")
	t.keys()

	is := func(key, value string) []clientv3.Cmp {
		return []clientv3.Cmp{clientv3.Compare(clientv3.Value(key), "=", value)}
	}
	puts := []clientv3.Op{clientv3.OpPut("k", "7"), clientv3.OpPut("l", "1"), clientv3.OpGet("k")}
	reads := []clientv3.Op{clientv3.OpGet("k")}
	one.txn("reads what it holds", is("k", "6"), reads, reads)
	one.txn("writes what it holds", nil, puts, nil)
	one.get("k")
	two.holds("l")
	two.txn("writes what one holds", is("l", "1"), puts, reads)
	two.txn("does not write", is("l", "2"), puts, reads)
	one.holds("k")
	two.txn("deletes all", nil, []clientv3.Op{clientv3.OpDelete("k", clientv3.WithRange("m")), clientv3.OpPut("n", "1")}, nil)
	t.keys()

	one.holds("n")
	two.delete("a", clientv3.WithRange("z"))
	one.put("n", "2")
	one.holds("n")
	_, err := t.client.Revoke(t.ctx, t.lease("n"))
	t.write("one's lease ends", err)
	two.put("n", "3")
	one.holds("n")
	one.close()
	_ = one.client.Close()
	two.put("n", "4") // waits for the end of one's lease
	t.keys()
}
