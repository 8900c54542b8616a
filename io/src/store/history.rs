//! Reads the key history for unsynced watchers: chunks of whole revisions, in bounded steps, and the previous values of
//! changed keys.
//!
//! No step holds the store's lock while it reads the backend, and no backend transaction outlives a step. A commit
//! between two steps moves rows from the overlay to the backend. Each step splits its range at the overlay boundary
//! that it observed, so no row is missed or repeated.

use std::ops::Bound;

use bytes::Bytes;
use detcd_core::apply::EventKind;
use detcd_core::ids::Revision;
use detcd_core::mvcc::KeyValue;
use detcd_core::watch::{Change, HistoryChunk, PreviousValue};

use super::backend::{Backend, ScanRange, Visit};
use super::batch::{self, Row};
use super::buckets::{self, Bucket, RevisionKey, RowKind};
use super::{Store, put_row};
use crate::fault::Fault;
use crate::limits;
use crate::mutants::mutated;

/// Limits on one read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ChunkSize {
    /// The row count after which a chunk ends at the next revision boundary. Along with [`limits::WATCH_STEP_BYTES`],
    /// it also limits one step.
    pub rows: usize,
    /// The byte count after which a chunk ends at the next revision boundary.
    pub bytes: usize,
}

/// Consecutive rows of the history.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HistoryRows {
    /// The rows, oldest first.
    pub rows: Vec<(Revision, Change)>,
    /// Where the next read begins; `None` at the end.
    pub next: Option<Revision>,
    bytes: usize,
}

impl HistoryRows {
    /// Adds a row, and says whether there is space for another.
    fn add(&mut self, revision: Revision, kind: EventKind, kv: KeyValue, size: ChunkSize) -> Visit {
        let change = Change { kind, kv: KeyValue { modified: revision.main, ..kv }, previous: PreviousValue::LookUp };
        self.bytes += change.cost_bytes();
        self.rows.push((revision, change));
        if self.rows.len() < size.rows && self.bytes < size.bytes {
            return Visit::Continue;
        }
        self.next = Some(Revision::new(revision.main, revision.sub + 1));
        Visit::Stop
    }
}

/// A chunk read in progress.
pub struct HistoryRead<B> {
    store: Store<B>,
    size: ChunkSize,
    revision_max: ChunkSize,
    from: i64,
    upto: i64,
    /// The revision of the next row.
    cursor: Revision,
    changes: Vec<Change>,
    bytes: usize,
    /// The number of changes, and their bytes, before the newest revision in `changes`.
    complete_prefix: (usize, usize),
}

/// The result of one step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Step {
    /// Call `advance` again.
    More,
    /// The chunk is complete.
    Done(HistoryChunk),
    /// The first revision exceeds [`HistoryRead::with_revision_max`]. Read it with [`Store::changes`].
    TooLarge(i64),
    /// Part of the range was compacted.
    Compacted,
}

impl<B: Backend> HistoryRead<B> {
    /// Starts a read of the revisions `from..=upto`. `upto` must already be visible.
    #[must_use]
    pub fn new(store: &Store<B>, from: i64, upto: i64, size: ChunkSize) -> Self {
        assert!(from <= upto && 0 < size.rows, "a chunk must not be empty");
        let store = store.clone();
        let revision = Revision::new(from.max(0), 0);
        let revision_max = ChunkSize { rows: usize::MAX, bytes: usize::MAX };
        Self {
            store,
            size,
            revision_max,
            from,
            upto,
            cursor: revision,
            changes: Vec::new(),
            bytes: 0,
            complete_prefix: (0, 0),
        }
    }

    /// Ends the chunk before any revision that exceeds this size.
    #[must_use]
    pub fn with_revision_max(self, revision_max: ChunkSize) -> Self {
        Self { revision_max, ..self }
    }

    /// Reads up to one step's worth of rows.
    ///
    /// # Errors
    /// The backend failed or contains an invalid row.
    pub fn advance(&mut self) -> Result<Step, Fault> {
        // One row beyond the chunk shows whether its last revision is complete.
        let missing_rows = self.size.rows.checked_sub(self.changes.len()).filter(|rows| 0 < *rows);
        let rows = missing_rows.map_or(self.size.rows, |rows| self.size.rows.min(rows + 1));
        let step = ChunkSize { rows, bytes: limits::WATCH_STEP_BYTES };
        let history = self.store.changes(self.cursor, Revision::end_of(self.upto), step)?;
        // A concurrent compaction may have removed rows from this step.
        if self.from < self.store.compacted_for_watchers() {
            return Ok(Step::Compacted);
        }
        for (revision, change) in history.rows {
            if self.changes.last().is_some_and(|last| last.kv.modified < revision.main) {
                if self.size.rows <= self.changes.len() || self.size.bytes <= self.bytes {
                    return Ok(self.end_before(revision.main));
                }
                self.complete_prefix = (self.changes.len(), self.bytes);
            }
            let rows = self.changes.len() - self.complete_prefix.0;
            let bytes = self.bytes - self.complete_prefix.1;
            if self.revision_max.rows <= rows || self.revision_max.bytes < bytes {
                self.changes.truncate(self.complete_prefix.0);
                return Ok(if self.from < revision.main {
                    self.end_before(revision.main)
                } else {
                    Step::TooLarge(revision.main)
                });
            }
            self.bytes += change.cost_bytes();
            self.changes.push(change);
        }
        let Some(next) = history.next else { return Ok(self.end_before(self.upto + 1)) };
        self.cursor = next;
        Ok(Step::More)
    }

    fn end_before(&mut self, revision: i64) -> Step {
        Step::Done(HistoryChunk { from: self.from, upto: revision - 1, changes: std::mem::take(&mut self.changes) })
    }
}

fn read_row(key: &[u8], value: &[u8]) -> Result<(Revision, EventKind, KeyValue), String> {
    let (revision, kind) = RevisionKey::parse(key).ok_or("not a revision")?;
    let kv = buckets::decode_key_value(Bytes::copy_from_slice(value)).map_err(|error| error.to_string())?;
    let kind = match kind {
        RowKind::Put => EventKind::Put,
        RowKind::Tombstone => EventKind::Delete,
    };
    Ok((revision, kind, kv))
}

impl<B: Backend> Store<B> {
    /// Reads rows from `first` to `last`, which must be visible, stopping at the row that reaches `size`.
    ///
    /// A compaction may remove rows meanwhile, so the caller checks [`Self::compacted_for_watchers`] afterwards.
    ///
    /// # Errors
    /// The backend failed or contains an invalid row.
    pub fn changes(&self, first: Revision, last: Revision, size: ChunkSize) -> Result<HistoryRows, Fault> {
        let mut history = HistoryRows::default();
        let state = self.read();
        let overlay = state.overlay.first().filter(|overlay| *overlay <= last);
        if overlay.is_some_and(|overlay| overlay <= first) {
            for row in state.overlay.rows(first, last) {
                let Row { revision, change } = row.into_owned();
                let (kind, kv) = match change {
                    batch::Change::Put(kv) => (EventKind::Put, kv),
                    batch::Change::Tombstone(key) => (EventKind::Delete, KeyValue { key, ..KeyValue::default() }),
                };
                if history.add(revision, kind, kv, size) == Visit::Stop {
                    break;
                }
            }
            return Ok(history);
        }
        drop(state);
        // The remaining rows were in the overlay just now. By the next read they may be in the backend.
        history.next = overlay;
        let start = RevisionKey::put(first);
        let before = overlay.map(RevisionKey::put);
        let last = RevisionKey::tombstone(last);
        let end =
            before.as_ref().map_or_else(|| Bound::Included(last.as_slice()), |key| Bound::Excluded(key.as_slice()));
        let slice = ScanRange { bucket: Bucket::Key, start: Bound::Included(start.as_slice()), end };
        let mut failure = None;
        self.shared.backend.scan(slice, &mut |key, value| match read_row(key, value) {
            Ok((revision, kind, kv)) => history.add(revision, kind, kv, size),
            Err(cause) => {
                failure = Some(format!("row {}: {cause}", key.escape_ascii()));
                Visit::Stop
            }
        })?;
        failure.map_or(Ok(history), |cause| Err(Fault::store_corrupt(cause)))
    }

    /// The key's value before a change. `None` if the key did not exist or that revision is compacted.
    ///
    /// # Errors
    /// The backend failed.
    pub fn previous_value(&self, change: &Change) -> Result<Option<KeyValue>, Fault> {
        let revision = change.kv.modified - 1;
        if change.is_creation() || change.previous == PreviousValue::Nothing {
            return Ok(None);
        }
        let previous = {
            let state = self.read();
            if revision < state.compactions.released() {
                return Ok(None);
            }
            let mut previous = match change.previous {
                PreviousValue::At(previous) => Some(previous),
                PreviousValue::Nothing | PreviousValue::LookUp => {
                    let entry = state.index.get(&change.kv.key, Revision::end_of(revision));
                    entry.map(|entry| entry.modified)
                }
            };
            if mutated!(PrevOneTooOld)
                && let Some(correct) = previous
            {
                let entry = state.index.get(&change.kv.key, Revision::end_of(correct.main - 1));
                previous = entry.map(|entry| entry.modified);
            }
            let Some(previous) = previous else { return Ok(None) };
            if let Some(row) = state.overlay.row(previous) {
                return Ok(Some(put_row(row)));
            }
            previous
        };
        if let Some(cached) = self.previous_values().get(previous) {
            return Ok(Some(cached));
        }
        let corrupt = |cause: String| Fault::store_corrupt(format!("revision {previous}: {cause}"));
        match self.shared.backend.get(Bucket::Key, RevisionKey::put(previous).as_slice())? {
            Some(bytes) => {
                let value = buckets::decode_key_value(bytes).map_err(|error| corrupt(error.to_string()))?;
                self.previous_values().insert(previous, &value);
                Ok(Some(value))
            }
            // Compacted since the check above.
            None if revision < self.compacted_for_watchers() => Ok(None),
            None => Err(corrupt("present in the key index but missing from the store".to_owned())),
        }
    }
}
