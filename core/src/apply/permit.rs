//! Authorization: the single permission check for every operation.
//!
//! Apply checks every command, because users and roles may have changed since the request was accepted. Operations that
//! bypass the Raft log (reads, watches, lease renewals) are checked where they are served. Invariant: the decision for
//! a command depends only on the Raft log, so all members apply the same commands.

use bytes::Bytes;

use crate::auth::{Access, AuthInfo, AuthStore};
use crate::command::{AuthCommand, Command, DeleteRangeRequest, Op, PutRequest, RangeRequest, TxnRequest};
use crate::ids::LeaseId;
use crate::mvcc::View;
use crate::reply::Rejected;

/// The number of a lease's keys that are fetched at a time.
const LEASE_KEYS_BATCH: usize = 1_024;

/// The operation to authorize.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Apply a committed command.
    Apply(&'a Command),
    /// Read a range.
    Range(&'a RangeRequest),
    /// Run a read-only transaction.
    ReadTxn(&'a TxnRequest),
    /// Watch a range, encoded as in the request.
    Watch {
        /// The first key.
        key: &'a [u8],
        /// As in [`RangeRequest::range_end`].
        range_end: &'a [u8],
    },
    /// Renew a lease, which keeps its keys alive.
    RenewLease(LeaseId),
    /// List the keys of a lease.
    ReadLease(LeaseId),
    /// Learn that these keys exist.
    ReadKeys(&'a [Bytes]),
    /// Requires an authenticated user, but no permission.
    Authenticated,
    /// Requires the root role.
    Administer,
}

/// Why access was denied, with details for operators.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Denial {
    /// The error that etcd returns.
    pub reason: Rejected,
    /// The keys that caused the denial, if any.
    pub keys: Option<DeniedKeys>,
}

/// A key range to which access was denied.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DeniedKeys {
    /// The requested access.
    pub access: Access,
    /// The first key.
    pub key: Bytes,
    /// As in [`RangeRequest::range_end`].
    pub range_end: Bytes,
}

impl From<Rejected> for Denial {
    fn from(reason: Rejected) -> Self {
        Self { reason, keys: None }
    }
}

type CheckResult = Result<(), Denial>;

/// Checks whether the user in `info` may perform `action`.
///
/// # Errors
/// The reason for the denial.
pub fn check(view: &impl View, info: &AuthInfo, action: Action<'_>) -> CheckResult {
    #[cfg(mutants)]
    if let Some(result) = super::permit_mutants::check(view, info, action) {
        return result;
    }
    check_action(view, info, action)
}

pub(super) fn check_action(view: &impl View, info: &AuthInfo, action: Action<'_>) -> CheckResult {
    let auth = view.auth();
    if !auth.is_enabled() {
        return Ok(());
    }
    match action {
        Action::Apply(command) => check_applied(view, info, command),
        Action::Range(request) => check_range(view, info, request),
        Action::ReadTxn(request) => check_txn(view, info, request),
        Action::Watch { key, range_end } => check_keys(view, info, Access::Read, key, range_end),
        Action::RenewLease(id) => check_authenticated(info).and_then(|()| check_lease(view, info, Access::Write, id)),
        Action::ReadLease(id) => check_authenticated(info).and_then(|()| check_lease(view, info, Access::Read, id)),
        // As with leases, an administrator passes even with a token from an old auth revision.
        Action::ReadKeys(_) if auth.check_admin(info).is_ok() => Ok(()),
        Action::ReadKeys(keys) => keys.iter().try_for_each(|key| check_keys(view, info, Access::Read, key, b"")),
        Action::Authenticated => check_authenticated(info),
        Action::Administer => Ok(auth.check_admin(info)?),
    }
}

fn check_authenticated(info: &AuthInfo) -> CheckResult {
    if *info == AuthInfo::default() { Err(Rejected::UserEmpty.into()) } else { Ok(()) }
}

fn check_keys(view: &impl View, info: &AuthInfo, access: Access, key: &[u8], range_end: &[u8]) -> CheckResult {
    view.auth().check(info, access, key, range_end).map_err(|reason| {
        let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
        Denial { reason, keys: Some(DeniedKeys { access, key, range_end }) }
    })
}

fn check_applied(view: &impl View, info: &AuthInfo, command: &Command) -> CheckResult {
    match command {
        Command::Put(request) => check_put(view, info, request),
        Command::Range(request) => check_range(view, info, request),
        Command::DeleteRange(request) => check_delete(view, info, request),
        Command::Txn(request) => check_txn(view, info, request),
        Command::LeaseRevoke(request) => check_lease(view, info, Access::Write, request.id),
        Command::Auth(command) => check_command(view.auth(), info, command),
        // The member that received the request has already required an administrator or an authenticated user.
        Command::Compaction(_)
        | Command::LeaseGrant(_)
        | Command::LeaseCheckpoint(_)
        | Command::Alarm(_)
        | Command::ClusterVersionSet(_)
        | Command::ClusterMemberAttrSet(_)
        | Command::DowngradeInfoSet(_)
        | Command::DowngradeVersionTest(_) => Ok(()),
    }
}

fn check_range(view: &impl View, info: &AuthInfo, request: &RangeRequest) -> CheckResult {
    check_keys(view, info, Access::Read, &request.key, &request.range_end)
}

fn check_put(view: &impl View, info: &AuthInfo, request: &PutRequest) -> CheckResult {
    check_keys(view, info, Access::Write, &request.key, b"")?;
    // Attaching a key to a lease requires permission to revoke the lease.
    check_lease(view, info, Access::Write, request.lease)?;
    if request.prev_kv { check_keys(view, info, Access::Read, &request.key, b"") } else { Ok(()) }
}

fn check_delete(view: &impl View, info: &AuthInfo, request: &DeleteRangeRequest) -> CheckResult {
    let DeleteRangeRequest { key, range_end, prev_kv } = request;
    check_keys(view, info, Access::Write, key, range_end)?;
    if *prev_kv { check_keys(view, info, Access::Read, key, range_end) } else { Ok(()) }
}

/// Checks both branches, regardless of which one will run.
fn check_txn(view: &impl View, info: &AuthInfo, request: &TxnRequest) -> CheckResult {
    for compare in &request.compare {
        check_keys(view, info, Access::Read, &compare.key, &compare.range_end)?;
    }
    request.success.iter().chain(&request.failure).try_for_each(|op| match op {
        Op::Range(request) => check_range(view, info, request),
        Op::Put(request) => check_put(view, info, request),
        Op::DeleteRange(request) => check_delete(view, info, request),
        Op::Txn(request) => check_txn(view, info, request),
        Op::Empty => Ok(()),
    })
}

/// Revoking a lease deletes its keys and renewing it keeps them, so access is checked on each attached key.
fn check_lease(view: &impl View, info: &AuthInfo, access: Access, id: LeaseId) -> CheckResult {
    if view.lease(id).is_none() || view.auth().check_admin(info).is_ok() {
        return Ok(());
    }
    let mut after = None;
    loop {
        let keys = view.lease_keys(id, after.as_deref(), LEASE_KEYS_BATCH);
        for key in &keys {
            check_keys(view, info, access, key, b"")?;
        }
        if keys.len() < LEASE_KEYS_BATCH {
            return Ok(());
        }
        after = keys.last().cloned();
    }
}

fn check_command(auth: &AuthStore, info: &AuthInfo, command: &AuthCommand) -> CheckResult {
    match command {
        AuthCommand::Status | AuthCommand::Authenticate { .. } => Ok(()),
        // Everybody may know what they are allowed.
        AuthCommand::UserGet { name } if *name == info.username => Ok(()),
        AuthCommand::RoleGet { role } if auth.user(&info.username).is_some_and(|user| user.has_role(role)) => Ok(()),
        AuthCommand::Enable
        | AuthCommand::Disable
        | AuthCommand::UserAdd(_)
        | AuthCommand::UserDelete { .. }
        | AuthCommand::UserGet { .. }
        | AuthCommand::UserChangePassword(_)
        | AuthCommand::UserGrantRole { .. }
        | AuthCommand::UserRevokeRole { .. }
        | AuthCommand::UserList
        | AuthCommand::RoleList
        | AuthCommand::RoleAdd { .. }
        | AuthCommand::RoleDelete { .. }
        | AuthCommand::RoleGet { .. }
        | AuthCommand::RoleGrantPermission(_)
        | AuthCommand::RoleRevokePermission(_) => Ok(auth.check_admin(info)?),
    }
}
