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
    pub fn wanted(&self) -> Option<i64> {
        let further = (Bound::Excluded((self.turn, LAST)), Bound::Unbounded);
        let next = self.laggards.range(further).next().or_else(|| self.laggards.first());
        next.map(|(next, _)| *next)
    }

    /// Cancels the unsynced watchers that need revisions below `compacted`. A watcher whose stream is full is notified
    /// later.
    pub fn on_compacted(&mut self, compacted: i64, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        #[cfg(mutants)]
        if mutated!(EndToldAgain) {
            return self.tell_ends_again(compacted, deliver);
        }
        while let Some((next, id)) = self.laggards.first().copied().filter(|(next, _)| *next < compacted) {
            self.laggards.remove(&(next, id));
            let compacted = if mutated!(CompactionOneTooFar) { compacted + 1 } else { compacted };
            if deliver(Delivery { to: id, what: Payload::Compacted { compacted } }) == SendResult::Full {
                self.stream(id.stream).stalled.insert(id.id);
                continue;
            }
            self.slow -= 1;
            self.watcher(id).state = State::Compacted;
        }
    }

    /// Injected bug: notifies the compacted watchers without cancelling them.
    #[cfg(mutants)]
    fn tell_ends_again(&mut self, compacted: i64, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        let overtaken: Vec<_> = self.laggards.iter().copied().take_while(|(next, _)| *next < compacted).collect();
        for (next, id) in overtaken {
            if deliver(Delivery { to: id, what: Payload::Compacted { compacted } }) == SendResult::Full {
                self.laggards.remove(&(next, id));
                self.stream(id.stream).stalled.insert(id.id);
            }
        }
    }

    /// Delivers a chunk to every unsynced watcher whose cursor is inside it.
    pub fn on_chunk(&mut self, chunk: &HistoryChunk, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        assert!(chunk.from <= chunk.upto && chunk.upto <= self.position, "only what followers were offered is read");
        let readers = self.laggards_within(chunk.from, chunk.upto);
        let mut parts = Parts::new(chunk, self.select_for(&readers, &chunk.changes));
        for id in readers {
            let group = self.registry.home(id);
            let (position, forgets_filter) = (self.position, mutated!(LaggardUnfiltered));
            let watcher = self.watcher(id);
            let cursor = watcher.next;
            let filter = if forgets_filter { Filter::default() } else { watcher.interest.filter };
            let events = parts.of(group, cursor, filter);
            let mut taken = SendResult::Yes;
            if !events.is_empty() {
                watcher.on_events();
                let what = Payload::Events { revision: position, events, interest: watcher.interest };
                taken = deliver(Delivery { to: id, what });
            }
            self.move_on(id, cursor, chunk.upto + 1, taken);
        }
        self.turn = chunk.upto + 1;
    }

    /// The unsynced watchers whose cursors are from `from` to `upto`.
    pub(super) fn laggards_within(&self, from: i64, upto: i64) -> Vec<WatcherId> {
        self.laggards.range((from, FIRST)..=(upto, LAST)).map(|(_, id)| *id).collect()
    }

    /// Records that an unsynced watcher was offered everything below `next`.
    pub(super) fn move_on(&mut self, id: WatcherId, cursor: i64, next: i64, taken: SendResult) {
        self.laggards.remove(&(cursor, id));
        if taken == SendResult::Full && !mutated!(OverflowDropsTail) {
            self.stream(id.stream).stalled.insert(id.id);
            return;
        }
        let (position, skips) = (self.position, mutated!(GapAtCatchUp));
        let watcher = self.watcher(id);
        watcher.raise(next);
        let next = watcher.next;
        if position < next || skips {
            watcher.state = State::Following;
            self.slow -= 1;
        } else {
            self.laggards.insert((next, id));
        }
    }

    /// The indices of the changes that match each of these watchers' groups.
    fn select_for(&self, readers: &[WatcherId], changes: &[Change]) -> BTreeMap<GroupId, Vec<usize>> {
        if readers.is_empty() {
            return BTreeMap::new();
        }
        let mut selected = select(&self.registry, changes);
        let groups: alloc::collections::BTreeSet<GroupId> = readers.iter().map(|id| self.registry.home(*id)).collect();
        selected.retain(|group, _| groups.contains(group));
        selected
    }

    pub(super) fn watcher(&mut self, id: WatcherId) -> &mut super::Watcher {
        self.registry.get_mut(id).expect("laggards are known")
    }
}

/// The events of one chunk for each watcher, computed once for watchers that get the same ones.
struct Parts<'a> {
    chunk: &'a HistoryChunk,
    selected: BTreeMap<GroupId, Vec<usize>>,
    made: BTreeMap<(GroupId, Filter, usize), Events>,
}

impl<'a> Parts<'a> {
    const fn new(chunk: &'a HistoryChunk, selected: BTreeMap<GroupId, Vec<usize>>) -> Self {
        Self { chunk, selected, made: BTreeMap::new() }
    }

    /// The events for a group and filter, from `cursor` on.
    fn of(&mut self, group: GroupId, cursor: i64, filter: Filter) -> Events {
        let changes = &self.chunk.changes;
        let picked = self.selected.get(&group).map_or(&[][..], Vec::as_slice);
        let first = picked.partition_point(|place| changes[*place].kv.modified < cursor);
        if SELECTIONS_MAX < self.made.len() {
            self.made.pop_first();
        }
        let make = || {
            let wanted = picked[first..].iter().map(|place| &changes[*place]);
            Arc::new(wanted.filter(|change| filter.passes(change.kind)).cloned().collect())
        };
        Arc::clone(self.made.entry((group, filter, first)).or_insert_with(make))
    }
}
