package soak

import (
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"detcd.io/conformance/internal/machine"
)

// answersOnce is a stream to host 2 that ends after one response.
type answersOnce struct {
	grpc.ClientStream
	end error
}

func (*answersOnce) Context() context.Context {
	return peer.NewContext(context.Background(), &peer.Peer{Addr: &net.TCPAddr{IP: machine.Address(2), Port: 2379}})
}

func (*answersOnce) SendMsg(any) error { return nil }

func (s *answersOnce) RecvMsg(any) (err error) {
	err, s.end = s.end, io.EOF
	return err
}

func TestBacklogNamesTheMemberOfTheLongLivedStream(t *testing.T) {
	c, r := &client{}, &run{members: []*server{{name: "m0", host: 1}, {name: "m1", host: 2}}}
	open := func(context.Context, *grpc.StreamDesc, *grpc.ClientConn, string, ...grpc.CallOption) (grpc.ClientStream, error) {
		return &answersOnce{}, nil
	}
	stream, _ := c.traceRenewals(t.Context(), nil, nil, pb.Lease_LeaseKeepAlive_FullMethodName, open)
	for range 3 {
		_, _ = stream.SendMsg(nil), stream.RecvMsg(nil)
	}
	once, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	_, _ = c.traceRenewals(once, nil, nil, pb.Lease_LeaseKeepAlive_FullMethodName, open)
	_, _ = c.traceRenewals(t.Context(), nil, nil, pb.Watch_Watch_FullMethodName, open)
	if got := r.describeRenewals(c.renewals.Load()); !strings.HasPrefix(got, "m1 has answered 1 of 3 renewals") {
		t.Error(got)
	}
}
