//! The history of a key that was written once and then deleted, without an allocation.
//!
//! Most Kubernetes events end this way. Allocating a history for each took most of the time of a large delete.

use super::{Change, Kind};

/// The low bytes of both revisions, so that this fits into a slot.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct Deleted {
    put: ([u8; 5], [u8; 2]),
    tombstone: ([u8; 5], [u8; 3]),
}

impl Deleted {
    /// `None` if these are not a put and a tombstone, or a number does not fit.
    pub(super) fn new(put: Change, tombstone: Change) -> Option<Self> {
        let this = Self { put: truncate(put), tombstone: truncate(tombstone) };
        (this.changes() == [put, tombstone]).then_some(this)
    }

    pub(super) fn changes(self) -> [Change; 2] {
        [extend(self.put, Kind::Put), extend(self.tombstone, Kind::Tombstone)]
    }
}

fn truncate<const N: usize>(change: Change) -> ([u8; 5], [u8; N]) {
    (resize(change.main.to_le_bytes()), resize(change.sub.to_le_bytes()))
}

fn extend<const N: usize>((main, sub): ([u8; 5], [u8; N]), kind: Kind) -> Change {
    Change { main: i64::from_le_bytes(resize(main)), sub: u32::from_le_bytes(resize(sub)), kind }
}

fn resize<const FROM: usize, const TO: usize>(bytes: [u8; FROM]) -> [u8; TO] {
    core::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0))
}
