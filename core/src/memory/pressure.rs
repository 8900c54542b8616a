//! What a member refuses as its process nears the real memory limit.
//!
//! The budget bounds what is in flight. Keys, leases and connections stay, so the measured memory bounds them. A member
//! decides before it proposes, so apply stays deterministic. That protects the other members if their limits are equal.

use crate::command::{Command, DeleteRangeRequest, Op, PutRequest, TxnRequest};
use crate::ids::LeaseId;
use crate::quota::tenant::QUOTAS;

/// Kubernetes writes this key before each compaction.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// A tombstone in the key index, and its row and event until the store commits.
const DELETE_BYTES_PER_KEY: usize = 250;
const TOMBSTONE_BYTES: usize = 100;
/// The minimum headroom for range deletes, so that a full member can be emptied.
const SMALL_DELETE_BYTES: usize = 1 << 20;

/// Levels of memory usage, in percent of the limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Level {
    Warning = 60,
    /// Connections come first, so that idle ones never block writes.
    NoNewConnections = 65,
    /// No new keys, leases or watchers.
    NoGrowth = 70,
    /// Overwrites are refused too, and a snapshot's key index is not built beside the current one.
    NoHistory = 78,
    /// Writes through other members still arrive, so connections are closed.
    Shedding = 82,
    /// A large delete must stay below this.
    Ceiling = 88,
}

/// The anonymous memory of a process, and its limit, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Usage {
    pub used: usize,
    pub limit: usize,
}

/// The local state that the cost of a write depends on.
pub trait Keyspace {
    fn has_key(&self, key: &[u8]) -> bool;
    fn members(&self) -> usize;
    /// Deleted keys that are not compacted yet.
    fn tombstones(&self) -> usize;
    fn keys_of_lease(&self, lease: LeaseId) -> usize;
    /// The number of keys that the request would delete, and their typical length.
    fn measure(&self, delete: &DeleteRangeRequest) -> (usize, usize);
}

/// Why a write does not fit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Shortage {
    Growth,
    /// Only this many keys can be deleted at once.
    LargeDelete {
        keys_max: usize,
    },
    /// An expiry cannot be refused, so a lease takes no more keys than can be deleted at once.
    LargeLease,
    /// Deletes only add tombstones until a compaction.
    NeedsCompaction,
}

impl Usage {
    pub const UNLIMITED: Self = Self { used: 0, limit: usize::MAX };

    const fn headroom_below(self, level: Level) -> usize {
        (self.limit / 100 * level as usize).saturating_sub(self.used)
    }

    #[must_use]
    pub const fn has_reached(self, level: Level) -> bool {
        self.headroom_below(level) == 0
    }

    /// Decides on a KV write, and returns the cost of its range deletes. `in_flight` is that of the admitted writes
    /// which are not applied yet. Both branches of a transaction must pass.
    ///
    /// # Errors
    /// The write could exhaust the memory.
    pub fn admit(self, command: &Command, keyspace: &impl Keyspace, in_flight: usize) -> Result<usize, Shortage> {
        // Every member may be admitting a delete right now.
        let headroom = || {
            (self.headroom_below(Level::Ceiling) / keyspace.members().max(1))
                .max(SMALL_DELETE_BYTES)
                .saturating_sub(in_flight)
        };
        let cost = |admit: &dyn Fn(usize) -> Result<usize, Shortage>| {
            let headroom = headroom();
            admit(headroom).map(|left| headroom - left)
        };
        match command {
            Command::Put(put) => self.admit_put(put, keyspace).map(|()| 0),
            Command::DeleteRange(delete) => cost(&|headroom| self.admit_delete(delete, keyspace, headroom)),
            Command::Txn(txn) => cost(&|headroom| self.admit_txn(txn, keyspace, headroom)),
            _ => Ok(0),
        }
    }

    /// Returns what is left of `headroom`, the bytes available to deletes.
    fn admit_txn(self, txn: &TxnRequest, keyspace: &impl Keyspace, headroom: usize) -> Result<usize, Shortage> {
        let admit = |headroom, op: &Op| match op {
            Op::Put(put) => self.admit_put(put, keyspace).map(|()| headroom),
            Op::DeleteRange(delete) => self.admit_delete(delete, keyspace, headroom),
            Op::Txn(txn) => self.admit_txn(txn, keyspace, headroom),
            Op::Range(_) | Op::Empty => Ok(headroom),
        };
        Ok(txn.success.iter().try_fold(headroom, admit)?.min(txn.failure.iter().try_fold(headroom, admit)?))
    }

    fn admit_put(self, put: &PutRequest, keyspace: &impl Keyspace) -> Result<(), Shortage> {
        let is_exempt = || put.key == COMPACTION_KEY || put.key.starts_with(QUOTAS);
        let is_new = || !keyspace.has_key(&put.key);
        if self.has_reached(Level::NoGrowth) && (self.has_reached(Level::NoHistory) || is_new()) && !is_exempt() {
            return Err(Shortage::Growth);
        }
        let headroom = self.headroom_below(Level::Ceiling);
        if put.lease.0 != 0 && headroom / delete_cost(put.key.len()) < keyspace.keys_of_lease(put.lease) && is_new() {
            return Err(Shortage::LargeLease);
        }
        Ok(())
    }

    fn admit_delete(
        self,
        delete: &DeleteRangeRequest,
        keyspace: &impl Keyspace,
        headroom: usize,
    ) -> Result<usize, Shortage> {
        if self.has_reached(Level::Ceiling) && self.limit / 100 < keyspace.tombstones() * TOMBSTONE_BYTES {
            return Err(Shortage::NeedsCompaction);
        }
        if delete.range_end.is_empty() {
            return Ok(headroom);
        }
        let (keys, key_bytes) = keyspace.measure(delete);
        let cost = delete_cost(key_bytes);
        headroom.checked_sub(keys.saturating_mul(cost)).ok_or(Shortage::LargeDelete { keys_max: headroom / cost })
    }
}

const fn delete_cost(key_bytes: usize) -> usize {
    DELETE_BYTES_PER_KEY + 2 * key_bytes
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    /// Has the key `old`. Deleting any range costs 10 MB, and any lease about 25 MB.
    struct Fixture;

    impl Keyspace for Fixture {
        fn has_key(&self, key: &[u8]) -> bool {
            key == b"old"
        }
        fn members(&self) -> usize {
            2
        }
        fn tombstones(&self) -> usize {
            50_000
        }
        fn keys_of_lease(&self, _: LeaseId) -> usize {
            100_000
        }
        fn measure(&self, _: &DeleteRangeRequest) -> (usize, usize) {
            (10_000, 375)
        }
    }

    #[test]
    fn each_write_is_refused_from_its_level_on() {
        let put = |key: &'static str, lease| {
            Op::Put(PutRequest { key: key.into(), lease: LeaseId(lease), ..Default::default() })
        };
        let delete =
            |end: &'static str| Op::DeleteRange(DeleteRangeRequest { range_end: end.into(), ..Default::default() });
        for (ops, refused_from) in [
            (vec![put("new", 0)], Some(70)),
            (vec![put("new", 1)], Some(63)),
            (vec![put("old", 1)], Some(78)),
            (vec![delete("z")], Some(69)),
            (vec![delete("z"), delete("z")], Some(49)),
            (vec![delete("")], Some(88)),
            (vec![put("compact_rev_key", 0), put("/_detcd/quota/a", 0)], None),
        ] {
            let command = Command::Txn(TxnRequest { failure: ops, ..Default::default() });
            let usage = |percent: usize| Usage { used: percent * 1_000_000, limit: 100_000_000 };
            assert_eq!(
                (0..110).find(|percent| usage(*percent).admit(&command, &Fixture, 0).is_err()),
                refused_from,
                "{command:?}"
            );
        }
    }

    #[test]
    fn admitted_delete_costs_what_its_keys_need() {
        let delete = Command::DeleteRange(DeleteRangeRequest { range_end: "z".into(), ..Default::default() });
        assert_eq!(Usage { used: 0, limit: 100_000_000 }.admit(&delete, &Fixture, 0), Ok(10_000_000));
    }
}
