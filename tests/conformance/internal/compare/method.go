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

// callMethod calls what an operation's kind names, like "Auth/UserAdd".
func (s *Session) callMethod(ctx context.Context, op script.Op) Outcome {
	method := op.Kind.Method()
	if method == nil || method.IsStreamingClient() {
		panic(fmt.Sprintf("an operation that is no call: %v", op))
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
	if given, ok := response.(*pb.AuthenticateResponse); ok {
		s.Tokens.given(op.Request.(*pb.AuthenticateRequest).Name, given.Token)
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
		response, unknown := script.NewMessage(method.Output())
		if unknown != nil {
			return failure(all, unknown)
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
