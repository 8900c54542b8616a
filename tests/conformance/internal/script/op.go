// Package script represents the operations that run on both servers as data.
//
// An operation is either an etcd API request together with how it is sent, or an action on the servers (kill, stop).
// Operations are self-contained, so any subsequence of a run is a valid run. This allows a mismatch to be shrunk, saved
// to a file and replayed.
package script

import (
	"encoding/json"
	"fmt"
	"os"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
)

// Kind names what an operation does.
type Kind string

// The operation kinds. Kill and Stop terminate both servers (SIGKILL, SIGTERM) and restart them.
const (
	Range           Kind = "range"
	RangeStream     Kind = "range-stream"
	Put             Kind = "put"
	DeleteRange     Kind = "delete-range"
	Txn             Kind = "txn"
	MemberList      Kind = "member-list"
	Status          Kind = "status"
	HashKV          Kind = "hash-kv"
	Health          Kind = "health"
	LeaseGrant      Kind = "lease-grant"
	LeaseRevoke     Kind = "lease-revoke"
	LeaseKeepAlive  Kind = "lease-keep-alive"
	LeaseTimeToLive Kind = "lease-time-to-live"
	LeaseLeases     Kind = "lease-leases"
	Watch           Kind = "watch"
	Compact         Kind = "compact"
	Alarm           Kind = "alarm"
	Kill            Kind = "kill"
	Stop            Kind = "stop"
)

// Via selects the client that sends a request.
type Via string

// Stub is the generated gRPC client; Client is the official Go client on top of it.
const (
	Stub   Via = "stub"
	Client Via = "client"
)

// Op is one operation. Request is nil for Kill and Stop. Stream selects the open watch stream for a watch request.
type Op struct {
	Kind    Kind
	Via     Via
	As      As
	Stream  int
	Request proto.Message
}

// NewRequest returns an empty request of the kind, or nil if the kind has none.
func NewRequest(kind Kind) (proto.Message, error) {
	switch kind {
	case Range, RangeStream:
		return &pb.RangeRequest{}, nil
	case Put:
		return &pb.PutRequest{}, nil
	case DeleteRange:
		return &pb.DeleteRangeRequest{}, nil
	case Txn:
		return &pb.TxnRequest{}, nil
	case MemberList:
		return &pb.MemberListRequest{}, nil
	case Status:
		return &pb.StatusRequest{}, nil
	case HashKV:
		return &pb.HashKVRequest{}, nil
	case Health:
		return &healthpb.HealthCheckRequest{}, nil
	case Watch:
		return &pb.WatchRequest{}, nil
	case Compact:
		return &pb.CompactionRequest{}, nil
	case Alarm:
		return &pb.AlarmRequest{}, nil
	case LeaseGrant:
		return &pb.LeaseGrantRequest{}, nil
	case LeaseRevoke:
		return &pb.LeaseRevokeRequest{}, nil
	case LeaseKeepAlive:
		return &pb.LeaseKeepAliveRequest{}, nil
	case LeaseTimeToLive:
		return &pb.LeaseTimeToLiveRequest{}, nil
	case LeaseLeases:
		return &pb.LeaseLeasesRequest{}, nil
	case Kill, Stop:
		return nil, nil
	}
	if method := kind.Method(); method != nil {
		return NewMessage(method.Input())
	}
	return nil, fmt.Errorf("unknown kind of operation %q", kind)
}

// maxNoteBytes limits the readable copy of a request in a script. Large values appear in full only in the request.
const maxNoteBytes = 400

// String shows the operation on one line, shortened.
func (op Op) String() string {
	if op.Request == nil {
		return string(op.Kind)
	}
	text := prototext.MarshalOptions{}.Format(op.Request)
	if len(text) > maxNoteBytes {
		text = fmt.Sprintf("%s… (%d bytes)", text[:maxNoteBytes], len(text))
	}
	if op.Kind == Watch {
		return fmt.Sprintf("%s on stream %d%v {%s}", op.Kind, op.Stream, op.As, text)
	}
	return fmt.Sprintf("%s/%s%v {%s}", op.Kind, op.Via, op.As, text)
}

type line struct {
	Kind    Kind            `json:"kind"`
	Via     Via             `json:"via,omitempty"`
	As      *As             `json:"as,omitempty"`
	Stream  int             `json:"stream,omitempty"`
	Note    string          `json:"note,omitempty"`
	Request json.RawMessage `json:"request,omitempty"`
}

// MarshalJSON encodes the exact request together with a readable note.
func (op Op) MarshalJSON() ([]byte, error) {
	out := line{Kind: op.Kind, Via: op.Via, Stream: op.Stream}
	if op.As != (As{}) {
		out.As = &op.As
	}
	if op.Request != nil {
		raw, err := protojson.Marshal(op.Request)
		if err != nil {
			return nil, err
		}
		out.Request, out.Note = raw, op.String()
	}
	return json.Marshal(out)
}

// UnmarshalJSON reads what MarshalJSON wrote; the note is ignored.
func (op *Op) UnmarshalJSON(data []byte) error {
	var in line
	if err := json.Unmarshal(data, &in); err != nil {
		return err
	}
	request, err := NewRequest(in.Kind)
	if err != nil {
		return err
	}
	if request != nil && in.Request != nil {
		if err := protojson.Unmarshal(in.Request, request); err != nil {
			return fmt.Errorf("request of %q: %w", in.Kind, err)
		}
	}
	via := in.Via
	if via == "" {
		via = Stub
	}
	*op = Op{Kind: in.Kind, Via: via, Stream: in.Stream, Request: request}
	if in.As != nil {
		op.As = *in.As
	}
	return nil
}

// Setting selects the authentication setup of both servers; "" means none.
type Setting string

// The authentication settings: simple tokens, JWTs, verify-only JWTs, and client certificates.
const (
	Users        Setting = "users"
	UsersSigned  Setting = "users-signed"
	UsersChecked Setting = "users-checked"
	UsersTLS     Setting = "users-tls"
)

// Script is a recorded run that can be replayed.
type Script struct {
	Setting Setting
	Ops     []Op
}

// header precedes the operations in a script with a non-empty Setting.
type header struct {
	Setting Setting `json:"setting,omitempty"`
}

// Write stores a script as a JSON array, one operation per line.
func Write(path string, script Script) error {
	var lines []any
	if script.Setting != "" {
		lines = append(lines, header{script.Setting})
	}
	for _, op := range script.Ops {
		lines = append(lines, op)
	}
	out := []byte("[\n")
	for i, line := range lines {
		text, err := json.Marshal(line)
		if err != nil {
			return err
		}
		out = append(out, text...)
		if i+1 < len(lines) {
			out = append(out, ',')
		}
		out = append(out, '\n')
	}
	return os.WriteFile(path, append(out, "]\n"...), 0o600)
}

// Read loads a script that Write stored.
func Read(path string) (script Script, err error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return script, err
	}
	var lines []json.RawMessage
	if err := json.Unmarshal(data, &lines); err != nil {
		return script, fmt.Errorf("%s: %w", path, err)
	}
	var first header
	if len(lines) > 0 && json.Unmarshal(lines[0], &first) == nil && first.Setting != "" {
		script.Setting, lines = first.Setting, lines[1:]
	}
	for _, line := range lines {
		var op Op
		if err := json.Unmarshal(line, &op); err != nil {
			return script, fmt.Errorf("%s: %w", path, err)
		}
		script.Ops = append(script.Ops, op)
	}
	return script, nil
}
