package opinion

import (
	"fmt"
	"math"
	"slices"
	"sort"
	"time"

	"github.com/anishathalye/porcupine"
)

// Verdict is the result of checking a history.
type Verdict int

const (
	// Accepted means that a valid order exists.
	Accepted Verdict = iota
	// Contradicted means that no valid order exists.
	Contradicted
	// Unknown means that the search timed out. It does not count as a pass.
	Unknown
)

func (v Verdict) String() string {
	return [...]string{"accepted", "contradicted", "unknown: timed out"}[v]
}

// Judge searches for a valid order of all operations. timeout limits the final exhaustive search; shorter searches run
// before it.
func Judge(history *History, timeout time.Duration) Verdict {
	c := prepare(history)
	if c.isContradicted {
		return Contradicted
	}
	// Any order found is valid, however the search was restricted. So after a short exhaustive search, try two
	// heuristics: assume that lost writes took effect soon or never, and try only one of the orders that differ only in
	// the sequence of those writes. The full exhaustive search runs only if they find nothing.
	equal := func(one, other state) bool { return one.historyHash == other.historyHash }
	sameContent := func(one, other state) bool { return one.contentHash == other.contentHash }
	windows := []int64{20, 200, 2000}
	for _, divisor := range []time.Duration{32, 8} {
		if verdict := c.searchAll(history, equal, timeout/divisor); verdict != Unknown {
			return verdict
		}
		for i := 0; i < len(windows); {
			c.boundLostWrites(history, windows[i])
			switch c.search(sameContent, timeout/divisor) {
			case porcupine.Ok:
				return Accepted
			case porcupine.Illegal: // this window has no valid order, so do not retry it
				windows = slices.Delete(windows, i, i+1)
			default:
				i++
			}
		}
	}
	return c.searchAll(history, equal, timeout)
}

// searchAll tries all possible orders.
func (t *checker) searchAll(history *History, equal func(one, other state) bool, timeout time.Duration) Verdict {
	t.boundLostWrites(history, never)
	switch t.search(equal, timeout) {
	case porcupine.Ok:
		return Accepted
	case porcupine.Illegal:
		return Contradicted
	}
	return Unknown
}

// boundLostWrites requires each lost write to take effect within window events of its completion, or not at all.
func (t *checker) boundLostWrites(history *History, window int64) {
	// The highest revision reported by each completion time.
	type completion struct{ completed, revision int64 }
	var completions []completion
	newest := int64(1)
	for i := range history.Operations {
		if response := history.Operations[i].Outcome.Response; response != nil {
			newest = max(newest, response.Revision)
			completions = append(completions, completion{history.Operations[i].Completed, newest})
		}
	}
	for i := range t.operations {
		event := t.operations[i].Input.(*event)
		event.maxRevision = t.last
		if event.lease != 0 || window == never {
			continue
		}
		if pinnedRevision, ok := t.constraints.pinned[event.Operation]; ok {
			event.maxRevision = pinnedRevision
			continue
		}
		until := event.Completed + window
		at := sort.Search(len(completions), func(i int) bool { return completions[i].completed > until })
		if at < len(completions) {
			event.maxRevision = completions[at].revision
		}
	}
}

// search looks for a valid order, visiting equal states only once.
func (t *checker) search(equal func(one, other state) bool, timeout time.Duration) porcupine.CheckResult {
	cache := stepCache{} // not shared: a search that timed out may still be running its last step
	model := porcupine.Model{
		Init: func() any { return state{store: empty()} },
		Step: func(before, input, _ any) (bool, any) { return t.step(before.(state), input.(*event), cache) },
		Equal: func(one, other any) bool {
			a, b := one.(state), other.(state)
			return a.revision == b.revision && a.compacted == b.compacted && a.readsDone == b.readsDone && equal(a, b)
		},
		DescribeOperation: func(input, _ any) string { return input.(*event).String() },
	}
	return porcupine.CheckOperationsTimeout(model, t.operations, timeout)
}

// checker holds the state for checking one history. A lost write is a write whose outcome is unknown.
//
// Revisions are global, so the history cannot be partitioned by key. Instead, revisions prune the search through
// invariants that hold in every valid order:
//
//   - A read that reports revision r comes after the write of r and before the write of r+1. So r+1 is not written
//     until all reads of r are placed. Those reads change nothing, so they can be placed in invocation order.
//   - A serializable read at revision r can be checked as soon as r is written, regardless of later operations. It
//     needs no position in the order; r only must have been writable by the time the read completed (isTooEarly).
//   - A lost write can only have a revision that no acknowledged write has, and must match what other clients observed
//     at that revision.
//   - Each observation of a key gives its version and create revision. A lost write that makes them unreachable is
//     ruled out (constraints).
//   - Writes after the last reported revision were never observed, so they are equivalent to writes that never
//     happened.
//
// These invariants exclude no order that the model allows. The search only has to assign lost writes to the few
// revisions that no acknowledged write owns.
type checker struct {
	operations []porcupine.Operation
	isCluster  bool
	// Operations that wrote nothing, by the revision of their response.
	readers map[int64][]*event
	// Serializable reads, by the revision of their response.
	serializableReads map[int64][]*Operation
	// Set if the history is invalid in every order.
	isContradicted bool
	constraints    *constraints
	// The highest revision in any response.
	last int64
	// Compactions with an unknown outcome, and automatic compactions. Their times are unknown.
	lostCompactions []lostCompaction
	// Whether there may have been compactions that the history does not list.
	isCompactedUnknown bool
}

type lostCompaction struct {
	invoked, revision int64
}

// event is an operation or a lease expiry that needs a position in the order.
type event struct {
	*Operation
	// The last revision that a lost write is expected to have, if any.
	maxRevision int64
	// Its position among the readers of its revision.
	readOrder int
	// If not zero, the event is the expiry of this lease instead of an operation.
	lease int64
}

func (e *event) String() string {
	if e.lease != 0 {
		return fmt.Sprintf("expiry of lease %d", e.lease)
	}
	return fmt.Sprintf("client %d, operation %d", e.Client, e.Invoked)
}

type state struct {
	store
	// The number of readers of this revision that are already placed.
	readsDone int
}

const never = math.MaxInt64 - 1

func prepare(history *History) *checker {
	t := &checker{isCluster: history.Header.Kind == "cluster" || history.Header.Kind == "services", readers: map[int64][]*event{}, serializableReads: map[int64][]*Operation{}, last: 1}
	t.constraints = collectConstraints(history)
	t.isCompactedUnknown = history.Header.Compacted == nil
	for _, revision := range history.Header.Compacted {
		t.lostCompactions = append(t.lostCompactions, lostCompaction{0, revision})
	}
	leases := map[int64]int64{}
	for i := range history.Operations {
		operation := &history.Operations[i]
		t.addOperation(operation)
		outcome := &operation.Outcome
		mayHaveApplied := outcome.Response != nil || outcome.Unknown != nil
		if put := operation.Request.Put; put != nil && put.Lease != 0 && mayHaveApplied {
			if first, ok := leases[put.Lease]; !ok || operation.Invoked < first {
				leases[put.Lease] = operation.Invoked
			}
		}
	}
	for _, readers := range t.readers {
		sort.Slice(readers, func(i, j int) bool { return readers[i].Invoked < readers[j].Invoked })
		for readOrder, event := range readers {
			event.readOrder = readOrder
		}
	}
	lifetimes := leaseLifetimes(history)
	t.isContradicted = t.isTooEarly(history) || !t.matchesSerializableReads(empty()) || usesLeaseOutsideLifetime(history, lifetimes)
	// A lease may expire, or be revoked without a response, unless a revoke found it still alive.
	for lease, invoked := range leases {
		if len(lifetimes[lease].revoked) == 0 {
			t.add(&event{lease: lease}, invoked, never)
		}
	}
	return t
}

func (t *checker) add(event *event, call, end int64) {
	t.operations = append(t.operations, porcupine.Operation{Input: event, Call: call, Return: end})
}

// addOperation adds an operation to the search if it can have a position in the order.
func (t *checker) addOperation(operation *Operation) {
	request, outcome := &operation.Request, &operation.Outcome
	switch {
	case request.Hash != nil || outcome.Refused != nil:
		// Hashes are checked elsewhere, and a refused request has no effect.
	case request.Grant != nil || request.Revoke != nil:
		// Without a response, a grant changes no key and a revoke is the same as an expiry.
		if outcome.Response != nil {
			t.last = max(t.last, outcome.Response.Revision)
			t.add(&event{Operation: operation}, operation.Invoked, operation.Completed)
		}
	case outcome.Rejected != nil:
		isLeaseError := outcome.Rejected.Text == leaseNotFound && request.Put != nil && request.Put.Lease != 0 && !isInvalid(request)
		if !isLeaseError {
			t.add(&event{Operation: operation}, operation.Invoked, operation.Completed)
		}
	case outcome.Unknown != nil:
		if request.Compact != nil {
			t.lostCompactions = append(t.lostCompactions, lostCompaction{operation.Invoked, request.Compact.Revision})
		} else if mayWrite(request) {
			t.add(&event{Operation: operation}, operation.Invoked, never)
		}
	case outcome.Response != nil:
		response := outcome.Response
		t.last = max(t.last, response.Revision)
		t.last = max(t.last, lastModRevision(request, response))
		if isSerializable(request) {
			t.serializableReads[response.Revision] = append(t.serializableReads[response.Revision], operation)
			return
		}
		event := &event{Operation: operation}
		if request.Compact == nil && !hasWritten(request, response) {
			t.readers[response.Revision] = append(t.readers[response.Revision], event)
		}
		t.add(event, operation.Invoked, operation.Completed)
	}
}

// step applies one event. It returns whether the model allows the event, and the next state.
func (t *checker) step(before state, event *event, cache stepCache) (bool, any) {
	switch {
	case event.lease != 0 || event.Outcome.Unknown != nil:
		return t.lost(before, event, cache)
	case event.Outcome.Rejected != nil:
		return t.isRejected(before, event), before
	case event.Request.Grant != nil:
		return event.Outcome.Response.Revision == before.revision, before
	case event.Request.Revoke != nil:
		return t.revoke(before, event)
	case event.Request.Compact != nil:
		if event.Outcome.Response.Revision < before.revision || len(before.view().rejections(&event.Request)) > 0 {
			return false, before
		}
		before.compacted = event.Request.Compact.Revision
		return true, before
	case hasWritten(&event.Request, event.Outcome.Response):
		return t.write(before, event)
	}
	return t.read(before, event)
}

// stepCache memoizes the result of a lost write on a store, because a search reaches the same store by many paths.
type stepCache map[stepKey]*store

type stepKey struct {
	historyHash [16]byte
	compacted   int64
	event       *event
}

const stepCacheMax = 1 << 18

// lost applies a write with an unknown outcome, or a lease expiry.
func (t *checker) lost(before state, event *event, cache stepCache) (bool, any) {
	if before.revision >= event.maxRevision {
		return true, before
	}
	if t.constraints.owned[before.revision+1] || before.readsDone < len(t.readers[before.revision]) {
		return false, before
	}
	if pinnedRevision, ok := t.constraints.pinned[event.Operation]; ok && pinnedRevision != before.revision+1 {
		return false, before
	}
	this := stepKey{before.historyHash, before.compacted, event}
	after, ok := cache[this]
	if !ok {
		after = t.after(before.store, event)
		if len(cache) >= stepCacheMax {
			clear(cache)
		}
		cache[this] = after
	}
	if after == nil {
		return false, before
	}
	return true, state{store: *after}
}

// after returns the store after a lost write, or nil if the write cannot have come next.
func (t *checker) after(before store, event *event) *store {
	v := before.view()
	if event.lease != 0 {
		v.expireLease(event.lease)
	} else if len(v.rejections(&event.Request)) == 0 {
		apply(v, &event.Request)
	}
	changes := v.changes()
	if len(changes) == 0 || !t.constraints.matchesObserved(before.revision+1, changes) {
		return nil
	}
	after := before.with(changes)
	if !t.constraints.canReachObserved(after) || !t.matchesSerializableReads(after) {
		return nil
	}
	return &after
}

func (t *checker) write(before state, event *event) (bool, any) {
	response := event.Outcome.Response
	if response.Revision != before.revision+1 || before.readsDone < len(t.readers[before.revision]) {
		return false, before
	}
	v := before.view()
	if len(v.rejections(&event.Request)) > 0 || !same(&event.Request, apply(v, &event.Request), response) {
		return false, before
	}
	after := before.with(v.changes())
	return t.matchesSerializableReads(after), state{store: after}
}

// matchesSerializableReads checks the serializable reads at the revision that was just written.
func (t *checker) matchesSerializableReads(s store) bool {
	for _, operation := range t.serializableReads[s.revision] {
		if !same(&operation.Request, apply(s.view(), &operation.Request), operation.Outcome.Response) {
			return false
		}
	}
	return true
}

// isTooEarly reports whether a serializable read returned a revision before the write of that revision, or of an
// earlier one, was invoked.
func (t *checker) isTooEarly(history *History) bool {
	invoked := map[int64]int64{}
	for i := range history.Operations {
		operation := &history.Operations[i]
		if response := operation.Outcome.Response; response != nil && hasWritten(&operation.Request, response) {
			invoked[response.Revision] = operation.Invoked
		}
	}
	newest := int64(0)
	for revision := int64(1); revision <= t.last; revision++ {
		newest = max(newest, invoked[revision])
		for _, operation := range t.serializableReads[revision] {
			if operation.Completed < newest {
				return true
			}
		}
	}
	return len(t.serializableReads[0]) > 0
}

func (t *checker) read(before state, event *event) (bool, any) {
	response, v := event.Outcome.Response, before.view()
	if response.Revision != before.revision || before.readsDone != event.readOrder || len(v.rejections(&event.Request)) > 0 {
		return false, before
	}
	if !same(&event.Request, apply(v, &event.Request), response) || len(v.order) > 0 {
		return false, before
	}
	before.readsDone++
	return true, before
}

func (t *checker) isRejected(before state, event *event) bool {
	text := event.Outcome.Rejected.Text
	if before.view().rejections(&event.Request)[text] {
		return true
	}
	// A serializable read on a lagging member may reject an existing revision as a future one.
	if text == future && t.isCluster && isSerializable(&event.Request) {
		return true
	}
	if text != compacted {
		return false
	}
	if t.isCompactedUnknown {
		return true
	}
	requested := revisions(&event.Request)
	for _, revision := range requested {
		for _, lost := range t.lostCompactions {
			if revision < lost.revision && lost.invoked < event.Completed {
				return true
			}
		}
		// A compaction may overtake a stream that reads the latest revision.
		if event.Request.Stream != nil && revision == 0 && before.compacted >= 0 {
			return true
		}
	}
	return false
}

// expireLease deletes the keys of a lease.
func (v *view) expireLease(lease int64) {
	for _, kv := range v.within("\x00", "\x00") {
		if kv.Lease == lease {
			v.change(change{kv: KV{Key: kv.Key, ModRevision: v.revision + 1}, isDeleted: true})
		}
	}
}

func apply(v *view, request *Request) *Response {
	switch {
	case request.Put != nil:
		return v.put(request.Put)
	case request.Range != nil:
		return v.find(request.Range)
	case request.Stream != nil:
		return v.find(request.Stream)
	case request.Delete != nil:
		return v.remove(request.Delete)
	}
	response := v.run(v.choose(request.Txn))
	response.Revision = v.now()
	return response
}
