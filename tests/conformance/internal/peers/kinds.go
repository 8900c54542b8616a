package peers

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	clientv3 "go.etcd.io/etcd/client/v3"
	rpb "go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/files"
)

// clientRequest is a client call that produces Raft entries, and the error it must return, if any.
type clientRequest struct {
	name    string
	call    func(context.Context, *clientv3.Client) error
	wantErr string
}

func newRequest[M any](name string, call func(context.Context, *clientv3.Client) (M, error)) clientRequest {
	return clientRequest{name: name, call: func(ctx context.Context, client *clientv3.Client) error {
		_, err := call(ctx, client)
		return err
	}}
}

func (r clientRequest) failsWith(message string) clientRequest {
	r.wantErr = message
	return r
}

const grantedLease = clientv3.LeaseID(0x6b)

// clientRequests produce the entry kinds other than put. Users and roles are added and deleted with authentication off.
var clientRequests = []clientRequest{
	newRequest("delete", func(ctx context.Context, c *clientv3.Client) (*clientv3.DeleteResponse, error) {
		return c.Delete(ctx, "key 1")
	}),
	newRequest("txn", func(ctx context.Context, c *clientv3.Client) (*clientv3.TxnResponse, error) {
		return c.Txn(ctx).Then(clientv3.OpPut("a", "1"), clientv3.OpGet("a")).Commit()
	}),
	newRequest("compact", func(ctx context.Context, c *clientv3.Client) (*clientv3.CompactResponse, error) {
		return c.Compact(ctx, 5)
	}),
	newRequest("alarm list", func(ctx context.Context, c *clientv3.Client) (*clientv3.AlarmResponse, error) {
		return c.AlarmList(ctx)
	}),
	newRequest("auth status", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthStatusResponse, error) {
		return c.AuthStatus(ctx)
	}),
	newRequest("auth enable", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthEnableResponse, error) {
		return c.AuthEnable(ctx)
	}).
		failsWith("root user does not exist"),
	newRequest("auth disable", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthDisableResponse, error) {
		return c.AuthDisable(ctx)
	}),
	newRequest("role add", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthRoleAddResponse, error) {
		return c.RoleAdd(ctx, "reader")
	}),
	newRequest("role add again", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthRoleAddResponse, error) {
		return c.RoleAdd(ctx, "reader")
	}).
		failsWith("role name already exists"),
	newRequest("role grant-permission", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthRoleGrantPermissionResponse, error) {
		return c.RoleGrantPermission(ctx, "reader", "a", "b", clientv3.PermissionType(clientv3.PermRead))
	}),
	newRequest("role get", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthRoleGetResponse, error) {
		return c.RoleGet(ctx, "reader")
	}),
	newRequest("role list", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthRoleListResponse, error) {
		return c.RoleList(ctx)
	}),
	newRequest("user add", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserAddResponse, error) {
		return c.UserAdd(ctx, "anna", "secret")
	}),
	newRequest("user passwd", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserChangePasswordResponse, error) {
		return c.UserChangePassword(ctx, "anna", "other")
	}),
	newRequest("user grant-role", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserGrantRoleResponse, error) {
		return c.UserGrantRole(ctx, "anna", "reader")
	}),
	newRequest("user get", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserGetResponse, error) {
		return c.UserGet(ctx, "anna")
	}),
	newRequest("user list", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserListResponse, error) {
		return c.UserList(ctx)
	}),
	newRequest("user revoke-role", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserRevokeRoleResponse, error) {
		return c.UserRevokeRole(ctx, "anna", "reader")
	}),
	newRequest("role revoke-permission", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthRoleRevokePermissionResponse, error) {
		return c.RoleRevokePermission(ctx, "reader", "a", "b")
	}),
	newRequest("role delete", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthRoleDeleteResponse, error) {
		return c.RoleDelete(ctx, "reader")
	}),
	newRequest("user delete", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserDeleteResponse, error) {
		return c.UserDelete(ctx, "anna")
	}),
	newRequest("user delete again", func(ctx context.Context, c *clientv3.Client) (*clientv3.AuthUserDeleteResponse, error) {
		return c.UserDelete(ctx, "anna")
	}).
		failsWith("user name not found"),
	newRequest("lease grant", func(ctx context.Context, c *clientv3.Client) (*pb.LeaseGrantResponse, error) {
		return pb.NewLeaseClient(c.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(grantedLease), TTL: 1000})
	}),
}

// internalRequests are entries that no client request produces. They come from older members, feature gates and tests.
var internalRequests = []*pb.InternalRaftRequest{
	{Range: &pb.RangeRequest{Key: []byte("a")}},
	{LeaseCheckpoint: &pb.LeaseCheckpointRequest{Checkpoints: []*pb.LeaseCheckpoint{{ID: int64(grantedLease), Remaining_TTL: 900}}}},
	{Authenticate: &pb.InternalAuthenticateRequest{Name: "anna", SimpleToken: "token"}},
	{DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{}},
	{DowngradeVersionTest: &pb.DowngradeVersionTestRequest{Ver: "3.6.0"}},
}

// proposeEveryKind appends an entry of every kind to the Raft log through an etcd leader. Every member must apply it
// and replay it after a restart.
func (c *workload) proposeEveryKind(ctx context.Context) (steps int, err error) {
	leader := c.Members[slices.IndexFunc(c.Members, func(m *ensemble.Member) bool { return m.Kind == ensemble.Etcd })]
	if err := c.Lead(ctx, leader); err != nil {
		return 0, err
	}
	for _, request := range clientRequests {
		if err := request.call(ctx, leader.Client); !matchesError(err, request.wantErr) {
			return steps, fmt.Errorf("%s via %s: got %v, want %q", request.name, leader.Name, err, request.wantErr)
		}
		if err := c.Agree(ctx); err != nil {
			return steps, fmt.Errorf("after %s: %w", request.name, err)
		}
		steps++
	}
	if err := c.withAuthEnabled(ctx, leader); err != nil {
		return steps, fmt.Errorf("with authentication: %w", err)
	}
	steps++
	for i, entry := range internalRequests {
		if err := c.propose(ctx, leader, uint64(i+1), entry); err != nil {
			return steps, err
		}
		if err := c.write(ctx, i%len(c.Members), 1); err != nil {
			return steps, fmt.Errorf("after %v: %w", entry, err)
		}
		if err := c.Agree(ctx); err != nil {
			return steps, fmt.Errorf("after %v: %w", entry, err)
		}
		steps++
	}
	if _, err := leader.Client.Revoke(ctx, grantedLease); err != nil {
		return steps, err
	}
	for i, member := range c.Members {
		if err := c.restartAndCheck(ctx, member, i%2 == 0); err != nil {
			return steps, err
		}
		steps++
	}
	return steps, nil
}

// withAuthEnabled enables authentication temporarily and checks that every member rejects anonymous reads.
func (c *workload) withAuthEnabled(ctx context.Context, via *ensemble.Member) error {
	const root, password = "root", "secret"
	_, addErr := via.Client.UserAdd(ctx, root, password)
	_, grantErr := via.Client.UserGrantRole(ctx, root, root)
	_, enableErr := via.Client.AuthEnable(ctx)
	if err := errors.Join(addErr, grantErr, enableErr); err != nil {
		return err
	}
	for _, member := range c.Members {
		err := ensemble.Until(ctx, "authentication enabled", func(ctx context.Context) error {
			if _, err := member.Client.Get(ctx, "a"); err == nil {
				return errors.New("an anonymous read succeeded")
			}
			return nil
		})
		if err != nil || !member.Running() {
			return fmt.Errorf("%s: %w\n%s", member.Name, err, member.Tail())
		}
	}
	rootClient, err := clientv3.New(clientv3.Config{Endpoints: via.Client.Endpoints(), Username: root, Password: password, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer rootClient.Close()
	_, putErr := rootClient.Put(ctx, "a", "by root")
	_, disableErr := rootClient.AuthDisable(ctx)
	_, deleteErr := via.Client.UserDelete(ctx, root)
	if err := errors.Join(putErr, disableErr, deleteErr); err != nil {
		return err
	}
	return c.Agree(ctx)
}

func matchesError(err error, wantErr string) bool {
	if wantErr == "" {
		return err == nil
	}
	return err != nil && strings.Contains(err.Error(), wantErr)
}

// propose forwards an entry to the leader, as a follower would.
func (c *workload) propose(ctx context.Context, leader *ensemble.Member, id uint64, entry *pb.InternalRaftRequest) error {
	status, err := leader.Status(ctx)
	if err != nil {
		return err
	}
	cluster, to := strconv.FormatUint(status.Header.ClusterId, 16), status.Header.MemberId
	entry.Header = &pb.RequestHeader{ID: id}
	message := &rpb.Message{Type: rpb.MsgProp.Enum(), To: new(to), From: new(to), Entries: []*rpb.Entry{{Data: mustMarshal(entry)}}}
	response := send(leader.PeerAddr(), peerRequest{
		line: "POST /raft", headers: peerHeaders(cluster, strconv.FormatUint(to, 16)), body: mustMarshal(message),
	})
	if !strings.HasPrefix(response, "204") {
		return fmt.Errorf("%s responded %s to %v\n%s", leader.Name, response, entry, leader.Tail())
	}
	return nil
}

// restartAndCheck stops or kills a member, checks that its WAL has every entry kind, and restarts it.
func (c *workload) restartAndCheck(ctx context.Context, member *ensemble.Member, isKilled bool) error {
	if isKilled {
		member.Kill()
	} else if _, err := member.Stop(); err != nil {
		return err
	}
	if err := checkEveryKind(member.WALDir()); err != nil {
		return fmt.Errorf("WAL of %s: %w", member.Name, err)
	}
	if err := member.Restart(); err != nil {
		return err
	}
	if err := c.Agree(ctx); err != nil {
		return fmt.Errorf("after %s restarted: %w", member.Name, err)
	}
	return nil
}

// checkEveryKind checks that a WAL has an entry of every kind, including kinds added by future etcd versions.
func checkEveryKind(dir string) error {
	log, err := files.Read(dir)
	if err != nil {
		return err
	}
	seen := map[protoreflect.Name]bool{}
	for _, entry := range log.Entries {
		var request pb.InternalRaftRequest
		if entry.GetType() != rpb.EntryNormal || proto.Unmarshal(entry.GetData(), &request) != nil {
			continue
		}
		request.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, _ protoreflect.Value) bool {
			seen[field.Name()] = true
			return true
		})
	}
	var missing []error
	fields := (&pb.InternalRaftRequest{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if field := fields.Get(i); field.Message() != nil && !seen[field.Name()] {
			missing = append(missing, fmt.Errorf("no entry with %s; add one in peers/kinds.go", field.Name()))
		}
	}
	return errors.Join(missing...)
}
