// Package refusals triggers every error about users, roles and tokens on both servers.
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

// step is a request and the name of the row with its expected error. The name is empty if the request succeeds.
type step struct {
	wantErr string
	kind    script.Kind
	token   string
	request proto.Message
}

// scenario is a sequence of steps on one pair of servers.
type scenario struct {
	setting script.Setting
	steps   []step
}

const user = "alice"

var (
	enable      = &pb.AuthEnableRequest{}
	login       = &pb.AuthenticateRequest{Name: user, Password: "a"}
	put         = &pb.PutRequest{Key: []byte("b")}
	watchCreate = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("b")}}}
	asRoot      = &pb.AuthenticateRequest{Name: script.Root, Password: "r"}
	asKeeper    = &pb.AuthenticateRequest{Name: script.Keeper, Password: script.KeeperPassword}
)

// enableAuthSteps create the users, grant the root role to two of them, and enable authentication.
var enableAuthSteps = []step{
	{"", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: script.Root, Password: "r"}},
	{"", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: script.Keeper, Password: script.KeeperPassword}},
	{"", "Auth/UserAdd", "", &pb.AuthUserAddRequest{Name: user, Password: "a"}},
	{"", "Auth/UserGrantRole", "", &pb.AuthUserGrantRoleRequest{User: script.Keeper, Role: script.Root}},
	{"", "Auth/UserGrantRole", "", &pb.AuthUserGrantRoleRequest{User: script.Root, Role: script.Root}},
	{"", "Auth/AuthEnable", "", enable},
}

var scenarios = []scenario{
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
	{script.Users, append(enableAuthSteps[:len(enableAuthSteps):len(enableAuthSteps)], []step{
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
		{"watch: PermissionDenied", script.Watch, user, watchCreate},
		{"watch: UserEmpty", script.Watch, "", watchCreate},
		{"watch: InvalidAuthToken", script.Watch, "=nonsense", watchCreate},
	}...)},
	{script.UsersSigned, append(enableAuthSteps[:len(enableAuthSteps):len(enableAuthSteps)], []step{
		{"", "Auth/Authenticate", "", login},
		{"", "Auth/Authenticate", "", asKeeper},
		{"PermissionDenied", script.Put, user, put},
		{"", "Auth/RoleAdd", script.Keeper, &pb.AuthRoleAddRequest{Name: "more"}},
		{"AuthOldRevision", script.Put, user, put},
		{"watch: AuthOldRevision", script.Watch, user, watchCreate},
		{"InvalidAuthToken", script.Put, "=nonsense", put},
	}...)},
	{script.UsersChecked, append(enableAuthSteps[:len(enableAuthSteps):len(enableAuthSteps)], []step{
		{"VerifyOnly", "Auth/Authenticate", "", login},
	}...)},
}

// Run runs all scenarios. It also fails if a row has no test case.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	if err := checkCoverage(); err != nil {
		return 0, []string{err.Error()}
	}
	for _, scenario := range scenarios {
		p, err := pair.StartIn(binaries, root, scenario.setting)
		if err != nil {
			return passed, append(differences, err.Error())
		}
		for _, step := range scenario.steps {
			op := script.Op{Kind: step.kind, Via: script.Stub, As: script.As{Token: step.token}, Request: step.request}
			verdict := p.Do(ctx, op)
			if problem := step.check(verdict); problem != "" {
				differences = append(differences, fmt.Sprintf("%v\n%s", op, problem))
			} else {
				passed++
			}
		}
		p.Remove()
	}
	return passed, differences
}

// check describes a difference between the servers, or a shared response that does not match the row. It returns "" if
// the step passed.
func (s step) check(verdict compare.Verdict) string {
	if verdict.Differs() {
		return verdict.Why
	}
	var want row
	for _, row := range rows {
		if row.name == s.wantErr {
			want = row
		}
	}
	result := verdict.Answer
	text := result.Text
	for _, response := range result.Responses {
		if watched, ok := response.(*pb.WatchResponse); ok && watched.CancelReason != "" {
			text = watched.CancelReason
		}
	}
	if result.Code != want.code || text != want.text {
		return fmt.Sprintf("both returned %v %q, want %v %q", result.Code, text, want.code, want.text)
	}
	return ""
}
