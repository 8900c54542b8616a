//! An in-memory log of the newest revisions, shared by all watchers.
//!
//! The log is bounded in bytes, only apply appends to it, and it is kept only while there are watchers. A watcher that
//! falls behind its start continues from [`super::history`], so apply never waits for a reader.
//!
//! The store's lock guards the log, so its end always matches the store's revision. With a queue from apply to the
//! watchers, a revision would be readable before it was delivered, and new watchers and progress notifications would
//! have to be held back in between.

use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard};

use detcd_core::apply::{Event, EventKind, Write};
use detcd_core::mvcc::KeyValue;
use detcd_core::watch::{Change, HistoryChunk, PreviousValue, RevisionEvents};
use tokio::sync::Notify;

use super::Store;
use super::backend::Backend;
use super::history::ChunkSize;
use super::previous_values::PreviousValueCache;
use crate::mutants::mutated;

/// Previous values get this fraction of the memory. By default, that covers a full outbox.
const PREVIOUS_VALUES_DIVISOR: usize = 4;

#[derive(Debug, Default)]
pub(super) struct RecentRevisions {
    revisions: VecDeque<Arc<RevisionEvents>>,
    bytes: usize,
    /// Capacity in bytes; `None` while there are no watchers.
    bytes_max: Option<usize>,
}

/// The revisions that follow a given revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RevisionsSince {
    /// The next revisions, without gaps. Empty if there are none.
    Next(Vec<Arc<RevisionEvents>>),
    /// The log does not reach back far enough. The caller must read the history up to `current`.
    Evicted {
        /// The store's revision.
        current: i64,
    },
}

impl RecentRevisions {
    /// Appends the key changes of one entry, if it has any.
    pub(super) fn append(&mut self, writes: &[Write], events: &[Event]) {
        let (Some(bytes_max), Some(first)) = (self.bytes_max, events.first()) else { return };
        // A large delete has no events and is read from the store. Clear the log, which must not have gaps.
        if writes.iter().any(|write| matches!(write, Write::Tombstones(_))) {
            *self = self.cleared();
            return;
        }
        let rows = writes.iter().filter(|write| matches!(write, Write::Row { .. } | Write::Tombstone { .. }));
        let changes: Vec<Change> = rows.zip(events).map(|(write, event)| to_change(write, event)).collect();
        assert_eq!(changes.len(), events.len(), "every event must have a row");
        let revision_events = RevisionEvents { revision: first.revision.main, changes };
        self.bytes += revision_events.cost_bytes();
        self.revisions.push_back(Arc::new(revision_events));
        // A revision larger than the whole capacity is evicted at once. Watchers read it from the store.
        while bytes_max < self.bytes {
            let oldest = self.revisions.pop_front().expect("byte count is nonzero, so the log is not empty");
            self.bytes -= oldest.cost_bytes();
        }
    }

    /// Returns an empty log with the same capacity, for use after a gap in revisions.
    pub(super) fn cleared(&self) -> Self {
        Self { bytes_max: self.bytes_max, ..Self::default() }
    }

    /// Whole revisions from `from` to at most `upto`. `None` if the log does not have the first of them.
    fn chunk(&self, from: i64, upto: i64, size: ChunkSize) -> Option<HistoryChunk> {
        let first = usize::try_from(from - self.revisions.front()?.revision).ok()?;
        let mut chunk = HistoryChunk { from, upto: from - 1, changes: Vec::new() };
        let mut bytes = 0;
        for next in self.revisions.iter().skip(first).take_while(|next| next.revision <= upto) {
            if size.rows <= chunk.changes.len() || size.bytes <= bytes {
                break;
            }
            bytes += next.cost_bytes();
            chunk.upto = next.revision;
            chunk.changes.extend_from_slice(&next.changes);
        }
        (from <= chunk.upto).then_some(chunk)
    }

    fn after(&self, position: i64, limit: usize, current: i64) -> RevisionsSince {
        if position == current {
            return RevisionsSince::Next(Vec::new());
        }
        match self.revisions.front() {
            Some(oldest) if oldest.revision <= position + 1 => {
                let first = usize::try_from(position + 1 - oldest.revision).unwrap_or(usize::MAX);
                RevisionsSince::Next(self.revisions.iter().skip(first).take(limit).cloned().collect())
            }
            _ => RevisionsSince::Evicted { current },
        }
    }
}

fn to_change(write: &Write, event: &Event) -> Change {
    let previous = event.prev.map_or(PreviousValue::Nothing, PreviousValue::At);
    match write {
        Write::Row { revision, kv } => {
            assert!(*revision == event.revision && event.kind == EventKind::Put, "events must be in row order");
            Change { kind: EventKind::Put, kv: kv.clone(), previous }
        }
        Write::Tombstone { revision, key } => {
            assert!(*revision == event.revision && event.kind == EventKind::Delete, "events must be in row order");
            let kv = KeyValue { key: key.clone(), modified: revision.main, ..KeyValue::default() };
            Change { kind: EventKind::Delete, kv, previous }
        }
        other => unreachable!("{other:?} is not a row"),
    }
}

/// Wakes tasks that wait for new revisions.
#[derive(Debug, Default)]
pub(super) struct RevisionNotifier {
    fanout: Notify,
    waiters: Notify,
}

impl<B: Backend> Store<B> {
    /// Size of the log of recent revisions and of the cached previous values, in bytes.
    #[must_use]
    pub fn recent_bytes(&self) -> usize {
        let previous_bytes = self.previous_values().bytes();
        self.read().recent.bytes + previous_bytes
    }

    pub(super) fn previous_values(&self) -> MutexGuard<'_, PreviousValueCache> {
        self.shared.previous_values.lock().expect("a panic aborts the process")
    }

    /// The oldest revision in the log.
    #[must_use]
    pub fn oldest_recent_revision(&self) -> Option<i64> {
        self.read().recent.revisions.front().map(|oldest| oldest.revision)
    }

    /// Like a [`HistoryRead`](super::history::HistoryRead), but from the log. `None` if `from` is not in it.
    #[must_use]
    pub fn recent_chunk(&self, from: i64, upto: i64, size: ChunkSize) -> Option<HistoryChunk> {
        self.read().recent.chunk(from, upto, size)
    }

    /// Starts keeping up to `bytes_max` bytes of recent revisions. Returns the revision after which the log starts.
    #[must_use]
    pub fn enable_recent_revisions(&self, mut bytes_max: usize) -> i64 {
        if mutated!(RecentTooLarge) {
            bytes_max *= 2;
        }
        let previous_bytes_max = bytes_max / PREVIOUS_VALUES_DIVISOR;
        *self.previous_values() = PreviousValueCache::new(previous_bytes_max);
        let mut state = self.write();
        state.recent =
            RecentRevisions { bytes_max: Some(bytes_max - previous_bytes_max), ..RecentRevisions::default() };
        state.current
    }

    /// Stops keeping recent revisions and frees them. Called when the last watcher is gone.
    pub fn disable_recent_revisions(&self) {
        self.write().recent = RecentRevisions::default();
        *self.previous_values() = PreviousValueCache::default();
    }

    /// Returns up to `limit` revisions after the revision `position`.
    #[must_use]
    pub fn revisions_since(&self, position: i64, limit: usize) -> RevisionsSince {
        let state = self.read();
        state.recent.after(position, limit, state.current)
    }

    /// Waits until there may be new revisions. Notifications between two waits are coalesced.
    pub async fn wait_for_revisions(&self) {
        self.shared.revision_notifier.fanout.notified().await;
    }

    /// Waits until the store's revision differs from `revision`.
    pub async fn wait_for_revision_change(&self, revision: i64) {
        loop {
            let notified = self.shared.revision_notifier.waiters.notified();
            if self.current() != revision {
                return;
            }
            notified.await;
        }
    }

    /// Wakes all waiters, because there are new revisions or they have other state to check.
    pub fn notify_watchers(&self) {
        self.shared.revision_notifier.fanout.notify_one();
        self.shared.revision_notifier.waiters.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use detcd_core::ids::Revision;

    fn put(recent: &mut RecentRevisions, main: i64, bytes: usize) {
        let revision = Revision::new(main, 0);
        let kv = KeyValue { modified: main, value: Bytes::from(vec![b'v'; bytes]), ..KeyValue::default() };
        let event = Event { kind: EventKind::Put, revision, prev: None };
        recent.append(&[Write::Row { revision, kv }], &[event]);
    }

    fn revisions(result: RevisionsSince) -> Option<Vec<i64>> {
        match result {
            RevisionsSince::Next(next) => Some(next.iter().map(|revision_events| revision_events.revision).collect()),
            RevisionsSince::Evicted { .. } => None,
        }
    }

    #[test]
    fn oldest_revisions_are_evicted_at_capacity() {
        let mut recent = RecentRevisions { bytes_max: Some(1_000), ..RecentRevisions::default() };
        assert_eq!(revisions(recent.after(5, 9, 5)), Some(Vec::new()));
        for main in 6..=8 {
            put(&mut recent, main, 300);
        }
        assert_eq!(revisions(recent.after(5, 9, 8)), None, "three revisions plus overhead do not fit");
        assert_eq!(revisions(recent.after(6, 9, 8)), Some(vec![7, 8]));
        assert_eq!(revisions(recent.after(6, 1, 8)), Some(vec![7]));
        assert_eq!(revisions(recent.after(8, 9, 8)), Some(Vec::new()));
        put(&mut recent, 9, 5_000);
        assert_eq!(revisions(recent.after(8, 9, 9)), None, "an oversized revision is not kept");
        assert_eq!(recent.bytes, 0);
        put(&mut recent, 10, 1);
        assert_eq!(revisions(recent.after(8, 9, 10)), None, "a gap is not skipped");
        assert_eq!(revisions(recent.after(9, 9, 10)), Some(vec![10]));
    }

    #[test]
    fn chunk_ends_at_the_first_limit_and_needs_its_first_revision() {
        let mut recent = RecentRevisions { bytes_max: Some(1 << 20), ..RecentRevisions::default() };
        (6..=12).for_each(|main| put(&mut recent, main, 1_000));
        let revisions = |from, upto, rows, bytes| {
            let chunk = recent.chunk(from, upto, ChunkSize { rows, bytes })?;
            assert_eq!(chunk.changes.last().map(|last| last.kv.modified), Some(chunk.upto));
            Some(chunk.changes.iter().map(|change| change.kv.modified).collect::<Vec<_>>())
        };
        assert_eq!(revisions(7, 9, 100, 1 << 20), Some(vec![7, 8, 9]));
        assert_eq!(revisions(7, 12, 2, 1 << 20), Some(vec![7, 8]));
        assert_eq!(revisions(7, 12, 100, 1), Some(vec![7]));
        assert_eq!((revisions(5, 12, 100, 1 << 20), revisions(13, 13, 100, 1 << 20)), (None, None));
    }

    #[test]
    fn no_revisions_are_kept_without_watchers() {
        let mut recent = RecentRevisions::default();
        put(&mut recent, 2, 1);
        assert_eq!(revisions(recent.after(1, 9, 2)), None);
        assert!(recent.revisions.is_empty());
    }
}
