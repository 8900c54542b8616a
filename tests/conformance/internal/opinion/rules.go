package opinion

import (
	"cmp"
	"slices"
	"sort"
	"strings"
)

// Errors that depend on the state of the store. A rejected request changes nothing.
const (
	compacted   = "etcdserver: mvcc: required revision has been compacted"
	future      = "etcdserver: mvcc: required revision is a future revision"
	keyNotFound = "etcdserver: key not found"
	// The model does not track which leases exist.
	leaseNotFound = "etcdserver: requested lease not found"
)

func (v *view) put(request *Put) *Response {
	before, exists := v.get(request.Key)
	kv := KV{Key: request.Key, Value: request.Value, Lease: request.Lease, ModRevision: v.revision + 1, CreateRevision: v.revision + 1, Version: 1}
	response := &Response{Revision: v.revision + 1}
	if exists {
		kv.CreateRevision, kv.Version = before.CreateRevision, before.Version+1
		if request.IgnoreValue {
			kv.Value = before.Value
		}
		if request.IgnoreLease {
			kv.Lease = before.Lease
		}
		if request.PrevKV {
			response.PrevKV = &before
		}
	}
	v.change(change{kv: kv})
	return response
}

func (v *view) remove(request *Delete) *Response {
	deleted := v.within(request.Key, request.RangeEnd)
	for _, kv := range deleted {
		v.change(change{kv: KV{Key: kv.Key, ModRevision: v.revision + 1}, isDeleted: true})
	}
	response := &Response{Revision: v.now(), Deleted: int64(len(deleted))}
	if request.PrevKV {
		response.PrevKVs = deleted
	}
	return response
}

// find executes a range request.
func (v *view) find(request *Range) *Response {
	from := v
	if request.Revision > 0 {
		from = &view{store: v.store, read: request.Revision}
	}
	found := from.within(request.Key, request.RangeEnd)
	response := &Response{Revision: v.now(), Count: int64(len(found))}
	if request.CountOnly {
		return response
	}
	found = slices.DeleteFunc(found, func(kv KV) bool {
		return request.MinModRevision != 0 && kv.ModRevision < request.MinModRevision ||
			request.MaxModRevision != 0 && kv.ModRevision > request.MaxModRevision ||
			request.MinCreateRevision != 0 && kv.CreateRevision < request.MinCreateRevision ||
			request.MaxCreateRevision != 0 && kv.CreateRevision > request.MaxCreateRevision
	})
	if less := order(request); less != nil {
		sort.SliceStable(found, func(i, j int) bool { return less(found[i], found[j]) })
	}
	if request.Limit > 0 && int64(len(found)) > request.Limit {
		found, response.More = found[:request.Limit], true
	}
	if request.KeysOnly {
		for i := range found {
			found[i].Value = ""
		}
	}
	response.KVs = found
	return response
}

// order returns the less function for a range's sort target and sort order.
func order(request *Range) func(one, other KV) bool {
	number := func(of func(KV) int64) func(one, other KV) bool {
		return func(one, other KV) bool { return of(one) < of(other) }
	}
	var less func(one, other KV) bool
	switch request.SortTarget {
	case 0:
		less = func(one, other KV) bool { return one.Key < other.Key }
	case 1:
		less = number(func(kv KV) int64 { return kv.Version })
	case 2:
		less = number(func(kv KV) int64 { return kv.CreateRevision })
	case 3:
		less = number(func(kv KV) int64 { return kv.ModRevision })
	default:
		less = func(one, other KV) bool { return one.Value < other.Value }
	}
	if request.SortOrder == 2 {
		return func(one, other KV) bool { return less(other, one) }
	}
	return less
}

// branch is the path that a transaction takes. It is chosen before any operation runs.
type branch struct {
	succeeded bool
	steps     []Request
	nested    map[int]*branch
}

func (v *view) choose(txn *Txn) *branch {
	chosen := &branch{succeeded: true, nested: map[int]*branch{}}
	for i := range txn.Compare {
		chosen.succeeded = chosen.succeeded && v.holds(&txn.Compare[i])
	}
	chosen.steps = txn.Failure
	if chosen.succeeded {
		chosen.steps = txn.Success
	}
	for i, step := range chosen.steps {
		if step.Txn != nil {
			chosen.nested[i] = v.choose(step.Txn)
		}
	}
	return chosen
}

func (v *view) run(chosen *branch) *Response {
	response := &Response{Succeeded: chosen.succeeded}
	for i, step := range chosen.steps {
		var nested NestedResponse
		switch {
		case step.Put != nil:
			nested.Put = v.put(step.Put)
		case step.Range != nil:
			nested.Range = v.find(step.Range)
		case step.Delete != nil:
			nested.Delete = v.remove(step.Delete)
		case step.Txn != nil:
			nested.Txn = v.run(chosen.nested[i])
		}
		response.Responses = append(response.Responses, nested)
	}
	return response
}

// Compare targets.
const (
	targetVersion = iota
	targetCreate
	targetMod
	targetValue
	targetLease
)

// operand returns the operand of a comparison and the target that it belongs to.
func (c *Compare) operand() (target int, number int64, value string) {
	switch {
	case c.Version != nil:
		return targetVersion, *c.Version, ""
	case c.CreateRevision != nil:
		return targetCreate, *c.CreateRevision, ""
	case c.ModRevision != nil:
		return targetMod, *c.ModRevision, ""
	case c.Value != nil:
		return targetValue, 0, *c.Value
	case c.Lease != nil:
		return targetLease, *c.Lease, ""
	}
	return -1, 0, ""
}

// holds reports whether a comparison is true for every key in its range. A missing key has zero fields and no value.
func (v *view) holds(compare *Compare) bool {
	target, number, value := compare.operand()
	if compare.Target != nil && *compare.Target != target {
		// An operand for a different target is ignored.
		target, number, value = *compare.Target, 0, ""
	}
	found := v.within(compare.Key, compare.RangeEnd)
	if len(found) == 0 {
		if target == targetValue {
			return false
		}
		found = []KV{{}}
	}
	for _, kv := range found {
		if !satisfies(compare.Result, compareTo(kv, target, number, value)) {
			return false
		}
	}
	return true
}

// compareTo compares a key's target field with the operand, like cmp.Compare. An unknown target compares as equal.
func compareTo(kv KV, target int, number int64, value string) int {
	switch target {
	case targetVersion:
		return cmp.Compare(kv.Version, number)
	case targetCreate:
		return cmp.Compare(kv.CreateRevision, number)
	case targetMod:
		return cmp.Compare(kv.ModRevision, number)
	case targetValue:
		return strings.Compare(kv.Value, value)
	case targetLease:
		return cmp.Compare(kv.Lease, number)
	}
	return 0
}

// satisfies reports whether an ordering satisfies a comparison's result operator. An unknown operator is always
// satisfied.
func satisfies(result string, order int) bool {
	switch result {
	case "equal":
		return order == 0
	case "greater":
		return order > 0
	case "less":
		return order < 0
	case "not_equal":
		return order != 0
	}
	return true
}

// rejections returns every error with which a request could be rejected in this state. The model does not check which
// one takes precedence.
func (v *view) rejections(request *Request) map[string]bool {
	reasons := map[string]bool{}
	v.reject(request, reasons)
	validate(request, reasons)
	return reasons
}

func (v *view) reject(request *Request, reasons map[string]bool) {
	switch {
	case request.Put != nil:
		if _, exists := v.get(request.Put.Key); !exists && (request.Put.IgnoreValue || request.Put.IgnoreLease) {
			reasons[keyNotFound] = true
		}
	case request.Range != nil || request.Stream != nil:
		rangeRequest := request.Range
		if rangeRequest == nil {
			rangeRequest = request.Stream
		}
		if rangeRequest.Revision > v.revision {
			reasons[future] = true
		}
		if rangeRequest.Revision > 0 && rangeRequest.Revision < v.compacted {
			reasons[compacted] = true
		}
	case request.Compact != nil:
		if request.Compact.Revision > v.revision {
			reasons[future] = true
		}
		if request.Compact.Revision <= v.compacted {
			reasons[compacted] = true
		}
	case request.Txn != nil:
		v.rejectBranch(v.choose(request.Txn), reasons)
	}
}

func (v *view) rejectBranch(chosen *branch, reasons map[string]bool) {
	for i := range chosen.steps {
		if nested, ok := chosen.nested[i]; ok {
			v.rejectBranch(nested, reasons)
		} else {
			v.reject(&chosen.steps[i], reasons)
		}
	}
}
