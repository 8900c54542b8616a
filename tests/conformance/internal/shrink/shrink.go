// Package shrink finds a small sequence of operations that still shows a difference.
//
// It uses delta debugging: remove ever smaller chunks while the rest still fails, then remove parts of the remaining
// transactions. Every attempt restarts both servers, so the search is limited by its context and returns the smallest
// sequence found so far.
package shrink

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/script"
)

// Test runs a sequence and returns the index of the operation that differs, or -1 if none does. If it returns an error,
// the attempt is ignored.
type Test func(ctx context.Context, ops []script.Op) (int, error)

// Shrink returns the smallest failing subsequence that it finds. The last of ops must show the difference.
func Shrink(ctx context.Context, ops []script.Op, test Test) []script.Op {
	s := &shrinker{ctx: ctx, test: test, best: ops}
	s.dropOps()
	s.shrinkTxns()
	s.dropOps()
	return s.best
}

type shrinker struct {
	ctx  context.Context
	test Test
	best []script.Op
}

// try keeps the candidate if it also fails, truncated after the failing operation.
func (s *shrinker) try(candidate []script.Op) bool {
	if s.ctx.Err() != nil || len(candidate) == 0 {
		return false
	}
	at, err := s.test(s.ctx, candidate)
	if err != nil || at < 0 {
		return false
	}
	s.best = candidate[:at+1]
	return true
}

// dropOps removes chunks of operations, from half the sequence down to one, front to back. The operations just before
// the failure are its likeliest cause, so they are tried last.
func (s *shrinker) dropOps() {
	for size := max(1, len(s.best)/2); ; size = max(1, size/2) {
		shorter := s.dropChunks(size)
		if size == 1 && !shorter || s.ctx.Err() != nil {
			return
		}
	}
}

func (s *shrinker) dropChunks(size int) bool {
	shorter := false
	for start := 0; start < len(s.best); {
		end := min(start+size, len(s.best))
		candidate := append(append([]script.Op(nil), s.best[:start]...), s.best[end:]...)
		if s.try(candidate) {
			shorter = true
			continue // the next chunk has moved to start
		}
		start = end
	}
	return shorter
}

// shrinkTxns removes parts of transactions, one at a time.
func (s *shrinker) shrinkTxns() {
	for i := 0; i < len(s.best); i++ {
		for part := 0; s.ctx.Err() == nil && i < len(s.best); {
			smaller, ok := without(s.best[i], part)
			if !ok {
				break
			}
			candidate := append([]script.Op(nil), s.best...)
			candidate[i] = smaller
			if !s.try(candidate) {
				part++
			}
		}
	}
}

// without returns the operation with the given part of its transaction removed, or false if there is no such part.
func without(op script.Op, part int) (script.Op, bool) {
	txn, isTxn := op.Request.(*pb.TxnRequest)
	if !isTxn {
		return op, false
	}
	smaller, isTxn := proto.Clone(txn).(*pb.TxnRequest)
	if !isTxn || !cut(smaller, &part) {
		return op, false
	}
	op.Request = smaller
	return op, true
}

// cut removes the part-th element of the transaction, counted depth-first, outer elements first.
func cut(txn *pb.TxnRequest, part *int) bool {
	if *part < len(txn.Compare) {
		txn.Compare = removed(txn.Compare, *part)
		return true
	}
	*part -= len(txn.Compare)
	for _, list := range []*[]*pb.RequestOp{&txn.Success, &txn.Failure} {
		if *part < len(*list) {
			*list = removed(*list, *part)
			return true
		}
		*part -= len(*list)
		for _, op := range *list {
			if inner := op.GetRequestTxn(); inner != nil && cut(inner, part) {
				return true
			}
		}
	}
	return false
}

func removed[T any](list []T, at int) []T {
	return append(append([]T(nil), list[:at]...), list[at+1:]...)
}
