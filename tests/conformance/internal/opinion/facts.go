package opinion

import (
	"slices"
	"sort"
)

// constraints are derived from all responses of a history and hold in every valid order. They do not change the
// verdict; they only prune orders that some response rules out.
type constraints struct {
	// Revisions of acknowledged writes.
	owned map[int64]bool
	// Revisions that no acknowledged write owns, up to the last reported revision.
	free []int64
	// Observed key-values, by mod revision and key.
	observedAt map[int64]map[string]KV
	// Per key, sorted by revision: the observed versions, and the revisions of acknowledged puts.
	versions map[string][]KV
	puts     map[string][]int64
	// Per key: its observed value or absence as of a revision.
	observations map[string][]observation
	// Acknowledged deletes, sorted by revision.
	deletes []deletion
	// The only possible revision of a lost write whose unique value was observed at that revision.
	pinned map[*Operation]int64
}

type observation struct {
	at        int64
	kv        KV
	isDeleted bool
}

type deletion struct {
	revision int64
	key, end string
}

func collectConstraints(history *History) *constraints {
	f := &constraints{owned: map[int64]bool{}, observedAt: map[int64]map[string]KV{}, versions: map[string][]KV{}, puts: map[string][]int64{}, pinned: map[*Operation]int64{}, observations: map[string][]observation{}}
	keys := allKeys(history)
	last := int64(1)
	for i := range history.Operations {
		request, response := &history.Operations[i].Request, history.Operations[i].Outcome.Response
		if response == nil || request.Hash != nil || request.Compact != nil {
			continue
		}
		last = max(last, response.Revision)
		walk(request, response, func(kv KV, withValue bool) {
			last = max(last, kv.ModRevision)
			f.recordVersion(kv, withValue)
		})
		if hasWritten(request, response) {
			f.owned[response.Revision] = true
			f.recordPuts(request, response, response.Revision)
			f.recordDeletes(request, response, response.Revision)
		}
		f.observe(request, response, response.Revision, !hasWritten(request, response), keys)
	}
	for revision := int64(2); revision <= last; revision++ {
		if !f.owned[revision] {
			f.free = append(f.free, revision)
		}
	}
	for _, keys := range f.observedAt {
		for key, kv := range keys {
			f.versions[key] = append(f.versions[key], kv)
		}
	}
	for key := range f.versions {
		sort.Slice(f.versions[key], func(i, j int) bool { return f.versions[key][i].ModRevision < f.versions[key][j].ModRevision })
	}
	for key := range f.puts {
		slices.Sort(f.puts[key])
	}
	for key := range f.observations {
		sort.SliceStable(f.observations[key], func(i, j int) bool { return f.observations[key][i].at < f.observations[key][j].at })
	}
	sort.Slice(f.deletes, func(i, j int) bool { return f.deletes[i].revision < f.deletes[j].revision })
	f.pinLostWrites(history)
	return f
}

func (f *constraints) recordVersion(kv KV, withValue bool) {
	keys := f.observedAt[kv.ModRevision]
	if keys == nil {
		keys = map[string]KV{}
		f.observedAt[kv.ModRevision] = keys
	}
	if _, ok := keys[kv.Key]; !ok || withValue {
		keys[kv.Key] = kv
	}
}

// walk calls visit for each key version in a response.
func walk(request *Request, response *Response, visit func(kv KV, withValue bool)) {
	for _, kv := range response.KVs {
		visit(kv, kv.Value != "")
	}
	if response.PrevKV != nil {
		visit(*response.PrevKV, true)
	}
	for _, kv := range response.PrevKVs {
		visit(kv, true)
	}
	if request.Txn != nil {
		for i, step := range taken(request.Txn, response) {
			if i < len(response.Responses) {
				walk(&step, response.Responses[i].any(), visit)
			}
		}
	}
}

func taken(txn *Txn, response *Response) []Request {
	if response.Succeeded {
		return txn.Success
	}
	return txn.Failure
}

func lastModRevision(request *Request, response *Response) int64 {
	last := int64(1)
	walk(request, response, func(kv KV, _ bool) { last = max(last, kv.ModRevision) })
	return last
}

func (f *constraints) recordPuts(request *Request, response *Response, revision int64) {
	if request.Put != nil {
		f.puts[request.Put.Key] = append(f.puts[request.Put.Key], revision)
	}
	if request.Txn != nil {
		for i, step := range taken(request.Txn, response) {
			if i < len(response.Responses) {
				f.recordPuts(&step, response.Responses[i].any(), revision)
			}
		}
	}
}

func (f *constraints) recordDeletes(request *Request, response *Response, revision int64) {
	if request.Delete != nil && response.Deleted > 0 {
		f.deletes = append(f.deletes, deletion{revision, request.Delete.Key, request.Delete.RangeEnd})
	}
	if request.Txn != nil {
		for i, step := range taken(request.Txn, response) {
			if i < len(response.Responses) {
				f.recordDeletes(&step, response.Responses[i].any(), revision)
			}
		}
	}
}

// allKeys returns the keys of all puts in the history, sorted.
func allKeys(history *History) []string {
	names := map[string]bool{}
	for i := range history.Operations {
		eachPut(&history.Operations[i].Request, func(put *Put) { names[put.Key] = true })
	}
	var keys []string
	for name := range names {
		keys = append(keys, name)
	}
	sort.Strings(keys)
	return keys
}

// observe records what a response shows about the keys as of a revision. It skips the intermediate reads of a
// transaction that writes.
func (f *constraints) observe(request *Request, response *Response, revision int64, isReadOnly bool, keys []string) {
	rangeRequest := request.Range
	if rangeRequest == nil {
		rangeRequest = request.Stream
	}
	switch {
	case request.Put != nil && request.Put.PrevKV && response.PrevKV == nil:
		f.add(request.Put.Key, observation{at: revision - 1, isDeleted: true})
	case request.Put != nil && response.PrevKV != nil:
		f.add(request.Put.Key, observation{at: revision - 1, kv: *response.PrevKV})
	case request.Delete != nil && response.Deleted == 0 && isReadOnly && request.Delete.RangeEnd == "":
		f.add(request.Delete.Key, observation{at: revision, isDeleted: true})
	case rangeRequest != nil && rangeRequest.Revision > 0:
		f.observeRange(rangeRequest, response, rangeRequest.Revision, keys)
	case rangeRequest != nil && isReadOnly:
		f.observeRange(rangeRequest, response, revision, keys)
	case request.Txn != nil:
		for i, step := range taken(request.Txn, response) {
			// After a delete in the same transaction, a put's PrevKV does not show the previous revision.
			if i < len(response.Responses) && !(step.Put != nil && hasDelete(request)) {
				f.observe(&step, response.Responses[i].any(), revision, isReadOnly, keys)
			}
		}
	}
}

func hasDelete(request *Request) bool {
	if request.Txn == nil {
		return request.Delete != nil
	}
	isOne := func(step Request) bool { return hasDelete(&step) }
	return slices.ContainsFunc(request.Txn.Success, isOne) || slices.ContainsFunc(request.Txn.Failure, isOne)
}

func (f *constraints) observeRange(rangeRequest *Range, response *Response, at int64, keys []string) {
	seen := map[string]bool{}
	for _, kv := range response.KVs {
		seen[kv.Key] = true
		f.add(kv.Key, observation{at: at, kv: kv})
	}
	isFiltered := rangeRequest.MinModRevision != 0 || rangeRequest.MaxModRevision != 0 || rangeRequest.MinCreateRevision != 0 || rangeRequest.MaxCreateRevision != 0
	if response.More || isFiltered || rangeRequest.CountOnly && response.Count > 0 {
		return
	}
	for _, key := range keys {
		if !seen[key] && inRange(key, rangeRequest.Key, rangeRequest.RangeEnd) {
			f.add(key, observation{at: at, isDeleted: true})
		}
	}
}

func (f *constraints) add(key string, seen observation) {
	f.observations[key] = append(f.observations[key], seen)
}

type written struct{ key, value string }

// pinLostWrites finds the revisions of lost writes whose values were observed. A value identifies a write only if
// exactly one request has it, and no lost IgnoreValue put may have repeated it.
func (f *constraints) pinLostWrites(history *History) {
	writers := map[written]int{}
	repeats := map[string]bool{}
	for i := range history.Operations {
		operation := &history.Operations[i]
		eachPut(&operation.Request, func(put *Put) {
			writers[written{put.Key, put.Value}]++
			if put.IgnoreValue && operation.Outcome.Response == nil {
				repeats[put.Key] = true
			}
		})
	}
	at := map[written]int64{}
	for revision, keys := range f.observedAt {
		for key, kv := range keys {
			if !f.owned[revision] && kv.Value != "" && !repeats[key] {
				at[written{key, kv.Value}] = revision
			}
		}
	}
	for i := range history.Operations {
		operation := &history.Operations[i]
		if operation.Outcome.Unknown == nil {
			continue
		}
		eachPut(&operation.Request, func(put *Put) {
			value := written{put.Key, put.Value}
			if revision, ok := at[value]; ok && !put.IgnoreValue && writers[value] == 1 {
				f.pinned[operation] = revision
			}
		})
	}
}

func eachPut(request *Request, visit func(*Put)) {
	if request.Put != nil {
		visit(request.Put)
	}
	if request.Txn != nil {
		for _, branch := range [][]Request{request.Txn.Success, request.Txn.Failure} {
			for i := range branch {
				eachPut(&branch[i], visit)
			}
		}
	}
}

// matchesObserved reports whether these changes match what clients observed of a revision.
func (f *constraints) matchesObserved(revision int64, changes []change) bool {
	made := 0
	for _, change := range changes {
		seen, ok := f.observedAt[revision][change.kv.Key]
		if !ok {
			continue
		}
		made++
		same := seen.CreateRevision == change.kv.CreateRevision && seen.Version == change.kv.Version
		if change.isDeleted || !same || seen.Value != "" && seen.Value != change.kv.Value {
			return false
		}
	}
	return made == len(f.observedAt[revision])
}

// canReachObserved reports whether every key can still reach its next observed version. The missing versions must be
// covered by the acknowledged puts until then, plus at most one put per unowned revision.
func (f *constraints) canReachObserved(s store) bool {
	for key, observations := range f.observations {
		at := sort.Search(len(observations), func(i int) bool { return observations[i].at >= s.revision })
		if at < len(observations) && !f.canReach(s, key, observations[at]) {
			return false
		}
	}
	for key, versions := range f.versions {
		at := sort.Search(len(versions), func(i int) bool { return versions[i].ModRevision > s.revision })
		if at == len(versions) {
			continue
		}
		next := versions[at]
		current, ok := s.at(key, s.revision)
		if next.CreateRevision > s.revision {
			// The key is deleted and re-created before then.
			continue
		}
		if !ok || current.CreateRevision != next.CreateRevision {
			return false
		}
		needed := next.Version - current.Version
		certain := between(f.puts[key], s.revision, next.ModRevision)
		if needed < certain || needed > certain+between(f.free, s.revision, next.ModRevision) {
			return false
		}
	}
	return true
}

// canReach reports whether a key can reach its next observed state.
func (f *constraints) canReach(s store, key string, next observation) bool {
	current, ok := s.at(key, s.revision)
	switch {
	case !next.isDeleted && next.kv.ModRevision <= s.revision:
		return ok && current.ModRevision == next.kv.ModRevision && current.Version == next.kv.Version && current.CreateRevision == next.kv.CreateRevision
	case next.isDeleted:
		return !ok || f.mayBeDeleted(key, s.revision, next.at)
	case next.kv.CreateRevision > s.revision:
		return !ok || f.mayBeDeleted(key, s.revision, next.kv.CreateRevision)
	}
	return ok && current.CreateRevision == next.kv.CreateRevision
}

// mayBeDeleted reports whether a key can have been deleted at a revision in (after, through].
func (f *constraints) mayBeDeleted(key string, after, through int64) bool {
	if between(f.free, after, through) > 0 {
		return true
	}
	first := sort.Search(len(f.deletes), func(i int) bool { return f.deletes[i].revision > after })
	for _, deletion := range f.deletes[first:] {
		if deletion.revision > through {
			return false
		}
		if inRange(key, deletion.key, deletion.end) {
			return true
		}
	}
	return false
}

// between counts the revisions in (after, through].
func between(revisions []int64, after, through int64) int64 {
	first := sort.Search(len(revisions), func(i int) bool { return revisions[i] > after })
	end := sort.Search(len(revisions), func(i int) bool { return revisions[i] > through })
	return int64(end - first)
}
