//! The replicated lease table: all leases and their attached keys.
//!
//! It is derived only from the writes of apply, so it is identical on every member. It holds durations, never
//! timestamps. Keys without a lease take no memory here. Invariant: a key is attached to at most one lease, that lease
//! exists, and both maps agree.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Bound;

use bytes::Bytes;

use crate::ids::LeaseId;
pub use crate::types::rows::LeaseRow;
use crate::types::{TombstoneRun, Write};

/// All leases and their keys.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct LeaseTable {
    leases: BTreeMap<LeaseId, LeaseEntry>,
    attached: BTreeMap<Bytes, LeaseId>,
    /// The leases that have a remaining TTL.
    checkpointed: BTreeSet<LeaseId>,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct LeaseEntry {
    ttl: i64,
    remaining: i64,
    keys: BTreeSet<Bytes>,
}

impl LeaseTable {
    /// Updates the table from a write produced by apply.
    pub fn on_write(&mut self, write: &Write) {
        match write {
            Write::Row { kv, .. } => self.attach(&kv.key, kv.lease),
            Write::Tombstone { key, .. } => self.detach(key),
            Write::Tombstones(run) => self.detach_run(run),
            Write::Lease(row) => {
                let entry = self.leases.entry(row.id).or_default();
                (entry.ttl, entry.remaining) = (row.ttl, row.remaining);
                if 0 < row.remaining {
                    self.checkpointed.insert(row.id);
                } else {
                    self.checkpointed.remove(&row.id);
                }
            }
            Write::LeaseRemoved(id) => {
                self.checkpointed.remove(id);
                for key in self.leases.remove(id).map(|entry| entry.keys).unwrap_or_default() {
                    self.attached.remove(&key);
                }
            }
            _ => {}
        }
    }

    /// Attaches `key` to `lease`. An unknown lease is ignored, as etcd does when a stored key refers to one.
    pub fn attach(&mut self, key: &[u8], lease: LeaseId) {
        if lease == LeaseId(0) {
            return self.detach(key);
        }
        if self.attached.get(key) == Some(&lease) {
            return;
        }
        self.detach(key);
        if let Some(entry) = self.leases.get_mut(&lease) {
            // Copy the key, because a slice would keep the whole request alive.
            let key = Bytes::copy_from_slice(key);
            entry.keys.insert(key.clone());
            self.attached.insert(key, lease);
        }
    }

    /// Detaches `key` from its lease, if it has one.
    pub fn detach(&mut self, key: &[u8]) {
        if self.attached.is_empty() {
            return;
        }
        if let Some(lease) = self.attached.remove(key) {
            let entry = self.leases.get_mut(&lease).expect("an attached key's lease exists");
            assert!(entry.keys.remove(key), "both sides of an attachment agree");
        }
    }

    fn detach_run(&mut self, run: &TombstoneRun) {
        let bounds = (Bound::Included(run.key(0)), Bound::Included(run.key(run.count() - 1)));
        if self.attached.range::<[u8], _>(bounds).next().is_some() {
            run.iter().for_each(|(_, key)| self.detach(key));
        }
    }

    /// The lease that `key` is attached to, or zero.
    #[must_use]
    pub fn lease_of(&self, key: &[u8]) -> LeaseId {
        self.attached.get(key).copied().unwrap_or(LeaseId(0))
    }

    /// The number of keys attached to a lease.
    #[must_use]
    pub fn key_count(&self, id: LeaseId) -> usize {
        self.leases.get(&id).map_or(0, |entry| entry.keys.len())
    }

    #[must_use]
    pub fn get(&self, id: LeaseId) -> Option<LeaseRow> {
        self.leases.get(&id).map(|entry| entry.row(id))
    }

    /// Up to `max` keys of a lease after `after`, in key order.
    #[must_use]
    pub fn keys(&self, id: LeaseId, after: Option<&[u8]>, max: usize) -> Vec<Bytes> {
        let Some(entry) = self.leases.get(&id) else { return Vec::new() };
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        entry.keys.range::<[u8], _>((start, Bound::Unbounded)).take(max).cloned().collect()
    }

    /// Up to `max` of the leases that have a checkpoint.
    #[must_use]
    pub fn checkpointed(&self, max: usize) -> Vec<LeaseId> {
        self.checkpointed.iter().take(max).copied().collect()
    }

    /// All leases, ordered by ID.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = LeaseRow> + '_ {
        self.leases.iter().map(|(id, entry)| entry.row(*id))
    }
}

impl LeaseEntry {
    const fn row(&self, id: LeaseId) -> LeaseRow {
        LeaseRow { id, ttl: self.ttl, remaining: self.remaining }
    }
}
