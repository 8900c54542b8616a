package compare

import (
	"bytes"
	"context"
	"fmt"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/script"
)

// Verdict is the result of comparing two outcomes. Why is empty if they match.
type Verdict struct {
	Why      string
	Expected string  // name of the intentional difference that explains Why, or empty
	Revision int64   // highest revision that etcd returned
	Failed   bool    // etcd returned an error
	Answer   Outcome // etcd's outcome
}

// Differs reports whether there is an unexplained difference.
func (v Verdict) Differs() bool { return v.Why != "" && v.Expected == "" }

// Run sends the operation to both servers concurrently and compares the outcomes.
func Run(ctx context.Context, etcd, detcd *Session, op script.Op) Verdict {
	return run(ctx, etcd, detcd, op, func(outcome Outcome) Outcome { return outcome })
}

// RunElsewhere is like Run, but for a member of a different cluster, so it ignores cluster and member IDs.
func RunElsewhere(ctx context.Context, etcd, member *Session, op script.Op) Verdict {
	return run(ctx, etcd, member, op, withoutIDs)
}

func run(ctx context.Context, etcd, detcd *Session, op script.Op, normalize func(Outcome) Outcome) Verdict {
	var etcdOutcome, detcdOutcome Outcome
	if op.As.User != "" && detcd.Tokens.hasLostPassword(op.As.User) {
		// Only detcd would make the client log in again.
		etcd.LogOut(op.As)
		detcd.LogOut(op.As)
	}
	grant, isGrant := op.Request.(*pb.AuthRoleGrantPermissionRequest)
	needsRepeat := false
	if isGrant {
		// Both are asked, because the request is written to the WAL.
		needsRepeat = leavesWider(permissionsOf(ctx, etcd, grant.Name), grant.Perm)
		permissionsOf(ctx, detcd, grant.Name)
	}
	if detcd.Tokens.isSuperseded(op.As.Token) {
		detcdOutcome = detcd.Call(ctx, op)
		if isOldRevision(detcdOutcome) {
			// etcd may accept the token, and would then have a change that detcd lacks.
			return Verdict{Why: "detcd rejects the token", Expected: oldToken, Failed: true, Answer: detcdOutcome}
		}
		etcdOutcome = etcd.Call(ctx, op)
	} else {
		var wg sync.WaitGroup
		wg.Go(func() { etcdOutcome = etcd.Call(ctx, op) })
		wg.Go(func() { detcdOutcome = detcd.Call(ctx, op) })
		wg.Wait()
	}
	if !detcdOutcome.Failed() {
		switch request := op.Request.(type) {
		case *pb.AuthUserChangePasswordRequest:
			detcd.Tokens.supersede(request.Name)
		case *pb.AuthUserDeleteRequest:
			detcd.Tokens.supersede(request.Name)
		case *pb.AuthRoleGrantPermissionRequest:
			// In a mixed cluster, the grant may have entered through an etcd member.
			if needsRepeat && !detcd.IsEtcd {
				repeatGrant(ctx, etcd, op, grant)
			}
		}
	}

	verdict := Verdict{Revision: etcdOutcome.Revision(), Failed: etcdOutcome.Failed(), Answer: etcdOutcome}
	verdict.Why = difference(normalize(canonical(op, etcdOutcome)), normalize(canonical(op, detcdOutcome)))
	if verdict.Why == "" {
		verdict.Why = truncatedTieDifference(ctx, etcd, op, detcdOutcome)
	}
	if verdict.Why != "" {
		verdict.Expected = explain(op, etcdOutcome, detcdOutcome)
	}
	return verdict
}

// difference describes the first difference between two canonical outcomes, or returns "".
func difference(etcd, detcd Outcome) string {
	if etcd.Code != detcd.Code || etcd.Text != detcd.Text {
		return fmt.Sprintf("etcd returns %s\ndetcd returns %s", formatStatus(etcd), formatStatus(detcd))
	}
	if len(etcd.Responses) != len(detcd.Responses) {
		return fmt.Sprintf("etcd sends %d messages %s\ndetcd sends %d messages %s",
			len(etcd.Responses), sizes(etcd), len(detcd.Responses), sizes(detcd))
	}
	for i := range etcd.Responses {
		if !proto.Equal(etcd.Responses[i], detcd.Responses[i]) {
			return fmt.Sprintf("message %d\n%s", i, textDifference(etcd.Responses[i], detcd.Responses[i]))
		}
	}
	return ""
}

func formatStatus(outcome Outcome) string {
	if !outcome.Failed() {
		return "OK"
	}
	return fmt.Sprintf("%v %q", outcome.Code, outcome.Text)
}

// sizes formats the number of keys in each message of a stream.
func sizes(outcome Outcome) string {
	var keys []int
	for _, response := range outcome.Responses {
		switch response := response.(type) {
		case *pb.RangeStreamResponse:
			keys = append(keys, len(response.GetRangeResponse().GetKvs()))
		case *pb.RangeResponse:
			keys = append(keys, len(response.Kvs))
		case *pb.WatchResponse:
			keys = append(keys, len(response.Events))
		}
	}
	return fmt.Sprintf("with %v keys", keys)
}

// textDifference shows both messages, starting shortly before their first difference.
func textDifference(etcd, detcd proto.Message) string {
	const before, after = 160, 400
	a, b := compactText(etcd), compactText(detcd)
	offset := 0
	for offset < len(a) && offset < len(b) && a[offset] == b[offset] {
		offset++
	}
	window := func(text []byte) string {
		start, end := max(0, offset-before), min(len(text), offset+after)
		out := string(text[start:end])
		if start > 0 {
			out = "…" + out
		}
		if end < len(text) {
			out += "…"
		}
		return out
	}
	return fmt.Sprintf("etcd:  %s\ndetcd: %s", window(a), window(b))
}

// compactText formats a message without the random spaces that prototext deliberately inserts.
func compactText(message proto.Message) []byte {
	text, err := prototext.MarshalOptions{EmitUnknown: true}.Marshal(message)
	if err != nil {
		return []byte(err.Error())
	}
	return bytes.ReplaceAll(text, []byte("  "), []byte(" "))
}

// truncatedTieDifference checks a response whose limit truncated a group of tied keys: whichever keys detcd chose, etcd
// must have each of them in the same range.
func truncatedTieDifference(ctx context.Context, etcd *Session, op script.Op, detcd Outcome) string {
	request, ok := op.Request.(*pb.RangeRequest)
	if !ok || op.Kind != script.Range || detcd.Failed() || len(detcd.Responses) != 1 {
		return ""
	}
	response, ok := proto.Clone(detcd.Responses[0]).(*pb.RangeResponse)
	if !ok {
		return ""
	}
	truncated := normalizeTies(request, response)
	if len(truncated) == 0 {
		return ""
	}
	unlimited, ok := proto.Clone(request).(*pb.RangeRequest)
	if !ok {
		return ""
	}
	unlimited.Limit = 0
	outcome := etcd.Call(ctx, script.Op{Kind: script.Range, Via: op.Via, As: op.As, Request: unlimited})
	if outcome.Failed() {
		return fmt.Sprintf("the same range without its limit fails: %s", formatStatus(outcome))
	}
	etcdKVs := map[string]proto.Message{}
	for _, kv := range outcome.Responses[0].(*pb.RangeResponse).Kvs {
		etcdKVs[string(kv.Key)] = kv
	}
	for _, kv := range truncated {
		if !proto.Equal(etcdKVs[string(kv.Key)], kv) {
			return fmt.Sprintf("detcd returns %s\netcd has     %s", compactText(kv), compactText(etcdKVs[string(kv.Key)]))
		}
	}
	return ""
}
