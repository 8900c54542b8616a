//! Delivers a revision that is too large to hold in memory. The server scans it once, in parts, for all unsynced
//! watchers.
//!
//! The scan only determines which rows match which watchers. Each watcher then gets a reference to its rows, and its
//! stream reads them from the store at the pace of its client.

use alloc::collections::BTreeMap;

use super::registry::GroupId;
use super::{Change, Delivery, Payload, SendResult, StoredEvents, Watchers};
use crate::apply::EventKind;
use crate::ids::Revision;

/// The state of a scan.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LargeRevision {
    revision: i64,
    /// Groups with a higher number were created during the scan, which has missed rows for them.
    last_group: GroupId,
    found: BTreeMap<GroupId, Found>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Found {
    first: Revision,
    last: Revision,
    puts: usize,
    deletes: usize,
}

impl LargeRevision {
    /// The revision that is scanned.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.revision
    }
}

impl Watchers {
    /// Begins the scan of a revision.
    #[must_use]
    pub fn begin_large(&self, revision: i64) -> LargeRevision {
        assert!(revision <= self.position, "only published revisions are read");
        LargeRevision { revision, last_group: self.registry.last_group(), found: BTreeMap::new() }
    }

    /// Records the next row of the revision.
    pub fn scan_large(&self, scan: &mut LargeRevision, at: Revision, change: &Change) {
        self.registry.wanting(&change.kv.key, &mut |group| {
            let found = scan.found.entry(group).or_insert(Found { first: at, last: at, puts: 0, deletes: 0 });
            found.last = at;
            match change.kind {
                EventKind::Put => found.puts += 1,
                EventKind::Delete => found.deletes += 1,
            }
        });
    }

    /// The scan is complete: moves the watchers that wait for this revision past it.
    pub fn on_large(&mut self, scan: &LargeRevision, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        for id in self.laggards_within(scan.revision, scan.revision) {
            let (group, position) = (self.registry.home(id), self.position);
            if scan.last_group < group {
                continue;
            }
            let watcher = self.watcher(id);
            let interest = watcher.interest;
            let events = scan.found.get(&group).map(|Found { first, last, puts, deletes }| {
                let wanted = |kind, count: usize| if interest.filter.passes(kind) { count } else { 0 };
                let count = wanted(EventKind::Put, *puts) + wanted(EventKind::Delete, *deletes);
                StoredEvents { first: *first, last: *last, count }
            });
            let mut taken = SendResult::Yes;
            if let Some(events) = events.filter(|events| 0 < events.count) {
                watcher.on_events();
                taken = deliver(Delivery { to: id, what: Payload::Stored { revision: position, events, interest } });
            }
            self.move_on(id, scan.revision, scan.revision + 1, taken);
        }
        self.turn = scan.revision + 1;
    }
}
