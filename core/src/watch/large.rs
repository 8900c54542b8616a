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
    matches: BTreeMap<GroupId, GroupMatches>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct GroupMatches {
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
        LargeRevision { revision, last_group: self.registry.last_group(), matches: BTreeMap::new() }
    }

    /// Records the next row of the revision.
    pub fn scan_large(&self, scan: &mut LargeRevision, at: Revision, change: &Change) {
        self.registry.for_each_matching(&change.kv.key, &mut |group| {
            let matches =
                scan.matches.entry(group).or_insert(GroupMatches { first: at, last: at, puts: 0, deletes: 0 });
            matches.last = at;
            match change.kind {
                EventKind::Put => matches.puts += 1,
                EventKind::Delete => matches.deletes += 1,
            }
        });
    }

    /// The scan is complete: moves the watchers that wait for this revision past it.
    pub fn on_large(&mut self, scan: &LargeRevision, deliver: &mut impl FnMut(Delivery) -> SendResult) {
        for id in self.unsynced_within(scan.revision, scan.revision) {
            let group = self.registry.group_id(id);
            let position = self.position;
            if scan.last_group < group {
                continue;
            }
            let watcher = self.watcher(id);
            let options = watcher.options;
            let events = scan.matches.get(&group).map(|GroupMatches { first, last, puts, deletes }| {
                let filtered = |kind, count: usize| if options.filter.passes(kind) { count } else { 0 };
                let count = filtered(EventKind::Put, *puts) + filtered(EventKind::Delete, *deletes);
                StoredEvents { first: *first, last: *last, count }
            });
            let mut result = SendResult::Accepted;
            if let Some(events) = events.filter(|events| 0 < events.count) {
                watcher.on_events();
                result = deliver(Delivery { to: id, payload: Payload::Stored { revision: position, events, options } });
            }
            self.advance_cursor(id, scan.revision, scan.revision + 1, result);
        }
        self.last_chunk_end = scan.revision + 1;
    }
}
