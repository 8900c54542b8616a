package driver

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

// stubs drives the generated gRPC code on one endpoint. It retries no request, and reopens no stream.
type stubs struct {
	connection *grpc.ClientConn
	token      string
}

func connectStubs(config settings) (library, error) {
	transport := insecure.NewCredentials()
	if config.tls != nil {
		transport = credentials.NewTLS(config.tls)
	}
	_, address, _ := strings.Cut(config.endpoints[0], "://")
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(transport), grpc.WithNoProxy(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, err
	}
	s := stubs{connection: connection}
	if config.password != "" {
		login := &pb.AuthenticateRequest{Name: "root", Password: config.password}
		response, err := pb.NewAuthClient(connection).Authenticate(context.Background(), login)
		if err != nil {
			return nil, err
		}
		s.token = response.Token
	}
	return s.execute, errorOf(s.execute(context.Background(), command{operation: "get", key: "connected"}))
}

func (s stubs) execute(ctx context.Context, c command) (int64, error) {
	if s.token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", s.token)
	}
	kv := pb.NewKVClient(s.connection)
	switch c.operation {
	case "get":
		response, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(c.key)})
		if len(response.GetKvs()) == 0 {
			return 0, err
		}
		return response.Kvs[0].Version, nil
	case "put":
		return 0, errorOf(kv.Put(ctx, &pb.PutRequest{Key: []byte(c.key), Value: values()[:c.number]}))
	case "list":
		response, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(c.key), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(c.key))})
		return int64(len(response.GetKvs())), err
	case "watch":
		return 0, s.watch(ctx, c)
	case "lease":
		return 0, s.holdLease(ctx, c)
	case "lock":
		return 0, errorOf(v3lockpb.NewLockClient(s.connection).Lock(ctx, &v3lockpb.LockRequest{Name: []byte(c.key)}))
	}
	return 0, unsupported(c)
}

func (s stubs) watch(ctx context.Context, c command) error {
	stream, err := pb.NewWatchClient(s.connection).Watch(ctx)
	if err != nil {
		return err
	}
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(c.key)}}
	// Recv reports the cause of a failed Send.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: create})
	for {
		response, err := stream.Recv()
		switch {
		case err != nil:
			return err
		case response.Canceled:
			return fmt.Errorf("the watch was canceled: %s", response.CancelReason)
		case response.Created:
			c.notify(0)
		}
		for _, event := range response.Events {
			c.notify(event.Kv.Version)
		}
	}
}

func (s stubs) holdLease(ctx context.Context, c command) error {
	leases := pb.NewLeaseClient(s.connection)
	lease, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: c.number})
	if err != nil {
		return err
	}
	if _, err := pb.NewKVClient(s.connection).Put(ctx, &pb.PutRequest{Key: []byte(c.key), Lease: lease.ID}); err != nil {
		return err
	}
	stream, err := leases.LeaseKeepAlive(ctx)
	if err != nil {
		return err
	}
	c.notify(0)
	for {
		_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID})
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if response.TTL <= 0 {
			return errors.New("the lease has expired")
		}
		time.Sleep(time.Duration(c.number) * time.Second / 3)
	}
}
