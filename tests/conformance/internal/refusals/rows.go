package refusals

import (
	"fmt"

	"google.golang.org/grpc/codes"
)

// row is an error about users, roles or tokens that clients can receive.
type row struct {
	name string
	code codes.Code
	text string
}

// rows lists them all: those in etcd's error table, those that etcd returns unmapped, and the watch cancel reasons.
var rows = []row{
	{"RootUserNotExist", codes.FailedPrecondition, "etcdserver: root user does not exist"},
	{"RootRoleNotExist", codes.FailedPrecondition, "etcdserver: root user does not have root role"},
	{"UserAlreadyExist", codes.FailedPrecondition, "etcdserver: user name already exists"},
	{"UserEmpty", codes.InvalidArgument, "etcdserver: user name is empty"},
	{"UserNotFound", codes.FailedPrecondition, "etcdserver: user name not found"},
	{"RoleAlreadyExist", codes.FailedPrecondition, "etcdserver: role name already exists"},
	{"RoleNotFound", codes.FailedPrecondition, "etcdserver: role name not found"},
	{"RoleEmpty", codes.InvalidArgument, "etcdserver: role name is empty"},
	{"AuthFailed", codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password"},
	{"PermissionNotGiven", codes.InvalidArgument, "etcdserver: permission not given"},
	{"PermissionDenied", codes.PermissionDenied, "etcdserver: permission denied"},
	{"RoleNotGranted", codes.FailedPrecondition, "etcdserver: role is not granted to the user"},
	{"PermissionNotGranted", codes.FailedPrecondition, "etcdserver: permission is not granted to the role"},
	{"AuthNotEnabled", codes.FailedPrecondition, "etcdserver: authentication is not enabled"},
	{"InvalidAuthToken", codes.Unauthenticated, "etcdserver: invalid auth token"},
	{"InvalidAuthMgmt", codes.InvalidArgument, "etcdserver: invalid auth management"},
	{"AuthOldRevision", codes.InvalidArgument, "etcdserver: revision of auth store is old"},
	{"NoPasswordUser", codes.Unknown, "auth: authentication failed, password was given for no password user"},
	{"VerifyOnly", codes.Unknown, "auth: token signing attempted with verify-only key"},
	{"failed to assign", codes.Unknown, "failed to assign"},
	{"watch: PermissionDenied", codes.OK, "rpc error: code = PermissionDenied desc = etcdserver: permission denied"},
	{"watch: InvalidAuthToken", codes.OK, "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"},
	{"watch: AuthOldRevision", codes.OK, "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"},
	{"watch: UserEmpty", codes.OK, "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"},
}

// unreachable lists the rows that no request can trigger, with the reason.
var unreachable = map[string]string{
	"failed to assign": "etcd returns it for a token request without a Raft index, and every request has one",
}

// checkCoverage returns an error if a row has no test case, or a test case has no row.
func checkCoverage() error {
	known := map[string]bool{}
	for _, scenario := range scenarios {
		for _, step := range scenario.steps {
			known[step.wantErr] = true
		}
	}
	for _, row := range rows {
		if known[row.name] == (unreachable[row.name] != "") {
			return fmt.Errorf("%s must have a case, or a reason why there is none", row.name)
		}
		delete(known, row.name)
	}
	delete(known, "")
	if len(known) > 0 {
		return fmt.Errorf("cases without a row: %v", known)
	}
	return nil
}
