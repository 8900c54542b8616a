package locks

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/protobuf/proto"
)

func (t *recorder) lockRequest(name string, lease int64) requestFunc {
	return func(ctx context.Context) (proto.Message, error) {
		return t.lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: lease})
	}
}

func (t *recorder) unlockRequest(key string) requestFunc {
	return func(ctx context.Context) (proto.Message, error) {
		return t.lock.Unlock(ctx, &v3lockpb.UnlockRequest{Key: []byte(key)})
	}
}

func (t *recorder) campaignRequest(name string, lease int64, value string) requestFunc {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(name), Lease: lease, Value: []byte(value)})
	}
}

func (t *recorder) proclaimRequest(leader *v3electionpb.LeaderKey, value string) requestFunc {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: leader, Value: []byte(value)})
	}
}

func (t *recorder) resignRequest(leader *v3electionpb.LeaderKey) requestFunc {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Resign(ctx, &v3electionpb.ResignRequest{Leader: leader})
	}
}

func (t *recorder) leader(name string) requestFunc {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Leader(ctx, &v3electionpb.LeaderRequest{Name: []byte(name)})
	}
}

func (t *recorder) revokeRequest(lease int64) requestFunc {
	return func(ctx context.Context) (proto.Message, error) {
		return pb.NewLeaseClient(t.client.ActiveConnection()).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
	}
}

// holders passes a lock along a queue of waiters, some of which cancel, time out or lose their lease.
func holders(t *recorder) {
	t.grant(0xa, 0xb, 0xc, 0xd, 0xe, 0xf)
	t.send("first", t.lockRequest("job", 0xa))
	// detcd writes a key that has only its first version before it grants it again (lock-retry).
	t.send("rewrite the key", func(ctx context.Context) (proto.Message, error) {
		return pb.NewKVClient(t.client.ActiveConnection()).Put(ctx, &pb.PutRequest{Key: []byte("job/a"), Lease: 0xa})
	})
	t.send("holder locks again", t.lockRequest("job", 0xa))
	t.send("another lock", t.lockRequest("job/of/another", 0xa))
	t.send("unlock the other lock", t.unlockRequest("job/of/another/a"))
	second := t.begin("second", t.lockRequest("job", 0xb))
	t.awaitKeys("job/", 2)
	canceled := t.begin("canceled", t.lockRequest("job", 0xc))
	t.awaitKeys("job/", 3)
	expires := t.begin("expires", t.lockRequest("job", 0xd))
	t.awaitKeys("job/", 4)
	late := t.begin("times out", func(ctx context.Context) (proto.Message, error) {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		return t.lockRequest("job", 0xe)(ctx)
	})
	t.awaitKeys("job/", 5)
	last := t.begin("last", t.lockRequest("job", 0xf))
	t.awaitKeys("job/", 6)
	canceled.cancel()
	t.await(canceled)
	t.awaitKeys("job/", 5)
	t.await(late)
	t.awaitKeys("job/", 4)
	t.send("revoke", t.revokeRequest(0xd))
	t.recordPending(second)
	t.recordPending(last)
	t.send("unlock", t.unlockRequest("job/a"))
	t.await(second)
	t.recordPending(last)
	t.send("revoke the holder's lease", t.revokeRequest(0xb))
	t.await(expires)
	t.await(last)
	t.awaitKeys("job/", 1)
}

// edgeCases sends invalid and unusual requests.
func edgeCases(t *recorder) {
	t.send("no such lease", t.lockRequest("job", 0x77))
	t.send("no such candidate", t.campaignRequest("job", 0x77, "v"))
	t.send("no key", t.unlockRequest(""))
	t.send("unknown key", t.unlockRequest("nothing"))
	t.grant(-42, 1<<62+1)
	t.send("negative lease", t.lockRequest("job", -42))
	t.send("any key", t.unlockRequest("job/-2a"))
	t.send("large lease", t.lockRequest("job", 1<<62+1))
	t.send("no name", t.lockRequest("", -42))
	t.send("binary name", t.lockRequest("\x00\xff", -42))
	t.send("long name", t.lockRequest(strings.Repeat("n", 2_000_000), -42))
	t.send("long value", t.campaignRequest("long", -42, strings.Repeat("n", 1_600_000)))
	t.awaitKeys("", 4)
	t.send("Proclaim without a key", t.proclaimRequest(nil, "v"))
	t.send("Resign without a key", t.resignRequest(nil))
	t.send("Proclaim with an empty key", t.proclaimRequest(&v3electionpb.LeaderKey{Lease: -42}, "v"))
	t.send("Resign with an empty key", t.resignRequest(&v3electionpb.LeaderKey{Lease: -42}))
	t.send("Proclaim with a missing key", t.proclaimRequest(&v3electionpb.LeaderKey{Key: []byte("made"), Lease: -42}, "v"))
	t.awaitKeys("made", 1)
	t.send("Proclaim with an unknown lease", t.proclaimRequest(&v3electionpb.LeaderKey{Key: []byte("other"), Lease: 0x77}, "v"))
	t.withAssignedLease("lock", func() string {
		response, err := t.lock.Lock(t.ctx, &v3lockpb.LockRequest{Name: []byte("chosen")})
		t.record("server-assigned lease", response, err)
		return strings.TrimPrefix(string(response.GetKey()), "chosen/")
	})
}

// withAssignedLease runs a request for which the server assigns a lease, and replaces that ID with a placeholder in the
// transcript.
func (t *recorder) withAssignedLease(label string, send func() string) {
	before := len(t.lines)
	hex := send()
	var id int64
	if _, err := fmt.Sscanf(hex, "%x", &id); err != nil {
		t.write(label, "no lease: "+err.Error())
		return
	}
	t.assignedIDs = append(t.assignedIDs, hex, fmt.Sprint(id))
	lines := t.lines[before:]
	t.lines = t.lines[:before]
	for _, line := range lines {
		label, result, _ := strings.Cut(line, ": ")
		t.write(label, result)
	}
	ttl, err := t.client.TimeToLive(t.ctx, clientv3.LeaseID(id), clientv3.WithAttachedKeys())
	if err != nil {
		t.record(label, nil, err)
		return
	}
	t.write(label, fmt.Sprintf("%d s, more than 50 left: %v, keys %q", ttl.GrantedTTL, ttl.TTL > 50, ttl.Keys))
}

// leaders tests a succession of leaders and their proclamations.
func leaders(t *recorder) {
	t.send("no leader", t.leader("team"))
	t.grant(1, 2, 3)
	t.send("first", t.campaignRequest("team", 1, "one"))
	first := &v3electionpb.LeaderKey{Name: []byte("team"), Key: []byte("team/1"), Rev: 2, Lease: 1}
	t.send("leader", t.leader("team"))
	t.send("the leader with another value", t.campaignRequest("team", 1, "uno"))
	t.send("leader campaigns again", t.campaignRequest("team", 1, "uno"))
	t.send("leader", t.leader("team"))
	t.send("proclaim", t.proclaimRequest(first, "due"))
	t.send("leader", t.leader("team"))
	second := t.begin("second", t.campaignRequest("team", 2, "two"))
	t.awaitKeys("team/", 2)
	third := t.begin("third", t.campaignRequest("team", 3, "three"))
	t.awaitKeys("team/", 3)
	t.send("a candidate proclaims", t.proclaimRequest(&v3electionpb.LeaderKey{Key: []byte("team/2"), Rev: 5, Lease: 2}, "zwei"))
	t.send("proclaims with another revision", t.proclaimRequest(&v3electionpb.LeaderKey{Key: []byte("team/2"), Rev: 4, Lease: 2}, "zwei"))
	t.send("resigns with another revision", t.resignRequest(&v3electionpb.LeaderKey{Key: []byte("team/1"), Rev: 4, Lease: 1}))
	t.recordPending(second)
	t.send("resign", t.resignRequest(first))
	t.await(second)
	t.recordPending(third)
	t.send("leader", t.leader("team"))
	t.send("former leader proclaims", t.proclaimRequest(first, "uno"))
	t.send("former leader resigns again", t.resignRequest(first))
	third.cancel()
	t.await(third)
	t.awaitKeys("team/", 1)
	t.send("revoke the second leader's lease", t.revokeRequest(2))
	t.send("no leader", t.leader("team"))
}

// observers see every leader and every value.
func observers(t *recorder) {
	stream, err := t.election.Observe(t.ctx, &v3electionpb.LeaderRequest{Name: []byte("team")})
	if err != nil {
		t.record("observe", nil, err)
		return
	}
	seen := func(label string) {
		t.await(t.begin(label, func(context.Context) (proto.Message, error) { return stream.Recv() }))
	}
	t.grant(1, 2)
	// The server must start observing before the first campaign.
	time.Sleep(time.Second)
	t.send("first", t.campaignRequest("team", 1, "one"))
	seen("first leader")
	leader := &v3electionpb.LeaderKey{Key: []byte("team/1"), Rev: 2, Lease: 1}
	for _, value := range []string{"uno", "", "due"} {
		t.send("proclaim", t.proclaimRequest(leader, value))
		seen("proclaimed")
	}
	second := t.begin("second", t.campaignRequest("team", 2, "two"))
	t.awaitKeys("team/", 2)
	t.send("resign", t.resignRequest(leader))
	t.await(second)
	seen("second leader")
	late, err := t.election.Observe(t.ctx, &v3electionpb.LeaderRequest{Name: []byte("team")})
	if err != nil {
		t.record("observe", nil, err)
		return
	}
	t.await(t.begin("late observer", func(context.Context) (proto.Message, error) { return late.Recv() }))
}
