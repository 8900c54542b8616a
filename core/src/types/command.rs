//! The commands that the Raft log carries.
//!
//! `Command` has every variant of etcd's internal Raft request, so a committed entry is either understood or stops the
//! member; it is never skipped. The encoding is etcd's and is handled outside this crate. Invariant: decoding loses no
//! information, so that every member decides alike. In particular, unknown values of open enums are preserved (for
//! example, [`CompareResult::Unknown`] evaluates to true).

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use super::ids::{LeaseId, MemberId, Ticket};
use super::membership::Version;

mod auth;

pub use auth::{
    AuthCommand, Permission, PermissionKind, RoleGrantPermission, RoleRevokePermission, UserAdd, UserChangePassword,
};

/// Declares an enum that is open on the wire: unknown numbers are kept.
macro_rules! open_enum {
    ($(#[$meta:meta])* $name:ident { $(#[$zero_meta:meta])* $zero:ident = 0, $($(#[$variant_meta:meta])* $variant:ident = $number:literal),* $(,)? }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
        pub enum $name {
            $(#[$zero_meta])*
            #[default]
            $zero,
            $($(#[$variant_meta])* $variant,)*
            /// A value that this version does not know.
            Unknown(i32),
        }

        impl $name {
            /// Converts from the wire number.
            #[must_use]
            pub const fn from_number(number: i32) -> Self {
                match number {
                    0 => Self::$zero,
                    $($number => Self::$variant,)*
                    other => Self::Unknown(other),
                }
            }

            /// The wire number.
            #[must_use]
            pub const fn number(self) -> i32 {
                match self {
                    Self::$zero => 0,
                    $(Self::$variant => $number,)*
                    Self::Unknown(other) => other,
                }
            }
        }
    };
}
use open_enum;

/// The ID and the user of a request.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Header {
    /// Identifies the caller when the entry is committed.
    pub id: Ticket,
    /// The authenticated user. Empty if authentication is disabled.
    pub username: String,
    /// The auth revision at which the user was authenticated.
    pub auth_revision: u64,
}

/// One committed entry's request: the header and the command.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Request {
    pub header: Header,
    pub command: Command,
}

impl From<Command> for Request {
    fn from(command: Command) -> Self {
        Self { header: Header::default(), command }
    }
}

/// Every command that etcd 3.7 logs, except membership changes ([`crate::membership::ConfChange`]).
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Command {
    /// Read a range at this position in the Raft log.
    Range(RangeRequest),
    /// Write one key.
    Put(PutRequest),
    /// Delete a range.
    DeleteRange(DeleteRangeRequest),
    /// Compare, then run one of two lists of operations.
    Txn(TxnRequest),
    /// Discard history before a revision.
    Compaction(CompactionRequest),
    /// Create a lease.
    LeaseGrant(LeaseGrantRequest),
    /// Revoke a lease and delete its keys.
    LeaseRevoke(LeaseRevokeRequest),
    /// Persist the remaining TTLs of leases.
    LeaseCheckpoint(LeaseCheckpointRequest),
    /// List, activate or deactivate alarms.
    Alarm(AlarmRequest),
    /// Manage users, roles and authentication.
    Auth(AuthCommand),
    /// Set the cluster version.
    ClusterVersionSet(ClusterVersionSetRequest),
    /// A member publishes its name and client URLs.
    ClusterMemberAttrSet(ClusterMemberAttrSetRequest),
    /// Start or end a downgrade.
    DowngradeInfoSet(DowngradeInfoSetRequest),
    /// A no-op that etcd's tests write to the Raft log.
    DowngradeVersionTest(DowngradeVersionTestRequest),
}

open_enum! {
    /// The sort order of a range's results.
    SortOrder {
        /// Index order.
        None = 0,
        /// Smallest first.
        Ascend = 1,
        /// Largest first.
        Descend = 2,
    }
}

open_enum! {
    /// The field by which a range's results are sorted.
    SortTarget {
        /// The key's bytes.
        Key = 0,
        /// The key's version.
        Version = 1,
        /// The create revision.
        Create = 2,
        /// The mod revision.
        Mod = 3,
        /// The value's bytes.
        Value = 4,
    }
}

/// Reads the keys from `key` to `range_end`.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct RangeRequest {
    /// The first key.
    pub key: Bytes,
    /// The exclusive end of the range. Empty means only `key`, and a single zero byte means all keys from `key` on.
    pub range_end: Bytes,
    /// The maximum number of results, if positive.
    pub limit: i64,
    /// The revision to read at. Zero or less means the current revision.
    pub revision: i64,
    pub sort_order: SortOrder,
    pub sort_target: SortTarget,
    /// Allows the read to be served from the member's local state. Handled by the server; it has no effect here.
    pub serializable: bool,
    /// Omit values.
    pub keys_only: bool,
    /// Return only the count.
    pub count_only: bool,
    /// Exclude keys last modified before this revision. Zero disables the filter.
    pub min_mod_revision: i64,
    /// Exclude keys last modified after this revision. Zero disables the filter.
    pub max_mod_revision: i64,
    /// Exclude keys created before this revision. Zero disables the filter.
    pub min_create_revision: i64,
    /// Exclude keys created after this revision. Zero disables the filter.
    pub max_create_revision: i64,
}

/// Writes one key.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct PutRequest {
    pub key: Bytes,
    pub value: Bytes,
    /// The lease to attach the key to.
    pub lease: LeaseId,
    /// Return the previous key-value pair.
    pub prev_kv: bool,
    /// Keep the current value.
    pub ignore_value: bool,
    /// Keep the current lease.
    pub ignore_lease: bool,
}

/// Deletes the keys from `key` to `range_end`.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct DeleteRangeRequest {
    /// The first key.
    pub key: Bytes,
    /// As in [`RangeRequest::range_end`].
    pub range_end: Bytes,
    /// Return the deleted key-value pairs.
    pub prev_kv: bool,
}

/// If all compares hold, runs `success`, else `failure`.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct TxnRequest {
    /// The conditions, all of which must hold.
    pub compare: Vec<Compare>,
    /// Runs if all compares hold.
    pub success: Vec<Op>,
    /// Runs if any compare fails.
    pub failure: Vec<Op>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Op {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    /// A nested transaction.
    Txn(TxnRequest),
    /// An unset operation. Validation rejects it, and apply skips it.
    Empty,
}

open_enum! {
    /// The relation that a compare tests, with the stored value on the left.
    CompareResult {
        /// Stored = operand.
        Equal = 0,
        /// Stored > operand.
        Greater = 1,
        /// Stored < operand.
        Less = 2,
        /// Stored != operand.
        NotEqual = 3,
    }
}

open_enum! {
    /// The field of a key that is compared.
    CompareTarget {
        /// The key's version.
        Version = 0,
        /// The create revision.
        Create = 1,
        /// The mod revision.
        Mod = 2,
        /// The key's value.
        Value = 3,
        /// The key's lease ID.
        Lease = 4,
    }
}

/// The right-hand side of a compare. If it does not match the target, it counts as zero or empty.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub enum CompareOperand {
    #[default]
    Unset,
    Version(i64),
    /// A create revision.
    Create(i64),
    /// A mod revision.
    Mod(i64),
    Value(Bytes),
    /// A lease ID.
    Lease(i64),
}

/// One condition of a transaction, on one key or on every key of a range.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Compare {
    /// The relation.
    pub result: CompareResult,
    pub target: CompareTarget,
    /// The first key.
    pub key: Bytes,
    pub operand: CompareOperand,
    /// As in [`RangeRequest::range_end`].
    pub range_end: Bytes,
}

/// Discards rows that were superseded at or before a revision.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct CompactionRequest {
    /// The oldest revision that stays readable.
    pub revision: i64,
    /// Respond only after the rows are physically removed.
    pub physical: bool,
}

/// Creates a lease.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseGrantRequest {
    /// The TTL in seconds.
    pub ttl: i64,
    /// Chosen before the request is proposed.
    pub id: LeaseId,
}

/// Revokes a lease.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseRevokeRequest {
    pub id: LeaseId,
}

/// The remaining TTL of one lease.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseCheckpoint {
    pub id: LeaseId,
    /// In seconds.
    pub remaining_ttl: i64,
}

/// The remaining TTLs of several leases.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseCheckpointRequest {
    pub checkpoints: Vec<LeaseCheckpoint>,
}

open_enum! {
    /// The action of an alarm request.
    AlarmAction {
        /// List alarms.
        Get = 0,
        /// Raise an alarm.
        Activate = 1,
        /// Clear an alarm.
        Deactivate = 2,
    }
}

open_enum! {
    /// The kinds of alarm. Unknown ones are stored and listed too.
    AlarmKind {
        /// Matches any kind when listing.
        None = 0,
        /// The backend quota is exhausted.
        NoSpace = 1,
        /// The members' data is inconsistent.
        Corrupt = 2,
    }
}

/// Lists, raises or clears an alarm.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct AlarmRequest {
    pub action: AlarmAction,
    /// The member that the alarm belongs to.
    pub member: MemberId,
    pub alarm: AlarmKind,
}

/// Sets the cluster version.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct ClusterVersionSetRequest {
    pub version: Version,
}

/// A member's name and client URLs.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct ClusterMemberAttrSetRequest {
    pub member: MemberId,
    pub name: String,
    pub client_urls: Vec<String>,
}

/// Starts or ends a downgrade.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct DowngradeInfoSetRequest {
    /// Whether a downgrade is in progress.
    pub enabled: bool,
    /// The target version.
    pub version: String,
}

/// A no-op that etcd's tests write to the Raft log.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct DowngradeVersionTestRequest {
    pub version: String,
}

impl TxnRequest {
    /// Whether both branches contain only ranges, so that the transaction can bypass the Raft log.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| matches!(op, Op::Range(_)))
    }

    /// Whether the transaction may be served from stale state, because it is read-only and all its ranges are
    /// serializable. A transaction with compares and no range has not asked for that, although etcd assumes it.
    #[must_use]
    pub fn is_serializable(&self) -> bool {
        let mut ops = self.success.iter().chain(&self.failure).peekable();
        if ops.peek().is_none() {
            return self.compare.is_empty();
        }
        ops.all(|op| matches!(op, Op::Range(range) if range.serializable))
    }

    /// The operations that run for this result of the compares.
    #[must_use]
    pub fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.success } else { &self.failure }
    }
}
