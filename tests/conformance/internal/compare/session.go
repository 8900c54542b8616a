// Package compare sends one operation to etcd and detcd and reports whether a client could distinguish the responses.
//
// Every field of every message is compared, including unknown fields. canonical.go is the only place that lists, field
// by field, what may differ between two correct servers. expected.go lists the intentional differences.
package compare

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"math"
	"net/http"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/script"
)

// callTimeout limits one operation. etcd's own request timeout is 7 s.
const callTimeout = 20 * time.Second

// Outcome is the client-visible result of one operation. A stream has one response per message.
type Outcome struct {
	Responses []proto.Message
	Code      codes.Code
	Text      string
}

// Failed reports whether the operation returned an error.
func (o Outcome) Failed() bool { return o.Code != codes.OK }

// Revision returns the highest revision in the response headers, or 0 if there is none.
func (o Outcome) Revision() int64 {
	var revision int64
	for _, response := range o.Responses {
		if with, ok := response.(interface{ GetHeader() *pb.ResponseHeader }); ok {
			revision = max(revision, with.GetHeader().GetRevision())
		}
	}
	return revision
}

// Access holds the TLS and authentication settings for connecting to a cluster.
type Access struct {
	// Authority is the CA that signs client certificates; nil without TLS.
	Authority *certificates.Authority
	// HasUsers is true if authentication may be enabled.
	HasUsers bool
	// Tokens is shared by the sessions of all members.
	Tokens *Tokens
}

// Session is a set of connections to one server.
type Session struct {
	Access
	// IsEtcd is set for an etcd member of a mixed cluster, which takes the place of detcd in a comparison.
	IsEtcd bool
	addr   string
	http   *http.Client
	conn   *grpc.ClientConn
	client *clientv3.Client
	others map[script.As]*Session // for identities that need their own connections

	kv          pb.KVClient
	cluster     pb.ClusterClient
	maintenance pb.MaintenanceClient
	health      healthpb.HealthClient
	watches     []*watchStream
	lease       pb.LeaseClient
	auth        pb.AuthClient
}

// Dial connects the stubs and the official client to a server.
func Dial(addr string, access Access) (*Session, error) {
	if access.Tokens == nil {
		access.Tokens = NewTokens()
	}
	return dial(addr, access, script.As{})
}

// dial connects using the identity's client certificate and credentials, if it has any.
func dial(addr string, access Access, as script.As) (*Session, error) {
	transport, scheme := insecure.NewCredentials(), "http://"
	var tlsConfig *tls.Config
	if access.Authority != nil {
		var err error
		if tlsConfig, err = access.Authority.Client(as.Certificate); err != nil {
			return nil, err
		}
		transport, scheme = credentials.NewTLS(tlsConfig), "https://"
	}
	conn, err := grpc.NewClient("passthrough:///"+addr,
		grpc.WithTransportCredentials(transport),
		grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, err
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints:          []string{scheme + addr},
		DialTimeout:        callTimeout,
		MaxCallSendMsgSize: math.MaxInt32,
		Logger:             zap.NewNop(),
		TLS:                tlsConfig,
		Username:           as.User,
		Password:           as.Password,
	})
	if err != nil {
		_ = conn.Close()
		return nil, err
	}
	return &Session{
		Access: access,
		addr:   scheme + addr, conn: conn, client: client,
		http:        &http.Client{Timeout: callTimeout, Transport: &http.Transport{TLSClientConfig: tlsConfig}},
		others:      map[script.As]*Session{},
		kv:          pb.NewKVClient(conn),
		cluster:     pb.NewClusterClient(conn),
		maintenance: pb.NewMaintenanceClient(conn),
		health:      healthpb.NewHealthClient(conn),
		lease:       pb.NewLeaseClient(conn),
		auth:        pb.NewAuthClient(conn),
	}, nil
}

// Close closes all connections.
func (s *Session) Close() {
	for _, other := range s.others {
		other.Close()
	}
	s.closeWatches()
	s.http.CloseIdleConnections()
	_ = s.client.Close()
	_ = s.conn.Close()
}

// LogOut closes the identity's own connections, if any, which discards the token that its client holds.
func (s *Session) LogOut(as script.As) {
	as.Token = ""
	if other := s.others[as]; other != nil {
		other.Close()
		delete(s.others, as)
	}
}

// sessionFor returns the session for an identity. One with a certificate or credentials gets its own connections.
func (s *Session) sessionFor(as script.As) (*Session, error) {
	if as.Token = ""; as == (script.As{}) {
		return s, nil
	}
	if other := s.others[as]; other != nil {
		return other, nil
	}
	other, err := dial(strings.TrimPrefix(strings.TrimPrefix(s.addr, "http://"), "https://"), s.Access, as)
	if err == nil {
		s.others[as] = other
	}
	return other, err
}

// Call sends one operation and collects its responses.
func (s *Session) Call(ctx context.Context, op script.Op) Outcome {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	s, err := s.sessionFor(op.As)
	if err != nil {
		return failure(nil, err)
	}
	ctx = s.Tokens.withToken(ctx, op.As.Token)
	if op.Via == script.Client {
		if op.Kind == script.RangeStream {
			return s.streamByClient(ctx, op)
		}
		if outcome, ok := s.leaseByClient(ctx, op); ok {
			return outcome
		}
		if converted, ok := clientOp(op.Request); ok {
			return s.callByClient(ctx, converted)
		}
	}
	return s.callByStub(ctx, op)
}

func (s *Session) callByStub(ctx context.Context, op script.Op) Outcome {
	if outcome, ok := s.leaseByStub(ctx, op); ok {
		return outcome
	}
	switch request := op.Request.(type) {
	case *pb.RangeRequest:
		if op.Kind == script.RangeStream {
			return s.streamByStub(ctx, request)
		}
		return one(s.kv.Range(ctx, request))
	case *pb.PutRequest:
		return one(s.kv.Put(ctx, request))
	case *pb.DeleteRangeRequest:
		return one(s.kv.DeleteRange(ctx, request))
	case *pb.TxnRequest:
		return one(s.kv.Txn(ctx, request))
	case *pb.MemberListRequest:
		return one(s.cluster.MemberList(ctx, request))
	case *pb.StatusRequest:
		return one(s.maintenance.Status(ctx, request))
	case *pb.HashKVRequest:
		return one(s.maintenance.HashKV(ctx, request))
	case *pb.CompactionRequest:
		return one(s.kv.Compact(ctx, request))
	case *pb.AlarmRequest:
		return one(s.maintenance.Alarm(ctx, request))
	case *healthpb.HealthCheckRequest:
		return one(s.health.Check(ctx, request))
	case *pb.WatchRequest:
		return s.watch(ctx, op, request)
	}
	return s.callMethod(ctx, op)
}

func (s *Session) streamByStub(ctx context.Context, request *pb.RangeRequest) Outcome {
	stream, err := s.kv.RangeStream(ctx, request)
	if err != nil {
		return failure(nil, err)
	}
	var chunks []proto.Message
	for {
		chunk, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return Outcome{Responses: chunks}
		}
		if err != nil {
			return failure(chunks, err)
		}
		chunks = append(chunks, chunk)
	}
}

func one[M proto.Message](response M, err error) Outcome {
	if err != nil {
		return failure(nil, err)
	}
	return Outcome{Responses: []proto.Message{response}}
}

// failure extracts the code and text from a gRPC status, or from the type in which the official client wraps etcd's
// errors.
func failure(responses []proto.Message, err error) Outcome {
	if etcdErr, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return Outcome{Responses: responses, Code: etcdErr.Code(), Text: etcdErr.Error()}
	}
	st := status.Convert(err)
	return Outcome{Responses: responses, Code: st.Code(), Text: st.Message()}
}
