package api

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
)

// methods holds all of etcd's gRPC methods, keyed by names such as "KV/Put".
var methods = func() map[string]protoreflect.MethodDescriptor {
	all := map[string]protoreflect.MethodDescriptor{}
	for _, file := range []protoreflect.FileDescriptor{pb.File_rpc_proto, v3lockpb.File_v3lock_proto, v3electionpb.File_v3election_proto} {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				method := service.Methods().Get(j)
				all[fmt.Sprintf("%s/%s", service.Name(), method.Name())] = method
			}
		}
	}
	return all
}()

// routes returns the gateway paths of a method.
func routes(method protoreflect.MethodDescriptor) []string {
	rule, _ := proto.GetExtension(method.Options(), annotations.E_Http).(*annotations.HttpRule)
	if rule == nil {
		return nil
	}
	all := []string{rule.GetPost()}
	for _, other := range rule.AdditionalBindings {
		all = append(all, other.GetPost())
	}
	return all
}

// result is a response decoded from JSON, or an error.
type result struct {
	wireError
	message map[string]any
}

func failure(err error) result {
	st := status.Convert(err)
	return result{wireError: wireError{st.Code(), st.Message()}}
}

// field returns the string at the given path, or "".
func (a result) field(names ...string) string {
	var value any = a.message
	for _, name := range names {
		object, _ := value.(map[string]any)
		value = object[name]
	}
	text, _ := value.(string)
	return text
}

// callGRPC sends each line of requests as a message and returns the last response. It bypasses the official client,
// which would retry.
func callGRPC(ctx context.Context, address, name, requests string) result {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	connection, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		return failure(err)
	}
	defer connection.Close()
	method := methods[name]
	kind := &grpc.StreamDesc{ClientStreams: method.IsStreamingClient(), ServerStreams: method.IsStreamingServer()}
	stream, err := connection.NewStream(ctx, kind, fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name()))
	if err != nil {
		return failure(err)
	}
	request, response := dynamicpb.NewMessage(method.Input()), dynamicpb.NewMessage(method.Output())
	for line := range strings.Lines(requests) {
		if err := protojson.Unmarshal([]byte(line), request); err != nil {
			return failure(err)
		}
		_ = stream.SendMsg(request) // RecvMsg reports the cause of a failure
		if err := stream.RecvMsg(response); err != nil {
			if ctx.Err() != nil { // the client's deadline must not be mistaken for ContextDeadline
				err = fmt.Errorf("no response: %w", ctx.Err())
			}
			return failure(err)
		}
	}
	var res result
	text, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(response)
	if err == nil {
		err = json.Unmarshal(text, &res.message)
	}
	if err != nil {
		return failure(err)
	}
	res.text = res.field("cancel_reason")
	return res
}

// callGateway returns the first response message from a gateway route.
func callGateway(ctx context.Context, url, body string) result {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return failure(err)
	}
	sent, _ := metadata.FromOutgoingContext(ctx)
	request.Header["Authorization"] = sent.Get("token")
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return failure(err)
	}
	defer response.Body.Close()
	var res result
	if err := json.NewDecoder(response.Body).Decode(&res.message); err != nil {
		return failure(err)
	}
	if response.StatusCode != http.StatusOK || res.message["error"] != nil {
		return failure(fmt.Errorf("%s %v", response.Status, res.message))
	}
	return res
}

// statusWithHeader calls Status over raw HTTP/2, with a header that the gRPC library would refuse to send.
func statusWithHeader(ctx context.Context, url, name, value string) result {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	const emptyMessage = "\x00\x00\x00\x00\x00"
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url+"/etcdserverpb.Maintenance/Status", strings.NewReader(emptyMessage))
	if err != nil {
		return failure(err)
	}
	request.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}, name: {value}}
	transport := &http.Transport{Protocols: &http.Protocols{}}
	transport.Protocols.SetUnencryptedHTTP2(true)
	defer transport.CloseIdleConnections()
	response, err := transport.RoundTrip(request)
	if err != nil {
		return failure(err)
	}
	defer response.Body.Close()
	_, _ = io.Copy(io.Discard, response.Body) // trailers come last
	get := func(name string) string { return response.Header.Get(name) + response.Trailer.Get(name) }
	var code codes.Code
	if err := code.UnmarshalJSON([]byte(get("Grpc-Status"))); err != nil {
		return failure(err)
	}
	return result{wireError: wireError{code, strings.ReplaceAll(get("Grpc-Message"), "%20", " ")}}
}
