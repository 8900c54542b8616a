package run

import (
	"context"
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/script"
)

// Quota compares error precedence: it sends requests with several errors, before and after the quota is exceeded.
func Quota(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	const quota = "1000000" // larger than an empty store, smaller than the request size limit
	p, err := pair.Start(binaries, root, "--quota-backend-bytes", quota)
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer p.Remove()
	for _, op := range quotaOps() {
		if verdict := p.Do(ctx, op); verdict.Differs() {
			differences = append(differences, fmt.Sprintf("%v\n%s", op, verdict.Why))
		} else {
			passed++
		}
	}
	return passed, differences
}

func quotaOps() []script.Op {
	huge := []byte(strings.Repeat("v", 1_200_000))
	put := func(request *pb.PutRequest) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: request}}
	}
	stubOp := func(kind script.Kind, request proto.Message) script.Op {
		return script.Op{Kind: kind, Via: script.Stub, Request: request}
	}
	requests := func(value []byte) []script.Op {
		many := &pb.TxnRequest{}
		for i := range 200 {
			many.Success = append(many.Success, put(&pb.PutRequest{Key: fmt.Appendf(nil, "k%d", i)}))
		}
		many.Success[0] = put(&pb.PutRequest{Key: []byte("k0"), Value: value})
		return []script.Op{
			stubOp(script.Put, &pb.PutRequest{Value: value}),
			stubOp(script.Put, &pb.PutRequest{Key: []byte("k"), Value: value, IgnoreValue: true}),
			stubOp(script.Put, &pb.PutRequest{Key: []byte("k"), Value: value, Lease: 5, IgnoreLease: true}),
			stubOp(script.Put, &pb.PutRequest{Key: []byte("k"), Value: value, Lease: 77}),
			stubOp(script.Put, &pb.PutRequest{Key: []byte("nothing"), IgnoreLease: true, Value: value}),
			stubOp(script.Txn, &pb.TxnRequest{Success: []*pb.RequestOp{put(&pb.PutRequest{Value: value})}}),
			stubOp(script.Txn, &pb.TxnRequest{Success: []*pb.RequestOp{
				put(&pb.PutRequest{Key: []byte("k"), Value: value}), put(&pb.PutRequest{Key: []byte("k")}),
			}}),
			stubOp(script.Txn, &pb.TxnRequest{Failure: []*pb.RequestOp{put(&pb.PutRequest{Key: []byte("k"), Value: value})}}),
			stubOp(script.Txn, &pb.TxnRequest{Compare: []*pb.Compare{{}}, Success: []*pb.RequestOp{put(&pb.PutRequest{Key: []byte("k"), Value: value})}}),
			stubOp(script.Txn, many),
			stubOp(script.Txn, &pb.TxnRequest{Success: []*pb.RequestOp{{}, put(&pb.PutRequest{Key: []byte("k"), Value: value})}}),
			stubOp(script.LeaseGrant, &pb.LeaseGrantRequest{ID: 9, TTL: 1 << 40}),
			stubOp(script.LeaseGrant, &pb.LeaseGrantRequest{ID: 9}),
			stubOp(script.Put, &pb.PutRequest{Key: []byte("k"), Value: value}),
			stubOp(script.Alarm, &pb.AlarmRequest{}),
			stubOp(script.Range, &pb.RangeRequest{Key: []byte("k")}),
			stubOp(script.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("k")}),
			stubOp(script.Txn, &pb.TxnRequest{}),
		}
	}
	tooLarge := []byte(strings.Repeat("v", 2_000_000)) // exceeds the request size limit
	ops := requests([]byte("small"))
	ops = append(ops, requests(huge)...)
	ops = append(ops, requests([]byte("small"))...) // with the alarm raised
	ops = append(ops, requests(tooLarge)...)
	ops = append(ops, stubOp(script.Alarm, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE}))
	ops = append(ops, requests(tooLarge)...)
	return append(ops, requests([]byte("small"))...)
}
