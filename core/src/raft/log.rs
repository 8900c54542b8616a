//! The in-memory Raft log: contiguous entries after a base.
//!
//! Invariant: from the base on, indexes are consecutive and terms never decrease. An index is therefore located by
//! subtraction, and a term by binary search. Durability is tracked in `durable`.
//!
//! A host may evict the oldest entries ([`Raft::evict`](super::Raft::evict)). They remain part of the log and keep
//! their terms, but only the *resident* entries after them can be read.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::entry::{ContiguousEntries, Entry, EntryKind, LogPosition};
use super::evicted::EvictedEntries;
use crate::ids::{Index, Term};

/// Memory per resident entry besides its payload: the `Entry`, the payload's reference count and allocator overhead.
const RESIDENT_OVERHEAD_BYTES: u64 = 128;

/// Entries after a base.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Log {
    base: LogPosition,
    evicted: EvictedEntries,
    /// The resident entries, which follow the evicted ones.
    entries: VecDeque<Entry>,
    resident_bytes: u64,
    /// The sizes of the newest evicted entries, back to the commit index: a leader limits its uncommitted bytes.
    evicted_sizes: VecDeque<u32>,
}

impl Log {
    /// A log that consists of these entries.
    #[must_use]
    #[doc(hidden)]
    pub fn new(contiguous: ContiguousEntries) -> Self {
        Self::with_evicted(contiguous.after(), EvictedEntries::default(), contiguous)
    }

    pub(super) fn with_evicted(base: LogPosition, evicted: EvictedEntries, resident: ContiguousEntries) -> Self {
        assert_eq!(evicted.last().unwrap_or(base), resident.after());
        let resident_bytes = resident.entries().iter().map(Self::memory_of).sum();
        Self { base, evicted, entries: resident.into_entries().into(), resident_bytes, evicted_sizes: VecDeque::new() }
    }

    /// The memory that a resident entry is accounted with, in bytes.
    #[must_use]
    pub const fn memory_of(entry: &Entry) -> u64 {
        entry.payload.len() as u64 + RESIDENT_OVERHEAD_BYTES
    }

    /// The memory of all resident entries.
    #[must_use]
    pub const fn resident_bytes(&self) -> u64 {
        self.resident_bytes
    }

    /// The position before the oldest resident entry. Equal to the base unless entries are evicted.
    #[must_use]
    pub fn resident_base(&self) -> LogPosition {
        self.evicted.last().unwrap_or(self.base)
    }

    pub(super) const fn evicted(&self) -> &EvictedEntries {
        &self.evicted
    }

    pub(super) fn resident_bytes_after(&self, after: Index) -> u64 {
        self.entries.range(self.offset(after)..).map(Self::memory_of).sum()
    }

    /// Evicts the oldest entries, none after `upto`, until at most `bytes_max` are resident.
    pub(super) fn evict(&mut self, upto: Index, bytes_max: u64, commit: Index) {
        while bytes_max < self.resident_bytes && self.resident_base().index < upto {
            let entry = self.entries.pop_front().expect("resident bytes belong to entries");
            self.resident_bytes -= Self::memory_of(&entry);
            self.evicted.push(&entry);
            self.evicted_sizes.push_back(u32::try_from(entry.size()).unwrap_or(u32::MAX));
        }
        let uncommitted = usize::try_from(self.resident_base().index.distance_from(commit)).unwrap_or(usize::MAX);
        self.evicted_sizes.drain(..self.evicted_sizes.len().saturating_sub(uncommitted));
    }

    /// The number of resident entries up to `index`.
    fn offset(&self, index: Index) -> usize {
        let count = index.0.saturating_sub(self.resident_base().index.0);
        usize::try_from(count).expect("the number of resident entries fits in usize")
    }

    fn remove_resident(&mut self, offsets: impl core::ops::RangeBounds<usize>) {
        self.resident_bytes -= self.entries.drain(offsets).map(|entry| Self::memory_of(&entry)).sum::<u64>();
    }

    /// The position before the oldest entry, resident or evicted.
    #[must_use]
    pub const fn base(&self) -> LogPosition {
        self.base
    }

    /// The position of the last entry.
    #[must_use]
    pub fn last(&self) -> LogPosition {
        self.entries.back().map_or_else(|| self.resident_base(), Entry::mark)
    }

    /// The term at `index`, if that index is within the log.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index <= self.base.index {
            return (index == self.base.index).then_some(self.base.term);
        }
        self.entry(index).map(|entry| entry.term).or_else(|| Some(self.evicted.range_from(index)?.term))
    }

    /// The entry at `index`, if it is in memory.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        match index.0.checked_sub(self.resident_base().index.0 + 1) {
            Some(offset) => self.entries.get(usize::try_from(offset).ok()?),
            None => self.evicted.change(index),
        }
    }

    /// The entries after `after` and up to `upto`: at most `entries_max`, and as many as fit in `bytes_max` but at
    /// least one.
    /// They must be resident.
    #[must_use]
    pub fn slice(&self, after: Index, upto: Index, entries_max: usize, bytes_max: u64) -> Vec<Entry> {
        assert!(self.resident_base().index <= after);
        assert!(upto <= self.last().index);
        let start = self.offset(after);
        let end = self.offset(upto).min(start.saturating_add(entries_max));
        if end <= start {
            return Vec::new();
        }
        let mut bytes = 0;
        let mut count = 0;
        for entry in self.entries.range(start..end) {
            bytes += entry.size();
            if bytes_max < bytes && 0 < count {
                break;
            }
            count += 1;
        }
        self.entries.range(start..start + count).cloned().collect()
    }

    /// The bytes of the entries after `after` and up to `upto`. Evicted entries count only if they were uncommitted
    /// when this log evicted them.
    #[must_use]
    pub fn bytes(&self, after: Index, upto: Index) -> u64 {
        assert!(self.base.index <= after && after <= upto);
        let resident: u64 = self.entries.range(self.offset(after)..self.offset(upto)).map(Entry::size).sum();
        let position = |index| {
            let newer = usize::try_from(self.resident_base().index.distance_from(index)).unwrap_or(usize::MAX);
            self.evicted_sizes.len().saturating_sub(newer)
        };
        resident + self.evicted_sizes.range(position(after)..position(upto)).copied().map(u64::from).sum::<u64>()
    }

    /// Whether there is a membership change after `after` and up to `upto`.
    #[must_use]
    pub fn has_change(&self, after: Index, upto: Index) -> bool {
        let (start, end) = (self.offset(after), self.offset(upto));
        self.evicted.changes().any(|change| after < change.index && change.index <= upto)
            || start < end && self.entries.range(start..end).any(|entry| entry.kind != EntryKind::Normal)
    }

    /// The last position at or before `index` whose term is at most `term`: the last point at which another log may
    /// match this one. Uses binary search, since terms never decrease. `None` if that position is before the base.
    #[must_use]
    #[doc(hidden)]
    pub fn newest_within(&self, index: Index, term: Term) -> Option<LogPosition> {
        let newest = match self.entries.partition_point(|entry| entry.term <= term) {
            0 => self.evicted.last_index_up_to_term(term).unwrap_or(self.base.index),
            older => self.entries[older - 1].index,
        };
        let last_index = newest.min(index);
        let position = LogPosition::new(last_index, self.term_at(last_index)?);
        (position.term <= term).then_some(position)
    }

    /// Appends an entry.
    #[doc(hidden)]
    pub fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.last().index.next());
        assert!(self.last().term <= entry.term);
        self.resident_bytes += Self::memory_of(&entry);
        self.entries.push_back(entry);
    }

    /// Removes all entries after `keep`.
    #[doc(hidden)]
    pub fn truncate(&mut self, keep: Index) {
        assert!(self.base.index <= keep);
        assert!(keep <= self.last().index);
        self.remove_resident(self.offset(keep)..);
        if keep < self.resident_base().index {
            self.evicted.truncate(self.base.index, keep);
            self.evicted_sizes.clear();
        }
    }

    /// Removes all entries up to `upto`, which becomes the base.
    #[doc(hidden)]
    pub fn trim(&mut self, upto: Index) {
        let term = self.term_at(upto).expect("the trim index is within the log");
        if self.resident_base().index <= upto {
            self.evicted_sizes.clear();
        }
        self.remove_resident(..self.offset(upto));
        self.evicted.trim(upto);
        self.base = LogPosition::new(upto, term);
    }

    /// Removes all entries and restarts the log at `base`, which it must not have contained.
    #[doc(hidden)]
    pub fn replace(&mut self, base: LogPosition) {
        assert_ne!(self.term_at(base.index), Some(base.term));
        self.remove_resident(..);
        self.evicted = EvictedEntries::default();
        self.evicted_sizes.clear();
        self.base = base;
    }

    /// All resident entries, oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> + ExactSizeIterator {
        self.entries.iter()
    }
}
