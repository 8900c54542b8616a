//! What applying a command changes in the store, and what watchers learn of it.
//!
//! Whoever keeps a part of the store's state in memory follows the writes; nobody changes it in another way.

use bytes::Bytes;

use super::auth::AuthWrite;
use super::ids::{LeaseId, MemberId, Revision};
use super::membership::{Downgrade, Member, Version};
use super::rows::{Alarm, KeyValue, LeaseRow};
use super::tombstones::TombstoneRun;

/// One change of the store.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Write {
    /// A key has a new row.
    Row {
        /// Where.
        revision: Revision,
        /// What.
        kv: KeyValue,
    },
    /// A key is gone.
    Tombstone {
        /// Where.
        revision: Revision,
        /// Which.
        key: Bytes,
    },
    /// Many keys are gone. These tombstones have no [`Event`]s: watchers read them from the store.
    Tombstones(TombstoneRun),
    /// A member is new or has changed.
    Member(Member),
    /// A member has left for good.
    MemberRemoved(MemberId),
    /// The version that all members speak.
    ClusterVersion(Version),
    /// The cluster sets out for an older version, or gives that up.
    Downgrade(Downgrade),
    /// History before this revision is no longer readable, and its rows may be removed.
    Compacted(i64),
    /// An alarm is raised.
    AlarmRaised(Alarm),
    /// An alarm is lowered.
    AlarmLowered(Alarm),
    /// A lease is new, or has less left.
    Lease(LeaseRow),
    /// A lease is gone. Its keys went before it, in the same outcome.
    LeaseRemoved(LeaseId),
    /// Users, roles or the switch have changed.
    Auth(AuthWrite),
}

/// A change of one key. Its row or tombstone is the write with the same revision.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// When.
    pub revision: Revision,
    /// The row that held the key before the command.
    pub prev: Option<Revision>,
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum EventKind {
    /// It was written.
    Put,
    /// It was deleted.
    Delete,
}
