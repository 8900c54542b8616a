//! The candidates of a range in the order that was asked for. Each finds its place when it comes, so no step sorts many of them.
//!
//! Invariant: candidates that compare alike stay in the order of their keys, whichever way is sorted.

use alloc::collections::BTreeSet;
use core::cmp::Ordering;

use bytes::Bytes;

use super::view::KeyAt;
use crate::command::{SortOrder, SortTarget};
use crate::ids::LeaseId;

/// An order other than that of rising keys.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct Sort {
    target: SortTarget,
    order: SortOrder,
}

/// A key that may be a result; value and lease only if the order needs them.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) struct Candidate {
    pub(super) key: KeyAt,
    pub(super) value: Bytes,
    pub(super) lease: LeaseId,
}

/// Candidates, the first ones first.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct Sorted(BTreeSet<Ranked>);

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Ranked {
    sort: Sort,
    /// How many came before it.
    place: usize,
    candidate: Candidate,
}

impl Candidate {
    /// What it takes while it waits, apart from its value. The nodes of a B-tree may be half empty.
    pub(super) const fn overhead_bytes(&self) -> usize {
        self.key.key.len() + 2 * size_of::<Ranked>()
    }
}

impl Sort {
    pub(super) fn of(target: SortTarget, order: SortOrder) -> Option<Self> {
        match (target, order) {
            (SortTarget::Key, SortOrder::None | SortOrder::Ascend) => None,
            // Without an order, any other target is ascending.
            (target, order) => Some(Self { target, order }),
        }
    }
}

impl Sorted {
    /// Adds the candidate at this `place` in the order of the keys, and keeps the first ones up to `limit`. Answers the one that is too many.
    pub(super) fn add(
        &mut self,
        sort: Sort,
        place: usize,
        candidate: Candidate,
        limit: Option<usize>,
    ) -> Option<Candidate> {
        self.0.insert(Ranked { sort, place, candidate });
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
            SortTarget::Key => self.place.cmp(&other.place),
            SortTarget::Version => left.key.facts.version.cmp(&right.key.facts.version),
            SortTarget::Create => left.key.facts.created.cmp(&right.key.facts.created),
            SortTarget::Mod => left.key.facts.modified.main.cmp(&right.key.facts.modified.main),
            SortTarget::Value => left.value.cmp(&right.value),
            SortTarget::Unknown(_) => Ordering::Equal, // refused before
        };
        let ordering = if self.sort.order == SortOrder::Descend { ordering.reverse() } else { ordering };
        ordering.then(self.place.cmp(&other.place))
    }
}

impl PartialOrd for Ranked {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
