//! Metadata that Raft keeps for log entries that are only on disk.
//!
//! An evicted entry is not an [`Entry`] with an empty payload. It has no `Entry` at all, so it cannot be sent or
//! applied by mistake. Memory grows with the number of terms and configuration changes, not with the number of entries.

use alloc::collections::VecDeque;

use bytes::Bytes;

use super::entry::{Entry, EntryKind, INDEX_MAX, LogPosition, NotContiguous};
use crate::ids::{Index, Term};

/// Consecutive entries at the start of a log whose payloads are not in memory.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct EvictedEntries {
    /// The last position of each term, oldest first.
    term_ends: VecDeque<LogPosition>,
    /// Configuration changes are rare, and elections depend on them, so they stay in memory.
    changes: VecDeque<Entry>,
}

/// Consecutive entries of one term. By the log matching property, index and term identify an entry in the WAL even if
/// the WAL also holds overwritten entries of the same index.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct EntryRange {
    /// The first index.
    pub first: Index,
    /// The last index, inclusive.
    pub last: Index,
    /// The term of all entries in the range.
    pub term: Term,
}

impl EvictedEntries {
    /// The position of the newest entry, if there is one.
    #[must_use]
    pub fn last(&self) -> Option<LogPosition> {
        self.term_ends.back().copied()
    }

    /// The configuration changes, oldest first.
    pub fn changes(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.changes.iter()
    }

    /// The longest range of one term that starts at `first`, which must be after the log's base.
    #[must_use]
    pub fn range_from(&self, first: Index) -> Option<EntryRange> {
        let end = self.term_ends.get(self.term_ends.partition_point(|end| end.index < first))?;
        Some(EntryRange { first, last: end.index, term: end.term })
    }

    /// Records an entry, which must follow the newest one.
    pub fn push(&mut self, entry: &Entry) {
        assert!(self.last().is_none_or(|last| last.index.next() == entry.index));
        match self.term_ends.back_mut() {
            Some(end) if end.term == entry.term => end.index = entry.index,
            Some(_) | None => self.term_ends.push_back(entry.mark()),
        }
        if entry.kind != EntryKind::Normal {
            // The payload may be a slice of a large read buffer.
            self.changes.push_back(Entry { payload: Bytes::copy_from_slice(&entry.payload), ..*entry });
        }
    }

    /// Removes the entries after `keep` from a log that starts after `base`.
    pub fn truncate(&mut self, base: Index, keep: Index) {
        self.changes.truncate(self.changes.partition_point(|change| change.index <= keep));
        let last_term = self.term_ends.partition_point(|end| end.index < keep);
        self.term_ends.truncate(if base < keep { last_term + 1 } else { 0 });
        if let Some(end) = self.term_ends.back_mut() {
            end.index = end.index.min(keep);
        }
    }

    /// Replaces entries that were read back with the configuration changes at their indexes. A forced new cluster may
    /// overwrite an entry with a change of the same term, the one case in which index and term are ambiguous.
    pub fn restore_changes(&self, entries: &mut [Entry]) {
        for entry in entries {
            if let Some(change) = self.change(entry.index) {
                entry.clone_from(change);
            }
        }
    }

    /// Removes the entries up to `upto`.
    pub(super) fn trim(&mut self, upto: Index) {
        self.changes.drain(..self.changes.partition_point(|change| change.index <= upto));
        self.term_ends.drain(..self.term_ends.partition_point(|end| end.index <= upto));
    }

    /// The configuration change at `index`, if there is one.
    pub(super) fn change(&self, index: Index) -> Option<&Entry> {
        self.changes.get(self.changes.binary_search_by_key(&index, |change| change.index).ok()?)
    }

    /// The newest entry whose term is at most `term`.
    pub(super) fn last_index_up_to_term(&self, term: Term) -> Option<Index> {
        let older = self.term_ends.partition_point(|end| end.term <= term);
        Some(self.term_ends[older.checked_sub(1)?].index)
    }

    /// Checks entries that came from a file against the log's `base`, and returns the position of the last one.
    pub(super) fn validate(&self, base: LogPosition) -> Result<LogPosition, NotContiguous> {
        self.term_ends.iter().try_fold(base, |previous, &end| {
            if end.index <= previous.index || INDEX_MAX < end.index {
                return Err(NotContiguous::Gap { after: previous.index, found: end.index });
            }
            if end.term < previous.term || end.term == Term(0) {
                return Err(NotContiguous::TermWentBack { at: previous.index.next() });
            }
            Ok(end)
        })
    }
}
