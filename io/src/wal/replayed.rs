//! Collects entries during a WAL replay in bounded memory, evicting the oldest as it goes.

use std::collections::VecDeque;

use detcd_core::ids::Index;
use detcd_core::raft::log::Log;
use detcd_core::raft::{Entry, EvictedEntries, LogPosition};

use super::error::DecodeErrorKind;

/// The entries after `base`, without gaps.
pub(super) struct ReplayedEntries {
    base: Index,
    last: Index,
    evicted: EvictedEntries,
    /// Slices of the decoder's buffers. They are consecutive in the WAL, so they keep little else allocated.
    resident: VecDeque<Entry>,
    resident_bytes: u64,
    resident_bytes_max: u64,
}

impl ReplayedEntries {
    pub(super) fn new(base: Index, resident_bytes_max: u64) -> Self {
        let (evicted, resident) = (EvictedEntries::default(), VecDeque::new());
        Self { base, last: base, evicted, resident, resident_bytes: 0, resident_bytes_max }
    }

    pub(super) fn clear(&mut self) {
        self.truncate(self.base);
    }

    /// Adds an entry after the base, which replaces all entries from its index on.
    pub(super) fn put(&mut self, entry: Entry) -> Result<(), DecodeErrorKind> {
        let previous = Index(entry.index.0 - 1);
        if self.last < previous {
            return Err(DecodeErrorKind::Gap { index: entry.index.0, last: self.last.0 });
        }
        self.truncate(previous);
        self.last = entry.index;
        self.resident_bytes += Log::memory_of(&entry);
        self.resident.push_back(entry);
        while self.resident_bytes_max < self.resident_bytes {
            let oldest = self.resident.pop_front().expect("resident bytes belong to entries");
            self.resident_bytes -= Log::memory_of(&oldest);
            self.evicted.push(&oldest);
        }
        Ok(())
    }

    /// `position` must be after the base.
    pub(super) fn contains(&self, position: LogPosition) -> bool {
        match self.evicted.range_from(position.index) {
            Some(range) => range.term == position.term,
            None => self.resident.binary_search_by_key(&position, Entry::mark).is_ok(),
        }
    }

    fn truncate(&mut self, keep: Index) {
        if self.last <= keep {
            return;
        }
        let keep_count = self.resident.partition_point(|entry| entry.index <= keep);
        self.resident_bytes -= self.resident.drain(keep_count..).map(|entry| Log::memory_of(&entry)).sum::<u64>();
        self.evicted.truncate(self.base, keep);
        self.last = keep;
    }

    pub(super) fn finish(self) -> (EvictedEntries, Vec<Entry>) {
        (self.evicted, self.resident.into())
    }
}
