// Package refusals has both servers answer with each error that there is about users, roles and tokens.
package refusals

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/compare"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/script"
)

// step is a request, and the row that answers it; none if it succeeds.
type step struct {
	refused string
	kind    script.Kind
	token   string
	request proto.Message
}

// story is what happens on one pair of servers.
type story struct {
	setting script.Setting
	steps   []step
}

const user = "alice"

var (
	enable   = &pb.AuthEnableRequest{}
	login    = &pb.AuthenticateRequest{Name: user, Password: "a"}
	put      = &pb.PutRequest{Key: []byte("b")}
	watching = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("b")}}}
	asRoot   = &pb.AuthenticateRequest{Name: script.Root, Password: "r"}
	asKeeper = &pb.AuthenticateRequest{Name: script.Keeper, Password: script.KeeperPassword}
)

// founding makes users, lets one of them have the key a, and asks for authentication.
var founding = []step{
	{"", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: script.Root, Password: "r"}},
	{"", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: script.Keeper, Password: script.KeeperPassword}},
	{"", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: user, Password: "a"}},
	{"", "Auth/UserGrantRole", "", &pb.AuthUserGrantRoleRequest{User: script.Keeper, Role: script.Root}},
	{"", "Auth/UserGrantRole", "", &pb.AuthUserGrantRoleRequest{User: script.Root, Role: script.Root}},
	{"", "Auth/AuthEnable", "", enable},
}

var stories = []story{
	{script.Users, []step{
		{"AuthNotEnabled", "Auth/Authenticate", "", login},
		{"RootUserNotExist", "Auth/AuthEnable", "", enable},
		{"", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: script.Root, Password: "r"}},
		{"RootRoleNotExist", "Auth/AuthEnable", "", enable},
		{"UserAlreadyExist", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: script.Root, Password: "r"}},
		{"UserEmpty", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Password: "r"}},
		{"UserNotFound", "Auth/UserGet", "", &pb.AuthUserGetRequest{Name: "nobody"}},
		{"", "Auth/RoleAdd", "", &pb.AuthRoleAddRequest{Name: "readers"}},
		{"RoleAlreadyExist", "Auth/RoleAdd", "", &pb.AuthRoleAddRequest{Name: "readers"}},
		{"RoleNotFound", "Auth/RoleGet", "", &pb.AuthRoleGetRequest{Role: "nobody"}},
		{"RoleEmpty", "Auth/RoleAdd", "", &pb.AuthRoleAddRequest{}},
		{"PermissionNotGiven", "Auth/RoleGrantPermission", "", &pb.AuthRoleGrantPermissionRequest{Name: "readers"}},
		{"InvalidAuthMgmt", "Auth/RoleGrantPermission", "", &pb.AuthRoleGrantPermissionRequest{Name: "readers", Perm: &authpb.Permission{}}},
		{"PermissionNotGranted", "Auth/RoleRevokePermission", "", &pb.AuthRoleRevokePermissionRequest{Role: "readers", Key: []byte("a")}},
		{"RoleNotGranted", "Auth/UserRevokeRole", "", &pb.AuthUserRevokeRoleRequest{Name: script.Root, Role: "readers"}},
	}},
	{script.Users, append(founding[:len(founding):len(founding)], []step{
		{"AuthFailed", "Auth/Authenticate", "", &pb.AuthenticateRequest{Name: user, Password: "b"}},
		{"AuthFailed", "Auth/Authenticate", "", &pb.AuthenticateRequest{Name: "nobody", Password: "a"}},
		{"", "Auth/Authenticate", "", login},
		{"", "Auth/Authenticate", "", asRoot},
		{"", "Auth/UserAdd", script.Root, &pb.AuthUserAddRequest{Name: "locked", Options: &authpb.UserAddOptions{NoPassword: true}}},
		{"NoPasswordUser", "Auth/Authenticate", "", &pb.AuthenticateRequest{Name: "locked"}},
		{"PermissionDenied", script.Put, user, put},
		{"UserEmpty", script.Put, "", put},
		{"InvalidAuthToken", script.Put, "=nonsense", put},
		{"InvalidAuthMgmt", "Auth/UserDelete", script.Root, &pb.AuthUserDeleteRequest{Name: script.Root}},
		{"watch: PermissionDenied", script.Watch, user, watching},
		{"watch: UserEmpty", script.Watch, "", watching},
		{"watch: InvalidAuthToken", script.Watch, "=nonsense", watching},
	}...)},
	{script.UsersSigned, append(founding[:len(founding):len(founding)], []step{
		{"", "Auth/Authenticate", "", login},
		{"", "Auth/Authenticate", "", asKeeper},
		{"PermissionDenied", script.Put, user, put},
		{"", "Auth/RoleAdd", script.Keeper, &pb.AuthRoleAddRequest{Name: "more"}},
		{"AuthOldRevision", script.Put, user, put},
		{"watch: AuthOldRevision", script.Watch, user, watching},
		{"InvalidAuthToken", script.Put, "=nonsense", put},
	}...)},
	{script.UsersChecked, append(founding[:len(founding):len(founding)], []step{
		{"VerifyOnly", "Auth/Authenticate", "", login},
	}...)},
}

// Run tells all stories. It fails, too, if a row has no case.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	if err := missing(); err != nil {
		return 0, []string{err.Error()}
	}
	for _, story := range stories {
		p, err := pair.StartIn(binaries, root, story.setting)
		if err != nil {
			return passed, append(differences, err.Error())
		}
		for _, step := range story.steps {
			op := script.Op{Kind: step.kind, Via: script.Stub, As: script.As{Token: step.token}, Request: step.request}
			verdict := p.Do(ctx, op)
			if why := step.judge(verdict); why != "" {
				differences = append(differences, fmt.Sprintf("%v\n%s", op, why))
			} else {
				passed++
			}
		}
		p.Remove()
	}
	return passed, differences
}

// judge says what is wrong: a difference, or another answer than the row's by both.
func (s step) judge(verdict compare.Verdict) string {
	if verdict.Differs() {
		return verdict.Why
	}
	var wanted row
	for _, row := range rows {
		if row.name == s.refused {
			wanted = row
		}
	}
	said := verdict.Answer
	text := said.Text
	for _, response := range said.Responses {
		if watched, ok := response.(*pb.WatchResponse); ok && watched.CancelReason != "" {
			text = watched.CancelReason
		}
	}
	if said.Code != wanted.code || text != wanted.text {
		return fmt.Sprintf("both answer %v %q, not %v %q", said.Code, text, wanted.code, wanted.text)
	}
	return ""
}
