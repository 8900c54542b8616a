//! Maps each request type to its gRPC method, response type and retry policy.

use detcd_proto::detcdpb;
use detcd_proto::etcdserverpb::*;

use crate::output::json::HasSchema;

/// A request type that identifies its gRPC method.
pub(crate) trait Rpc: prost::Message + Sized {
    type Response: prost::Message + Default;
    const PATH: &'static str;
    /// Whether the request may be retried when its outcome is unknown.
    const IS_RETRYABLE: bool;
}

/// This method also takes a `RangeRequest`, so it cannot have its own `Rpc` impl.
pub(super) const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

const REPEATABLE: bool = true;
const ONCE: bool = false;

macro_rules! methods {
    ($($path:literal, $repeats:ident: $request:ty => $response:ty;)*) => {$(
        impl Rpc for $request {
            type Response = $response;
            const PATH: &'static str = $path;
            const IS_RETRYABLE: bool = $repeats;
        }

        impl HasSchema for $response {
            const METHOD: &'static str = $path;
        }
    )*};
}

methods! {
    "/etcdserverpb.KV/Range", REPEATABLE: RangeRequest => RangeResponse;
    "/etcdserverpb.KV/Put", ONCE: PutRequest => PutResponse;
    "/etcdserverpb.KV/DeleteRange", ONCE: DeleteRangeRequest => DeleteRangeResponse;
    "/etcdserverpb.KV/Txn", ONCE: TxnRequest => TxnResponse;
    "/etcdserverpb.KV/Compact", ONCE: CompactionRequest => CompactionResponse;
    "/etcdserverpb.Watch/Watch", REPEATABLE: WatchRequest => WatchResponse;
    "/etcdserverpb.Lease/LeaseGrant", REPEATABLE: LeaseGrantRequest => LeaseGrantResponse;
    "/etcdserverpb.Lease/LeaseRevoke", REPEATABLE: LeaseRevokeRequest => LeaseRevokeResponse;
    "/etcdserverpb.Lease/LeaseKeepAlive", REPEATABLE: LeaseKeepAliveRequest => LeaseKeepAliveResponse;
    "/etcdserverpb.Lease/LeaseTimeToLive", REPEATABLE: LeaseTimeToLiveRequest => LeaseTimeToLiveResponse;
    "/etcdserverpb.Lease/LeaseLeases", REPEATABLE: LeaseLeasesRequest => LeaseLeasesResponse;
    "/etcdserverpb.Cluster/MemberAdd", ONCE: MemberAddRequest => MemberAddResponse;
    "/etcdserverpb.Cluster/MemberRemove", ONCE: MemberRemoveRequest => MemberRemoveResponse;
    "/etcdserverpb.Cluster/MemberUpdate", REPEATABLE: MemberUpdateRequest => MemberUpdateResponse;
    "/etcdserverpb.Cluster/MemberList", REPEATABLE: MemberListRequest => MemberListResponse;
    "/etcdserverpb.Cluster/MemberPromote", ONCE: MemberPromoteRequest => MemberPromoteResponse;
    "/etcdserverpb.Maintenance/Alarm", REPEATABLE: AlarmRequest => AlarmResponse;
    "/etcdserverpb.Maintenance/Status", REPEATABLE: StatusRequest => StatusResponse;
    "/etcdserverpb.Maintenance/Defragment", ONCE: DefragmentRequest => DefragmentResponse;
    "/etcdserverpb.Maintenance/HashKV", REPEATABLE: HashKvRequest => HashKvResponse;
    "/etcdserverpb.Maintenance/Snapshot", REPEATABLE: SnapshotRequest => SnapshotResponse;
    "/etcdserverpb.Maintenance/MoveLeader", REPEATABLE: MoveLeaderRequest => MoveLeaderResponse;
    "/etcdserverpb.Maintenance/Downgrade", ONCE: DowngradeRequest => DowngradeResponse;
    "/etcdserverpb.Auth/AuthEnable", ONCE: AuthEnableRequest => AuthEnableResponse;
    "/etcdserverpb.Auth/AuthDisable", ONCE: AuthDisableRequest => AuthDisableResponse;
    "/etcdserverpb.Auth/AuthStatus", REPEATABLE: AuthStatusRequest => AuthStatusResponse;
    "/etcdserverpb.Auth/Authenticate", REPEATABLE: AuthenticateRequest => AuthenticateResponse;
    "/etcdserverpb.Auth/UserAdd", ONCE: AuthUserAddRequest => AuthUserAddResponse;
    "/etcdserverpb.Auth/UserGet", REPEATABLE: AuthUserGetRequest => AuthUserGetResponse;
    "/etcdserverpb.Auth/UserList", REPEATABLE: AuthUserListRequest => AuthUserListResponse;
    "/etcdserverpb.Auth/UserDelete", ONCE: AuthUserDeleteRequest => AuthUserDeleteResponse;
    "/etcdserverpb.Auth/UserChangePassword", ONCE: AuthUserChangePasswordRequest => AuthUserChangePasswordResponse;
    "/etcdserverpb.Auth/UserGrantRole", ONCE: AuthUserGrantRoleRequest => AuthUserGrantRoleResponse;
    "/etcdserverpb.Auth/UserRevokeRole", ONCE: AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse;
    "/etcdserverpb.Auth/RoleAdd", ONCE: AuthRoleAddRequest => AuthRoleAddResponse;
    "/etcdserverpb.Auth/RoleGet", REPEATABLE: AuthRoleGetRequest => AuthRoleGetResponse;
    "/etcdserverpb.Auth/RoleList", REPEATABLE: AuthRoleListRequest => AuthRoleListResponse;
    "/etcdserverpb.Auth/RoleDelete", ONCE: AuthRoleDeleteRequest => AuthRoleDeleteResponse;
    "/etcdserverpb.Auth/RoleGrantPermission", ONCE: AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse;
    "/etcdserverpb.Auth/RoleRevokePermission", ONCE: AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse;
    "/detcdpb.Diagnostics/FlushBackup", ONCE: detcdpb::FlushBackupRequest => detcdpb::FlushBackupResponse;
    "/detcdpb.Diagnostics/Quotas", REPEATABLE: detcdpb::QuotasRequest => detcdpb::QuotasResponse;
    "/detcdpb.Diagnostics/Writers", REPEATABLE: detcdpb::WritersRequest => detcdpb::WritersResponse;
    "/detcdpb.Diagnostics/Report", REPEATABLE: detcdpb::ReportRequest => detcdpb::ReportResponse;
    "/detcdpb.Diagnostics/WatchedRanges", REPEATABLE: detcdpb::WatchedRangesRequest => detcdpb::WatchedRangesResponse;
}
