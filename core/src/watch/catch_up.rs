//! Catches up unsynced watchers: chooses the next chunk of history and distributes it.
//!
//! The server reads a chunk of whole revisions, bounded in rows and bytes, which all watchers with a cursor inside it
//! share. Chunks are scheduled round-robin by revision, so a watcher that is a million revisions behind delays one that
//! is ten behind by one chunk, not by a million revisions (etcd issue 22264).

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use super::live::select;
use super::registry::GroupId;
use super::watcher::{Events, Filter, State};
use super::{Change, Delivery, Payload, SendResult, WatcherId, Watchers};
use crate::mutants::mutated;

/// All changes in an inclusive range of revisions.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct HistoryChunk {
    /// The first revision.
    pub from: i64,
    /// The last revision, which is included completely.
    pub upto: i64,
    /// The changes, in order.
    pub changes: Vec<Change>,
}

/// Maximum selections of one chunk that are cached for sharing. Each may be as large as the chunk.
const SELECTIONS_MAX: usize = 32;

const LAST: WatcherId = WatcherId { stream: super::StreamId(u64::MAX), id: i64::MAX };
const FIRST: WatcherId = WatcherId { stream: super::StreamId(0), id: i64::MIN };

impl Watchers {
    /// The revision to read from next, if an unsynced watcher's stream has capacity. Never above the position.
    #[must_use]
    pub fn next_catch_up_revision(&self) -> Option<i64> {
        let after_last_chunk = (Bound::Excluded((self.last_chunk_end, LAST)), Bound::Unbounded);
        let next = self.unsynced.range(after_last_chunk).next().or_else(|| self.unsynced.first());
        next.map(|(next, _)| *next)
    }

    /// The lowest cursor from `first` on among the unsynced watchers whose streams have capacity.
    #[must_use]
    pub fn lowest_cursor_from(&self, first: i64) -> Option<i64> {
        self.unsynced.range((first, FIRST)..).next().map(|(next, _)| *next)
    }

    /// The lowest cursor of each stream that has unsynced watchers, whether or not it has capacity.
    #[must_use]
    pub fn lowest_cursors(&self) -> BTreeMap<super::StreamId, i64> {
        let mut cursors = BTreeMap::new();
        let stalled = self
            .streams
            .iter()
            .flat_map(|(stream, state)| state.stalled.iter().map(|id| WatcherId { stream: *stream, id: *id }));
        let stalled = stalled.filter_map(|id| Some((self.registry.get(id)?.next, id)));
        for (next, id) in self.unsynced.iter().copied().chain(stalled) {
            let lowest = cursors.entry(id.stream).or_insert(next);
            *lowest = next.min(*lowest);
        }
        cursors
    }

    /// Skips the turn of a chunk that cannot be read now. Returns whether watchers at a later revision are next.
    pub fn skip_chunk(&mut self) -> bool {
        let Some(from) = self.next_catch_up_revision() else { return false };
        self.last_chunk_end = from;
        Some(from) < self.next_catch_up_revision()
    }

    /// Cancels the unsynced watchers that need revisions below `compacted`. A watcher whose stream is full is notified
    /// later.
    pub fn on_compacted(&mut self, compacted: i64, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        if mutated!(EndToldAgain) {
            let overtaken: Vec<_> = self.unsynced.iter().copied().take_while(|(next, _)| *next < compacted).collect();
            for (next, id) in overtaken {
                if deliver(Delivery { to: id, payload: Payload::Compacted { compacted } }) == SendResult::Full {
                    self.unsynced.remove(&(next, id));
                    self.stream(id.stream).stalled.insert(id.id);
                }
            }
            return;
        }
        while let Some((next, id)) = self.unsynced.first().copied().filter(|(next, _)| *next < compacted) {
            self.unsynced.remove(&(next, id));
            let mut payload = Payload::Compacted { compacted };
            if mutated!(CompactionOneTooFar) {
                payload = Payload::Compacted { compacted: compacted + 1 };
            }
            if deliver(Delivery { to: id, payload }) == SendResult::Full {
                self.stream(id.stream).stalled.insert(id.id);
                continue;
            }
            self.slow -= 1;
            self.watcher(id).state = State::Compacted;
        }
    }

    /// Delivers the chunk whose turn it was to every unsynced watcher whose cursor is inside it.
    pub fn on_chunk(&mut self, chunk: &HistoryChunk, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        self.on_extra_chunk(chunk, deliver);
        self.last_chunk_end = chunk.upto + 1;
    }

    /// Like [`Self::on_chunk`], for a chunk that takes no turn from the others.
    pub fn on_extra_chunk(&mut self, chunk: &HistoryChunk, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        assert!(chunk.from <= chunk.upto && chunk.upto <= self.position, "a chunk must not exceed the position");
        let watcher_ids = self.unsynced_within(chunk.from, chunk.upto);
        let mut selections = ChunkSelections::new(chunk, self.select_for(&watcher_ids, &chunk.changes));
        for id in watcher_ids {
            let group = self.registry.group_id(id);
            let position = self.position;
            let watcher = self.watcher(id);
            let cursor = watcher.next;
            let mut filter = watcher.options.filter;
            if mutated!(LaggardUnfiltered) {
                filter = Filter::default();
            }
            let events = selections.events_for(group, cursor, filter);
            let mut admitted = SendResult::Accepted;
            if !events.is_empty() {
                watcher.on_events();
                let payload = Payload::Events { revision: position, events, options: watcher.options };
                admitted = deliver(Delivery { to: id, payload });
            }
            self.advance_cursor(id, cursor, chunk.upto + 1, admitted);
        }
    }

    /// The unsynced watchers whose cursors are from `from` to `upto`.
    #[must_use]
    pub fn unsynced_within(&self, from: i64, upto: i64) -> Vec<WatcherId> {
        self.unsynced.range((from, FIRST)..=(upto, LAST)).map(|(_, id)| *id).collect()
    }

    /// Records that an unsynced watcher was offered everything below `next`.
    pub(super) fn advance_cursor(&mut self, id: WatcherId, cursor: i64, next: i64, mut admitted: SendResult) {
        self.unsynced.remove(&(cursor, id));
        if mutated!(OverflowDropsTail) {
            admitted = SendResult::Accepted;
        }
        if admitted == SendResult::Full {
            self.stream(id.stream).stalled.insert(id.id);
            return;
        }
        let position = self.position;
        let watcher = self.watcher(id);
        watcher.raise_cursor(next);
        let next = watcher.next;
        let mut is_synced = position < next;
        if mutated!(GapAtCatchUp) {
            is_synced = true;
        }
        if is_synced {
            watcher.state = State::Synced;
            self.slow -= 1;
        } else {
            self.unsynced.insert((next, id));
        }
    }

    /// The indices of the changes that match each of these watchers' groups.
    fn select_for(&self, watcher_ids: &[WatcherId], changes: &[Change]) -> BTreeMap<GroupId, Vec<usize>> {
        if watcher_ids.is_empty() {
            return BTreeMap::new();
        }
        let mut selected = select(&self.registry, changes);
        let groups: alloc::collections::BTreeSet<GroupId> =
            watcher_ids.iter().map(|id| self.registry.group_id(*id)).collect();
        selected.retain(|group, _| groups.contains(group));
        selected
    }

    pub(super) fn watcher(&mut self, id: WatcherId) -> &mut super::Watcher {
        self.registry.get_mut(id).expect("an unsynced watcher is registered")
    }
}

/// The events of one chunk for each watcher, computed once for watchers that get the same ones.
struct ChunkSelections<'a> {
    chunk: &'a HistoryChunk,
    selected: BTreeMap<GroupId, Vec<usize>>,
    cache: BTreeMap<(GroupId, Filter, usize), Events>,
}

impl<'a> ChunkSelections<'a> {
    const fn new(chunk: &'a HistoryChunk, selected: BTreeMap<GroupId, Vec<usize>>) -> Self {
        Self { chunk, selected, cache: BTreeMap::new() }
    }

    /// The events for a group and filter, from `cursor` on.
    fn events_for(&mut self, group: GroupId, cursor: i64, filter: Filter) -> Events {
        let changes = &self.chunk.changes;
        let indices = self.selected.get(&group).map_or(&[][..], Vec::as_slice);
        let first = indices.partition_point(|index| changes[*index].kv.modified < cursor);
        if SELECTIONS_MAX < self.cache.len() {
            self.cache.pop_first();
        }
        let make = || {
            let matching = indices[first..].iter().map(|index| &changes[*index]);
            Arc::new(matching.filter(|change| filter.passes(change.kind)).cloned().collect())
        };
        Arc::clone(self.cache.entry((group, filter, first)).or_insert_with(make))
    }
}
