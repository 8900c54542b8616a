package opinion

import "sort"

// mayWrite reports whether a request can modify the store.
func mayWrite(request *Request) bool {
	if request.Txn == nil {
		return request.Put != nil || request.Delete != nil
	}
	for _, branch := range [][]Request{request.Txn.Success, request.Txn.Failure} {
		for i := range branch {
			if mayWrite(&branch[i]) {
				return true
			}
		}
	}
	return false
}

// hasWritten reports whether a response shows that the store was modified.
func hasWritten(request *Request, response *Response) bool {
	return request.Put != nil || request.Delete != nil && response.Deleted > 0 || request.Txn != nil && txnHasWritten(response)
}

func txnHasWritten(response *Response) bool {
	for _, nested := range response.Responses {
		if nested.Put != nil || nested.Delete != nil && nested.Delete.Deleted > 0 || nested.Txn != nil && txnHasWritten(nested.Txn) {
			return true
		}
	}
	return false
}

// isSerializable reports whether a request may be served from stale state.
func isSerializable(request *Request) bool {
	switch {
	case request.Range != nil:
		return request.Range.Serializable
	case request.Stream != nil:
		return request.Stream.Serializable
	case request.Txn == nil:
		return false
	case len(request.Txn.Success)+len(request.Txn.Failure) == 0:
		// Compares are linearizable unless a range opts out.
		return len(request.Txn.Compare) == 0
	}
	for _, branch := range [][]Request{request.Txn.Success, request.Txn.Failure} {
		for i := range branch {
			if branch[i].Range == nil || !branch[i].Range.Serializable {
				return false
			}
		}
	}
	return true
}

// revisions returns the revisions that a request reads in any branch.
func revisions(request *Request) []int64 {
	switch {
	case request.Range != nil && request.Range.Revision > 0:
		return []int64{request.Range.Revision}
	case request.Stream != nil:
		return []int64{request.Stream.Revision}
	case request.Compact != nil:
		// An earlier compaction at the same revision also causes a rejection.
		return []int64{request.Compact.Revision - 1}
	case request.Txn == nil:
		return nil
	}
	var found []int64
	for _, branch := range [][]Request{request.Txn.Success, request.Txn.Failure} {
		for i := range branch {
			found = append(found, revisions(&branch[i])...)
		}
	}
	return found
}

// same reports whether a response matches the model's, ignoring the order of keys that tie on the sort target.
func same(request *Request, want, got *Response) bool {
	if want.Revision != got.Revision || want.Count != got.Count || want.More != got.More || want.Deleted != got.Deleted || want.Succeeded != got.Succeeded {
		return false
	}
	if (want.PrevKV == nil) != (got.PrevKV == nil) || want.PrevKV != nil && *want.PrevKV != *got.PrevKV {
		return false
	}
	rangeRequest := request.Range
	if rangeRequest == nil {
		rangeRequest = request.Stream
	}
	if !sameKVs(want.PrevKVs, got.PrevKVs, nil) || !sameKVs(want.KVs, got.KVs, rangeRequest) {
		return false
	}
	return request.Txn == nil || sameBranch(request.Txn, want, got)
}

func sameKVs(want, got []KV, rangeRequest *Range) bool {
	if len(want) != len(got) {
		return false
	}
	if rangeRequest != nil && rangeRequest.SortTarget != 0 {
		less := order(rangeRequest)
		isHidden := rangeRequest.SortTarget == 4 && rangeRequest.KeysOnly
		isSorted := sort.SliceIsSorted(got, func(i, j int) bool { return less(got[i], got[j]) })
		if !isHidden && !isSorted {
			return false
		}
		want, got = byKey(want), byKey(got)
	}
	for i := range want {
		if want[i] != got[i] {
			return false
		}
	}
	return true
}

func byKey(kvs []KV) []KV {
	sorted := append([]KV(nil), kvs...)
	sort.Slice(sorted, func(i, j int) bool { return sorted[i].Key < sorted[j].Key })
	return sorted
}

func sameBranch(txn *Txn, want, got *Response) bool {
	if len(want.Responses) != len(got.Responses) {
		return false
	}
	steps := txn.Failure
	if want.Succeeded {
		steps = txn.Success
	}
	for i := range want.Responses {
		one, other := want.Responses[i], got.Responses[i]
		isSameKind := (one.Put == nil) == (other.Put == nil) && (one.Range == nil) == (other.Range == nil) && (one.Delete == nil) == (other.Delete == nil) && (one.Txn == nil) == (other.Txn == nil)
		if !isSameKind || !same(&steps[i], one.any(), other.any()) {
			return false
		}
	}
	return true
}
