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
    pub fn on_revision(&mut self, happened: &RevisionEvents, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        let revision = happened.revision;
        assert!(self.position < revision, "revisions come in order");
        let mut stalled = Vec::new();
        for (group, picked) in select(&self.registry, &happened.changes) {
            let mut cuts = FilteredEvents::new(&happened.changes, picked);
            for (id, watcher) in self.registry.members_mut(group) {
                if mutated!(FutureStartIgnored) {
                    watcher.next = watcher.next.min(revision);
                }
                if watcher.state != State::Following || revision < watcher.next {
                    continue;
                }
                let mut events = cuts.of(watcher.interest.filter);
                if events.is_empty() {
                    continue;
                }
                if mutated!(RevisionTorn) {
                    events = Arc::new(events.iter().take(1).cloned().collect());
                }
                watcher.on_events();
                let what = Payload::Events { revision, events, interest: watcher.interest };
                if deliver(Delivery { to: id, what }) == SendResult::Full && !mutated!(OverflowDropsTail) {
                    watcher.state = State::Lagging;
                    stalled.push(id);
                    if !mutated!(LiveKeepsCursor) {
                        watcher.raise(revision);
                    }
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
    pub fn fell_behind(&mut self, upto: i64) {
        assert!(self.position <= upto, "the position never goes down");
        let keeps_cursor = mutated!(LiveKeepsCursor);
        for (id, watcher) in self.registry.all_mut() {
            if watcher.state != State::Following {
                continue;
            }
            if !keeps_cursor {
                watcher.raise(self.position + 1);
            }
            if watcher.next <= upto {
                watcher.state = State::Lagging;
                self.laggards.insert((watcher.next, id));
                self.slow += 1;
            }
        }
        self.position = upto;
    }

    /// A full stream has capacity again.
    pub fn drained(&mut self, stream: StreamId) {
        let Some(waiting) = self.streams.get_mut(&stream) else { return };
        for id in core::mem::take(&mut waiting.stalled) {
            let id = super::WatcherId { stream, id };
            let watcher = self.registry.get(id).expect("a stalled watcher is known");
            assert!(watcher.state == State::Lagging, "only laggards stall");
            self.laggards.insert((watcher.next, id));
        }
    }
}

/// The indices of the changes that match each group.
pub(super) fn select(registry: &Registry, changes: &[Change]) -> BTreeMap<GroupId, Vec<usize>> {
    let mut selected: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for (place, change) in changes.iter().enumerate() {
        registry.wanting(&change.kv.key, &mut |group| selected.entry(group).or_default().push(place));
    }
    selected
}

/// One group's events under each filter, computed on demand.
pub(super) struct FilteredEvents<'a> {
    changes: &'a [Change],
    picked: Vec<usize>,
    made: [Option<Events>; Filter::COUNT],
}

impl<'a> FilteredEvents<'a> {
    pub(super) fn new(changes: &'a [Change], picked: Vec<usize>) -> Self {
        Self { changes, picked, made: [const { None }; Filter::COUNT] }
    }

    pub(super) fn of(&mut self, filter: Filter) -> Events {
        let (changes, picked) = (self.changes, &self.picked);
        let make = || {
            let wanted = picked.iter().map(|place| &changes[*place]).filter(|change| filter.passes(change.kind));
            Arc::new(wanted.cloned().collect())
        };
        Arc::clone(self.made[filter.number()].get_or_insert_with(make))
    }
}
