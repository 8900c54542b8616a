package generate

import (
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/script"
)

// authState tracks the users that may exist in a run and their passwords, as far as the generator knows.
type authState struct {
	passwords map[string]string
	setting   script.Setting
}

// User and role names. Some are never created.
var (
	userNames = []string{"alice", "bob", "carol", "dave", "a user/with ünusual letters", "locked", script.Root, "nobody"}
	roleNames = []string{"readers", "writers", "some", "all of c/", "", script.Root, "no role"}
)

const (
	maxPasswordBytes = 72 // longer passwords are rejected
	usersPercent     = 12 // share of operations that manage users and roles
)

// WithUsers returns a generator whose operations come from users with different permissions and from unauthenticated
// clients.
func WithUsers(seed uint64, setting script.Setting) *Generator {
	g := New(seed)
	g.authState = &authState{passwords: map[string]string{}, setting: setting}
	others := g.total
	for _, kind := range []weight{
		{others * usersPercent / 100, g.authOp},
		{others * 4 / 100, func() script.Op { return g.login(g.user()) }},
		{others * 3 / 100, g.maintenanceOp},
		{others / 400, g.toggleAuth},
	} {
		g.total += kind.share
		g.weights = append(g.weights, kind)
	}
	g.queued = g.bootstrapAuth()
	return g
}

// bootstrapAuth creates users and roles. It tries to enable authentication before the prerequisites are met, and
// enables it at the end.
func (g *Generator) bootstrapAuth() []script.Op {
	enable := stub("Auth/AuthEnable", &pb.AuthEnableRequest{})
	ops := []script.Op{
		stub("Auth/AuthStatus", &pb.AuthStatusRequest{}), g.login(script.Root), stub("Auth/AuthDisable", &pb.AuthDisableRequest{}), enable,
		g.addUser(script.Root), enable, g.addUser(script.Keeper),
	}
	for range 12 {
		ops = append(ops, g.viaAnyClient(script.Put, &pb.PutRequest{Key: g.someKey(), Value: g.value()}))
	}
	for _, role := range roleNames[:len(roleNames)-1] {
		if role != script.Root || g.oneIn(2) {
			ops = append(ops, stub("Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: role}))
		}
		for range 1 + g.rng.IntN(4) {
			ops = append(ops, stub("Auth/RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: g.permission()}))
		}
	}
	for _, name := range userNames[:len(userNames)-1] {
		ops = append(ops, g.addUser(name))
		for range 1 + g.rng.IntN(3) {
			ops = append(ops, grant(name, roleNames[g.rng.IntN(len(roleNames)-2)]))
		}
	}
	return append(append(ops, grant(script.Keeper, script.Root), grant(script.Root, script.Root), enable), g.Logins()...)
}

// toggleAuth disables and re-enables authentication. In between, it may remove the root user, the root role or the
// grant.
func (g *Generator) toggleAuth() script.Op {
	disable := stub("Auth/AuthDisable", &pb.AuthDisableRequest{})
	disable.As = g.caller(3, 4)
	enable := stub("Auth/AuthEnable", &pb.AuthEnableRequest{})
	g.queued = append(g.queued, stub("Auth/AuthStatus", &pb.AuthStatusRequest{}), g.viaAnyClient(script.Put, g.put()), g.viaAnyClient(script.Range, g.rangeOf()), g.login("alice"))
	switch g.rng.IntN(4) {
	case 0:
		g.queued = append(g.queued, stub("Auth/RoleDelete", &pb.AuthRoleDeleteRequest{Role: script.Root}), enable)
	case 1:
		g.queued = append(g.queued, stub("Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: script.Root}), enable)
	case 2:
		g.queued = append(g.queued, stub("Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: script.Root, Role: script.Root}), enable)
	}
	g.queued = append(g.queued, g.addUser(script.Root), grant(script.Root, script.Root), grant(script.Keeper, script.Root), enable)
	g.queued = append(g.queued, g.Logins()...)
	return disable
}

func grant(name, role string) script.Op {
	op := stub("Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: name, Role: role})
	op.As.Token = script.Keeper
	return op
}

func (g *Generator) addUser(name string) script.Op {
	request := &pb.AuthUserAddRequest{Name: name, Password: g.password()}
	if existing, ok := g.authState.passwords[name]; ok {
		request.Password = existing // most users already exist and keep their password
	}
	switch {
	case name == script.Keeper:
		request.Password = script.KeeperPassword
	case name == "locked" || g.percent(3):
		request.Password, request.Options = "", &authpb.UserAddOptions{NoPassword: true}
	case g.percent(20):
		request.Options = &authpb.UserAddOptions{}
	}
	g.authState.passwords[name] = request.Password
	op := stub("Auth/UserAdd", request)
	op.As.Token = script.Keeper
	return op
}

func (g *Generator) password() string {
	if g.percent(1) {
		return strings.Repeat("x", maxPasswordBytes+g.rng.IntN(2))
	}
	return []string{"a", "b", "pass word ü", "a"}[g.rng.IntN(4)]
}

func (g *Generator) user() string { return userNames[g.rng.IntN(len(userNames))] }
func (g *Generator) role() string { return roleNames[g.rng.IntN(len(roleNames))] }

// Drawn returns the number of queued operations, which come next regardless of the responses.
func (g *Generator) Drawn() int { return len(g.queued) }

// Logins returns operations that get a new token for script.Keeper and for every other user.
func (g *Generator) Logins() []script.Op {
	ops := []script.Op{stub("Auth/Authenticate", &pb.AuthenticateRequest{Name: script.Keeper, Password: script.KeeperPassword})}
	for _, name := range userNames {
		ops = append(ops, g.login(name))
	}
	return ops
}

func (g *Generator) login(name string) script.Op {
	password := g.authState.passwords[name]
	if g.percent(4) {
		password = []string{"", "wrong", "a"}[g.rng.IntN(3)]
	}
	return stub("Auth/Authenticate", &pb.AuthenticateRequest{Name: name, Password: password})
}

// permission generates a role permission. Some are invalid because of their range or their type.
func (g *Generator) permission() *authpb.Permission {
	key := g.key()
	permission := &authpb.Permission{PermType: authpb.Permission_Type(g.oneOf(0, 1, 2, 2)), Key: key, RangeEnd: g.rangeEnd(key)}
	switch {
	case g.percent(1):
		return nil
	case g.percent(1):
		permission.PermType = 7
	case g.percent(20):
		permission.Key, permission.RangeEnd = []byte{0}, []byte{0}
	}
	return permission
}

// authOp generates a request to the Auth service, usually from an authorized user.
func (g *Generator) authOp() script.Op {
	op := g.authRequest()
	if op.As == (script.As{}) {
		op.As = g.caller(3, 4)
	}
	// Every auth change invalidates signed tokens.
	if g.authState.setting == script.UsersSigned && g.oneIn(2) {
		g.queued = append(g.queued, g.Logins()...)
	}
	return op
}

func (g *Generator) authRequest() script.Op {
	user, role := g.user(), g.role()
	switch at := g.rng.IntN(100); {
	case at < 8:
		op := g.addUser(user)
		if g.percent(10) {
			op.Request = &pb.AuthUserAddRequest{Name: "", Password: "a"}
		}
		return op
	case at < 12:
		return stub("Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: user})
	case at < 18:
		return g.changePassword(user)
	case at < 28:
		return stub("Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: user, Role: role})
	case at < 34:
		return stub("Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: user, Role: role})
	case at < 42:
		op := stub("Auth/UserGet", &pb.AuthUserGetRequest{Name: user})
		if g.oneIn(2) {
			op.As.Token = user // users may read their own record
		}
		return op
	case at < 45:
		return stub("Auth/UserList", &pb.AuthUserListRequest{})
	case at < 51:
		return stub("Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: role})
	case at < 54:
		return stub("Auth/RoleDelete", &pb.AuthRoleDeleteRequest{Role: role})
	case at < 62:
		op := stub("Auth/RoleGet", &pb.AuthRoleGetRequest{Role: role})
		if g.oneIn(2) {
			op.As = g.anyCaller()
		}
		return op
	case at < 65:
		return stub("Auth/RoleList", &pb.AuthRoleListRequest{})
	case at < 84:
		return stub("Auth/RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: g.permission()})
	case at < 94:
		key := g.key()
		return stub("Auth/RoleRevokePermission", &pb.AuthRoleRevokePermissionRequest{Role: role, Key: key, RangeEnd: g.rangeEnd(key)})
	case at < 98:
		return stub("Auth/AuthStatus", &pb.AuthStatusRequest{})
	}
	return stub("Auth/AuthEnable", &pb.AuthEnableRequest{})
}

// changePassword sometimes sets a hash, which takes effect only if the password is empty.
func (g *Generator) changePassword(name string) script.Op {
	request := &pb.AuthUserChangePasswordRequest{Name: name, Password: g.password()}
	if g.percent(10) {
		request.HashedPassword = []string{"", "no base64!", "YQ=="}[g.rng.IntN(3)]
		if g.oneIn(2) {
			request.Password = ""
		}
	}
	g.authState.passwords[name] = request.Password
	op := stub("Auth/UserChangePassword", request)
	op.As.Token = script.Keeper
	if g.oneIn(2) {
		g.queued = append(g.queued, g.login(name))
	}
	return op
}

// maintenanceOp generates a maintenance or membership request that leaves the cluster unchanged.
func (g *Generator) maintenanceOp() script.Op {
	const unknownMember = 7 // no member has this id
	calls := []script.Op{
		stub("Maintenance/Defragment", &pb.DefragmentRequest{}),
		stub("Maintenance/Hash", &pb.HashRequest{}),
		stub("Maintenance/Snapshot", &pb.SnapshotRequest{}),
		stub("Maintenance/MoveLeader", &pb.MoveLeaderRequest{TargetID: unknownMember}),
		stub("Maintenance/Downgrade", &pb.DowngradeRequest{Action: pb.DowngradeRequest_DowngradeAction(g.rng.IntN(4)), Version: "9.9"}),
		stub("Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"nowhere"}, IsLearner: g.oneIn(2)}),
		stub("Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: unknownMember}),
		stub("Cluster/MemberUpdate", &pb.MemberUpdateRequest{ID: unknownMember, PeerURLs: []string{"http://127.0.0.1:1"}}),
		stub("Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: unknownMember}),
	}
	return calls[g.rng.IntN(len(calls))]
}

// withCaller assigns credentials to an operation that has none yet.
func (g *Generator) withCaller(op script.Op) script.Op {
	if g.authState == nil || op.As != (script.As{}) || op.Request == nil {
		return op
	}
	switch request := op.Request.(type) {
	case *pb.HashKVRequest, *pb.CompactionRequest:
		op.As = g.caller(2, 3)
	case *pb.AlarmRequest:
		// Deactivation must succeed, or the alarm would stay active.
		if op.As = g.caller(2, 3); request.Action == pb.AlarmRequest_DEACTIVATE {
			op.As = script.As{Token: script.Keeper}
		}
	default:
		op.As = g.caller(1, 8)
	}
	if op.Via == script.Client {
		op.As.Token, op.As.User = "", g.user()
		op.As.Password = g.authState.passwords[op.As.User]
	}
	return op
}

// caller returns script.Keeper with probability times/of, and otherwise a random caller.
func (g *Generator) caller(times, of int) script.As {
	if g.rng.IntN(of) < times {
		return script.As{Token: script.Keeper}
	}
	return g.anyCaller()
}

func (g *Generator) anyCaller() script.As {
	var as script.As
	if g.authState.setting == script.UsersTLS && g.oneIn(2) {
		as.Certificate = g.user()
		if !g.oneIn(4) {
			return as
		}
	}
	switch name, at := g.user(), g.rng.IntN(100); {
	case at < 4:
	case at < 6:
		as.Token = []string{"=", "=nonsense", "=a.b", "=aaaaaaaaaaaaaaaa.1", "=eyJhbGciOiJub25lIn0.e30."}[g.rng.IntN(5)]
	case at < 11:
		as.Token = "before " + name
	case at < 16:
		as.Token = "bearer " + name
	default:
		as.Token = name
	}
	return as
}

// Sweep logs every user in again, then reads the full server state, including users and roles.
func (g *Generator) Sweep(revision int64) []script.Op {
	ops := Sweep(revision)
	if g.authState == nil {
		return ops
	}
	ops = append(ops, stub("Auth/AuthStatus", &pb.AuthStatusRequest{}), stub("Auth/UserList", &pb.AuthUserListRequest{}), stub("Auth/RoleList", &pb.AuthRoleListRequest{}))
	for _, name := range userNames {
		ops = append(ops, stub("Auth/UserGet", &pb.AuthUserGetRequest{Name: name}))
	}
	for _, name := range roleNames {
		ops = append(ops, stub("Auth/RoleGet", &pb.AuthRoleGetRequest{Role: name}))
	}
	for i := range ops {
		ops[i].As.Token = script.Keeper
	}
	return slices.Concat(g.Logins(), ops, permissionProbes())
}

// permissionProbes tests each user's permissions without changing any data.
func permissionProbes() []script.Op {
	var ops []script.Op
	everything, nothing := []byte{0}, "/nothing"
	for _, name := range userNames {
		for _, op := range []script.Op{
			stub(script.Range, &pb.RangeRequest{Key: everything, RangeEnd: everything}),
			stub(script.Range, &pb.RangeRequest{Key: []byte("c/"), RangeEnd: []byte("c0")}),
			stub(script.Range, &pb.RangeRequest{Key: []byte("a")}),
			stub(script.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("c" + nothing)}),
			stub(script.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("k" + nothing), PrevKv: true}),
		} {
			op.As.Token = name
			ops = append(ops, op)
		}
	}
	return ops
}
