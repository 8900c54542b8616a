package compare

// This file handles the requests for which etcd's result is wrong, and detcd's is not. Tests that are written from
// docs/guarantees.md check detcd's results. Here, they only must not hide other differences or make the two states drift.

import (
	"context"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"detcd.io/conformance/internal/script"
)

const oldToken = "auth-old-jwt"

// sortsWithoutOrder reports whether etcd applies the range's limit before it sorts.
func sortsWithoutOrder(request *pb.RangeRequest) bool {
	return request.SortOrder == pb.RangeRequest_NONE && request.SortTarget != pb.RangeRequest_KEY && request.Limit > 0
}

// omitsLease reports whether etcd returns lease 0 for every key of the range.
func omitsLease(request *pb.RangeRequest) bool {
	return request.KeysOnly && request.SortTarget != pb.RangeRequest_VALUE
}

// blankCorrections clears the parts of a response that detcd corrects.
func blankCorrections(request *pb.RangeRequest, response *pb.RangeResponse) {
	for i, kv := range response.GetKvs() {
		switch {
		case sortsWithoutOrder(request):
			response.Kvs[i] = &mvccpb.KeyValue{}
		case omitsLease(request):
			kv.Lease = 0
		}
	}
}

// differsOnlyInCorrectedRanges matches an operation that has read an affected range, and has no other difference.
func differsOnlyInCorrectedRanges(isAffected func(*pb.RangeRequest) bool) func(script.Op, Outcome, Outcome) bool {
	return func(op script.Op, etcd, detcd Outcome) bool {
		hasAffected := false
		blanked := func(outcome Outcome) Outcome {
			outcome = withoutIDs(canonical(op, outcome))
			for _, response := range outcome.Responses {
				visitRanges(op.Request, response, func(request *pb.RangeRequest, response *pb.RangeResponse) {
					hasAffected = hasAffected || isAffected(request)
					blankCorrections(request, response)
				})
			}
			return outcome
		}
		return difference(blanked(etcd), blanked(detcd)) == "" && hasAffected
	}
}

// visitRanges calls visit for each range that a request has executed, also within transactions.
func visitRanges(request, response any, visit func(*pb.RangeRequest, *pb.RangeResponse)) {
	switch request := request.(type) {
	case *pb.RangeRequest:
		switch response := response.(type) {
		case *pb.RangeResponse:
			visit(request, response)
		case *pb.RangeStreamResponse:
			visit(request, response.RangeResponse)
		}
	case *pb.TxnRequest:
		txn, _ := response.(*pb.TxnResponse)
		branch := request.Failure
		if txn.GetSucceeded() {
			branch = request.Success
		}
		for i, responseOp := range txn.GetResponses()[:min(len(branch), len(txn.GetResponses()))] {
			if inner := branch[i].GetRequestRange(); inner != nil {
				visit(inner, responseOp.GetResponseRange())
			} else if inner := branch[i].GetRequestTxn(); inner != nil {
				visitRanges(inner, responseOp.GetResponseTxn(), visit)
			}
		}
	}
}

func isOldRevision(outcome Outcome) bool {
	return outcome.Text == rpctypes.ErrorDesc(rpctypes.ErrGRPCAuthOldRevision)
}

// permissionsOf returns a role's permissions, or none if the role does not exist.
func permissionsOf(ctx context.Context, s *Session, role string) (permissions []*authpb.Permission) {
	_ = s.asAdmin(ctx, func(ctx context.Context) error {
		response, err := s.auth.RoleGet(ctx, &pb.AuthRoleGetRequest{Role: role})
		permissions = response.GetPerm()
		return err
	})
	return permissions
}

// leavesWider reports whether etcd keeps a wider permission on the same range if it grants wanted to a role that has
// these permissions. It replaces only the first permission with the same key.
func leavesWider(permissions []*authpb.Permission, wanted *authpb.Permission) bool {
	if wanted == nil || wanted.PermType == authpb.Permission_READWRITE {
		return false
	}
	first := slices.IndexFunc(permissions, func(perm *authpb.Permission) bool { return slices.Equal(perm.Key, wanted.Key) })
	return first >= 0 && slices.ContainsFunc(permissions[first+1:], func(perm *authpb.Permission) bool {
		isSameRange := slices.Equal(perm.Key, wanted.Key) && slices.Equal(perm.RangeEnd, wanted.RangeEnd)
		return isSameRange && perm.PermType != wanted.PermType
	})
}

// repeatGrant revokes a range and grants it again, as detcd does by itself (auth-grant).
func repeatGrant(ctx context.Context, s *Session, op script.Op, grant *pb.AuthRoleGrantPermissionRequest) {
	revoke := op
	revoke.Kind = "Auth/RoleRevokePermission"
	revoke.Request = &pb.AuthRoleRevokePermissionRequest{Role: grant.Name, Key: grant.Perm.Key, RangeEnd: grant.Perm.RangeEnd}
	s.Call(ctx, revoke)
	s.Call(ctx, op)
}
