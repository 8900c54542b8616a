package compare

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"regexp"
	"sort"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"detcd.io/conformance/internal/script"
)

// serverSpecificFields lists, by message, the fields whose values differ between servers. They are compared only as set
// or unset. IDs are not listed: both servers advertise the same URLs, so they must compute the same IDs.
var serverSpecificFields = map[protoreflect.FullName][]protoreflect.Name{
	"etcdserverpb.ResponseHeader": {"raft_term"},
	"etcdserverpb.StatusResponse": {"dbSize", "dbSizeInUse", "raftIndex", "raftAppliedIndex", "raftTerm"},
	"etcdserverpb.HashResponse":   {"hash"}, // hash of the backend file, which differs between servers
}

// canonical returns a copy of the outcome in which everything that may legitimately differ is normalized.
func canonical(op script.Op, outcome Outcome) Outcome {
	out := outcome
	out.Responses = nil
	if len(outcome.Responses) > 0 && op.Kind == "Maintenance/Snapshot" {
		return out // snapshots are compared row by row in internal/snapshots
	}
	for _, response := range outcome.Responses {
		normalized := proto.Clone(response)
		switch request := op.Request.(type) {
		case *pb.RangeRequest:
			if ranged, ok := normalized.(*pb.RangeResponse); ok && op.Kind == script.Range {
				normalizeTies(request, ranged)
			}
		case *pb.TxnRequest:
			if txn, ok := normalized.(*pb.TxnResponse); ok {
				normalizeTxn(request, txn)
			}
		}
		normalizeLease(normalized)
		normalizeAlarms(normalized)
		normalizeToken(normalized)
		normalizeServerSpecific(normalized.ProtoReflect())
		out.Responses = append(out.Responses, normalized)
	}
	return out
}

// normalizeAlarms sorts alarms and collapses whitespace: etcd keeps them in a map, and its text format has one or two
// spaces between fields.
func normalizeAlarms(message proto.Message) {
	switch response := message.(type) {
	case *pb.AlarmResponse:
		sort.Slice(response.Alarms, func(i, j int) bool {
			left, right := response.Alarms[i], response.Alarms[j]
			return left.Alarm < right.Alarm || left.Alarm == right.Alarm && left.MemberID < right.MemberID
		})
	case *pb.StatusResponse:
		for i, text := range response.Errors {
			response.Errors[i] = strings.Join(strings.Fields(text), " ")
		}
		sort.Strings(response.Errors)
	}
}

func normalizeServerSpecific(message protoreflect.Message) {
	for _, name := range serverSpecificFields[message.Descriptor().FullName()] {
		field := message.Descriptor().Fields().ByName(name)
		if field == nil || !message.Has(field) {
			continue
		}
		switch field.Kind() {
		case protoreflect.Uint64Kind:
			message.Set(field, protoreflect.ValueOfUint64(1))
		case protoreflect.Uint32Kind:
			message.Set(field, protoreflect.ValueOfUint32(1))
		case protoreflect.Int64Kind:
			message.Set(field, protoreflect.ValueOfInt64(1))
		default:
			panic("cannot normalize field " + string(field.FullName()))
		}
	}
	message.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		switch {
		case field.Message() == nil || field.IsMap():
		case field.IsList():
			for i := range value.List().Len() {
				normalizeServerSpecific(value.List().Get(i).Message())
			}
		default:
			normalizeServerSpecific(value.Message())
		}
		return true
	})
}

// withoutIDs normalizes cluster and member IDs in an outcome that is already canonical.
func withoutIDs(outcome Outcome) Outcome {
	for _, response := range outcome.Responses {
		normalizeIDs(response.ProtoReflect())
	}
	return outcome
}

func normalizeIDs(message protoreflect.Message) {
	if header, ok := message.Interface().(*pb.ResponseHeader); ok {
		header.ClusterId, header.MemberId = min(header.ClusterId, 1), min(header.MemberId, 1)
		return
	}
	message.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		if field.Message() != nil && !field.IsMap() && !field.IsList() {
			normalizeIDs(value.Message())
		}
		return true
	})
}

func normalizeTxn(request *pb.TxnRequest, response *pb.TxnResponse) {
	branch := request.Failure
	if response.Succeeded {
		branch = request.Success
	}
	for i, responseOp := range response.Responses {
		if i >= len(branch) {
			return // more responses than requests: left unchanged, so that it shows as a difference
		}
		if inner := responseOp.GetResponseRange(); inner != nil && branch[i].GetRequestRange() != nil {
			normalizeTies(branch[i].GetRequestRange(), inner)
		}
		if inner := responseOp.GetResponseTxn(); inner != nil && branch[i].GetRequestTxn() != nil {
			normalizeTxn(branch[i].GetRequestTxn(), inner)
		}
	}
}

// normalizeTies orders keys with equal sort values by key, since etcd leaves their order unspecified. If a limit
// truncated the response, the last group may hold any of the tied keys, so only its sort values are kept. It returns
// the keys that were blanked.
func normalizeTies(request *pb.RangeRequest, response *pb.RangeResponse) []*mvccpb.KeyValue {
	if request.SortTarget == pb.RangeRequest_KEY {
		return nil // keys differ, so there are no ties
	}
	kvs := response.Kvs
	var last int
	for start := 0; start < len(kvs); {
		end := start + 1
		for end < len(kvs) && sortValue(request, kvs[end]) == sortValue(request, kvs[start]) {
			end++
		}
		group := kvs[start:end]
		sort.Slice(group, func(i, j int) bool { return string(group[i].Key) < string(group[j].Key) })
		last, start = start, end
	}
	if !response.More || len(kvs) == 0 {
		return nil
	}
	truncated := append([]*mvccpb.KeyValue(nil), kvs[last:]...)
	for i := last; i < len(kvs); i++ {
		kvs[i] = onlySortValue(request, kvs[i])
	}
	return truncated
}

// sortValue returns the value that etcd sorted kv by, as far as the response shows it: a keys-only range omits values,
// so all of its keys may be tied.
func sortValue(request *pb.RangeRequest, kv *mvccpb.KeyValue) string {
	switch request.SortTarget {
	case pb.RangeRequest_VERSION:
		return strconv.FormatInt(kv.Version, 10)
	case pb.RangeRequest_CREATE:
		return strconv.FormatInt(kv.CreateRevision, 10)
	case pb.RangeRequest_MOD:
		return strconv.FormatInt(kv.ModRevision, 10)
	case pb.RangeRequest_VALUE:
		return string(kv.Value)
	}
	return string(kv.Key)
}

func onlySortValue(request *pb.RangeRequest, kv *mvccpb.KeyValue) *mvccpb.KeyValue {
	out := &mvccpb.KeyValue{}
	switch request.SortTarget {
	case pb.RangeRequest_VERSION:
		out.Version = kv.Version
	case pb.RangeRequest_CREATE:
		out.CreateRevision = kv.CreateRevision
	case pb.RangeRequest_MOD:
		out.ModRevision = kv.ModRevision
	case pb.RangeRequest_VALUE:
		out.Value = kv.Value
	}
	return out
}

// simpleToken matches a simple (non-JWT) auth token.
var simpleToken = regexp.MustCompile(`^[a-zA-Z]{16}\.[0-9]+$`)

// normalizeToken reduces a simple token to its format, and a JWT to its header and claims without the expiry time.
func normalizeToken(message proto.Message) {
	response, ok := message.(*pb.AuthenticateResponse)
	if !ok {
		return
	}
	if simpleToken.MatchString(response.Token) {
		response.Token = "16 letters and a number"
		return
	}
	var parts []string
	for _, part := range strings.Split(response.Token, ".")[:min(2, strings.Count(response.Token, ".")+1)] {
		text, err := base64.RawURLEncoding.DecodeString(part)
		var claims map[string]any
		if err != nil || json.Unmarshal(text, &claims) != nil {
			return // left unchanged, so that it shows as a difference
		}
		if _, expires := claims["exp"]; expires {
			claims["exp"] = "some time"
		}
		delete(claims, "credential") // auth-old-jwt
		parts = append(parts, fmt.Sprint(claims))
	}
	response.Token = strings.Join(parts, " ")
}
