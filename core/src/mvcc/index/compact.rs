//! Incremental compaction of the key index.
//!
//! For each key, a compaction at revision C keeps what a read at C or later can see: the latest change at or before C,
//! and everything after it.
//! - A tombstone before C is dropped.
//! - A tombstone at exactly C stays until the next compaction, because a watch starting at C must see it (etcd issue
//!   18089).
//! - A key that was deleted and put again within revision C keeps everything from that tombstone on, for the same
//!   reason and so that the live row is never mistaken for dead (etcd issue 22376).
//!
//! Invariant: a step changes no read at or after C, and reports every row that it drops as dead.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::{Change, History, KeyIndex, Kind, Slot};
use crate::ids::Revision;
use crate::mutants::mutated;
use crate::mvcc::hash::RowKind;

/// The result of one compaction step.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CompactedStep {
    /// Rows that are no longer reachable, grouped by key.
    pub dead: Vec<(Revision, RowKind)>,
    /// The number of index entries visited.
    pub visited: usize,
    /// The key at which the next step starts, or `None` if the compaction is complete.
    pub resume: Option<Bytes>,
}

impl KeyIndex {
    /// Compacts at `revision`, starting at the key `from`, until `work_max` keys are visited or as many rows are
    /// dropped. A key's history is compacted as a whole, in time linear in its length.
    #[must_use]
    pub fn compact(&mut self, revision: i64, from: Option<&[u8]>, work_max: usize) -> CompactedStep {
        assert!(0 < work_max, "the step budget must be positive");
        let start = from.map_or(Bound::Unbounded, Bound::Included);
        let mut step = CompactedStep::default();
        let mut emptied_keys = Vec::new();
        self.keys.walk_mut(start, |key, slot| {
            if step.visited == work_max || work_max <= step.dead.len() {
                step.resume = Some(key.to_bytes());
                return ControlFlow::Break(());
            }
            step.visited += 1;
            if slot.compact(revision, &mut step.dead) == Retained::Nothing {
                emptied_keys.push(key.to_vec());
            }
            ControlFlow::Continue(())
        });
        for key in emptied_keys {
            self.remove_deleted(&key);
        }
        step
    }
}

/// Whether any of a key's history survives a compaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Retained {
    Something,
    Nothing,
}

impl Slot {
    fn compact(&mut self, revision: i64, dead: &mut Vec<(Revision, RowKind)>) -> Retained {
        if let Self::Deleted(deleted) = self {
            *self = Self::Multiple(Box::new(History::new(deleted.changes())));
        }
        // A single put is the latest change of a live key, so it always survives.
        let Self::Multiple(history) = self else { return Retained::Something };
        if history.compact(revision, dead) == Retained::Nothing {
            return Retained::Nothing;
        }
        if let Some(inline) = history.as_inline() {
            *self = inline;
        }
        Retained::Something
    }
}

impl History {
    fn compact(&mut self, revision: i64, dead: &mut Vec<(Revision, RowKind)>) -> Retained {
        let Some(newest) = self.changes.partition_point(|change| change.main <= revision).checked_sub(1) else {
            return Retained::Something;
        };
        let first = self.first_retained(newest, revision);
        dead.extend(self.changes[..first].iter().map(|change| (change.at(), change.kind.row_kind())));
        if mutated!(RewrittenDropped) && first < newest {
            let change = self.changes[newest];
            dead.push((change.at(), change.kind.row_kind()));
        }
        if first == self.changes.len() {
            return Retained::Nothing;
        }
        self.drop_before(first);
        Retained::Something
    }

    /// The index of the first change to keep. `newest` is the index of the latest change at or before `revision`.
    fn first_retained(&self, newest: usize, revision: i64) -> usize {
        let Change { main, kind, .. } = self.changes[newest];
        let mut is_older = main < revision;
        if mutated!(TombstoneDropped) {
            is_older = true;
        }
        if is_older {
            return if kind == Kind::Tombstone { newest + 1 } else { newest };
        }
        let start = self.changes.partition_point(|change| change.main < revision);
        let tombstone = self.changes[start..newest].iter().position(|change| change.kind == Kind::Tombstone);
        tombstone.map_or(newest, |offset| start + offset)
    }

    /// Drops the changes before index `first`, which must be in bounds.
    fn drop_before(&mut self, first: usize) {
        if first == 0 {
            return;
        }
        let metadata = self.metadata(self.changes[first].at());
        (self.created, self.version) = metadata.map_or((0, 0), |metadata| (metadata.created, metadata.version));
        self.changes.drain(..first);
        self.changes.shrink_to_fit();
        self.generation_starts.retain(|start| first < *start as usize);
        for start in &mut self.generation_starts {
            *start -= u32::try_from(first).expect("change indices fit in u32");
        }
        self.generation_starts.shrink_to_fit();
    }
}

impl Kind {
    const fn row_kind(self) -> RowKind {
        match self {
            Self::Put => RowKind::Put,
            Self::Tombstone => RowKind::Tombstone,
        }
    }
}

#[cfg(mutants)]
impl KeyIndex {
    /// Drops tombstones that are the first change of their key, to mimic an index rebuilt without them (etcd issue
    /// 19179).
    pub fn drop_leading_tombstones(&mut self) {
        let mut emptied_keys = Vec::new();
        self.keys.walk_mut(Bound::Unbounded, |key, slot| {
            let Slot::Multiple(history) = slot else { return ControlFlow::Continue(()) };
            if history.changes.first().is_some_and(|first| first.kind == Kind::Tombstone) {
                match history.changes.len() {
                    1 => emptied_keys.push(key.to_vec()),
                    _ => history.drop_before(1),
                }
            }
            ControlFlow::Continue(())
        });
        for key in emptied_keys {
            self.remove_deleted(&key);
        }
    }
}
