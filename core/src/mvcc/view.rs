//! The read interface of the store for apply and reads: a multi-version key index and the rows behind it.
//!
//! The I/O layer implements [`View`] over an index lock, an overlay and a backend. Every call is bounded: scans are
//! chunked, so the index lock is not held while rows are read. Invariant: during one apply or one pinned read, the
//! results for a fixed revision do not change.

use alloc::vec::Vec;

use bytes::Bytes;

use super::key_range::KeyRange;
use crate::alarm::Alarms;
use crate::auth::AuthStore;
use crate::ids::{LeaseId, Revision};
use crate::lease::LeaseRow;
use crate::membership::Membership;
use crate::types::TombstoneRun;
pub use crate::types::rows::{KeyValue, ReadPoint};

/// Read access to the store.
pub trait View {
    /// A local read failure. It is never part of a reply.
    type Fault;

    /// The store's revision, which is 1 for an empty store.
    fn current(&self) -> i64;

    /// The compact revision, or -1 if there was no compaction.
    fn compacted(&self) -> i64;

    /// The revision of the latest compaction that has started to remove rows, or -1 if there is none. Never above
    /// [`View::compacted`]. A read before the end of this revision may already miss rows.
    fn physically_compacted(&self) -> i64;

    /// The metadata of `key` if it is live at revision `at` (inclusive).
    fn key_at(&self, key: &[u8], at: Revision) -> Option<KeyMetadata>;

    /// The next chunk of live keys in a range, in key order.
    fn keys(&self, scan: &Scan<'_>) -> KeyChunk;

    /// Like [`View::keys`], as tombstones from revision `first` on. A store may avoid the allocation for each key.
    fn tombstones(&self, scan: &Scan<'_>, first: Revision) -> RunChunk {
        let KeyChunk { keys, visited, resume } = self.keys(scan);
        let keys: Vec<_> = keys.into_iter().map(|entry| entry.key).collect();
        RunChunk { run: (!keys.is_empty()).then(|| TombstoneRun::new(first, &keys)), visited, resume }
    }

    /// Counts the live keys in the next chunk of a range.
    fn count(&self, scan: &Scan<'_>) -> CountChunk;

    /// The row written at exactly this revision.
    fn row(&self, at: Revision) -> Result<KeyValue, Self::Fault>;

    /// Like [`View::row`], for a row that the index attributes to `key`. A store may verify that.
    fn row_of(&self, _key: &[u8], at: Revision) -> Result<KeyValue, Self::Fault> {
        self.row(at)
    }

    /// The lease of the row of `key` that was written at `modified`, if the view knows it without reading that row.
    fn known_lease(&self, _key: &[u8], _modified: Revision) -> Option<LeaseId> {
        None
    }

    /// The lease with this ID, if it exists.
    fn lease(&self, id: LeaseId) -> Option<LeaseRow>;

    /// Up to `max` keys of a lease after `after`, in key order.
    fn lease_keys(&self, id: LeaseId, after: Option<&[u8]>, max: usize) -> Vec<Bytes>;

    /// The minimum lease TTL, in seconds. It comes from the configuration and must be the same on all members.
    fn lease_ttl_min(&self) -> i64;

    /// The active alarms.
    fn alarms(&self) -> &Alarms;

    fn membership(&self) -> &Membership;

    /// Users, roles, and whether authentication is enabled.
    fn auth(&self) -> &AuthStore;
}

/// The index's metadata for a live key at one revision.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct KeyMetadata {
    /// The create revision.
    pub created: i64,
    /// The revision of the row that holds the value.
    pub modified: Revision,
    /// The number of writes since the key was created.
    pub version: i64,
}

/// A live key and its metadata.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct KeyAt {
    pub key: Bytes,
    pub metadata: KeyMetadata,
}

/// One bounded step of an index scan.
#[derive(Clone, Copy, Debug)]
pub struct Scan<'a> {
    /// The range of the whole scan.
    pub range: &'a KeyRange,
    /// The revision at which keys must be live (inclusive).
    pub at: Revision,
    /// Where the previous step ended. Only keys after it are visited.
    pub after: Option<&'a [u8]>,
    /// Stop after this many live keys. Ignored when counting.
    pub keys_max: usize,
    /// Stop after this many index entries, live or not.
    pub visits_max: usize,
}

/// The live keys found by one scan step.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct KeyChunk {
    /// In key order.
    pub keys: Vec<KeyAt>,
    /// The number of index entries visited.
    pub visited: usize,
    /// Where the next step resumes, or `None` if the range is exhausted.
    pub resume: Option<Bytes>,
}

/// A [`KeyChunk`] that is about to be deleted.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RunChunk {
    pub run: Option<TombstoneRun>,
    pub visited: usize,
    pub resume: Option<Bytes>,
}

/// The number of live keys found by one scan step.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CountChunk {
    pub count: usize,
    /// The number of index entries visited.
    pub visited: usize,
    /// Where the next step resumes, or `None` if the range is exhausted.
    pub resume: Option<Bytes>,
}

impl ReadPoint {
    /// The latest state of a view.
    pub fn now(view: &impl View) -> Self {
        // Read in this order, so that a concurrent put and compaction cannot make the latest state appear compacted.
        let compacted = view.compacted();
        let current = view.current();
        Self { at: Revision::end_of(current), revision: current, compacted }
    }
}
