//! Keeps the candidates of a range in the requested sort order.
//!
//! Each candidate is inserted in order as it arrives, so no step has to sort many. Invariant: candidates that compare
//! equal stay in key order, in both sort directions.

use alloc::collections::BTreeSet;
use core::cmp::Ordering;

use bytes::Bytes;

use super::view::KeyAt;
use crate::command::{SortOrder, SortTarget};
use crate::ids::LeaseId;

/// A sort order other than ascending by key.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct Sort {
    target: SortTarget,
    order: SortOrder,
}

/// A key that may become a result. Its value and lease are set only if the sort needs the row.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) struct Candidate {
    pub(super) key: KeyAt,
    pub(super) value: Bytes,
    pub(super) lease: LeaseId,
}

/// Candidates in sort order.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct Sorted(BTreeSet<Ranked>);

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Ranked {
    sort: Sort,
    /// The candidate's position in key order.
    position: usize,
    candidate: Candidate,
}

impl Candidate {
    /// The memory of a waiting candidate, excluding its value. B-tree nodes may be half empty.
    pub(super) const fn overhead_bytes(&self) -> usize {
        self.key.key.len() + 2 * size_of::<Ranked>()
    }
}

impl Sort {
    pub(super) fn new(target: SortTarget, order: SortOrder) -> Option<Self> {
        match (target, order) {
            (SortTarget::Key, SortOrder::None | SortOrder::Ascend) => None,
            // Without an order, any other target is ascending.
            (target, order) => Some(Self { target, order }),
        }
    }
}

impl Sorted {
    /// Adds the candidate at `position` in key order and keeps the first `limit` candidates. Returns the evicted one,
    /// if any.
    pub(super) fn add(
        &mut self,
        sort: Sort,
        position: usize,
        candidate: Candidate,
        limit: Option<usize>,
    ) -> Option<Candidate> {
        self.0.insert(Ranked { sort, position, candidate });
        if limit? < self.0.len() { self.0.pop_last().map(|ranked| ranked.candidate) } else { None }
    }

    pub(super) fn pop_first(&mut self) -> Option<Candidate> {
        self.0.pop_first().map(|ranked| ranked.candidate)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Ord for Ranked {
    fn cmp(&self, other: &Self) -> Ordering {
        let (left, right) = (&self.candidate, &other.candidate);
        let ordering = match self.sort.target {
            SortTarget::Key => self.position.cmp(&other.position),
            SortTarget::Version => left.key.metadata.version.cmp(&right.key.metadata.version),
            SortTarget::Create => left.key.metadata.created.cmp(&right.key.metadata.created),
            SortTarget::Mod => left.key.metadata.modified.main.cmp(&right.key.metadata.modified.main),
            SortTarget::Value => left.value.cmp(&right.value),
            SortTarget::Unknown(_) => Ordering::Equal, // rejected by validation
        };
        let ordering = if self.sort.order == SortOrder::Descend { ordering.reverse() } else { ordering };
        ordering.then(self.position.cmp(&other.position))
    }
}

impl PartialOrd for Ranked {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
