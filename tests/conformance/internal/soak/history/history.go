// Package history checks clients' observations against one history of revisions, while they are made.
//
// Revisions name the order in which a cluster claims to have executed requests. If every response matches the history
// at its revision, and no revision precedes one that was seen before the request began, the cluster is strictly
// serializable. Unlike a search for an order, this takes linear time, so it suits runs of hours.
package history

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// row is one revision of a key. A delete has version 0.
type row struct {
	key, value                  string
	mod, create, version, lease int64
}

func rowOf(kv *mvccpb.KeyValue) row {
	return row{string(kv.Key), abbreviate(string(kv.Value)), kv.ModRevision, kv.CreateRevision, kv.Version, kv.Lease}
}

func abbreviate(value string) string {
	if len(value) <= 32 {
		return value
	}
	sum := sha256.Sum256([]byte(value))
	return fmt.Sprintf("%q#%x", value[:12], sum[:8])
}

// History is safe for concurrent use.
type History struct {
	report func(error)

	mutex sync.Mutex
	// revisions is indexed by revision. The first write has revision 2.
	revisions [][]row
	keys      map[string][]row
	seen      int64
	// pending has the checks of the revisions that are not recorded yet.
	pending map[int64][]func()
	// writes is indexed by abbreviated value.
	writes map[string]*Write
	leases map[int64]*lease
}

// New returns the history of an empty cluster. It calls report for each violation.
func New(report func(error)) *History {
	return &History{
		report: report, revisions: make([][]row, 2), seen: 1, keys: map[string][]row{},
		pending: map[int64][]func(){}, writes: map[string]*Write{}, leases: map[int64]*lease{},
	}
}

func (h *History) fail(format string, args ...any) { h.report(fmt.Errorf(format, args...)) }

// Seen is the highest revision in any response so far.
func (h *History) Seen() int64 {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return h.seen
}

// Recorded is the revision up to which the history is known, and all observations are checked.
func (h *History) Recorded() int64 {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return int64(len(h.revisions) - 1)
}

// at runs a check under the lock, as soon as the revision is recorded.
func (h *History) at(revision int64, check func()) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.seen = max(h.seen, revision)
	if revision < int64(len(h.revisions)) {
		check()
	} else {
		h.pending[revision] = append(h.pending[revision], check)
	}
}

// Record takes the events of a watch on all keys that started within the history. It ignores known revisions.
func (h *History) Record(events []*clientv3.Event, now time.Time) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	for len(events) > 0 {
		var rows []row
		revision := events[0].Kv.ModRevision
		for ; len(events) > 0 && events[0].Kv.ModRevision == revision; events = events[1:] {
			rows = append(rows, rowOf(events[0].Kv))
		}
		if next := int64(len(h.revisions)); revision > next {
			h.fail("watch: got revision %d before %d", revision, next)
		} else if revision == next {
			h.append(revision, rows, now)
		}
	}
}

func (h *History) append(revision int64, rows []row, now time.Time) {
	h.checkOrigin(revision, rows)
	h.trackLeases(rows, now)
	for _, r := range rows {
		old := h.get(r.key, revision)
		if r.version > 0 && (r.version != old.version+1 || r.create != cmp.Or(old.create, revision)) {
			h.fail("linearizability: %+v follows %+v", r, old)
		}
		h.keys[r.key] = append(h.keys[r.key], r)
	}
	h.revisions = append(h.revisions, rows)
	for _, check := range h.pending[revision] {
		check()
	}
	delete(h.pending, revision)
}

// get returns the zero row if the key does not exist at the revision.
func (h *History) get(key string, revision int64) row {
	rows := h.keys[key]
	end := sort.Search(len(rows), func(i int) bool { return rows[i].mod > revision })
	if end == 0 || rows[end-1].version == 0 {
		return row{}
	}
	return rows[end-1]
}

// Read checks the result of a range over the sorted keys, or over all keys if they are nil. For a linearizable read,
// seen is the value of Seen before the request.
func (h *History) Read(source string, keys []string, kvs []*mvccpb.KeyValue, revision, seen int64) {
	if revision < seen {
		h.fail("linearizability: %s read revision %d after %d was seen", source, revision, seen)
	}
	var got, want []row
	for _, kv := range kvs {
		got = append(got, rowOf(kv))
	}
	h.at(revision, func() {
		if keys == nil {
			keys = slices.Sorted(maps.Keys(h.keys))
		}
		for _, key := range keys {
			if r := h.get(key, revision); r.version > 0 {
				want = append(want, r)
			}
		}
		h.compare(fmt.Sprintf("wrong data: %s at revision %d", source, revision), got, want)
	})
}

// Watched checks a response to a watch of a prefix that has had all revisions up to cursor. It returns the new cursor.
func (h *History) Watched(source, prefix string, cursor int64, response clientv3.WatchResponse) int64 {
	end := response.Header.Revision
	var got, want []row
	for _, event := range response.Events {
		got, end = append(got, rowOf(event.Kv)), event.Kv.ModRevision
		if event.PrevKv != nil {
			h.Read(source+"'s previous value", []string{string(event.Kv.Key)}, []*mvccpb.KeyValue{event.PrevKv}, end-1, 0)
		}
	}
	h.at(end, func() {
		for revision := cursor + 1; revision <= end; revision++ {
			for _, r := range h.revisions[revision] {
				if strings.HasPrefix(r.key, prefix) {
					want = append(want, r)
				}
			}
		}
		h.compare(fmt.Sprintf("watch: %s from revision %d to %d", source, cursor+1, end), got, want)
	})
	return max(cursor, end)
}

func (h *History) compare(subject string, got, want []row) {
	for len(got) > 0 && len(want) > 0 && got[0] == want[0] {
		got, want = got[1:], want[1:]
	}
	if len(got)+len(want) > 0 {
		h.fail("%s has %+v instead of %+v", subject, got[:min(1, len(got))], want[:min(1, len(want))])
	}
}
