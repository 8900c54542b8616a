package generate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/script"
)

// compact generates a compaction. A successful one targets the revision of a plain put that is generated with it. At a
// transaction's revision, etcd would lose a key that the transaction deleted and put again (compact-on-recreate), and
// exit at the next range. The compaction is physical, because otherwise the next hash depends on etcd's progress.
func (g *Generator) compact() script.Op {
	compaction := func(revision int64) script.Op {
		return stub(script.Compact, &pb.CompactionRequest{Revision: revision, Physical: true})
	}
	switch g.rng.IntN(8) {
	case 0:
		return compaction(g.revision + 1 + int64(g.rng.IntN(3)))
	case 1:
		return compaction(-int64(g.rng.IntN(2)))
	}
	at := g.revision + 1
	for range g.rng.IntN(4) {
		g.queued = append(g.queued, g.viaAnyClient(script.Range, g.rangeOf()))
	}
	if g.oneIn(2) {
		g.queued = append(g.queued, g.viaAnyClient(script.Put, &pb.PutRequest{Key: g.someKey(), Value: []byte("later")}))
	}
	g.queued = append(g.queued,
		compaction(at),
		stub(script.HashKV, &pb.HashKVRequest{Revision: at}),
		stub(script.HashKV, &pb.HashKVRequest{}))
	return stub(script.Put, &pb.PutRequest{Key: g.someKey(), Value: []byte("before a compaction")})
}

// someKey returns a key that is valid for a put.
func (g *Generator) someKey() []byte {
	if key := g.key(); len(key) > 0 {
		return key
	}
	return []byte{'k'}
}

// alarm lists alarms, or activates one and deactivates it a few operations later.
func (g *Generator) alarm() script.Op {
	// Any member ID is accepted. An unknown alarm type blocks no requests.
	member := []uint64{0, 1, 1 << 63}[g.rng.IntN(3)]
	kind := []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT, pb.AlarmType_NONE, 9}[g.rng.IntN(4)]
	request := func(action pb.AlarmRequest_AlarmAction) script.Op {
		return stub(script.Alarm, &pb.AlarmRequest{Action: action, MemberID: member, Alarm: kind})
	}
	if g.oneIn(3) {
		return request(pb.AlarmRequest_GET)
	}
	g.queued = append(g.queued, g.viaAnyClient(script.Put, g.put()), g.viaAnyClient(script.Txn, survivable(g.txn(1))), g.viaAnyClient(script.DeleteRange, g.deleteOf()),
		stub(script.Status, &pb.StatusRequest{}), request(pb.AlarmRequest_DEACTIVATE), request(pb.AlarmRequest_DEACTIVATE))
	return request(pb.AlarmRequest_ACTIVATE)
}
