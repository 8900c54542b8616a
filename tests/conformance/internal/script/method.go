package script

import (
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// Method returns the gRPC method for a kind such as "Auth/UserAdd", or nil.
func (k Kind) Method() protoreflect.MethodDescriptor {
	service, method, _ := strings.Cut(string(k), "/")
	if found := pb.File_rpc_proto.Services().ByName(protoreflect.Name(service)); found != nil {
		return found.Methods().ByName(protoreflect.Name(method))
	}
	return nil
}

// Call returns the kind for a gRPC method.
func Call(method protoreflect.MethodDescriptor) Kind {
	return Kind(string(method.Parent().Name()) + "/" + string(method.Name()))
}

// NewMessage returns an empty message of the given type.
func NewMessage(descriptor protoreflect.MessageDescriptor) (proto.Message, error) {
	found, err := protoregistry.GlobalTypes.FindMessageByName(descriptor.FullName())
	if err != nil {
		return nil, err
	}
	return found.New().Interface(), nil
}
