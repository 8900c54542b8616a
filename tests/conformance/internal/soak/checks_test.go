package soak

import (
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"detcd.io/conformance/internal/soak/history"
)

// expect runs checks on three members without processes. An empty violation means that they must pass.
func expect(t *testing.T, violation string, checks func(*run)) {
	t.Helper()
	r := &run{timeline: io.Discard, counts: map[string]int{}, proxy: &server{name: "proxy"}}
	r.ctx, r.cancel = context.WithCancelCause(t.Context())
	r.history = history.New(r.check)
	for _, name := range []string{"m0", "m1", "m2"} {
		r.members = append(r.members, &server{name: name, isCurrent: true})
	}
	checks(r)
	err := context.Cause(r.ctx)
	r.cancel(nil)
	r.tasks.Wait()
	if (err == nil) != (violation == "") || err != nil && !strings.HasPrefix(err.Error(), violation) {
		t.Errorf("got the violation %v, want %q", err, violation)
	}
}

// scripted returns a client whose unary calls succeed with what respond fills in.
func scripted(t *testing.T, respond func(response any)) *client {
	intercept := func(_ context.Context, _ string, _, response any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption) error {
		respond(response)
		return nil
	}
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"unix://" + t.TempDir() + "/unused"}, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(intercept)},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return &client{Client: c}
}

// broken fails every put, and loses each lease after one renewal.
type broken struct {
	clientv3.KV
	clientv3.Lease
}

func (broken) Put(context.Context, string, string, ...clientv3.OpOption) (*clientv3.PutResponse, error) {
	return nil, errors.New("unavailable")
}

func (broken) Grant(context.Context, int64) (*clientv3.LeaseGrantResponse, error) {
	return &clientv3.LeaseGrantResponse{ID: 1}, nil
}

func (broken) KeepAlive(context.Context, clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	responses := make(chan *clientv3.LeaseKeepAliveResponse, 1)
	responses <- &clientv3.LeaseKeepAliveResponse{}
	close(responses)
	return responses, nil
}

var brokenClient = &client{Client: &clientv3.Client{KV: broken{}, Lease: broken{}}}

func impair(servers []*server) {
	for _, s := range servers {
		s.health.impair()
	}
}

func TestOutageIsAViolationOnlyWithAHealthyQuorum(t *testing.T) {
	for impaired, violation := range []string{"availability", "availability", ""} {
		synctest.Test(t, func(t *testing.T) {
			expect(t, violation, func(r *run) {
				for _, s := range r.servers() {
					s.root = brokenClient
				}
				impair(r.members[:impaired])
				r.startProbes()
				sleep(r.ctx, outageLimit+time.Second)
			})
		})
	}
}

func TestLostLeaseIsAViolationOnlyWithAHealthyQuorum(t *testing.T) {
	for impaired, violation := range []string{"lease", "lease", ""} {
		expect(t, violation, func(r *run) {
			impair(r.members[:impaired])
			r.hold(r.ctx, brokenClient)
		})
	}
}

func TestLostLeaseIsExcusedOnlyBehindEtcdAfterADelay(t *testing.T) {
	for _, test := range []struct {
		previous, violation string
		member              int
		isDelayed           bool
	}{{"old", "", 1, true}, {"old", "lease", 1, false}, {"old", "lease", 0, true}, {"", "lease", 1, true}} {
		expect(t, test.violation, func(r *run) {
			r.Previous = test.previous
			r.members[1].host = 2
			if test.isDelayed {
				r.latency.impair()()
			}
			c := &client{Client: brokenClient.Client}
			c.renewals.Store(&renewalStream{address: strings.TrimPrefix(r.members[test.member].clientURL(), "https://")})
			r.hold(r.ctx, c)
		})
	}
}

func TestWriteOfASecondLockHolderIsAViolation(t *testing.T) {
	for written, violation := range map[int64]string{7: "", 8: "lock"} {
		c := scripted(t, func(response any) {
			switch response := response.(type) {
			case *pb.RangeResponse:
				response.Header = &pb.ResponseHeader{Revision: 7}
			case *pb.TxnResponse:
				put := &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{PrevKv: &mvccpb.KeyValue{ModRevision: written}}}
				response.Succeeded, response.Responses = true, []*pb.ResponseOp{{Response: put}}
			}
		})
		expect(t, violation, func(r *run) { r.incrementUnderLock(r.ctx, c) })
	}
}

func TestUnequalHashesAreAViolation(t *testing.T) {
	for hashes, violation := range map[[3]uint32]string{{1, 1, 1}: "", {2, 1, 1}: "hashes", {1, 1, 2}: "hashes"} {
		expect(t, violation, func(r *run) {
			for index, member := range r.members {
				member.root = scripted(t, func(response any) {
					if response, ok := response.(*pb.HashKVResponse); ok {
						response.Hash = hashes[index]
					}
				})
			}
			r.check(r.compareHashes(r.ctx))
		})
	}
}

func TestLeakedDescriptorsAreAViolation(t *testing.T) {
	for leaked, violation := range map[int]string{slack.descriptors / 2: "", slack.descriptors * 2: "growth of m0"} {
		synctest.Test(t, func(t *testing.T) {
			expect(t, violation, func(r *run) {
				r.members = r.members[:1]
				member := r.members[0]
				member.pid.Store(int64(os.Getpid()))
				member.volume.Dir = t.TempDir()
				r.checkGrowth()
				// Other processes share this file system.
				member.baseline.diskMiB += 1 << 20
				for range leaked {
					file, err := os.Open(os.DevNull)
					r.check(err)
					defer file.Close()
				}
				r.checkGrowth()
			})
		})
	}
}
