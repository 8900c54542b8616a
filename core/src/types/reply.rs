//! The result of an applied command, identical on every member.
//!
//! A reply contains no rows. It refers to them by revision, and a range inside a transaction is represented by its
//! request and read point. Only the member with the waiting client evaluates these, outside apply. Invariant: a reply
//! depends only on the Raft log, so a member without a waiting client may drop it.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use super::command::{Permission, RangeRequest};
use super::ids::{LeaseId, Revision};
use super::membership::Member;
use super::rows::{Alarm, ReadPoint};

/// The reply to one command.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Reply {
    Put(PutReply),
    /// A range that went through the Raft log, to be read at the given point.
    Range(Box<RangeAt>),
    DeleteRange(DeleteRangeReply),
    Txn(TxnReply),
    LeaseGrant(LeaseGranted),
    /// The members after a membership change.
    Members(Vec<Member>),
    /// The alarms that an alarm request listed or affected.
    Alarms(Vec<Alarm>),
    /// The authentication status.
    AuthStatus {
        is_enabled: bool,
        /// The auth revision.
        revision: u64,
    },
    /// User names, role names, or the roles of a user.
    Names(Vec<String>),
    /// The permissions of a role.
    Permissions(Vec<Permission>),
    /// A reply without data.
    Empty,
}

impl Reply {
    /// Whether the reply refers to rows or ranges that still have to be read.
    #[must_use]
    pub fn references_rows(&self) -> bool {
        match self {
            Self::Put(reply) => reply.prev.is_some(),
            Self::DeleteRange(reply) => !reply.prev.is_empty(),
            Self::Range(_) | Self::Txn(_) => true,
            Self::LeaseGrant(_)
            | Self::Members(_)
            | Self::Alarms(_)
            | Self::AuthStatus { .. }
            | Self::Names(_)
            | Self::Permissions(_)
            | Self::Empty => false,
        }
    }
}

/// The reply to a put, standalone or inside a transaction.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct PutReply {
    /// The store's revision after the put.
    pub revision: i64,
    /// The key's previous row, if it was requested and exists.
    pub prev: Option<Revision>,
}

/// The reply to a range delete, standalone or inside a transaction.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct DeleteRangeReply {
    /// The store's revision after the delete. Unchanged if nothing was deleted.
    pub revision: i64,
    /// The number of deleted keys.
    pub deleted: i64,
    /// The deleted rows in key order, if requested.
    pub prev: Vec<Revision>,
}

/// The reply to a transaction.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct TxnReply {
    /// The store's revision after the outermost transaction. Zero for a nested one.
    pub revision: i64,
    /// Whether the compares held.
    pub succeeded: bool,
    /// One reply for each operation that ran.
    pub responses: Vec<OpReply>,
}

/// The reply to a lease grant.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct LeaseGranted {
    pub id: LeaseId,
    /// The granted TTL in seconds, which may be more than requested.
    pub ttl: i64,
}

/// The reply to one operation of a transaction.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum OpReply {
    /// A range, to be read at the given point.
    Range(Box<RangeAt>),
    Put(PutReply),
    DeleteRange(DeleteRangeReply),
    /// A nested transaction.
    Txn(TxnReply),
    /// An unset operation.
    Empty,
}

/// A range request and the point at which to read it.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct RangeAt {
    pub request: RangeRequest,
    /// The state that counts as current for this request.
    pub point: ReadPoint,
}

/// A deterministic request error: identical on every member, and never a local failure.
///
/// The server maps it to the messages and codes that clients see.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Rejected {
    /// A request without a key.
    EmptyKey,
    /// The key whose value or lease was to be kept does not exist. Also used for an unset operation.
    KeyNotFound,
    /// A value was given together with `ignore_value`.
    ValueProvided,
    /// A lease was given together with `ignore_lease`.
    LeaseProvided,
    /// A transaction with more operations than allowed.
    TooManyOps,
    /// A transaction that would write one key twice.
    DuplicateKey,
    /// An unknown sort order or target.
    InvalidSortOption,
    /// A streaming range with an order other than by key.
    StreamSort,
    /// A streaming range with revision filters.
    StreamFilter,
    /// The requested revision has been compacted.
    Compacted,
    /// The requested revision is in the future.
    FutureRevision,
    /// The backend quota is exhausted.
    NoSpace,
    /// The members' data is inconsistent.
    Corrupt,
    /// No such lease.
    LeaseNotFound,
    /// The lease already exists.
    LeaseExists,
    /// The requested TTL exceeds the maximum.
    LeaseTtlTooLarge,
    /// A member with this id exists.
    MemberExists,
    /// No such member.
    MemberNotFound,
    /// The member was removed, and its ID cannot be reused.
    MemberRemoved,
    /// Another member has one of these peer URLs.
    PeerUrlExists,
    /// Only learners can be promoted.
    MemberNotLearner,
    /// More learners than allowed.
    TooManyLearners,
    /// Enabling authentication without a user `root`.
    RootUserNotExist,
    /// Enabling authentication while `root` lacks its role.
    RootRoleNotExist,
    /// The user already exists.
    UserAlreadyExist,
    /// A user without a name.
    UserEmpty,
    /// No such user.
    UserNotFound,
    /// The role already exists.
    RoleAlreadyExist,
    /// No such role.
    RoleNotFound,
    /// A role without a name.
    RoleEmpty,
    /// A grant request without a permission.
    PermissionNotGiven,
    /// The user lacks permission.
    PermissionDenied,
    /// The user does not have the role.
    RoleNotGranted,
    /// The role does not have the permission.
    PermissionNotGranted,
    /// Authentication is disabled.
    AuthNotEnabled,
    /// Wrong user or password.
    AuthFailed,
    /// This member has no signing key, so it can verify tokens but not issue them.
    VerifyOnly,
    /// A password was given for a user that has none, or a password hash is malformed.
    NoPasswordUser,
    /// The token is invalid or has expired.
    InvalidAuthToken,
    /// An invalid auth change, such as removing `root` while authentication is enabled.
    InvalidAuthManagement,
    /// The request was authenticated at an older auth revision.
    AuthOldRevision,
}
