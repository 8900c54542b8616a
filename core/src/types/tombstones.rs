//! Consecutive tombstones of one revision in a compact form.
//!
//! One delete may remove millions of keys, and every member must hold all of them until the store has committed the
//! revision. As single writes, events and rows they would take some 450 bytes a key; a run takes the key and 8 bytes.

use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;

use super::ids::Revision;

/// Tombstones with consecutive sub-revisions, in ascending key order. Never empty. Clones share the keys.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct TombstoneRun {
    first: Revision,
    keys: Bytes,
    /// Where each key ends in `keys`.
    ends: Arc<[usize]>,
}

impl TombstoneRun {
    /// The tombstones of `keys`, of which the first is written at `first`.
    #[must_use]
    pub fn new(first: Revision, keys: &[Bytes]) -> Self {
        assert!(!keys.is_empty() && keys.is_sorted(), "a run's keys must be non-empty and sorted");
        let mut joined = Vec::with_capacity(keys.iter().map(Bytes::len).sum());
        let ends = keys.iter().map(|key| {
            joined.extend_from_slice(key);
            joined.len()
        });
        let ends = ends.collect();
        Self { first, keys: joined.into(), ends }
    }

    /// Like [`Self::new`], for sorted keys that are already joined. `None` if there are none.
    pub(crate) fn from_joined(first: Revision, keys: Vec<u8>, ends: &[usize]) -> Option<Self> {
        (!ends.is_empty()).then(|| Self { first, keys: keys.into_boxed_slice().into(), ends: ends.into() })
    }

    /// The number of tombstones.
    #[must_use]
    pub fn count(&self) -> usize {
        self.ends.len()
    }

    /// The total length of the keys.
    #[must_use]
    pub const fn key_bytes(&self) -> usize {
        self.keys.len()
    }

    /// The revision of the first tombstone.
    #[must_use]
    pub const fn first(&self) -> Revision {
        self.first
    }

    /// The revision of the last tombstone.
    #[must_use]
    pub fn last(&self) -> Revision {
        self.revision(self.count() - 1)
    }

    /// Each tombstone's revision and key.
    pub fn iter(&self) -> impl Iterator<Item = (Revision, &[u8])> {
        (0..self.count()).map(|nth| (self.revision(nth), self.key(nth)))
    }

    /// Like `iter`, from `start` on, with keys that outlive the run.
    pub fn iter_from(&self, start: Revision) -> impl Iterator<Item = (Revision, Bytes)> {
        let skipped = match start {
            _ if start <= self.first => 0,
            _ if self.last() < start => self.count(),
            _ => (start.sub - self.first.sub) as usize,
        };
        (skipped..self.count()).map(|nth| (self.revision(nth), self.keys.slice_ref(self.key(nth))))
    }

    /// Whether the run may hold a key from `low` to `high`, both included.
    #[must_use]
    pub fn overlaps(&self, low: &[u8], high: &[u8]) -> bool {
        self.key(0) <= high && low <= self.key(self.count() - 1)
    }

    /// Whether the run deletes `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let position = self.position(key);
        position < self.count() && self.key(position) == key
    }

    /// Whether the run deletes a key with this prefix.
    #[must_use]
    pub fn has_prefix(&self, prefix: &[u8]) -> bool {
        let position = self.position(prefix);
        position < self.count() && self.key(position).starts_with(prefix)
    }

    /// The number of keys before `key`.
    pub(crate) fn position(&self, key: &[u8]) -> usize {
        let mut low = 0;
        let mut high = self.count();
        while low < high {
            let middle = low.midpoint(high);
            if self.key(middle) < key { low = middle + 1 } else { high = middle }
        }
        low
    }

    const fn revision(&self, nth: usize) -> Revision {
        Revision::new(self.first.main, self.first.sub + nth as i64)
    }

    pub(crate) fn key(&self, nth: usize) -> &[u8] {
        let start = nth.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.keys[start..self.ends[nth]]
    }
}
