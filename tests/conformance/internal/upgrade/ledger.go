package upgrade

import (
	"fmt"
	"maps"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// write is a key's value and revision. Each key is written only once.
type write struct {
	value    string
	revision int64
}

type writes map[string]write

func writesOf(kvs []*mvccpb.KeyValue) writes {
	all := writes{}
	for _, kv := range kvs {
		all[string(kv.Key)] = write{string(kv.Value), kv.ModRevision}
	}
	return all
}

// containAll allows writes beyond the acknowledged ones: their responses may still be in flight.
func (w writes) containAll(acknowledged writes) error {
	for key, want := range acknowledged {
		got, ok := w[key]
		if !ok {
			return fmt.Errorf("%s is missing, but was acknowledged at revision %d", key, want.revision)
		}
		if got != want {
			return fmt.Errorf("%s is %+v, but was acknowledged as %+v", key, got, want)
		}
	}
	return nil
}

func (w writes) maxRevision() (revision int64) {
	for _, write := range w {
		revision = max(revision, write.revision)
	}
	return revision
}

// ledger records the writes that clients have observed. It is safe for concurrent use.
type ledger struct {
	mu  sync.Mutex
	all writes
}

func (l *ledger) add(key string, w write) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.all == nil {
		l.all = writes{}
	}
	l.all[key] = w
}

func (l *ledger) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.all)
}

func (l *ledger) snapshot() writes {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.all)
}
