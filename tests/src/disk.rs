//! An in-memory WAL for one member: writes are queued until synced, and a crash loses a suffix of the queue.
//!
//! Invariant: `durable` is what survives a power loss; everything in `queue` was written after it.

use std::collections::VecDeque;

use detcd_core::ids::{Index, Term};
use detcd_core::raft::{Configuration, Entry, HardState, LogPosition, Restored, Write};

/// One member's WAL.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Disk {
    durable: DurableState,
    queue: VecDeque<Write>,
}

/// The state that survives a power loss.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct DurableState {
    hard_state: HardState,
    base: LogPosition,
    /// The members as of `base`.
    configuration: Configuration,
    entries: Vec<Entry>,
}

impl Disk {
    /// A disk with this durable state and no pending writes.
    #[must_use]
    pub fn new(restored: &Restored) -> Self {
        let Restored { hard_state, base, configuration, entries, .. } = restored.clone();
        let durable = DurableState { hard_state, base, configuration, entries };
        Self { durable, queue: VecDeque::new() }
    }

    /// Queues a write. It is not durable until synced.
    pub fn write(&mut self, write: Write) {
        self.queue.push_back(write);
    }

    /// Number of writes that are not durable yet.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.queue.len()
    }

    /// Makes the oldest `writes` writes durable.
    pub fn sync(&mut self, writes: usize) {
        assert!(writes <= self.queue.len());
        for write in self.queue.drain(..writes) {
            self.durable.apply(write);
        }
    }

    /// Simulates a power loss: only the oldest `survive` pending writes reach the disk.
    pub fn crash(&mut self, survive: usize) {
        self.sync(survive);
        self.queue.clear();
    }

    /// The state that a member restarts with. Its applied index is the base of the log.
    #[must_use]
    pub fn restored(&self) -> Restored {
        Restored {
            hard_state: self.durable.hard_state,
            base: self.durable.base,
            configuration: self.durable.configuration.clone(),
            entries: self.durable.entries.clone(),
            applied: self.durable.base.index,
        }
    }

    /// The durable term.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.durable.hard_state.term
    }

    /// Whether an entry is durable, in the log or covered by a snapshot.
    #[must_use]
    pub fn has(&self, entry: &Entry) -> bool {
        entry.index <= self.durable.base.index || self.entry(entry.index) == Some(entry)
    }

    /// The last durable index.
    #[must_use]
    pub fn last(&self) -> Index {
        self.durable.entries.last().map_or(self.durable.base.index, |entry| entry.index)
    }

    /// The durable entry at `index`.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.durable.base.index.0)?.checked_sub(1)?;
        self.durable.entries.get(usize::try_from(offset).ok()?)
    }
}

impl DurableState {
    fn apply(&mut self, write: Write) {
        if let Some(snapshot) = write.snapshot {
            (self.base, self.configuration) = (snapshot.mark, snapshot.configuration);
            self.entries.clear();
        }
        if let Some(first) = write.entries.first() {
            let keep = first.index.distance_from(self.base.index) - 1;
            self.entries.truncate(usize::try_from(keep).expect("the log length fits in usize"));
        }
        self.entries.extend(write.entries);
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
    }
}

/// The state at first boot: nothing on disk but the configuration.
#[must_use]
pub const fn initial_state(configuration: Configuration) -> Restored {
    Restored {
        hard_state: HardState { term: Term(0), vote: None, commit: Index::ZERO },
        base: LogPosition::ZERO,
        configuration,
        entries: Vec::new(),
        applied: Index::ZERO,
    }
}
