package opinion

import (
	"encoding/binary"
	"hash/fnv"
	"slices"
	"sort"
	"strings"
)

// version is one version of a key, linked to its earlier versions. Stores are immutable and share unchanged versions.
type version struct {
	kv        KV
	isDeleted bool
	before    *version
}

// keyEntry is a key with its latest version.
type keyEntry struct {
	key    string
	newest *version
}

// store is the state of the key space at one revision.
type store struct {
	revision int64
	// The compaction revision; -1 before the first compaction.
	compacted int64
	// Sorted by key. A search creates millions of stores, and a short slice is faster to copy than a map.
	keys []keyEntry
	// Hash of all changes so far, in order.
	historyHash [16]byte
	// Hash of the current key-values, excluding their mod revisions.
	contentHash uint64
}

func empty() store { return store{revision: 1, compacted: -1} }

// search returns the index of a key in s.keys, or its insertion point.
func (s store) search(key string) (int, bool) {
	return slices.BinarySearchFunc(s.keys, key, func(entry keyEntry, key string) int { return strings.Compare(entry.key, key) })
}

// change is what a request does to one key.
type change struct {
	kv        KV
	isDeleted bool
}

// with returns the store at the next revision, which consists of these changes.
func (s store) with(changes []change) store {
	keys := make([]keyEntry, len(s.keys), len(s.keys)+len(changes))
	copy(keys, s.keys)
	next := store{revision: s.revision + 1, compacted: s.compacted, keys: keys, contentHash: s.contentHash}
	hash := fnv.New128a()
	hash.Write(s.historyHash[:])
	var text []byte
	for _, change := range changes {
		next.set(change)
		text = append(append(text[:0], change.kv.Key...), 0, boolByte(change.isDeleted))
		text = append(append(text, change.kv.Value...), 0)
		hash.Write(binary.BigEndian.AppendUint64(text, uint64(change.kv.Lease)))
	}
	hash.Sum(next.historyHash[:0])
	return next
}

func (s *store) set(change change) {
	next := &version{kv: change.kv, isDeleted: change.isDeleted}
	at, ok := s.search(change.kv.Key)
	if ok {
		next.before = s.keys[at].newest
		s.keys[at].newest = next
		if !next.before.isDeleted {
			s.contentHash ^= hashKV(&next.before.kv)
		}
	} else {
		s.keys = slices.Insert(s.keys, at, keyEntry{change.kv.Key, next})
	}
	if !change.isDeleted {
		s.contentHash ^= hashKV(&next.kv)
	}
}

// hashKV returns the FNV-1a hash of a key-value, excluding its mod revision.
func hashKV(kv *KV) uint64 {
	const offset, prime = 14695981039346656037, 1099511628211
	hash := uint64(offset)
	for _, text := range [2]string{kv.Key, kv.Value} {
		for i := range len(text) {
			hash = (hash ^ uint64(text[i])) * prime
		}
		hash = (hash ^ 0x100) * prime // a separator that no byte equals
	}
	for _, number := range [3]int64{kv.CreateRevision, kv.Version, kv.Lease} {
		for shift := 0; shift < 64; shift += 8 {
			hash = (hash ^ uint64(byte(number>>shift))) * prime
		}
	}
	return hash
}

func boolByte(ok bool) byte {
	if ok {
		return 1
	}
	return 0
}

// at returns a key's value as of a revision.
func (s store) at(key string, revision int64) (KV, bool) {
	at, ok := s.search(key)
	if !ok {
		return KV{}, false
	}
	return s.keys[at].newest.at(revision)
}

// at returns the version as of a revision: v or an earlier one.
func (v *version) at(revision int64) (KV, bool) {
	for v != nil && v.kv.ModRevision > revision {
		v = v.before
	}
	if v == nil || v.isDeleted {
		return KV{}, false
	}
	return v.kv, true
}

// inRange reports whether candidate is in the range that key and end denote in etcd's API.
func inRange(candidate, key, end string) bool {
	switch end {
	case "":
		return candidate == key
	case "\x00":
		return key <= candidate
	}
	return key <= candidate && candidate < end
}

// view is a store plus the pending changes of one request.
type view struct {
	store
	changed map[string]change
	order   []string
	// The revision to read at. The request's changes are visible only at the latest revision.
	read int64
}

func (s store) view() *view { return &view{store: s, read: s.revision} }

// now returns the revision that a response header has at this point.
func (v *view) now() int64 {
	if len(v.order) == 0 {
		return v.read
	}
	return v.revision + 1
}

func (v *view) change(made change) {
	if v.changed == nil {
		v.changed = map[string]change{}
	}
	if _, exists := v.changed[made.kv.Key]; !exists {
		v.order = append(v.order, made.kv.Key)
	}
	v.changed[made.kv.Key] = made
}

func (v *view) changes() []change {
	changes := make([]change, 0, len(v.order))
	for _, key := range v.order {
		changes = append(changes, v.changed[key])
	}
	return changes
}

func (v *view) get(key string) (KV, bool) {
	if change, exists := v.changed[key]; exists {
		return change.kv, !change.isDeleted
	}
	return v.at(key, v.read)
}

// within returns the key-values in a range, sorted by key.
func (v *view) within(key, end string) []KV {
	if end == "" {
		if kv, ok := v.get(key); ok {
			return []KV{kv}
		}
		return nil
	}
	var found []KV
	first, _ := v.search(key)
	for i := range v.keys[first:] {
		candidate := &v.keys[first+i]
		if !inRange(candidate.key, key, end) {
			break
		}
		if _, exists := v.changed[candidate.key]; !exists {
			if kv, ok := candidate.newest.at(v.read); ok {
				found = append(found, kv)
			}
		}
	}
	if len(v.changed) == 0 {
		return found
	}
	for candidate, change := range v.changed {
		if !change.isDeleted && inRange(candidate, key, end) {
			found = append(found, change.kv)
		}
	}
	sort.Slice(found, func(i, j int) bool { return found[i].Key < found[j].Key })
	return found
}
