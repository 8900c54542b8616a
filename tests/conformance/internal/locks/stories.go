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

func (t *teller) locking(name string, lease int64) asking {
	return func(ctx context.Context) (proto.Message, error) {
		return t.lock.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: lease})
	}
}

func (t *teller) unlocking(key string) asking {
	return func(ctx context.Context) (proto.Message, error) {
		return t.lock.Unlock(ctx, &v3lockpb.UnlockRequest{Key: []byte(key)})
	}
}

func (t *teller) campaigning(name string, lease int64, value string) asking {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(name), Lease: lease, Value: []byte(value)})
	}
}

func (t *teller) proclaiming(leader *v3electionpb.LeaderKey, value string) asking {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: leader, Value: []byte(value)})
	}
}

func (t *teller) resigning(leader *v3electionpb.LeaderKey) asking {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Resign(ctx, &v3electionpb.ResignRequest{Leader: leader})
	}
}

func (t *teller) leader(name string) asking {
	return func(ctx context.Context) (proto.Message, error) {
		return t.election.Leader(ctx, &v3electionpb.LeaderRequest{Name: []byte(name)})
	}
}

func (t *teller) revoking(lease int64) asking {
	return func(ctx context.Context) (proto.Message, error) {
		return pb.NewLeaseClient(t.client.ActiveConnection()).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
	}
}

// holders take turns; some of those who wait give up, run out of time or lose their lease.
func holders(t *teller) {
	t.grant(0xa, 0xb, 0xc, 0xd, 0xe, 0xf)
	t.ask("first", t.locking("job", 0xa))
	t.ask("the holder once more", t.locking("job", 0xa))
	t.ask("another lock", t.locking("job/of/another", 0xa))
	t.ask("the other's end", t.unlocking("job/of/another/a"))
	second := t.begin("second", t.locking("job", 0xb))
	t.keys("job/", 2)
	givesUp := t.begin("gives up", t.locking("job", 0xc))
	t.keys("job/", 3)
	expires := t.begin("expires", t.locking("job", 0xd))
	t.keys("job/", 4)
	late := t.begin("has no time", func(ctx context.Context) (proto.Message, error) {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		return t.locking("job", 0xe)(ctx)
	})
	t.keys("job/", 5)
	last := t.begin("last", t.locking("job", 0xf))
	t.keys("job/", 6)
	givesUp.giveUp()
	t.ends(givesUp)
	t.keys("job/", 5)
	t.ends(late)
	t.keys("job/", 4)
	t.ask("revoke", t.revoking(0xd))
	t.waits(second)
	t.waits(last)
	t.ask("unlock", t.unlocking("job/a"))
	t.ends(second)
	t.waits(last)
	t.ask("the holder's lease ends", t.revoking(0xb))
	t.ends(expires)
	t.ends(last)
	t.keys("job/", 1)
}

// oddRequests are wrong, or unusual.
func oddRequests(t *teller) {
	t.ask("no such lease", t.locking("job", 0x77))
	t.ask("no such candidate", t.campaigning("job", 0x77, "v"))
	t.ask("no key", t.unlocking(""))
	t.ask("unknown key", t.unlocking("nothing"))
	t.grant(-42, 1<<62+1)
	t.ask("lease below zero", t.locking("job", -42))
	t.ask("any key", t.unlocking("job/-2a"))
	t.ask("large lease", t.locking("job", 1<<62+1))
	t.ask("no name", t.locking("", -42))
	t.ask("binary name", t.locking("\x00\xff", -42))
	t.ask("long name", t.locking(strings.Repeat("n", 2_000_000), -42))
	t.ask("long value", t.campaigning("long", -42, strings.Repeat("n", 1_600_000)))
	t.keys("", 4)
	t.ask("Proclaim without a key", t.proclaiming(nil, "v"))
	t.ask("Resign without a key", t.resigning(nil))
	t.ask("Proclaim with an empty key", t.proclaiming(&v3electionpb.LeaderKey{Lease: -42}, "v"))
	t.ask("Resign with an empty key", t.resigning(&v3electionpb.LeaderKey{Lease: -42}))
	t.ask("Proclaim with a key that is not there", t.proclaiming(&v3electionpb.LeaderKey{Key: []byte("made"), Lease: -42}, "v"))
	t.keys("made", 1)
	t.ask("Proclaim with an unknown lease", t.proclaiming(&v3electionpb.LeaderKey{Key: []byte("other"), Lease: 0x77}, "v"))
	t.chooses("lock", func() string {
		answer, err := t.lock.Lock(t.ctx, &v3lockpb.LockRequest{Name: []byte("chosen")})
		t.note("a lease of the server's", answer, err)
		return strings.TrimPrefix(string(answer.GetKey()), "chosen/")
	})
}

// chooses has the server choose a lease, which is then known by a number.
func (t *teller) chooses(what string, ask func() string) {
	before := len(t.lines)
	hex := ask()
	var id int64
	if _, err := fmt.Sscanf(hex, "%x", &id); err != nil {
		t.write(what, "no lease: "+err.Error())
		return
	}
	t.chosen = append(t.chosen, hex, fmt.Sprint(id))
	lines := t.lines[before:]
	t.lines = t.lines[:before]
	for _, line := range lines {
		what, said, _ := strings.Cut(line, ": ")
		t.write(what, said)
	}
	left, err := t.client.TimeToLive(t.ctx, clientv3.LeaseID(id), clientv3.WithAttachedKeys())
	if err != nil {
		t.note(what, nil, err)
		return
	}
	t.write(what, fmt.Sprintf("%d s, more than 50 left: %v, keys %q", left.GrantedTTL, left.TTL > 50, left.Keys))
}

// leaders follow each other, and proclaim things.
func leaders(t *teller) {
	t.ask("nobody leads", t.leader("team"))
	t.grant(1, 2, 3)
	t.ask("first", t.campaigning("team", 1, "one"))
	first := &v3electionpb.LeaderKey{Name: []byte("team"), Key: []byte("team/1"), Rev: 2, Lease: 1}
	t.ask("leader", t.leader("team"))
	t.ask("the leader once more", t.campaigning("team", 1, "one"))
	t.ask("the leader with another value", t.campaigning("team", 1, "uno"))
	t.ask("leader", t.leader("team"))
	t.ask("proclaim", t.proclaiming(first, "due"))
	t.ask("leader", t.leader("team"))
	second := t.begin("second", t.campaigning("team", 2, "two"))
	t.keys("team/", 2)
	third := t.begin("third", t.campaigning("team", 3, "three"))
	t.keys("team/", 3)
	t.ask("a candidate proclaims", t.proclaiming(&v3electionpb.LeaderKey{Key: []byte("team/2"), Rev: 5, Lease: 2}, "zwei"))
	t.ask("of another revision", t.proclaiming(&v3electionpb.LeaderKey{Key: []byte("team/2"), Rev: 4, Lease: 2}, "zwei"))
	t.ask("resigns with another revision", t.resigning(&v3electionpb.LeaderKey{Key: []byte("team/1"), Rev: 4, Lease: 1}))
	t.waits(second)
	t.ask("resign", t.resigning(first))
	t.ends(second)
	t.waits(third)
	t.ask("leader", t.leader("team"))
	t.ask("the first one proclaims", t.proclaiming(first, "uno"))
	t.ask("the first one resigns again", t.resigning(first))
	third.giveUp()
	t.ends(third)
	t.keys("team/", 1)
	t.ask("the second one's lease ends", t.revoking(2))
	t.ask("nobody leads", t.leader("team"))
}

// observers see every leader and every value.
func observers(t *teller) {
	stream, err := t.election.Observe(t.ctx, &v3electionpb.LeaderRequest{Name: []byte("team")})
	if err != nil {
		t.note("observe", nil, err)
		return
	}
	seen := func(what string) {
		t.ends(t.begin(what, func(context.Context) (proto.Message, error) { return stream.Recv() }))
	}
	t.grant(1, 2)
	// The server must have looked before there is somebody.
	time.Sleep(time.Second)
	t.ask("first", t.campaigning("team", 1, "one"))
	seen("the first one")
	leader := &v3electionpb.LeaderKey{Key: []byte("team/1"), Rev: 2, Lease: 1}
	for _, value := range []string{"uno", "", "due"} {
		t.ask("proclaim", t.proclaiming(leader, value))
		seen("proclaimed")
	}
	second := t.begin("second", t.campaigning("team", 2, "two"))
	t.keys("team/", 2)
	t.ask("resign", t.resigning(leader))
	t.ends(second)
	seen("the second one")
	late, err := t.election.Observe(t.ctx, &v3electionpb.LeaderRequest{Name: []byte("team")})
	if err != nil {
		t.note("observe", nil, err)
		return
	}
	t.ends(t.begin("seen late", func(context.Context) (proto.Message, error) { return late.Recv() }))
}
