//! The rows of the store, and the point at which they are read.

use bytes::Bytes;

use super::command::AlarmKind;
use super::ids::{LeaseId, MemberId, Revision};

/// A stored key and value, as clients see it.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct KeyValue {
    pub key: Bytes,
    /// The create revision.
    pub created: i64,
    /// The mod revision.
    pub modified: i64,
    /// The number of writes since the key was created.
    pub version: i64,
    pub value: Bytes,
    /// The lease that the key is attached to.
    pub lease: LeaseId,
}

/// The state that counts as current for a read.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct ReadPoint {
    /// The last change that the read sees.
    pub at: Revision,
    /// The store revision that the response reports.
    pub revision: i64,
    /// The compact revision when the point was taken.
    pub compacted: i64,
}

/// The stored state of a lease.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseRow {
    pub id: LeaseId,
    /// The granted TTL, in seconds.
    pub ttl: i64,
    /// The remaining TTL at the last checkpoint, in seconds. Zero or less means the full TTL.
    pub remaining: i64,
}

impl LeaseRow {
    /// The TTL that a new leader gives the lease, in seconds.
    #[must_use]
    pub const fn remaining_ttl(&self) -> i64 {
        if 0 < self.remaining { self.remaining } else { self.ttl }
    }
}

/// An active alarm.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Alarm {
    pub member: MemberId,
    pub kind: AlarmKind,
}
