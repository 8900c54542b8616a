//! Buffers the writes of the command being applied, before they become visible.
//!
//! All changes of a command share one main revision and are ordered by sub-revision. Later operations of a transaction
//! see earlier ones, so the buffer tracks the keys that it has touched. A single-operation command skips this tracking.
//! Invariant: `writes` is in sub-revision order.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Bound;

use bytes::Bytes;

use super::view::{KeyAt, KeyMetadata, KeyValue, ReadPoint, Scan, View};
use crate::ids::{LeaseId, Revision};
use crate::types::{Event, EventKind, TombstoneRun, Write};

/// Once a command has this many changes, further deletes are written as [`TombstoneRun`]s.
const SINGLE_CHANGES_MAX: usize = 4_096;

/// The writes of one command, layered over an unchanged store.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct PendingWrites {
    /// The state of the store before the command.
    base: ReadPoint,
    writes: Vec<Write>,
    events: Vec<Event>,
    /// The number of rows and tombstones in `writes`.
    changes: usize,
    /// The runs among `writes`.
    runs: Vec<TombstoneRun>,
    /// The keys touched so far, if a later operation may read them. Keys that only `runs` touch are left out.
    touched: Option<BTreeMap<Bytes, Touched>>,
}

/// Whether the command may read its own writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ReadOwnWrites {
    No,
    Yes,
}

/// A key that the command has changed.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Touched {
    current: Option<KeyMetadata>,
    /// The key's row before the command.
    before: Option<Revision>,
}

/// A key's state including the pending writes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct KeyState {
    pub(crate) current: Option<KeyMetadata>,
    /// The key's row before the command.
    pub(crate) before: Option<Revision>,
}

/// A key that is live once the pending writes are included.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct LiveKey {
    pub(crate) key: KeyAt,
    pub(crate) before: Option<Revision>,
}

/// The live keys found by one scan step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct LiveChunk {
    /// In key order.
    pub(crate) keys: Vec<LiveKey>,
    /// The number of entries visited.
    pub(crate) visited: usize,
    /// Where the next step resumes, or `None` if the range is exhausted.
    pub(crate) resume: Option<Bytes>,
}

impl PendingWrites {
    pub(crate) fn new(view: &impl View, read_own_writes: ReadOwnWrites) -> Self {
        let touched = match read_own_writes {
            ReadOwnWrites::No => None,
            ReadOwnWrites::Yes => Some(BTreeMap::new()),
        };
        // Most commands are a single put.
        let (writes, events) = (Vec::with_capacity(1), Vec::with_capacity(1));
        Self { base: ReadPoint::now(view), writes, events, changes: 0, runs: Vec::new(), touched }
    }

    /// The state of the store before the command.
    pub(crate) const fn base(&self) -> ReadPoint {
        self.base
    }

    /// The store's revision once the pending writes are applied.
    pub(crate) const fn revision(&self) -> i64 {
        if self.writes.is_empty() { self.base.revision } else { self.base.revision + 1 }
    }

    /// A read point that sees the writes made so far, but no later ones.
    pub(crate) const fn now(&self) -> ReadPoint {
        if self.writes.is_empty() {
            return self.base;
        }
        let at = Revision::new(self.base.revision + 1, self.changes as i64 - 1);
        ReadPoint { at, revision: at.main, compacted: self.base.compacted }
    }

    pub(crate) fn finish(self) -> (Vec<Write>, Vec<Event>) {
        (self.writes, self.events)
    }

    /// Looks up a key, including the pending writes.
    pub(crate) fn find(&self, view: &impl View, key: &[u8]) -> KeyState {
        if let Some(touched) = self.touched.as_ref().and_then(|touched| touched.get(key)) {
            return KeyState { current: touched.current, before: touched.before };
        }
        let current = view.key_at(key, self.base.at);
        // Without `touched`, no operation reads what the command has deleted.
        let is_deleted =
            self.touched.is_some() && self.runs.iter().any(|run| run.overlaps(key, key) && run.contains(key));
        KeyState { current: current.filter(|_| !is_deleted), before: current.map(|metadata| metadata.modified) }
    }

    /// Reads a row from the pending writes or from the store.
    pub(crate) fn row<V: View>(&self, view: &V, at: Revision) -> Result<KeyValue, V::Fault> {
        if at.main <= self.base.revision {
            return view.row(at);
        }
        let is_earlier = |write: &Write| match write {
            Write::Row { revision, .. } | Write::Tombstone { revision, .. } => *revision < at,
            Write::Tombstones(run) => run.last() < at,
            other => unreachable!("{other:?} changes no key"),
        };
        match &self.writes[self.writes.partition_point(is_earlier)] {
            Write::Row { revision, kv } => {
                assert_eq!(*revision, at, "writes must be in revision order");
                Ok(kv.clone())
            }
            other => unreachable!("expected a row for a live key, found {other:?}"),
        }
    }

    /// Puts a key whose current state is `found`.
    pub(crate) fn put(&mut self, state: KeyState, key: &Bytes, value: Bytes, lease: LeaseId) {
        let revision = self.next_revision();
        let (created, version) =
            state.current.map_or((revision.main, 1), |metadata| (metadata.created, metadata.version + 1));
        let kv = KeyValue { key: key.clone(), created, modified: revision.main, version, value, lease };
        self.changes += 1;
        self.writes.push(Write::Row { revision, kv });
        self.events.push(Event { kind: EventKind::Put, revision, prev: state.before });
        self.touch(key, Some(KeyMetadata { created, modified: revision, version }), state.before);
    }

    /// Deletes a live key.
    pub(crate) fn delete(&mut self, key: Bytes, before: Option<Revision>) {
        let revision = self.next_revision();
        self.touch(&key, None, before);
        self.changes += 1;
        self.writes.push(Write::Tombstone { revision, key });
        self.events.push(Event { kind: EventKind::Delete, revision, prev: before });
    }

    /// Deletes live keys, given in ascending order with each key's row before the command.
    pub(crate) fn delete_all(&mut self, keys: Vec<(Bytes, Option<Revision>)>) {
        let singles = SINGLE_CHANGES_MAX.saturating_sub(self.changes);
        let mut keys = keys.into_iter();
        keys.by_ref().take(singles).for_each(|(key, before)| self.delete(key, before));
        let keys: Vec<Bytes> = keys.map(|(key, _)| key).collect();
        if keys.is_empty() {
            return;
        }
        if let Some(touched) = &mut self.touched {
            for key in &keys {
                if let Some(earlier) = touched.get_mut(key) {
                    earlier.current = None;
                }
            }
        }
        self.push_run(TombstoneRun::new(self.next_revision(), &keys));
    }

    /// The revision of the next run, if it can come straight from the store: no other operation touches its keys.
    pub(crate) fn next_direct_run(&self) -> Option<Revision> {
        (self.touched.is_none() && SINGLE_CHANGES_MAX <= self.changes).then(|| self.next_revision())
    }

    pub(crate) fn push_run(&mut self, run: TombstoneRun) {
        self.changes += run.count();
        self.runs.push(run.clone());
        self.writes.push(Write::Tombstones(run));
    }

    /// Runs one scan step, including the pending writes.
    pub(crate) fn keys(&self, view: &impl View, scan: &Scan<'_>) -> LiveChunk {
        let mut chunk = view.keys(&Scan { at: self.base.at, ..*scan });
        if let (Some(low), Some(high)) = (chunk.keys.first(), chunk.keys.last()) {
            let runs: Vec<_> = self.runs.iter().filter(|run| run.overlaps(&low.key, &high.key)).collect();
            chunk.keys.retain(|entry| !runs.iter().any(|run| run.contains(&entry.key)));
        }
        let stored = chunk.keys.into_iter().map(|key| LiveKey { before: Some(key.metadata.modified), key });
        let Some(touched) = self.touched.as_ref().filter(|touched| !touched.is_empty()) else {
            return LiveChunk { keys: stored.collect(), visited: chunk.visited, resume: chunk.resume };
        };
        let Some((lower, mut upper)) = scan.range.bounds(scan.after) else {
            return LiveChunk { keys: Vec::new(), visited: chunk.visited, resume: None };
        };
        if let Some(resume) = &chunk.resume {
            upper = Bound::Included(resume.as_ref());
        }
        let mut merged: Vec<LiveKey> = stored.filter(|entry| !touched.contains_key(&entry.key.key)).collect();
        let mut visited = chunk.visited;
        for (key, state) in touched.range::<[u8], _>((lower, upper)) {
            visited += 1;
            if let Some(metadata) = state.current {
                merged.push(LiveKey { key: KeyAt { key: key.clone(), metadata }, before: state.before });
            }
        }
        merged.sort_unstable_by(|left, right| left.key.key.cmp(&right.key.key));
        LiveChunk { keys: merged, visited, resume: chunk.resume }
    }

    const fn next_revision(&self) -> Revision {
        Revision::new(self.base.revision + 1, self.changes as i64)
    }

    fn touch(&mut self, key: &Bytes, current: Option<KeyMetadata>, before: Option<Revision>) {
        if let Some(touched) = &mut self.touched {
            touched.insert(key.clone(), Touched { current, before });
        }
    }
}
