package generate

import (
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/script"
)

// people are the users and roles of a run: who there may be, and with which password as far as the generator knows.
type people struct {
	passwords map[string]string
	setting   script.Setting
}

// Names of users, and of roles. Some are never there.
var (
	userNames = []string{"alice", "bob", "carol", "dave", "a user/with ünusual letters", "locked", script.Root, "nobody"}
	roleNames = []string{"readers", "writers", "some", "all of c/", "", script.Root, "no role"}
)

const (
	passwordLetters = 72 // more are refused
	usersPercent    = 12 // of the operations are about users and roles
)

// WithUsers draws the habits of a run in which users with different rights, and others, do all that there is to do.
func WithUsers(seed uint64, setting script.Setting) *Generator {
	g := New(seed)
	g.people = &people{passwords: map[string]string{}, setting: setting}
	others := g.total
	for _, kind := range []weight{
		{others * usersPercent / 100, g.manage},
		{others * 4 / 100, func() script.Op { return g.login(g.user()) }},
		{others * 3 / 100, g.operator},
		{others / 400, g.interregnum},
	} {
		g.total += kind.share
		g.weights = append(g.weights, kind)
	}
	g.queued = g.found()
	return g
}

// found makes users and roles, asks for authentication before it can be, and then for good.
func (g *Generator) found() []script.Op {
	enable := stub("Auth/AuthEnable", &pb.AuthEnableRequest{})
	ops := []script.Op{
		stub("Auth/AuthStatus", &pb.AuthStatusRequest{}), g.login(script.Root), stub("Auth/AuthDisable", &pb.AuthDisableRequest{}), enable,
		g.addUser(script.Root), enable, g.addUser(script.Keeper),
	}
	for range 12 {
		ops = append(ops, g.by(script.Put, &pb.PutRequest{Key: g.someKey(), Value: g.value()}))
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

// interregnum switches authentication off and on again, and root may be lost meanwhile.
func (g *Generator) interregnum() script.Op {
	disable := stub("Auth/AuthDisable", &pb.AuthDisableRequest{})
	disable.As = g.asker(3, 4)
	enable := stub("Auth/AuthEnable", &pb.AuthEnableRequest{})
	g.queued = append(g.queued, stub("Auth/AuthStatus", &pb.AuthStatusRequest{}), g.by(script.Put, g.put()), g.by(script.Range, g.rangeOf()), g.login("alice"))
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
	if known, there := g.people.passwords[name]; there {
		request.Password = known // most are there already, and keep theirs
	}
	switch {
	case name == script.Keeper:
		request.Password = script.KeeperPassword
	case name == "locked" || g.percent(3):
		request.Password, request.Options = "", &authpb.UserAddOptions{NoPassword: true}
	case g.percent(20):
		request.Options = &authpb.UserAddOptions{}
	}
	g.people.passwords[name] = request.Password
	op := stub("Auth/UserAdd", request)
	op.As.Token = script.Keeper
	return op
}

func (g *Generator) password() string {
	if g.percent(1) {
		return strings.Repeat("x", passwordLetters+g.rng.IntN(2))
	}
	return []string{"a", "b", "pass word ü", "a"}[g.rng.IntN(4)]
}

func (g *Generator) user() string { return userNames[g.rng.IntN(len(userNames))] }
func (g *Generator) role() string { return roleNames[g.rng.IntN(len(roleNames))] }

// Drawn counts the operations that come next, whatever is answered.
func (g *Generator) Drawn() int { return len(g.queued) }

// Logins gives the keeper and everybody a new token.
func (g *Generator) Logins() []script.Op {
	ops := []script.Op{stub("Auth/Authenticate", &pb.AuthenticateRequest{Name: script.Keeper, Password: script.KeeperPassword})}
	for _, name := range userNames {
		ops = append(ops, g.login(name))
	}
	return ops
}

func (g *Generator) login(name string) script.Op {
	password := g.people.passwords[name]
	if g.percent(4) {
		password = []string{"", "wrong", "a"}[g.rng.IntN(3)]
	}
	return stub("Auth/Authenticate", &pb.AuthenticateRequest{Name: name, Password: password})
}

// permission draws what a role may do. Some of it is refused, as a range or for what it is about.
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

// manage draws a request to the Auth service, mostly by somebody who may.
func (g *Generator) manage() script.Op {
	op := g.management()
	if op.As == (script.As{}) {
		op.As = g.asker(3, 4)
	}
	// Signed tokens end with each change.
	if g.people.setting == script.UsersSigned && g.oneIn(2) {
		g.queued = append(g.queued, g.Logins()...)
	}
	return op
}

func (g *Generator) management() script.Op {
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
			op.As.Token = user // everybody may know their own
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
			op.As = g.anyone()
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

// changePassword sometimes gives a hash instead, which counts only without a password.
func (g *Generator) changePassword(name string) script.Op {
	request := &pb.AuthUserChangePasswordRequest{Name: name, Password: g.password()}
	if g.percent(10) {
		request.HashedPassword = []string{"", "no base64!", "YQ=="}[g.rng.IntN(3)]
		if g.oneIn(2) {
			request.Password = ""
		}
	}
	g.people.passwords[name] = request.Password
	op := stub("Auth/UserChangePassword", request)
	op.As.Token = script.Keeper
	if g.oneIn(2) {
		g.queued = append(g.queued, g.login(name))
	}
	return op
}

// operator draws what only operators ask for, in a form that leaves the cluster as it is.
func (g *Generator) operator() script.Op {
	const nobody = 7 // no member has this id
	calls := []script.Op{
		stub("Maintenance/Defragment", &pb.DefragmentRequest{}),
		stub("Maintenance/Hash", &pb.HashRequest{}),
		stub("Maintenance/Snapshot", &pb.SnapshotRequest{}),
		stub("Maintenance/MoveLeader", &pb.MoveLeaderRequest{TargetID: nobody}),
		stub("Maintenance/Downgrade", &pb.DowngradeRequest{Action: pb.DowngradeRequest_DowngradeAction(g.rng.IntN(4)), Version: "9.9"}),
		stub("Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: []string{"nowhere"}, IsLearner: g.oneIn(2)}),
		stub("Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: nobody}),
		stub("Cluster/MemberUpdate", &pb.MemberUpdateRequest{ID: nobody, PeerURLs: []string{"http://127.0.0.1:1"}}),
		stub("Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: nobody}),
	}
	return calls[g.rng.IntN(len(calls))]
}

// signed says who asks for an operation that names nobody yet.
func (g *Generator) signed(op script.Op) script.Op {
	if g.people == nil || op.As != (script.As{}) || op.Request == nil {
		return op
	}
	switch request := op.Request.(type) {
	case *pb.HashKVRequest, *pb.CompactionRequest:
		op.As = g.asker(2, 3)
	case *pb.AlarmRequest:
		// What is raised must be lowered.
		if op.As = g.asker(2, 3); request.Action == pb.AlarmRequest_DEACTIVATE {
			op.As = script.As{Token: script.Keeper}
		}
	default:
		op.As = g.asker(1, 8)
	}
	if op.Via == script.Client {
		op.As.Token, op.As.User = "", g.user()
		op.As.Password = g.people.passwords[op.As.User]
	}
	return op
}

// asker is the keeper so many times of so many, and otherwise anyone.
func (g *Generator) asker(times, of int) script.As {
	if g.rng.IntN(of) < times {
		return script.As{Token: script.Keeper}
	}
	return g.anyone()
}

func (g *Generator) anyone() script.As {
	var as script.As
	if g.people.setting == script.UsersTLS && g.oneIn(2) {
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

// Sweep reads all that the servers hold, users and roles too, after everybody has logged in again.
func (g *Generator) Sweep(revision int64) []script.Op {
	ops := Sweep(revision)
	if g.people == nil {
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
	return slices.Concat(g.Logins(), ops, rights())
}

// rights asks what everybody may do, but changes nothing.
func rights() []script.Op {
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
