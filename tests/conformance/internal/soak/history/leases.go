package history

import (
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// lease is one that is never revoked, and whose keys are put once.
type lease struct {
	// promised is the earliest correct expiry. The actual one was no later than expired.
	promised, expired time.Time
	keys              int
}

// Renewed records an acknowledged grant or renewal. The deadline counts from when the request was sent.
func (h *History) Renewed(id clientv3.LeaseID, deadline time.Time) {
	h.at(0, func() {
		if h.leases[int64(id)] == nil {
			h.leases[int64(id)] = &lease{}
		}
		h.leases[int64(id)].promised = deadline
		h.checkLease(int64(id))
	})
}

func (h *History) trackLeases(rows []row, now time.Time) {
	for _, r := range rows {
		if l := h.leases[r.lease]; l != nil {
			l.keys++
			h.checkLease(r.lease)
		}
	}
	id := h.get(rows[0].key, rows[0].mod).lease
	if l := h.leases[id]; l != nil && rows[0].version == 0 {
		l.keys, l.expired = l.keys-len(rows), now
		h.checkLease(id)
	}
}

func (h *History) checkLease(id int64) {
	switch l := h.leases[id]; {
	case l.expired.IsZero():
	case l.expired.Before(l.promised):
		h.fail("lease: %x expired %v early", id, l.promised.Sub(l.expired))
	case l.keys != 0:
		h.fail("lease: %x has %d keys after its expiry", id, l.keys)
	}
}

// OverdueLeases lists the leases that still have keys, although their deadline was before the time.
func (h *History) OverdueLeases(before time.Time) (ids []int64) {
	h.at(0, func() {
		for id, l := range h.leases {
			if l.keys > 0 && l.promised.Before(before) {
				ids = append(ids, id)
			}
		}
	})
	return ids
}
