package upgrade

import (
	"fmt"
	"maps"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// write is the only one that its key ever gets.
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

// include allows more than was acknowledged: answers may still be on their way.
func (w writes) include(acknowledged writes) error {
	for key, want := range acknowledged {
		got, has := w[key]
		if !has {
			return fmt.Errorf("%s is missing, which was acknowledged at revision %d", key, want.revision)
		}
		if got != want {
			return fmt.Errorf("%s is %+v, but was acknowledged as %+v", key, got, want)
		}
	}
	return nil
}

func (w writes) newest() (revision int64) {
	for _, write := range w {
		revision = max(revision, write.revision)
	}
	return revision
}

// ledger is what clients were told, to be read while they go on.
type ledger struct {
	mu  sync.Mutex
	all writes
}

func (l *ledger) add(key string, made write) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.all == nil {
		l.all = writes{}
	}
	l.all[key] = made
}

func (l *ledger) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.all)
}

func (l *ledger) soFar() writes {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.all)
}
