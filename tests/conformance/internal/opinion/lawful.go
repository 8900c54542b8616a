package opinion

import (
	"strconv"
	"strings"
)

// Errors for requests that are invalid regardless of the state of the store.
const (
	noKey         = "etcdserver: key is not provided"
	valueGiven    = "etcdserver: value is provided"
	leaseGiven    = "etcdserver: lease is provided"
	tooManyOps    = "etcdserver: too many operations in txn request"
	duplicateKey  = "etcdserver: duplicate key given in txn request"
	unknownSort   = "etcdserver: invalid sort option"
	sortedStream  = "RangeStream does not support custom sort orders"
	boundedStream = "RangeStream does not support revision filters"
	tooLarge      = "etcdserver: request is too large"
)

// requestBytesMax is the default request size limit. A request with a value of this length exceeds it.
const requestBytesMax = 1_572_864

// opsMax is the default limit on operations along one path through a transaction.
const opsMax = 128

// isInvalid reports whether a request is invalid in every state.
func isInvalid(request *Request) bool {
	reasons := map[string]bool{}
	validate(request, reasons)
	return len(reasons) > 0
}

// validate adds every state-independent error of a request to reasons.
func validate(request *Request, reasons map[string]bool) {
	add := func(reason string, ok bool) {
		if ok {
			reasons[reason] = true
		}
	}
	switch {
	case request.Put != nil:
		add(noKey, request.Put.Key == "")
		add(valueGiven, request.Put.IgnoreValue && request.Put.Value != "")
		add(leaseGiven, request.Put.IgnoreLease && request.Put.Lease != 0)
		add(tooLarge, lengthOf(request.Put.Value) >= requestBytesMax)
	case request.Delete != nil:
		add(noKey, request.Delete.Key == "")
	case request.Range != nil:
		validateRange(request.Range, add)
	case request.Stream != nil:
		rangeRequest := request.Stream
		validateRange(rangeRequest, add)
		isByKey := rangeRequest.SortOrder == 0 || rangeRequest.SortOrder == 1 && rangeRequest.SortTarget == 0
		isBounded := rangeRequest.MinModRevision != 0 || rangeRequest.MaxModRevision != 0 || rangeRequest.MinCreateRevision != 0 || rangeRequest.MaxCreateRevision != 0
		add(sortedStream, !isByKey)
		add(boundedStream, isBounded)
	case request.Txn != nil:
		validateTxn(request.Txn, opsMax, reasons)
		add(duplicateKey, writesTwice(request.Txn.Success) || writesTwice(request.Txn.Failure))
	}
}

// lengthOf returns the length of a value in bytes. Histories abbreviate a long value to its prefix, length and
// checksum.
func lengthOf(value string) int {
	parts := strings.Split(value, "~")
	if len(parts) < 3 {
		return len(value)
	}
	length, err := strconv.Atoi(parts[len(parts)-2])
	if err != nil {
		return len(value)
	}
	return length
}

func validateRange(rangeRequest *Range, add func(reason string, ok bool)) {
	add(noKey, rangeRequest.Key == "")
	isKnown := rangeRequest.SortOrder >= 0 && rangeRequest.SortOrder <= 2 && rangeRequest.SortTarget >= 0 && rangeRequest.SortTarget <= 4
	add(unknownSort, !isKnown)
}

func validateTxn(txn *Txn, limit int, reasons map[string]bool) {
	longest := max(len(txn.Compare), len(txn.Success), len(txn.Failure))
	if longest > limit {
		reasons[tooManyOps] = true
	}
	for i := range txn.Compare {
		if txn.Compare[i].Key == "" {
			reasons[noKey] = true
		}
	}
	for _, branch := range [][]Request{txn.Success, txn.Failure} {
		for i := range branch {
			switch step := &branch[i]; {
			case *step == Request{}:
				reasons[keyNotFound] = true
			case step.Txn != nil:
				validateTxn(step.Txn, limit-longest, reasons)
			default:
				validate(step, reasons)
			}
		}
	}
}

// writesTwice reports whether a branch may write a key twice. As in etcd, a from-key delete does not count. Nested
// transactions are skipped, because the simulator's clients write separate keys in them.
func writesTwice(branch []Request) bool {
	written := map[string]bool{}
	for _, step := range branch {
		if step.Put == nil {
			continue
		}
		key := step.Put.Key
		if written[key] {
			return true
		}
		written[key] = true
		for _, other := range branch {
			if other.Delete != nil && other.Delete.RangeEnd != "\x00" && inRange(key, other.Delete.Key, other.Delete.RangeEnd) {
				return true
			}
		}
	}
	return false
}
