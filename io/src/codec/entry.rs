//! Decodes committed entries into typed commands, and encodes this member's own proposals.
//!
//! A payload that fails to decode is an [`EntryDecodeError`] and stops the member, because skipping a committed entry
//! would make it diverge from the cluster.

use bytes::{Bytes, BytesMut};
use detcd_core::auth::AuthInfo;
use detcd_core::command::{
    AlarmAction, AlarmKind, AlarmRequest, AuthCommand, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, Command,
    CompactionRequest, DowngradeInfoSetRequest, DowngradeVersionTestRequest, Header, LeaseCheckpoint,
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, Permission, PermissionKind, Request,
    RoleGrantPermission, RoleRevokePermission, UserAdd, UserChangePassword,
};
use detcd_core::ids::{LeaseId, MemberId, Ticket};
use detcd_core::membership::{ConfChange, ConfChangeKind, Version};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::raftpb;
use prost::Message as _;
use prost::encoding::message;

use super::request::{delete_range, put, range, txn};
use super::{member, nested_txn, v2};

/// An error decoding the payload of a committed entry.
#[derive(Debug, thiserror::Error)]
pub enum EntryDecodeError {
    /// The payload is not a valid protobuf message.
    #[error("not an internal request: {0}")]
    Protobuf(#[from] prost::DecodeError),
    /// A v2 store request written by etcd 3.5 or earlier. It has no effect, and is the only such error that is skipped.
    #[error("obsolete v2 store request for {path}")]
    V2Request {
        /// The key in the v2 store.
        path: String,
    },
    /// The header that carries the request ID is missing.
    #[error("the request has no header")]
    NoHeader,
    /// No command field is set, or none that this version knows.
    #[error("the request has no command that this version supports")]
    NoCommand,
    /// The version is not of the form `major.minor.patch`.
    #[error("invalid version: {0:?}")]
    Version(String),
    /// A membership change has an invalid type or context.
    #[error("invalid membership change: {0}")]
    ConfChange(String),
}

/// Decodes the payload of a normal entry.
///
/// # Errors
/// [`EntryDecodeError`]: the member must stop.
pub fn decode(payload: Bytes) -> Result<Request, EntryDecodeError> {
    let request = match pb::InternalRaftRequest::decode(payload.clone()) {
        Ok(request) => request,
        Err(error) => return decode_fallback(&payload).unwrap_or_else(|| Err(error.into())),
    };
    let header = match &request.header {
        Some(header) => {
            Header { id: Ticket(header.id), username: header.username.clone(), auth_revision: header.auth_revision }
        }
        None if request.id != 0 => Header { id: Ticket(request.id), ..Header::default() },
        None => return Err(EntryDecodeError::NoHeader),
    };
    let command = command(request)?;
    Ok(Request { header, command })
}

/// Decodes payloads that etcd accepts but the generated code rejects.
fn decode_fallback(payload: &Bytes) -> Option<Result<Request, EntryDecodeError>> {
    if let Some(path) = v2::metadata_path(payload) {
        return Some(Err(EntryDecodeError::V2Request { path: String::from_utf8_lossy(path).into_owned() }));
    }
    nested_txn::request(payload).map(Ok)
}

/// Converts the one command field that is set, checking the most frequent ones first. Members never set several.
fn command(request: pb::InternalRaftRequest) -> Result<Command, EntryDecodeError> {
    if let Some(request) = request.put {
        return Ok(Command::Put(put(request)));
    }
    if let Some(request) = request.txn {
        return Ok(Command::Txn(txn(request)));
    }
    if let Some(request) = request.delete_range {
        return Ok(Command::DeleteRange(delete_range(request)));
    }
    if let Some(request) = request.range {
        return Ok(Command::Range(range(request)));
    }
    if let Some(request) = request.compaction {
        return Ok(Command::Compaction(CompactionRequest { revision: request.revision, physical: request.physical }));
    }
    if let Some(command) = lease_command(&request) {
        return Ok(command);
    }
    if let Some(timer) = &request.alarm {
        return Ok(Command::Alarm(AlarmRequest {
            action: AlarmAction::from_number(timer.action),
            member: MemberId(timer.member_id),
            alarm: AlarmKind::from_number(timer.alarm),
        }));
    }
    if let Some(command) = cluster_command(&request)? {
        return Ok(command);
    }
    user_command(&request).or_else(|| role_command(&request)).map(Command::Auth).ok_or(EntryDecodeError::NoCommand)
}

fn lease_command(request: &pb::InternalRaftRequest) -> Option<Command> {
    if let Some(grant) = &request.lease_grant {
        return Some(Command::LeaseGrant(LeaseGrantRequest { ttl: grant.ttl, id: LeaseId(grant.id) }));
    }
    if let Some(revoke) = &request.lease_revoke {
        return Some(Command::LeaseRevoke(LeaseRevokeRequest { id: LeaseId(revoke.id) }));
    }
    let checkpoints = request.lease_checkpoint.as_ref()?.checkpoints.iter();
    let checkpoints = checkpoints
        .map(|checkpoint| LeaseCheckpoint { id: LeaseId(checkpoint.id), remaining_ttl: checkpoint.remaining_ttl })
        .collect();
    Some(Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }))
}

fn cluster_command(request: &pb::InternalRaftRequest) -> Result<Option<Command>, EntryDecodeError> {
    if let Some(set) = &request.cluster_version_set {
        let version = Version::parse(&set.ver).ok_or_else(|| EntryDecodeError::Version(set.ver.clone()))?;
        return Ok(Some(Command::ClusterVersionSet(ClusterVersionSetRequest { version })));
    }
    if let Some(set) = &request.cluster_member_attr_set {
        let attributes = set.member_attributes.clone().unwrap_or_default();
        return Ok(Some(Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
            member: MemberId(set.member_id),
            name: attributes.name,
            client_urls: attributes.client_urls,
        })));
    }
    if let Some(set) = &request.downgrade_info_set {
        let set = DowngradeInfoSetRequest { enabled: set.enabled, version: set.ver.clone() };
        return Ok(Some(Command::DowngradeInfoSet(set)));
    }
    let test = request.downgrade_version_test.as_ref();
    Ok(test.map(|test| Command::DowngradeVersionTest(DowngradeVersionTestRequest { version: test.ver.clone() })))
}

fn user_command(request: &pb::InternalRaftRequest) -> Option<AuthCommand> {
    if request.auth_enable.is_some() {
        return Some(AuthCommand::Enable);
    }
    if request.auth_disable.is_some() {
        return Some(AuthCommand::Disable);
    }
    if request.auth_status.is_some() {
        return Some(AuthCommand::Status);
    }
    if let Some(login) = &request.authenticate {
        let (name, password) = (login.name.clone(), login.password.clone());
        return Some(AuthCommand::Authenticate { name, password, simple_token: login.simple_token.clone() });
    }
    if let Some(add) = &request.auth_user_add {
        return Some(AuthCommand::UserAdd(UserAdd {
            name: add.name.clone(),
            password: add.password.clone(),
            no_password: add.options.as_ref().map(|options| options.no_password),
            hashed_password: add.hashed_password.clone(),
        }));
    }
    if let Some(delete) = &request.auth_user_delete {
        return Some(AuthCommand::UserDelete { name: delete.name.clone() });
    }
    if let Some(get) = &request.auth_user_get {
        return Some(AuthCommand::UserGet { name: get.name.clone() });
    }
    if let Some(change) = &request.auth_user_change_password {
        return Some(AuthCommand::UserChangePassword(UserChangePassword {
            name: change.name.clone(),
            password: change.password.clone(),
            hashed_password: change.hashed_password.clone(),
        }));
    }
    if let Some(grant) = &request.auth_user_grant_role {
        return Some(AuthCommand::UserGrantRole { user: grant.user.clone(), role: grant.role.clone() });
    }
    if let Some(revoke) = &request.auth_user_revoke_role {
        return Some(AuthCommand::UserRevokeRole { name: revoke.name.clone(), role: revoke.role.clone() });
    }
    request.auth_user_list.is_some().then_some(AuthCommand::UserList)
}

fn role_command(request: &pb::InternalRaftRequest) -> Option<AuthCommand> {
    if request.auth_role_list.is_some() {
        return Some(AuthCommand::RoleList);
    }
    if let Some(add) = &request.auth_role_add {
        return Some(AuthCommand::RoleAdd { name: add.name.clone() });
    }
    if let Some(delete) = &request.auth_role_delete {
        return Some(AuthCommand::RoleDelete { role: delete.role.clone() });
    }
    if let Some(get) = &request.auth_role_get {
        return Some(AuthCommand::RoleGet { role: get.role.clone() });
    }
    if let Some(grant) = &request.auth_role_grant_permission {
        let permission = grant.perm.as_ref().map(|permission| Permission {
            kind: PermissionKind::from_number(permission.perm_type),
            key: permission.key.clone(),
            range_end: permission.range_end.clone(),
        });
        return Some(AuthCommand::RoleGrantPermission(RoleGrantPermission { name: grant.name.clone(), permission }));
    }
    let revoke = request.auth_role_revoke_permission.as_ref()?;
    Some(AuthCommand::RoleRevokePermission(RoleRevokePermission {
        role: revoke.role.clone(),
        key: revoke.key.clone(),
        range_end: revoke.range_end.clone(),
    }))
}

/// Decodes the payload of a configuration change entry.
///
/// # Errors
/// [`EntryDecodeError`]: the member must stop.
pub fn decode_conf_change(payload: Bytes) -> Result<ConfChange, EntryDecodeError> {
    let learners_max = super::conf_change::Checked::decode(&payload).map(|checked| checked.learners_max);
    let change = raftpb::ConfChange::decode(payload)?;
    let invalid = |reason: &str| EntryDecodeError::ConfChange(reason.to_owned());
    let node = MemberId(change.node_id.unwrap_or(0));
    let context = change.context.as_deref().unwrap_or_default();
    let context = || member::decode_context(context).map_err(|error| EntryDecodeError::ConfChange(error.to_string()));
    let kind = match raftpb::ConfChangeType::try_from(change.r#type.unwrap_or(0)) {
        Ok(raftpb::ConfChangeType::ConfChangeAddNode) => {
            let context = context()?;
            if context.is_promote { ConfChangeKind::Promote } else { ConfChangeKind::AddVoter(context.member) }
        }
        Ok(raftpb::ConfChangeType::ConfChangeAddLearnerNode) => ConfChangeKind::AddLearner(context()?.member),
        Ok(raftpb::ConfChangeType::ConfChangeRemoveNode) => ConfChangeKind::Remove,
        Ok(raftpb::ConfChangeType::ConfChangeUpdateNode) => {
            ConfChangeKind::Update { peer_urls: context()?.member.peer_urls }
        }
        Err(_) => return Err(invalid("unknown change type")),
    };
    match &kind {
        ConfChangeKind::AddVoter(member) | ConfChangeKind::AddLearner(member) if member.id != node => {
            Err(invalid("the context has a different member ID"))
        }
        _ => Ok(ConfChange { id: Ticket(change.id.unwrap_or(0)), node, kind, learners_max }),
    }
}

/// The field number of each `InternalRaftRequest` command that this member proposes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Field {
    Put = 4,
    DeleteRange = 5,
    Txn = 6,
    Compaction = 7,
    Alarm = 10,
    LeaseGrant = 8,
    LeaseRevoke = 9,
    LeaseCheckpoint = 11,
    AuthEnable = 1000,
    AuthDisable = 1011,
    Authenticate = 1012,
    AuthStatus = 1013,
    AuthUserAdd = 1100,
    AuthUserDelete = 1101,
    AuthUserGet = 1102,
    AuthUserChangePassword = 1103,
    AuthUserGrantRole = 1104,
    AuthUserRevokeRole = 1105,
    AuthUserList = 1106,
    AuthRoleList = 1107,
    AuthRoleAdd = 1200,
    AuthRoleDelete = 1201,
    AuthRoleGet = 1202,
    AuthRoleGrantPermission = 1203,
    AuthRoleRevokePermission = 1204,
    ClusterVersionSet = 1300,
    ClusterMemberAttrSet = 1301,
    DowngradeInfoSet = 1302,
}

/// The field number of the request header.
const HEADER: u32 = 100;

/// Encodes an `InternalRaftRequest` with `message` in `field`, and a header with `ticket` and the caller's identity.
///
/// The fields are written directly, in field number order. The generated struct has a field for every request type, and
/// moving it costs more than the encoding.
#[must_use]
pub fn encode(ticket: Ticket, info: AuthInfo, field: Field, message: &impl prost::Message) -> Bytes {
    let header = pb::RequestHeader { id: ticket.0, username: info.username, auth_revision: info.revision };
    let number = field as u32;
    let len = message::encoded_len(number, message) + message::encoded_len(HEADER, &header);
    let mut out = BytesMut::with_capacity(len);
    if number < HEADER {
        message::encode(number, message, &mut out);
        message::encode(HEADER, &header, &mut out);
    } else {
        message::encode(HEADER, &header, &mut out);
        message::encode(number, message, &mut out);
    }
    assert!(out.len() == len);
    out.freeze()
}

/// A request that changes nothing, and that etcd can apply too: it lists the alarms.
#[must_use]
pub fn encode_noop(ticket: Ticket) -> Bytes {
    encode(ticket, AuthInfo::default(), Field::Alarm, &pb::AlarmRequest::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_without_header_or_command_is_rejected() {
        assert!(matches!(decode(Bytes::from_static(b"\xff")), Err(EntryDecodeError::Protobuf(_))));
        assert!(matches!(decode(Bytes::from_static(b"\x22\x00")), Err(EntryDecodeError::NoHeader)));
        let header = pb::RequestHeader { id: 1, ..Default::default() };
        let header_only = pb::InternalRaftRequest { header: Some(header), ..Default::default() };
        assert!(matches!(decode(header_only.encode_to_vec().into()), Err(EntryDecodeError::NoCommand)));
    }
}
