// Package generate generates random operations from a seed.
//
// The seed first determines the profile of a run (its keys and the weight of each kind of operation), then the
// operations. There are few keys, so that operations collide. The rare values are etcd's edge cases: empty keys,
// from-key range ends, inverted ranges, unknown enum values, and compacted or future revisions. The same seed and the
// same responses produce the same operations.
package generate

import (
	"fmt"
	"math"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/script"
)

// Limits of a server with default flags.
const (
	maxRequestBytes = 3 << 19 // 1.5 MiB
	grpcSlackBytes  = 512 << 10
	maxTxnOps       = 128
)

// Generator generates the operations of one run.
type Generator struct {
	rng           *rand.Rand
	keys          []string
	weights       []weight
	total         int
	clientPercent int
	revision      int64       // latest revision that the servers reported
	queued        []script.Op // generated together with an earlier operation
	authState     *authState  // nil without users
}

// leaseIDs are the leases that puts refer to.
var leaseIDs = []int64{1, 12345, -1, math.MaxInt32}

type weight struct {
	share int
	draw  func() script.Op
}

// New returns a generator with a profile derived from the seed.
func New(seed uint64) *Generator {
	g := &Generator{rng: rand.New(rand.NewPCG(seed, 0x6465746364)), revision: 1}
	g.keys = g.someKeys()
	g.clientPercent = []int{0, 20, 50}[g.rng.IntN(3)]
	for _, kind := range []weight{
		{300, func() script.Op { return g.viaAnyClient(script.Put, g.put()) }},
		{4, g.bigPut},
		{250, func() script.Op { return g.viaAnyClient(script.Range, g.rangeOf()) }},
		{60, func() script.Op { return g.viaAnyClient(script.RangeStream, g.streamOf()) }},
		{70, func() script.Op { return g.viaAnyClient(script.DeleteRange, g.deleteOf()) }},
		{200, func() script.Op { return g.viaAnyClient(script.Txn, survivable(g.txn(1))) }},
		{12, func() script.Op { return g.viaAnyClient(script.Txn, g.bulk()) }},
		{25, func() script.Op { return stub(script.HashKV, &pb.HashKVRequest{Revision: g.anyRevision()}) }},
		{8, func() script.Op { return stub(script.MemberList, &pb.MemberListRequest{Linearizable: g.oneIn(2)}) }},
		{8, func() script.Op { return stub(script.Status, &pb.StatusRequest{}) }},
		{6, g.health},
		{40, g.watch},
		{1, g.bigWatch},
		{60, g.lease},
		{6, g.compact},
		{4, g.alarm},
	} {
		kind.share *= 1 + g.rng.IntN(4) // varies the weights between runs
		g.total += kind.share
		g.weights = append(g.weights, kind)
	}
	return g
}

// Next generates an operation for servers at the given revision.
func (g *Generator) Next(revision int64) script.Op { return g.withCaller(g.next(revision)) }

func (g *Generator) next(revision int64) script.Op {
	g.revision = max(1, revision)
	if len(g.queued) > 0 {
		op := g.queued[0]
		g.queued = g.queued[1:]
		return op
	}
	at := g.rng.IntN(g.total)
	for _, kind := range g.weights {
		if at < kind.share {
			return kind.draw()
		}
		at -= kind.share
	}
	panic("the shares do not add up to their total")
}

// Sweep reads the full server state: the current revision, some past revisions, hashes and members.
func Sweep(revision int64) []script.Op {
	all := func(at int64) *pb.RangeRequest {
		return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: at}
	}
	ops := []script.Op{
		stub(script.Range, all(0)),
		stub(script.RangeStream, all(0)),
		stub(script.HashKV, &pb.HashKVRequest{}),
		stub(script.MemberList, &pb.MemberListRequest{Linearizable: true}),
		stub(script.Status, &pb.StatusRequest{}),
		stub(script.Alarm, &pb.AlarmRequest{}),
		stub(script.LeaseLeases, &pb.LeaseLeasesRequest{}),
	}
	for _, id := range leaseIDs {
		ops = append(ops, stub(script.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true}))
	}
	const pastRevisions = 8
	for i := int64(1); i < pastRevisions; i++ {
		if at := revision * i / pastRevisions; at > 0 {
			ops = append(ops, stub(script.Range, all(at)), stub(script.HashKV, &pb.HashKVRequest{Revision: at}))
		}
	}
	return append(ops, progressOnAllStreams()...)
}

func stub(kind script.Kind, request proto.Message) script.Op {
	return script.Op{Kind: kind, Via: script.Stub, Request: request}
}

func (g *Generator) viaAnyClient(kind script.Kind, request proto.Message) script.Op {
	op := stub(kind, request)
	if g.percent(g.clientPercent) {
		op.Via = script.Client
	}
	return op
}

func (g *Generator) oneIn(n int) bool    { return g.rng.IntN(n) == 0 }
func (g *Generator) percent(of int) bool { return g.rng.IntN(100) < of }
func (g *Generator) below(n int64) int64 { return g.rng.Int64N(max(1, n)) }
func (g *Generator) oneOf(of ...int) int { return of[g.rng.IntN(len(of))] }
func (g *Generator) leaseID() (id int64) { return leaseIDs[g.rng.IntN(len(leaseIDs))] }
func (g *Generator) rareLease() (id int64) {
	if g.percent(15) {
		return g.leaseID() // sometimes granted
	}
	return 0
}

func (g *Generator) someKeys() []string {
	all := []string{
		"a", "b", "ab", "abc", "a\x00", "a\x00\x00", "a\xff", "b\xff", "\xff", "\xff\xff", "\x00", "\x01",
		"c", "c/", "c0", "d", "/", "Ünïcode", "a key with spaces", "health",
	}
	for i := range 16 {
		all = append(all, fmt.Sprintf("c/%d", i), fmt.Sprintf("k%02d", i))
	}
	g.rng.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:6+g.rng.IntN(len(all)-5)]
}

func (g *Generator) key() []byte {
	if g.percent(1) {
		return nil
	}
	return []byte(g.keys[g.rng.IntN(len(g.keys))])
}

// rangeEnd picks a range end: none, from-key, prefix, next key, the key itself, or another key (often inverted).
func (g *Generator) rangeEnd(key []byte) []byte {
	switch at := g.rng.IntN(100); {
	case at < 35:
		return nil
	case at < 55:
		return []byte{0}
	case at < 70:
		return prefixEnd(key)
	case at < 75:
		return append(append([]byte(nil), key...), 0)
	case at < 78:
		return key
	}
	return g.key()
}

// prefixEnd is the end of the range of all keys that start with the prefix.
func prefixEnd(prefix []byte) []byte {
	end := append([]byte(nil), prefix...)
	for len(end) > 0 {
		if end[len(end)-1] < 0xff {
			end[len(end)-1]++
			return end
		}
		end = end[:len(end)-1]
	}
	return []byte{0}
}

func (g *Generator) value() []byte {
	size := g.oneOf(0, 1, 1, 2, 3, 8, 8, 100, 1000)
	value := make([]byte, size)
	for i := range value {
		value[i] = byte('a' + g.rng.IntN(4)) // a small alphabet, so that values are sometimes equal
	}
	if g.percent(5) && size > 0 {
		value[0] = byte(g.oneOf(0, 0xff, 0x80))
	}
	return value
}

// anyRevision picks a revision to request, usually one that exists.
func (g *Generator) anyRevision() int64 {
	switch at := g.rng.IntN(100); {
	case at < 50:
		return 0
	case at < 80:
		return 1 + g.below(g.revision)
	case at < 87:
		return g.revision
	case at < 93:
		return g.revision + 1 + g.below(5)
	case at < 97:
		return -1 - g.below(3)
	case at < 98:
		return math.MaxInt64
	case at < 99:
		return math.MinInt64
	}
	return 1
}

func (g *Generator) put() *pb.PutRequest {
	put := &pb.PutRequest{Key: g.key(), Value: g.value(), Lease: g.rareLease(), PrevKv: g.oneIn(3)}
	if g.percent(8) {
		put.IgnoreValue = true
		if !g.oneIn(4) {
			put.Value = nil
		}
	}
	put.IgnoreLease = g.percent(6)
	return put
}

// bigPut puts a value near one of the size limits, reads it with RangeStream, and deletes it. Otherwise every later
// range would copy it.
func (g *Generator) bigPut() script.Op {
	size := maxRequestBytes - 128 + g.rng.IntN(192)
	if g.oneIn(3) {
		size = maxRequestBytes + grpcSlackBytes - 64 + g.rng.IntN(128)
	}
	value := make([]byte, size)
	for i := range value {
		value[i] = byte(i >> 8)
	}
	key := []byte("big")
	g.queued = append(g.queued,
		g.viaAnyClient(script.RangeStream, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}),
		stub(script.DeleteRange, &pb.DeleteRangeRequest{Key: key}))
	return g.viaAnyClient(script.Put, &pb.PutRequest{Key: key, Value: value})
}

func (g *Generator) deleteOf() *pb.DeleteRangeRequest {
	key := g.key()
	return &pb.DeleteRangeRequest{Key: key, RangeEnd: g.rangeEnd(key), PrevKv: g.oneIn(2)}
}

func (g *Generator) health() script.Op {
	service := []string{"", "", "etcdserverpb.KV", "no such service"}[g.rng.IntN(4)]
	return stub(script.Health, &healthpb.HealthCheckRequest{Service: service})
}
