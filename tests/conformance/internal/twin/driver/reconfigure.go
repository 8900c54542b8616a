package driver

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// reconfigure makes the calls that change the membership and the leader. The learner is never started, so its promotion
// must be refused.
func reconfigure(ctx context.Context, client *clientv3.Client, peerURL string) error {
	urls := []string{peerURL}
	added, err := client.MemberAddAsLearner(ctx, urls)
	// A cluster refuses new members until all its members have been connected for five seconds.
	for errors.Is(err, rpctypes.ErrUnhealthy) {
		time.Sleep(200 * time.Millisecond)
		added, err = client.MemberAddAsLearner(ctx, urls)
	}
	return untilError(
		func() error { return err },
		func() error { return errorOf(client.MemberUpdate(ctx, added.Member.ID, urls)) },
		func() error {
			if _, err := client.MemberPromote(ctx, added.Member.ID); err == nil {
				return errors.New("a learner that never started was promoted")
			}
			return nil
		},
		func() error { return errorOf(client.MemberRemove(ctx, added.Member.ID)) },
		func() error { return moveLeader(ctx, client) },
	)
}

// moveLeader transfers leadership to a follower, if there is one. Only the leader accepts that call.
func moveLeader(ctx context.Context, client *clientv3.Client) error {
	var leaderEndpoint string
	var follower uint64
	for _, endpoint := range client.Endpoints() {
		status, err := client.Status(ctx, endpoint)
		switch {
		case err != nil:
			return err
		case status.Leader == status.Header.MemberId:
			leaderEndpoint = endpoint
		default:
			follower = status.Header.MemberId
		}
	}
	if leaderEndpoint == "" || follower == 0 {
		return nil
	}
	connection, err := client.Dial(leaderEndpoint)
	if err != nil {
		return err
	}
	defer connection.Close()
	return errorOf(pb.NewMaintenanceClient(connection).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: follower}))
}
