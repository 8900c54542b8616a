package driver

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// tour has the calls that no other operation makes. Each step gets a name that no other step uses, and stops at its
// first error. Calls that change the membership or the leader cannot overlap, and are left to reconfigure.
var tour = []func(ctx context.Context, client *clientv3.Client, name string) error{
	func(ctx context.Context, client *clientv3.Client, name string) error {
		isNew := clientv3.Compare(clientv3.Version(name), "=", 0)
		return errorOf(client.Txn(ctx).If(isNew).Then(clientv3.OpPut(name, "")).Else(clientv3.OpGet(name)).Commit())
	},
	func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOf(client.Delete(ctx, name))
	},
	func(ctx context.Context, client *clientv3.Client, name string) error {
		return errorOf(client.Get(ctx, name, clientv3.WithSerializable()))
	},
	func(ctx context.Context, client *clientv3.Client, _ string) error {
		return errorOf(client.MemberList(ctx))
	},
	func(ctx context.Context, client *clientv3.Client, _ string) error {
		return errorOf(client.AlarmList(ctx))
	},
	func(ctx context.Context, client *clientv3.Client, _ string) error {
		maintenance := pb.NewMaintenanceClient(client.ActiveConnection())
		return untilError(
			func() error { return errorOf(maintenance.Status(ctx, &pb.StatusRequest{})) },
			func() error { return errorOf(maintenance.HashKV(ctx, &pb.HashKVRequest{})) },
			func() error { return errorOf(maintenance.Hash(ctx, &pb.HashRequest{})) },
		)
	},
	func(ctx context.Context, client *clientv3.Client, _ string) error {
		return untilError(
			func() error { return errorOf(client.AuthStatus(ctx)) },
			func() error { return errorOf(client.UserList(ctx)) },
			func() error { return errorOf(client.RoleList(ctx)) },
		)
	},
	useLease,
	winElection,
	takeLock,
	manageUser,
}

func takeLock(ctx context.Context, client *clientv3.Client, name string) error {
	locks := v3lockpb.NewLockClient(client.ActiveConnection())
	held, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name)})
	if err != nil {
		return err
	}
	return errorOf(locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key}))
}

// manageUser creates a user and a role with this name, and deletes them again.
func manageUser(ctx context.Context, client *clientv3.Client, name string) error {
	read := clientv3.PermissionType(clientv3.PermRead)
	return untilError(
		func() error { return errorOf(client.RoleAdd(ctx, name)) },
		func() error { return errorOf(client.RoleGrantPermission(ctx, name, name, "", read)) },
		func() error { return errorOf(client.UserAdd(ctx, name, "first")) },
		func() error { return errorOf(client.UserChangePassword(ctx, name, "second")) },
		func() error { return errorOf(client.UserGrantRole(ctx, name, name)) },
		func() error { return errorOf(client.UserGet(ctx, name)) },
		func() error { return errorOf(client.RoleGet(ctx, name)) },
		func() error { return errorOf(client.UserRevokeRole(ctx, name, name)) },
		func() error { return errorOf(client.RoleRevokePermission(ctx, name, name, "")) },
		func() error { return errorOf(client.UserDelete(ctx, name)) },
		func() error { return errorOf(client.RoleDelete(ctx, name)) },
	)
}

func useLease(ctx context.Context, client *clientv3.Client, _ string) error {
	lease, err := client.Grant(ctx, 60)
	return untilError(
		func() error { return err },
		func() error { return errorOf(client.KeepAliveOnce(ctx, lease.ID)) },
		func() error { return errorOf(client.TimeToLive(ctx, lease.ID)) },
		func() error { return errorOf(client.Leases(ctx)) },
		func() error { return errorOf(client.Revoke(ctx, lease.ID)) },
	)
}

func winElection(ctx context.Context, client *clientv3.Client, name string) error {
	election := v3electionpb.NewElectionClient(client.ActiveConnection())
	won, err := election.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(name)})
	return untilError(
		func() error { return err },
		func() error {
			return errorOf(election.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: won.Leader}))
		},
		func() error { return errorOf(election.Leader(ctx, &v3electionpb.LeaderRequest{Name: []byte(name)})) },
		func() error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			leaders, err := election.Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte(name)})
			if err != nil {
				return err
			}
			return errorOf(leaders.Recv())
		},
		func() error { return errorOf(election.Resign(ctx, &v3electionpb.ResignRequest{Leader: won.Leader})) },
	)
}

func untilError(calls ...func() error) error {
	for _, call := range calls {
		if err := call(); err != nil {
			return err
		}
	}
	return nil
}

func errorOf(_ any, err error) error { return err }
