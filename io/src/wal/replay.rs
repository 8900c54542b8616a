//! Turns WAL records into Raft state. The last hard state wins, and an entry replaces all entries from its index on.

use std::path::Path;

use detcd_core::ids::{Index, Term};
use detcd_core::raft::{Entry, EntryKind, EvictedEntries, HardState, LogPosition};

use super::decoder::Decoder;
use super::entry::{self, Metadata};
use super::error::{DecodeErrorKind, WalError};
use super::record::{Kind, Record};
use super::replayed::ReplayedEntries;
use crate::disk::File;

/// The state recovered from a WAL.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Recovered {
    pub metadata: Metadata,
    /// The newest hard state.
    pub hard_state: HardState,
    /// The oldest entries after the starting snapshot record, if not all entries fit within the memory limit.
    pub evicted: EvictedEntries,
    /// The entries after the evicted ones, without gaps.
    pub entries: Vec<Entry>,
}

impl Recovered {
    /// The position of the last entry. If there is none, returns `base`, the position from which the WAL was read.
    #[must_use]
    pub fn last(&self, base: LogPosition) -> LogPosition {
        self.entries.last().map(Entry::mark).or_else(|| self.evicted.last()).unwrap_or(base)
    }

    /// The term at `index`, if that is `base` or one of the entries.
    #[must_use]
    pub fn term_at(&self, base: LogPosition, index: Index) -> Option<Term> {
        if index <= base.index {
            return (index == base.index).then_some(base.term);
        }
        let resident = || self.entries.binary_search_by_key(&index, |entry| entry.index).ok();
        self.evicted.range_from(index).map(|range| range.term).or_else(|| Some(self.entries[resident()?].term))
    }

    /// All configuration changes, oldest first.
    #[must_use]
    pub fn changes(&self) -> Vec<Entry> {
        let resident = self.entries.iter().filter(|entry| entry.kind != EntryKind::Normal);
        self.evicted.changes().chain(resident).cloned().collect()
    }
}

/// A leader's snapshot after the start of a replay. The entries before it are missing, or may be uncommitted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReceivedSnapshot {
    pub index: Index,
    /// The commit index before it arrived.
    pub commit: Index,
}

/// The state of a WAL replay.
pub(super) struct Replay {
    start: LogPosition,
    is_start_found: bool,
    metadata: Option<Metadata>,
    hard_state: HardState,
    entries: ReplayedEntries,
    snapshots: Vec<LogPosition>,
    /// The last entry that was skipped because it is at or before the start.
    last_skipped: Option<LogPosition>,
    last_index: Index,
    /// The first one. A boot starts at the newest snapshot, so only the tools need it.
    pub(super) received: Option<ReceivedSnapshot>,
}

impl Replay {
    pub(super) fn new(start: LogPosition, resident_bytes_max: u64) -> Self {
        let hard_state = HardState { term: Term(0), vote: None, commit: Index::ZERO };
        Self {
            start,
            is_start_found: false,
            metadata: None,
            hard_state,
            entries: ReplayedEntries::new(start.index, resident_bytes_max),
            snapshots: Vec::new(),
            last_skipped: None,
            last_index: Index::ZERO,
            received: None,
        }
    }

    /// For a replay that begins after records which cannot be read, and may have held the start.
    pub(super) const fn assume_start(&mut self) {
        self.is_start_found = true;
    }

    pub(super) async fn run<F: File>(&mut self, decoder: &mut Decoder<F>) -> Result<(), WalError> {
        while let Some(record) = decoder.next().await? {
            self.on_record(decoder, record)?;
        }
        Ok(())
    }

    fn on_record<F: File>(&mut self, decoder: &Decoder<F>, record: Record) -> Result<(), WalError> {
        match record.kind {
            Kind::Metadata => {
                let metadata = or_malformed(decoder, entry::decode_metadata(record.data))?;
                if self.metadata.is_some_and(|previous| previous != metadata) {
                    return Err(decoder.error_at_last_record(DecodeErrorKind::MetadataConflict));
                }
                self.metadata = Some(metadata);
            }
            Kind::Entry => {
                let entry = or_malformed(decoder, entry::decode_entry(record.data))?;
                self.on_entry(entry).map_err(|kind| decoder.error_at_last_record(kind))?;
            }
            Kind::State => self.hard_state = or_malformed(decoder, entry::decode_state(record.data))?,
            Kind::Snapshot => {
                let position = or_malformed(decoder, entry::decode_snapshot(record.data))?.position;
                if position.index == self.start.index {
                    if position.term != self.start.term {
                        return Err(decoder.error_at_last_record(DecodeErrorKind::SnapshotMismatch));
                    }
                    self.is_start_found = true;
                }
                self.on_snapshot(position);
            }
            Kind::Crc => {}
            Kind::Unknown(number) => return Err(decoder.error_at_last_record(DecodeErrorKind::UnknownType(number))),
        }
        Ok(())
    }

    /// A snapshot record for an entry that was read only means that the store contains that entry. Any other record
    /// belongs to a leader's snapshot and invalidates the entries read before it.
    fn on_snapshot(&mut self, position: LogPosition) {
        if self.start.index < position.index && !self.entries.contains(position) {
            self.received.get_or_insert(ReceivedSnapshot { index: position.index, commit: self.hard_state.commit });
        }
        let is_local = position != self.start || position == LogPosition::ZERO || self.last_skipped == Some(position);
        if !is_local {
            self.entries.clear();
        }
        self.last_index = if is_local { self.last_index.max(position.index) } else { position.index };
        self.snapshots.push(position);
    }

    fn on_entry(&mut self, entry: Entry) -> Result<(), DecodeErrorKind> {
        self.last_index = entry.index;
        if entry.index <= self.start.index {
            self.last_skipped = Some(entry.mark());
            // This entry overwrote all entries read after its index. etcd keeps them, and would start with entries of
            // an older term after the snapshot.
            self.entries.clear();
            return Ok(());
        }
        self.entries.put(entry)
    }

    /// The newest snapshot record read so far whose entry is known to be committed.
    pub(super) fn newest_snapshot(&self) -> Option<LogPosition> {
        let committed = self.snapshots.iter().filter(|position| position.index <= self.hard_state.commit);
        committed.max_by_key(|position| position.index).copied()
    }

    /// Like [`Self::finish`], for a replay that may have failed, and whose start need not be a snapshot record. Entries
    /// are kept only if they are known to follow the start.
    pub(super) fn salvage(mut self, metadata: Metadata) -> Recovered {
        if !self.is_start_found && self.last_skipped != Some(self.start) {
            self.entries.clear();
        }
        let (evicted, entries) = self.entries.finish();
        Recovered { metadata, hard_state: self.hard_state, evicted, entries }
    }

    /// Returns the recovered state and the index after which the next segment is named.
    pub(super) fn finish(self, dir: &Path) -> Result<(Recovered, Index), WalError> {
        let Some(metadata) = self.metadata else {
            return Err(WalError::NoMetadata { dir: dir.to_owned() });
        };
        if !self.is_start_found {
            return Err(WalError::SnapshotNotFound { dir: dir.to_owned(), index: self.start.index.0 });
        }
        let (evicted, entries) = self.entries.finish();
        Ok((Recovered { metadata, hard_state: self.hard_state, evicted, entries }, self.last_index))
    }
}

pub(super) fn or_malformed<T, F: File>(decoder: &Decoder<F>, result: Result<T, String>) -> Result<T, WalError> {
    result.map_err(|cause| decoder.error_at_last_record(DecodeErrorKind::Malformed(cause)))
}
