//! Events queued for a watch stream: in memory if the budget allows, otherwise as a reference into the store.
//!
//! Events in memory are charged once, however many watchers share them. A reference costs nothing but a later read,
//! so stalled clients that exhaust the share make other watchers slower and never block them.

use std::collections::BTreeMap;
use std::sync::Arc;

use detcd_core::ids::Revision;
use detcd_core::mvcc::key_range::KeyRange;
use detcd_core::watch::{Change, Events, Filter, StoredEvents};
use detcd_io::fault::Fault;
use detcd_io::memory::{Charge, Consumer, MemoryBudget, Priority};
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::store::history::ChunkSize;

/// Events in memory, with their charge.
#[derive(Debug)]
pub(crate) struct ChargedEvents {
    events: Events,
    _charge: Charge,
}

/// Where the events of one delivery are.
#[derive(Clone, Debug)]
pub(crate) enum QueuedEvents {
    /// In memory, from this position on.
    InMemory(Arc<ChargedEvents>, usize),
    /// In the store.
    Stored(StoredEvents),
}

/// Charges each shared event list only once during one step of the fan-out.
pub(crate) struct SharedCharges<'a> {
    budget: &'a MemoryBudget,
    /// Keyed by address, which is unique while the entry keeps the list alive.
    charged: BTreeMap<usize, Arc<ChargedEvents>>,
}

impl<'a> SharedCharges<'a> {
    pub(crate) const fn new(budget: &'a MemoryBudget) -> Self {
        Self { budget, charged: BTreeMap::new() }
    }

    /// Converts `events`, which are whole revisions, to their queued form.
    pub(crate) fn queue(&mut self, events: Events) -> QueuedEvents {
        let address = Arc::as_ptr(&events).addr();
        if let Some(charged) = self.charged.get(&address) {
            return QueuedEvents::InMemory(Arc::clone(charged), 0);
        }
        let mut charge = self.budget.open(Consumer::WatchEvents);
        if !charge.try_grow(events.cost_bytes(), Priority::Low) {
            let first = events[0].kv.modified;
            let last = events[events.len() - 1].kv.modified;
            let first = Revision::new(first, 0);
            let last = Revision::end_of(last);
            return QueuedEvents::Stored(StoredEvents { first, last, count: events.len() });
        }
        let charged = Arc::new(ChargedEvents { events, _charge: charge });
        self.charged.insert(address, Arc::clone(&charged));
        QueuedEvents::InMemory(charged, 0)
    }
}

/// Reads a watcher's events from the store.
pub(crate) struct EventReader<'a, B> {
    pub(crate) store: &'a Store<B>,
    pub(crate) span: &'a KeyRange,
    pub(crate) filter: Filter,
    /// The most that one step reads.
    pub(crate) step: ChunkSize,
}

/// What a visitor did with an event.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Visit {
    /// The visitor is done with the event.
    Consumed,
    /// The step ends, and the next one begins with the same event.
    Stop,
}

/// How a step through the events ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Walk {
    /// There may be more events.
    More,
    /// All events are consumed.
    Done,
    /// The remaining events are compacted.
    Compacted,
}

impl QueuedEvents {
    /// The revision of the next event. There must be one.
    pub(crate) fn next_revision(&self) -> i64 {
        match self {
            Self::InMemory(charged, next) => charged.events[*next].kv.modified,
            Self::Stored(stored) => stored.first.main,
        }
    }

    /// Passes the next events to `visit`. Nothing that is read from the store outlives the call.
    pub(crate) fn step<B: Backend>(
        &mut self,
        reader: &EventReader<'_, B>,
        mut visit: impl FnMut(&Change) -> Result<Visit, Fault>,
    ) -> Result<Walk, Fault> {
        match self {
            Self::InMemory(charged, next) => {
                for change in charged.events[*next..].iter().take(reader.step.rows) {
                    if visit(change)? == Visit::Stop {
                        return Ok(Walk::More);
                    }
                    *next += 1;
                }
                Ok(if *next == charged.events.len() { Walk::Done } else { Walk::More })
            }
            Self::Stored(stored) => {
                let read = reader.store.changes(stored.first, stored.last, reader.step)?;
                // Checked after the read, because a compaction may have removed rows while it ran.
                if stored.first.main < reader.store.compacted_for_watchers() {
                    return Ok(Walk::Compacted);
                }
                for (at, change) in &read.rows {
                    if reader.filter.passes(change.kind) && reader.span.contains(&change.kv.key) {
                        if visit(change)? == Visit::Stop {
                            stored.first = *at;
                            return Ok(Walk::More);
                        }
                        stored.count -= 1;
                        if stored.count == 0 {
                            return Ok(Walk::Done);
                        }
                    }
                }
                // Fewer events than were counted: the store was replaced by a snapshot that no longer has them.
                let Some(next) = read.next else { return Ok(Walk::Compacted) };
                stored.first = next;
                Ok(Walk::More)
            }
        }
    }
}
