//! The in-memory key index: every key's history, without values.
//!
//! Only apply writes it, in revision order. At startup it is rebuilt by one scan of the rows, or loaded from its
//! serialized form (`packed.rs`). It resolves a key at any revision since the last compaction. It holds every live key,
//! so it is compact: a key that was written once costs 20 bytes plus the suffix that it does not share with its
//! neighbours (`key_map.rs`). A history is allocated only on the second put. Keys are copied, because a slice of a
//! request would keep the whole request alive.
//!
//! Invariants: a key's changes are in strictly increasing revision order, and two tombstones are never adjacent. A
//! delete and a put of the same key in one transaction (etcd issues 18089 and 22376) are simply two changes with the
//! same `main`.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::key_range::{KeyRange, KeyRangeEnd};
use super::view::{CountChunk, KeyAt, KeyChunk, KeyMetadata, RunChunk, Scan};
use crate::ids::Revision;
use crate::types::TombstoneRun;

mod bulk_load;
mod compact;
mod counts;
mod deleted;
mod key_map;
mod packed;

pub use bulk_load::{IndexLoader, MisplacedRow};
pub use compact::CompactedStep;
use counts::{CountNode, Delta, Span};
use deleted::Deleted;
use key_map::{Key, KeyMap};
pub use packed::IndexUnpacker;

/// Deleting a run passes over this many other keys before it searches for its next key instead.
const SKIPPED_KEYS_MAX: usize = 16;

/// All keys and their histories.
#[derive(Clone, Debug, Default)]
pub struct KeyIndex {
    keys: KeyMap<Slot>,
    live: usize,
    /// Derived from `keys`.
    counts: CountNode,
}

impl PartialEq for KeyIndex {
    fn eq(&self, other: &Self) -> bool {
        self.live == other.live && self.keys == other.keys
    }
}

impl Eq for KeyIndex {}

/// One key's history: the put that created it, that put and a tombstone, or a full list of changes.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Slot {
    Single { sub: u32, main: i64 },
    Deleted(Deleted),
    Multiple(Box<History>),
}

// The per-key memory cost in the module documentation depends on these sizes.
const _: () = assert!(size_of::<Slot>() == 16 && size_of::<Change>() == 16);

/// The history of a key with more than its initial put.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct History {
    /// The create revision of the first listed generation. The creating row may have been compacted.
    created: i64,
    /// The key's version after the first listed change.
    version: i64,
    changes: Vec<Change>,
    /// The indices of the changes that start later generations. Each follows a tombstone and has version 1.
    generation_starts: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Change {
    main: i64,
    sub: u32,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Kind {
    Put,
    Tombstone,
}

/// The parts of a row that are needed to rebuild the index.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RowMetadata<'a> {
    Put {
        key: &'a [u8],
        /// The key's create revision.
        created: i64,
        /// The number of writes since the key was created.
        version: i64,
    },
    Tombstone {
        key: &'a [u8],
    },
}

/// Why a row cannot be part of any history. It means that the store is corrupt.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BadRow {
    /// Its revision is not above those of the key's preceding rows.
    OutOfOrder,
    /// Its sub-revision is negative or too large for one transaction.
    BadRevision,
}

impl KeyIndex {
    /// The number of live keys.
    #[must_use]
    pub const fn live(&self) -> usize {
        self.live
    }

    /// The number of indexed keys, live or deleted.
    #[must_use]
    pub const fn indexed(&self) -> usize {
        self.keys.len()
    }

    /// The number of rows that the index refers to. Visits every key.
    #[must_use]
    pub fn rows(&self) -> u64 {
        let mut rows = 0;
        self.keys.walk((Bound::Unbounded, Bound::Unbounded), |_, slot| {
            rows += match slot {
                Slot::Single { .. } => 1,
                Slot::Deleted(_) => 2,
                Slot::Multiple(history) => history.changes.len() as u64,
            };
            ControlFlow::Continue(())
        });
        rows
    }

    /// Records a put of `key`.
    pub fn put(&mut self, key: &[u8], at: Revision) {
        let change = Change::new(at, Kind::Put).expect("sub-revisions start at zero and fit in u32");
        let Some(slot) = self.keys.get_mut(key) else {
            self.keys.insert(key, Slot::Single { sub: change.sub, main: change.main });
            return self.record(key, Delta { entries: 1, live: 1, main: at.main });
        };
        let was_live = slot.last().kind == Kind::Put;
        assert!(slot.last().at() < at, "a key's changes must be in revision order");
        slot.push(change);
        if !was_live {
            self.record(key, Delta { entries: 0, live: 1, main: at.main });
        }
    }

    /// Records the deletion of `key`, which must be live.
    pub fn delete(&mut self, key: &[u8], at: Revision) {
        self.keys.get_mut(key).expect("a deleted key is in the index").delete(at);
        self.record(key, Delta { entries: 0, live: -1, main: at.main });
    }

    /// Like [`Self::delete`] for each tombstone, without a search for adjacent keys.
    pub fn delete_run(&mut self, run: &TombstoneRun) {
        let mut tombstones = run.iter().peekable();
        while let Some((at, first)) = tombstones.next() {
            self.keys.get_mut(first).expect("a deleted key is in the index").delete(at);
            let mut skipped = 0;
            self.keys.walk_mut(Bound::Excluded(first), |key, slot| {
                skipped += 1;
                if let Some((at, _)) = tombstones.next_if(|(_, next)| key.is(next)) {
                    slot.delete(at);
                    skipped = 0;
                }
                if skipped < SKIPPED_KEYS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
        }
        self.live -= run.count();
        self.counts.on_deleted(run, 0..run.count());
    }

    fn record(&mut self, key: &[u8], delta: Delta) {
        self.live = self.live.strict_add_signed(delta.live);
        self.counts.update(&self.keys, key, delta);
    }

    fn remove_deleted(&mut self, key: &[u8]) {
        self.keys.remove(key);
        self.record(key, Delta { entries: -1, live: 0, main: 0 });
    }

    /// Restores one row from the store at startup. Rows must be in revision order. [`IndexLoader`] does this in bulk.
    ///
    /// A key's first row may be a tombstone: a compaction at exactly its revision keeps it, and so must the index (etcd
    /// issue 19179). A tombstone for a key that is already deleted is ignored.
    pub fn restore(&mut self, at: Revision, row: RowMetadata<'_>) -> Result<(), BadRow> {
        let (RowMetadata::Put { key, .. } | RowMetadata::Tombstone { key }) = row;
        let entries = self.indexed().cast_signed();
        let live = self.live.cast_signed();
        self.restore_uncounted(at, row)?;
        let entries = self.indexed().cast_signed() - entries;
        let live = self.live.cast_signed() - live;
        self.counts.update(&self.keys, key, Delta { entries, live, main: at.main });
        Ok(())
    }

    /// Leaves `counts` out of date.
    fn restore_uncounted(&mut self, at: Revision, row: RowMetadata<'_>) -> Result<(), BadRow> {
        let (key, kind) = match row {
            RowMetadata::Put { key, .. } => (key, Kind::Put),
            RowMetadata::Tombstone { key } => (key, Kind::Tombstone),
        };
        let change = Change::new(at, kind).ok_or(BadRow::BadRevision)?;
        let Some(slot) = self.keys.get_mut(key) else {
            self.keys.insert(key, Slot::first(change, row));
            self.live += usize::from(kind == Kind::Put);
            return Ok(());
        };
        let was_live = slot.last().kind == Kind::Put;
        slot.restore(change)?;
        self.live = self.live + usize::from(slot.last().kind == Kind::Put) - usize::from(was_live);
        Ok(())
    }

    /// The metadata of `key` if it is live at revision `at`.
    #[must_use]
    pub fn get(&self, key: &[u8], at: Revision) -> Option<KeyMetadata> {
        self.keys.get(key)?.metadata(at)
    }

    /// The next chunk of live keys in a range.
    #[must_use]
    pub fn keys(&self, scan: &Scan<'_>) -> KeyChunk {
        let mut keys = Vec::new();
        let keys_max = scan.keys_max;
        let (visited, resume) = self.walk(scan, |key, metadata| {
            keys.push(KeyAt { key: key.to_bytes(), metadata });
            keys.len() < keys_max
        });
        KeyChunk { keys, visited, resume }
    }

    /// Like [`Self::keys`], as tombstones from revision `first` on.
    #[must_use]
    pub fn tombstones(&self, scan: &Scan<'_>, first: Revision) -> RunChunk {
        let (mut keys, mut ends) = (Vec::new(), Vec::new());
        let (visited, resume) = self.walk(scan, |key, _| {
            key.append_to(&mut keys);
            ends.push(keys.len());
            ends.len() < scan.keys_max
        });
        RunChunk { run: TombstoneRun::from_joined(first, keys, &ends), visited, resume }
    }

    /// Counts the live keys in the next chunk of a range. At a recent revision, only the ends of the range are visited.
    #[must_use]
    pub fn count(&self, scan: &Scan<'_>) -> CountChunk {
        assert!(0 < scan.visits_max, "the step budget must be positive");
        let mut chunk = CountChunk::default();
        let Some(range) = scan.range.bounds(scan.after) else { return chunk };
        let _ = self.counts.visit_spans(None, range, scan.at, &mut |span| {
            match span {
                Span::Counted(live) => chunk.count += live,
                Span::Unknown(bounds) => self.keys.walk(bounds, |key, slot| {
                    chunk.count += usize::from(slot.metadata(scan.at).is_some());
                    chunk.visited += 1;
                    if chunk.visited < scan.visits_max {
                        return ControlFlow::Continue(());
                    }
                    chunk.resume = Some(key.to_bytes());
                    ControlFlow::Break(())
                }),
            }
            if chunk.resume.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        chunk
    }

    /// Calls `visit` on live keys until it returns false or the visit limit is reached. Returns the number of entries
    /// visited and, unless the range is exhausted, the last visited key.
    fn walk(&self, scan: &Scan<'_>, mut visit: impl FnMut(Key<'_>, KeyMetadata) -> bool) -> (usize, Option<Bytes>) {
        assert!(0 < scan.keys_max && 0 < scan.visits_max, "the step budget must be positive");
        if let KeyRange { key, end: KeyRangeEnd::One } = scan.range {
            if scan.after.is_none()
                && let Some(metadata) = self.get(key, scan.at)
            {
                visit(Key::from(&**key), metadata);
            }
            return (1, None);
        }
        let Some(bounds) = scan.range.bounds(scan.after) else {
            return (0, None);
        };
        let (mut visited, mut last, mut resume) = (0, None, None);
        self.keys.walk(bounds, |key, slot| {
            if last.is_some() {
                resume = last.take();
                return ControlFlow::Break(());
            }
            visited += 1;
            let wants_more = slot.metadata(scan.at).is_none_or(|metadata| visit(key, metadata));
            if !wants_more || visited == scan.visits_max {
                last = Some(key.to_bytes());
            }
            ControlFlow::Continue(())
        });
        (visited, resume)
    }
}

impl Slot {
    /// Creates a slot from a key's first surviving row.
    fn first(change: Change, row: RowMetadata<'_>) -> Self {
        let (created, version) = match row {
            RowMetadata::Put { created, version, .. } => (created, version),
            RowMetadata::Tombstone { .. } => (0, 0),
        };
        if change.kind == Kind::Put && created == change.main && version == 1 {
            return Self::Single { sub: change.sub, main: change.main };
        }
        Self::Multiple(Box::new(History { created, version, changes: vec![change], generation_starts: Vec::new() }))
    }

    fn last(&self) -> Change {
        match self {
            Self::Single { sub, main } => Change { main: *main, sub: *sub, kind: Kind::Put },
            Self::Deleted(deleted) => deleted.changes()[1],
            Self::Multiple(history) => *history.changes.last().expect("a history has a change"),
        }
    }

    fn delete(&mut self, at: Revision) {
        let last = self.last();
        assert!(last.kind == Kind::Put && last.at() < at, "apply deletes only live keys, in order");
        self.push(Change::new(at, Kind::Tombstone).expect("sub-revisions start at zero and fit in u32"));
    }

    /// Appends a further row restored from the store.
    fn restore(&mut self, change: Change) -> Result<(), BadRow> {
        let last = self.last();
        if last.at() >= change.at() {
            return Err(BadRow::OutOfOrder);
        }
        if (last.kind, change.kind) != (Kind::Tombstone, Kind::Tombstone) {
            self.push(change);
        }
        Ok(())
    }

    fn push(&mut self, change: Change) {
        match self {
            Self::Single { .. } => {
                let put = self.last();
                let allocate = || Self::Multiple(Box::new(History::new([put, change])));
                *self = Deleted::new(put, change).map_or_else(allocate, Self::Deleted);
            }
            Self::Deleted(deleted) => {
                *self = Self::Multiple(Box::new(History::new(deleted.changes())));
                self.push(change);
            }
            Self::Multiple(history) => history.push(change),
        }
    }

    fn metadata(&self, at: Revision) -> Option<KeyMetadata> {
        match self {
            Self::Single { sub, main } => {
                let modified = Revision::new(*main, i64::from(*sub));
                if modified <= at { Some(KeyMetadata { created: *main, modified, version: 1 }) } else { None }
            }
            Self::Deleted(deleted) => {
                let [put, tombstone] = deleted.changes();
                let metadata = KeyMetadata { created: put.main, modified: put.at(), version: 1 };
                (put.at()..tombstone.at()).contains(&at).then_some(metadata)
            }
            Self::Multiple(history) => history.metadata(at),
        }
    }
}

impl History {
    /// The put that created a key, and the next change.
    fn new(changes: [Change; 2]) -> Self {
        Self { created: changes[0].main, version: 1, changes: changes.into(), generation_starts: Vec::new() }
    }

    /// The same history as a slot without an allocation, if there is one.
    fn as_inline(&self) -> Option<Slot> {
        match *self.changes {
            [first, ..] if (self.created, self.version) != (first.main, 1) => None,
            [Change { main, sub, kind: Kind::Put }] => Some(Slot::Single { sub, main }),
            [put, tombstone] => Deleted::new(put, tombstone).map(Slot::Deleted),
            _ => None,
        }
    }

    fn push(&mut self, change: Change) {
        let last = self.changes.last().expect("a history has a change");
        if last.kind == Kind::Tombstone {
            assert!(change.kind == Kind::Put, "two tombstones must not be adjacent");
            let position =
                u32::try_from(self.changes.len()).expect("a key changes fewer than 2^32 times between compactions");
            self.generation_starts.push(position);
        }
        self.changes.push(change);
    }

    fn metadata(&self, at: Revision) -> Option<KeyMetadata> {
        // Fast path: nearly every read is of the latest change.
        let newest = self.changes.len() - 1;
        let position = if self.changes[newest].at() <= at {
            newest
        } else {
            self.changes[..newest].partition_point(|change| change.at() <= at).checked_sub(1)?
        };
        let change = self.changes[position];
        if change.kind == Kind::Tombstone {
            return None;
        }
        let modified = change.at();
        let generations = self.generation_starts.partition_point(|start| *start as usize <= position);
        let Some(start) = generations.checked_sub(1).map(|nearest| self.generation_starts[nearest] as usize) else {
            return Some(KeyMetadata { created: self.created, modified, version: self.version + position as i64 });
        };
        let created = self.changes[start].main;
        Some(KeyMetadata { created, modified, version: 1 + (position - start) as i64 })
    }
}

impl Change {
    fn new(at: Revision, kind: Kind) -> Option<Self> {
        Some(Self { main: at.main, sub: u32::try_from(at.sub).ok()?, kind })
    }

    fn at(self) -> Revision {
        Revision::new(self.main, i64::from(self.sub))
    }
}
