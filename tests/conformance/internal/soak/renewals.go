package soak

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
)

// renewalStream counts a keep-alive stream's messages. A lease can be lost in its backlog while the cluster is available.
type renewalStream struct {
	grpc.ClientStream
	address        string
	opened         time.Time
	sent, answered atomic.Int64
}

// traceRenewals is a stream interceptor that records the client's latest keep-alive stream.
func (c *client) traceRenewals(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, options...)
	// Only KeepAliveOnce has a deadline, and it opens a stream of its own.
	if _, isSingle := ctx.Deadline(); err != nil || isSingle || method != pb.Lease_LeaseKeepAlive_FullMethodName {
		return stream, err
	}
	traced := &renewalStream{ClientStream: stream, opened: time.Now()}
	if server, ok := peer.FromContext(stream.Context()); ok {
		traced.address = server.Addr.String()
	}
	c.renewals.Store(traced)
	return traced, nil
}

func (s *renewalStream) SendMsg(message any) error {
	s.sent.Add(1)
	return s.ClientStream.SendMsg(message)
}

func (s *renewalStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil {
		s.answered.Add(1)
	}
	return err
}

func (r *run) describeRenewals(s *renewalStream) string {
	if s == nil {
		return "it has no stream"
	}
	name := s.address
	for _, member := range r.members {
		if member.clientURL() == "https://"+s.address {
			name = member.name
		}
	}
	age := time.Since(s.opened).Round(time.Second)
	return fmt.Sprintf("%s has answered %d of %d renewals in %v", name, s.answered.Load(), s.sent.Load(), age)
}

// wasThrottledByEtcd reports whether a delay has limited the stream during a lease's TTL. etcd forwards one renewal per
// round trip, whichever member leads.
func (r *run) wasThrottledByEtcd(s *renewalStream) bool {
	return r.isMixed() && s != nil && r.members[1].clientURL() == "https://"+s.address && !r.latency.hasLasted(heldTTL)
}

// logBacklog shows whether a stream is stalled or only slow, before it loses leases.
func (r *run) logBacklog(c *client) {
	r.repeat(3*time.Second, time.Second, func(context.Context) {
		if s := c.renewals.Load(); s != nil && s.sent.Load()-s.answered.Load() > int64(r.Leases) {
			r.log("%s has a backlog: %s, with leader %v", c.name, r.describeRenewals(s), r.leader())
		}
	})
}
