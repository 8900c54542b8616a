//! Decides which rows are included in a KV hash (HashKV).
//!
//! The hash is a CRC over the stored bytes of every included row. Two members with the same history get the same hash,
//! however far compaction has physically progressed. The store supplies the bytes and the CRC; this module holds only
//! etcd's rules:
//! - Rows after the hashed revision are excluded.
//! - Rows at or before the compact revision are included only if they are the latest of their key at the hashed
//!   revision.
//! - A tombstone at exactly the compact revision is excluded.
//!
//! Invariant: the decision for a row depends only on the row, the two revisions and the index.

use super::key_range::KeyRange;
use super::view::{CountChunk, KeyAt, Scan, View};
use crate::ids::Revision;
use crate::reply::Rejected;

/// The row filter for one hash.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct HashRule {
    /// The hashed revision.
    revision: i64,
    /// The compact revision, or -1 if there was no compaction.
    compacted: i64,
    /// Whether any key is live at the hashed revision. If none is, every row that survived compaction is included (etcd
    /// treats an empty keep set as "no compaction").
    live_keys: LiveKeys,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum LiveKeys {
    None,
    /// See [`HashStart::for_compaction`].
    OnlyTombstone,
    Some,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RowKind {
    Put,
    Tombstone,
}

/// The search for a live key that precedes a hash and decides whether rows are filtered at all. It may have to visit
/// many deleted keys.
#[derive(Clone, Debug)]
pub struct HashStart {
    revision: i64,
    compacted: i64,
    after: Option<bytes::Bytes>,
    keeps_tombstone: bool,
}

impl HashStart {
    /// Prepares a hash at revision `requested`, where zero means the current one. A negative revision is valid and
    /// hashes nothing.
    pub const fn new(requested: i64, current: i64, compacted: i64) -> Result<Self, Rejected> {
        if requested > 0 && requested < compacted {
            return Err(Rejected::Compacted);
        }
        if requested > current {
            return Err(Rejected::FutureRevision);
        }
        let revision = if requested == 0 { current } else { requested };
        Ok(Self { revision, compacted, after: None, keeps_tombstone: false })
    }

    /// Prepares the hash that a compaction at `revision` computes before it removes rows. `previous` is the previous
    /// compact revision. The compaction keeps a tombstone at exactly `revision`, so such a tombstone counts as a live
    /// key.
    #[must_use]
    pub const fn for_compaction(revision: i64, previous: i64, has_tombstone: bool) -> Self {
        Self { revision, compacted: previous, after: None, keeps_tombstone: has_tombstone }
    }

    /// Visits up to `budget` index entries. Returns `None` if it must be advanced again.
    pub fn advance(&mut self, view: &impl View, budget: usize) -> Option<HashRule> {
        let range = KeyRange::all();
        let at = Revision::end_of(self.revision);
        let after = self.after.as_deref();
        let chunk = view.keys(&Scan { range: &range, at, after, keys_max: 1, visits_max: budget });
        let is_found = chunk.keys.iter().any(|entry| !self.is_recreated(view, entry));
        if !is_found && chunk.resume.is_some() {
            self.after = chunk.resume;
            return None;
        }
        let live_keys = match (is_found, self.keeps_tombstone) {
            (true, _) => LiveKeys::Some,
            (false, true) => LiveKeys::OnlyTombstone,
            (false, false) => LiveKeys::None,
        };
        Some(HashRule { revision: self.revision, compacted: self.compacted, live_keys })
    }

    /// Whether the hashed revision deleted the key and then put it again. etcd's search stops at the tombstone and
    /// treats the key as deleted.
    fn is_recreated(&self, view: &impl View, entry: &KeyAt) -> bool {
        self.compacted < self.revision
            && entry.metadata.created == self.revision
            && view.key_at(&entry.key, Revision::end_of(self.revision - 1)).is_some()
    }
}

impl HashRule {
    /// The hashed revision.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.revision
    }

    /// The compact revision that the hash accounts for, or -1 if there was no compaction.
    #[must_use]
    pub const fn compacted(&self) -> i64 {
        self.compacted
    }

    /// Whether any key is live at the hashed revision.
    #[must_use]
    pub fn has_live_keys(&self) -> bool {
        self.live_keys == LiveKeys::Some
    }

    /// Whether a row is included, if that can be decided without its key.
    ///
    /// `None` means that it is included if and only if it is the latest row of its key ([`HashRule::is_newest`]).
    #[must_use]
    pub fn includes(&self, row: Revision, kind: RowKind) -> Option<bool> {
        if self.revision < row.main {
            return Some(false);
        }
        if row.main == self.compacted && kind == RowKind::Tombstone {
            return Some(false);
        }
        if row.main <= self.compacted {
            return if kind == RowKind::Tombstone { Some(false) } else { None };
        }
        Some(true)
    }

    /// Whether `row` is the latest row of `key` at the hashed revision. If no key is live there, the compact revision
    /// is used instead, which selects the rows that survive compaction.
    pub fn is_newest(&self, view: &impl View, key: &[u8], row: Revision) -> bool {
        view.key_at(key, self.newest_at()).is_some_and(|metadata| metadata.modified == row)
    }

    /// Counts the rows that the hash includes because of [`HashRule::is_newest`], among the next `budget` index entries
    /// after `after`. A store that has fewer has lost some.
    pub fn count_newest(&self, view: &impl View, after: Option<&[u8]>, budget: usize) -> CountChunk {
        if self.compacted <= 0 {
            return CountChunk::default();
        }
        let range = KeyRange::all();
        let at = self.newest_at();
        let chunk = view.keys(&Scan { range: &range, at, after, keys_max: budget, visits_max: budget });
        let is_counted = |entry: &&KeyAt| self.includes(entry.metadata.modified, RowKind::Put).is_none();
        CountChunk { count: chunk.keys.iter().filter(is_counted).count(), visited: chunk.visited, resume: chunk.resume }
    }

    fn newest_at(&self) -> Revision {
        Revision::end_of(if self.live_keys == LiveKeys::None { self.compacted } else { self.revision })
    }
}
