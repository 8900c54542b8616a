package generate

import (
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/script"
)

// longTTL outlasts any run, because the two servers would not expire a lease at the same moment.
const longTTL = 100_000

// maxTTL is the longest TTL that etcd grants.
const maxTTL = 9_000_000_000

// lease generates an operation on one of a few leases, which puts also use. It always sets the ID, because a
// server-assigned ID depends on the clock.
func (g *Generator) lease() script.Op {
	id := g.leaseID()
	switch at := g.rng.IntN(100); {
	case at < 40:
		return g.viaAnyClient(script.LeaseGrant, g.grant(id))
	case at < 55:
		return g.viaAnyClient(script.LeaseRevoke, &pb.LeaseRevokeRequest{ID: id})
	case at < 70:
		return g.viaAnyClient(script.LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: id})
	case at < 90:
		return g.viaAnyClient(script.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: id, Keys: g.oneIn(2)})
	}
	return g.viaAnyClient(script.LeaseLeases, &pb.LeaseLeasesRequest{})
}

func (g *Generator) grant(id int64) *pb.LeaseGrantRequest {
	ttl := longTTL + g.below(1000)
	switch {
	case g.percent(6):
		ttl = int64(g.oneOf(maxTTL, maxTTL+1, math.MaxInt64))
	case g.percent(1):
		id = math.MinInt64
	}
	return &pb.LeaseGrantRequest{ID: id, TTL: ttl}
}
