package compare

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/script"
)

// Expected is an intentional difference. Its name is a row of docs/reference/compatibility.md, which gives the reason.
// A test keeps the two in sync.
type Expected struct {
	Name    string
	Matches func(op script.Op, etcd, detcd Outcome) bool
}

// Intentional lists every difference that is not a failure. Requests that crash etcd are not generated, since etcd
// could not serve the next one.
var Intentional = []Expected{
	{Name: "range-stream-sort-target", Matches: streamsUnsorted},
	{Name: "range-stream-negative-limit", Matches: streamsInChunks},
	{Name: "sort-without-order", Matches: differsOnlyInCorrectedRanges(sortsWithoutOrder)},
	{Name: "keys-only-lease", Matches: differsOnlyInCorrectedRanges(omitsLease)},
	// A token from before a password change is rejected before it reaches etcd, so there is no outcome to match.
	{Name: oldToken, Matches: func(script.Op, Outcome, Outcome) bool { return false }},
}

// streamsInChunks matches a stream with a negative limit. etcd responds with one message of unbounded size; detcd sends
// the same keys in chunks.
func streamsInChunks(op script.Op, etcd, detcd Outcome) bool {
	request, ok := op.Request.(*pb.RangeRequest)
	if !ok || op.Kind != script.RangeStream || request.Limit >= 0 {
		return false
	}
	etcdWhole, detcdWhole := merged(etcd), merged(detcd)
	blankCorrections(request, etcdWhole)
	blankCorrections(request, detcdWhole)
	return proto.Equal(etcdWhole, detcdWhole)
}

// merged combines the chunks of a stream into one range response, without a header.
func merged(outcome Outcome) *pb.RangeResponse {
	whole := &pb.RangeResponse{}
	for _, response := range outcome.Responses {
		if chunk, ok := response.(*pb.RangeStreamResponse); ok {
			proto.Merge(whole, chunk.RangeResponse)
		}
	}
	whole.Header = nil
	return whole
}

// streamsUnsorted matches a stream with a sort target but no sort order. etcd sorts each chunk by the target and
// resumes after the chunk's last key, so it can repeat or skip keys. detcd sorts the whole range.
func streamsUnsorted(op script.Op, _, detcd Outcome) bool {
	request, ok := op.Request.(*pb.RangeRequest)
	return ok && op.Kind == script.RangeStream && !detcd.Failed() &&
		request.SortOrder == pb.RangeRequest_NONE && request.SortTarget != pb.RangeRequest_KEY
}

func explain(op script.Op, etcd, detcd Outcome) string {
	for _, expected := range Intentional {
		if expected.Matches(op, etcd, detcd) {
			return expected.Name
		}
	}
	return ""
}
