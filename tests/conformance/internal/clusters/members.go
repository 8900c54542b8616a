package clusters

import (
	"context"
	"fmt"
	"net/http"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/ensemble"
)

// learner sends each kind of request to a learner. Rejected requests must get the same error text from etcd and detcd.
func learner(ctx context.Context, t *recorder) error {
	voter := t.Members[len(t.Members)-1]
	if _, err := voter.Client.Put(ctx, "a", "1"); err != nil {
		return err
	}
	member, err := t.Learn(ctx, voter, voter.Kind)
	if err != nil {
		return err
	}
	connection := member.Client.ActiveConnection()
	health := healthpb.NewHealthClient(connection)
	kv, lease, maintenance, cluster := pb.NewKVClient(connection), pb.NewLeaseClient(connection), pb.NewMaintenanceClient(connection), pb.NewClusterClient(connection)
	for _, service := range []string{"", "etcdserverpb.KV", "nothing"} {
		response, err := health.Check(ctx, &healthpb.HealthCheckRequest{Service: service})
		t.record(fmt.Sprintf("health of %q", service), err, response.GetStatus())
	}
	healthStream, err := health.Watch(ctx, &healthpb.HealthCheckRequest{})
	if err == nil {
		var response *healthpb.HealthCheckResponse
		response, err = healthStream.Recv()
		t.record("health watch", err, response.GetStatus())
	}
	status, err := maintenance.Status(ctx, &pb.StatusRequest{})
	t.record("status", err, status.GetIsLearner(), status.GetErrors())
	for _, isSerializable := range []bool{true, false} {
		response, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("a"), Serializable: isSerializable})
		t.record(fmt.Sprintf("range, serializable %v", isSerializable), err, response.GetKvs())
	}
	_, err = kv.Put(ctx, &pb.PutRequest{Key: []byte("a")})
	t.record("put", err)
	_, err = kv.Put(ctx, &pb.PutRequest{})
	t.record("put without a key", err)
	_, err = kv.Txn(ctx, &pb.TxnRequest{})
	t.record("txn", err)
	_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: 1})
	t.record("compact", err)
	_, err = lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 100})
	t.record("lease grant", err)
	_, err = lease.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	t.record("leases", err)
	for _, isLinearizable := range []bool{true, false} {
		_, err = cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: isLinearizable})
		t.record(fmt.Sprintf("member list, linearizable %v", isLinearizable), err)
	}
	_, err = maintenance.HashKV(ctx, &pb.HashKVRequest{})
	t.record("hashkv", err)
	_, err = maintenance.Alarm(ctx, &pb.AlarmRequest{})
	t.record("alarm list", err)
	_, err = maintenance.Defragment(ctx, &pb.DefragmentRequest{})
	t.record("defragment", err)
	_, err = maintenance.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: status.GetHeader().GetMemberId()})
	t.record("move leader", err)
	snapshotStream, err := maintenance.Snapshot(ctx, &pb.SnapshotRequest{})
	if err == nil {
		_, err = snapshotStream.Recv()
	}
	t.record("snapshot", err)
	watchStream, err := pb.NewWatchClient(connection).Watch(ctx)
	if err == nil {
		_ = watchStream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("a")}}})
		_, err = watchStream.Recv()
	}
	t.record("watch", err)
	keepAliveStream, err := lease.LeaseKeepAlive(ctx)
	if err == nil {
		_ = keepAliveStream.Send(&pb.LeaseKeepAliveRequest{ID: 1})
		_, err = keepAliveStream.Recv()
	}
	t.record("keep alive", err)
	return t.recordProbes(ctx, member)
}

func (t *recorder) recordProbes(ctx context.Context, member *ensemble.Member) error {
	for _, path := range []string{"/health", "/health?serializable=true", "/livez", "/readyz", "/readyz?exclude=non_learner", "/readyz/non_learner"} {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+member.Addr()+path, nil)
		if err != nil {
			return err
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		response.Body.Close()
		t.record("GET "+path, nil, response.StatusCode)
	}
	return nil
}

// leadership sends valid and invalid leadership transfers, then removes the leader through another member. The
// remaining members must keep serving.
func leadership(ctx context.Context, t *recorder) error {
	first, second, third := t.Members[0], t.Members[1], t.Members[2]
	if err := t.Lead(ctx, first); err != nil {
		return err
	}
	ids := map[string]uint64{"unknown": 7, "": 0}
	for i, member := range t.Members {
		id, err := t.id(ctx, i)
		if err != nil {
			return err
		}
		ids[member.Place.Name] = id
	}
	move := func(via *ensemble.Member, to string) {
		response, err := pb.NewMaintenanceClient(via.Client.ActiveConnection()).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: ids[to]})
		t.record(fmt.Sprintf("move leader to %q via %s", to, via.Place.Name), err, response.GetHeader() != nil, proto.Size(response) > 0)
	}
	for _, to := range []string{"unknown", "", third.Place.Name, first.Place.Name} {
		move(second, to)
	}
	for _, to := range []string{"unknown", "", first.Place.Name, second.Place.Name} {
		move(first, to)
	}
	if err := t.Lead(ctx, first); err != nil {
		return err
	}
	if err := t.Settle(ctx); err != nil {
		return err
	}
	time.Sleep(connectedDelay)
	if err := t.Remove(ctx, second, first); err != nil {
		return err
	}
	// With etcd, the remaining members wait for an election, and requests may fail meanwhile.
	for _, member := range []*ensemble.Member{second, third} {
		err := ensemble.Until(ctx, "put via "+member.Name+" after the leader was removed", func(ctx context.Context) error {
			_, err := member.Client.Put(ctx, "after", "it")
			return err
		})
		if err != nil {
			return err
		}
	}
	return t.Agree(ctx)
}
