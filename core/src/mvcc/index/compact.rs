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
        assert!(0 < work_max, "a step without budget would never end");
        let start = from.map_or(Bound::Unbounded, Bound::Included);
        let mut swept = CompactedStep::default();
        let mut gone = Vec::new();
        self.keys.walk_mut(start, |key, slot| {
            if swept.visited == work_max || work_max <= swept.dead.len() {
                swept.resume = Some(key.to_bytes());
                return ControlFlow::Break(());
            }
            swept.visited += 1;
            if slot.compact(revision, &mut swept.dead) == Left::Nothing {
                gone.push(key.to_vec());
            }
            ControlFlow::Continue(())
        });
        for key in gone {
            self.keys.remove(&key);
        }
        swept
    }
}

/// Whether any of a key's history survives a compaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Left {
    Something,
    Nothing,
}

impl Slot {
    fn compact(&mut self, cut: i64, dead: &mut Vec<(Revision, RowKind)>) -> Left {
        // A single put is the latest change of a live key, so it always survives.
        let Self::Often(history) = self else { return Left::Something };
        if history.compact(cut, dead) == Left::Nothing {
            return Left::Nothing;
        }
        if let Some(once) = history.as_once() {
            *self = once;
        }
        Left::Something
    }
}

impl History {
    fn compact(&mut self, cut: i64, dead: &mut Vec<(Revision, RowKind)>) -> Left {
        let Some(newest) = self.changes.partition_point(|change| change.main <= cut).checked_sub(1) else {
            return Left::Something;
        };
        let first = self.first_kept(newest, cut);
        dead.extend(self.changes[..first].iter().map(|change| (change.at(), change.kind.row_kind())));
        if mutated!(RewrittenDropped) && first < newest {
            let change = self.changes[newest];
            dead.push((change.at(), change.kind.row_kind()));
        }
        if first == self.changes.len() {
            return Left::Nothing;
        }
        self.drop_first(first);
        Left::Something
    }

    /// The index of the first change to keep. `newest` is the index of the latest change at or before `cut`.
    fn first_kept(&self, newest: usize, cut: i64) -> usize {
        let Change { main, kind, .. } = self.changes[newest];
        if main < cut || mutated!(TombstoneDropped) {
            return if kind == Kind::Tombstone { newest + 1 } else { newest };
        }
        let there = self.changes.partition_point(|change| change.main < cut);
        let tombstone = self.changes[there..newest].iter().position(|change| change.kind == Kind::Tombstone);
        tombstone.map_or(newest, |place| there + place)
    }

    /// Drops the changes before index `first`, which must be in bounds.
    fn drop_first(&mut self, first: usize) {
        if first == 0 {
            return;
        }
        let facts = self.facts(self.changes[first].at());
        (self.created, self.version) = facts.map_or((0, 0), |facts| (facts.created, facts.version));
        self.changes.drain(..first);
        self.changes.shrink_to_fit();
        self.births.retain(|birth| first < *birth as usize);
        for birth in &mut self.births {
            *birth -= u32::try_from(first).expect("births are places");
        }
        self.births.shrink_to_fit();
    }

    /// The compact representation, if this history is only the key's initial put.
    fn as_once(&self) -> Option<Slot> {
        match self.changes.as_slice() {
            [Change { main, sub, kind: Kind::Put }] if self.created == *main && self.version == 1 => {
                Some(Slot::Once { sub: *sub, main: *main })
            }
            _ => None,
        }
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
    pub fn forget_first_tombstones(&mut self) {
        let mut gone = Vec::new();
        self.keys.walk_mut(Bound::Unbounded, |key, slot| {
            let Slot::Often(history) = slot else { return ControlFlow::Continue(()) };
            if history.changes.first().is_some_and(|first| first.kind == Kind::Tombstone) {
                match history.changes.len() {
                    1 => gone.push(key.to_vec()),
                    _ => history.drop_first(1),
                }
            }
            ControlFlow::Continue(())
        });
        for key in gone {
            self.keys.remove(&key);
        }
    }
}
