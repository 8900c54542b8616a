package history

import (
	"slices"
	"strings"
)

// Prefix covers the keys that only a Write may change.
const Prefix = "/app/kv/"

// Write puts a unique value, and may delete another key.
type Write struct {
	Source, Put, Delete string
	// If Guard is set, the write applies only if that key has this mod revision.
	Guard         string
	GuardRevision int64

	seen, applied int64
	rejection     string
}

// Begin registers a write before it is sent. Without a later call, it may or may not take effect.
func (h *History) Begin(write *Write, value string) {
	value = abbreviate(value)
	h.mutex.Lock()
	defer h.mutex.Unlock()
	write.seen, h.writes[value] = h.seen, write
}

// Acknowledged checks that the write took effect at the revision.
func (h *History) Acknowledged(write *Write, revision int64) {
	h.at(revision, func() {
		if write.applied != revision {
			h.fail("lost write: revision %d is not %+v", revision, *write)
		}
	})
}

// GuardFailed checks that the guard was false at the revision.
func (h *History) GuardFailed(write *Write, revision int64) {
	h.Rejected(write, "its guard failed")
	h.at(revision, func() {
		if h.guardHolds(write, revision) {
			h.fail("linearizability: the guard of %+v holds at revision %d", *write, revision)
		}
	})
}

// Rejected checks that the write never takes effect.
func (h *History) Rejected(write *Write, reason string) {
	h.at(0, func() {
		if write.rejection = reason; write.applied != 0 {
			h.fail("rejected write applied: %+v", *write)
		}
	})
}

func (h *History) guardHolds(write *Write, revision int64) bool {
	return write.Guard == "" || h.get(write.Guard, revision).mod == write.GuardRevision
}

func (h *History) checkOrigin(revision int64, rows []row) {
	if !slices.ContainsFunc(rows, func(r row) bool { return strings.HasPrefix(r.key, Prefix) }) {
		return
	}
	switch write := h.writes[rows[0].value]; {
	case write == nil || write.Put != rows[0].key:
		h.fail("wrong data: no client wrote %+v", rows)
	case write.applied != 0:
		h.fail("write applied twice: %+v, again at revision %d", *write, revision)
	case write.rejection != "":
		h.fail("rejected write applied: %+v at revision %d", *write, revision)
	case revision <= write.seen || !h.guardHolds(write, revision-1):
		h.fail("linearizability: %+v cannot have revision %d", *write, revision)
	default:
		write.applied = revision
		var deletes []row
		if h.get(write.Delete, revision-1).version > 0 {
			deletes = []row{{key: write.Delete, mod: revision}}
		}
		h.compare("atomicity: a transaction", rows[1:], deletes)
	}
}
