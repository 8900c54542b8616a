package compare

import (
	"context"
	"errors"
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"detcd.io/conformance/internal/script"
)

// callMethod calls the gRPC method named by the operation's kind, such as "Auth/UserAdd".
func (s *Session) callMethod(ctx context.Context, op script.Op) Outcome {
	method := op.Kind.Method()
	if method == nil || method.IsStreamingClient() {
		panic(fmt.Sprintf("operation is not a unary or server-streaming call: %v", op))
	}
	path := fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())
	if method.IsStreamingServer() {
		return s.streamMethod(ctx, path, method, op.Request)
	}
	response, err := script.NewMessage(method.Output())
	if err != nil {
		return failure(nil, err)
	}
	if err := s.conn.Invoke(ctx, path, op.Request, response); err != nil {
		return failure(nil, err)
	}
	if authenticated, ok := response.(*pb.AuthenticateResponse); ok {
		s.Tokens.record(op.Request.(*pb.AuthenticateRequest).Name, authenticated.Token)
	}
	return Outcome{Responses: []proto.Message{response}}
}

// streamMethod reads a stream to its end.
func (s *Session) streamMethod(ctx context.Context, path string, method protoreflect.MethodDescriptor, request proto.Message) Outcome {
	stream, err := s.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, path)
	if err == nil {
		err = stream.SendMsg(request)
	}
	if err == nil {
		err = stream.CloseSend()
	}
	var all []proto.Message
	for err == nil {
		response, newErr := script.NewMessage(method.Output())
		if newErr != nil {
			return failure(all, newErr)
		}
		if err = stream.RecvMsg(response); err == nil {
			all = append(all, response)
		}
	}
	if errors.Is(err, io.EOF) {
		return Outcome{Responses: all}
	}
	return failure(all, err)
}
