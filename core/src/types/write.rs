//! The writes and watch events that applying a command produces.
//!
//! All in-memory state of the store is derived from these writes. Nothing changes it in any other way.

use bytes::Bytes;

use super::auth::AuthWrite;
use super::ids::{LeaseId, MemberId, Revision};
use super::membership::{Downgrade, Member, Version};
use super::rows::{Alarm, KeyValue, LeaseRow};
use super::tombstones::TombstoneRun;

/// One change to the store.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Write {
    /// Puts a key.
    Row { revision: Revision, kv: KeyValue },
    /// Deletes a key.
    Tombstone { revision: Revision, key: Bytes },
    /// Deletes many keys. These tombstones have no [`Event`]s: watchers read them from the store.
    Tombstones(TombstoneRun),
    /// Adds or updates a member.
    Member(Member),
    /// Removes a member permanently.
    MemberRemoved(MemberId),
    /// Sets the cluster version.
    ClusterVersion(Version),
    /// Starts or cancels a downgrade.
    Downgrade(Downgrade),
    /// History before this revision is no longer readable, and its rows may be removed.
    Compacted(i64),
    /// Activates an alarm.
    AlarmRaised(Alarm),
    /// Deactivates an alarm.
    AlarmCleared(Alarm),
    /// Creates a lease or updates its checkpoint.
    Lease(LeaseRow),
    /// Removes a lease. Its keys are deleted earlier in the same outcome.
    LeaseRemoved(LeaseId),
    /// Changes the auth store.
    Auth(AuthWrite),
}

/// A change of one key. Its row or tombstone is the write with the same revision.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Event {
    pub kind: EventKind,
    pub revision: Revision,
    /// The key's row before the command.
    pub prev: Option<Revision>,
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum EventKind {
    Put,
    Delete,
}
