//! Delivers new revisions to synced watchers.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::registry::{GroupId, Registry};
use super::watcher::{Events, Filter, State};
use super::{Change, Delivery, Payload, RevisionEvents, SendResult, StreamId, Watchers};
use crate::mutants::mutated;

impl Watchers {
    /// Offers the next revision to every synced watcher that matches it. A watcher whose stream is full becomes
    /// unsynced.
    pub fn on_revision(&mut self, revision_events: &RevisionEvents, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        let revision = revision_events.revision;
        assert!(self.position < revision, "revisions must be increasing");
        let mut stalled = Vec::new();
        for (group, indices) in select(&self.registry, &revision_events.changes) {
            let mut filtered = FilteredEvents::new(&revision_events.changes, indices);
            for (id, watcher) in self.registry.members_mut(group) {
                if mutated!(FutureStartIgnored) {
                    watcher.next = watcher.next.min(revision);
                }
                if watcher.state != State::Synced || revision < watcher.next {
                    continue;
                }
                let mut events = filtered.events_for(watcher.options.filter);
                if events.is_empty() {
                    continue;
                }
                if mutated!(RevisionTorn) {
                    events = Arc::new(events.iter().take(1).cloned().collect());
                }
                watcher.on_events();
                let payload = Payload::Events { revision, events, options: watcher.options };
                let admitted = deliver(Delivery { to: id, payload });
                if mutated!(OverflowDropsTail) {
                    continue;
                }
                if admitted == SendResult::Full {
                    watcher.state = State::Unsynced;
                    stalled.push(id);
                    if mutated!(LiveKeepsCursor) {
                        continue;
                    }
                    watcher.raise_cursor(revision);
                }
            }
        }
        self.position = revision;
        self.slow += stalled.len();
        for id in stalled {
            self.stream(id.stream).stalled.insert(id.id);
        }
    }

    /// Revisions up to `upto` can no longer be delivered live, so the synced watchers that need them become unsynced.
    pub fn on_fell_behind(&mut self, upto: i64) {
        assert!(self.position <= upto, "the position must not decrease");
        let mut cursor_min = self.position + 1;
        if mutated!(LiveKeepsCursor) {
            cursor_min = i64::MIN;
        }
        for (id, watcher) in self.registry.all_mut() {
            if watcher.state != State::Synced {
                continue;
            }
            watcher.raise_cursor(cursor_min);
            if watcher.next <= upto {
                watcher.state = State::Unsynced;
                self.unsynced.insert((watcher.next, id));
                self.slow += 1;
            }
        }
        self.position = upto;
    }

    /// A full stream has capacity again.
    pub fn on_drained(&mut self, stream: StreamId) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        for id in core::mem::take(&mut state.stalled) {
            let id = super::WatcherId { stream, id };
            let watcher = self.registry.get(id).expect("a stalled watcher is registered");
            assert!(watcher.state == State::Unsynced, "only unsynced watchers stall");
            self.unsynced.insert((watcher.next, id));
        }
    }
}

/// The indices of the changes that match each group.
pub(super) fn select(registry: &Registry, changes: &[Change]) -> BTreeMap<GroupId, Vec<usize>> {
    let mut selected: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for (index, change) in changes.iter().enumerate() {
        registry.for_each_matching(&change.kv.key, &mut |group| selected.entry(group).or_default().push(index));
    }
    selected
}

/// One group's events under each filter, computed on demand.
pub(super) struct FilteredEvents<'a> {
    changes: &'a [Change],
    indices: Vec<usize>,
    cache: [Option<Events>; Filter::COUNT],
}

impl<'a> FilteredEvents<'a> {
    pub(super) fn new(changes: &'a [Change], indices: Vec<usize>) -> Self {
        Self { changes, indices, cache: [const { None }; Filter::COUNT] }
    }

    pub(super) fn events_for(&mut self, filter: Filter) -> Events {
        let changes = self.changes;
        let indices = &self.indices;
        let make = || {
            let matching = indices.iter().map(|index| &changes[*index]).filter(|change| filter.passes(change.kind));
            Arc::new(matching.cloned().collect())
        };
        Arc::clone(self.cache[filter.index()].get_or_insert_with(make))
    }
}
