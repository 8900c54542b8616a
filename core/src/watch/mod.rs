//! Watches: tracks each watcher's range and cursor, and decides what it receives next.
//!
//! A watcher is a cursor into the history of revisions. It is *synced* while its stream accepts live events. If the
//! stream fills up, or if the watcher starts in the past, it is *unsynced* and catches up in bounded chunks, without
//! gaps or duplicates. Delivery never blocks: if a stream does not accept a delivery, the cursor does not advance.
//!
//! Suggested reading order:
//! - [`interval`] and [`registry`]: finding the watchers of a key
//! - [`watcher`]: one cursor
//! - this file: creating and cancelling watchers
//! - [`catch_up`]: unsynced watchers
//! - [`progress`]: progress notifications
//! - [`lag`]: whether a stream is behind because of the member
//! - [`fragment`]: splitting large responses
//!
//! Invariants:
//! - A cursor never decreases.
//! - A synced watcher has been offered everything up to the position.
//! - An unsynced watcher has been offered everything below its cursor.
//! - All changes of one revision are offered together.

pub mod catch_up;
pub mod fragment;
pub mod interval;
pub mod lag;
mod large;
mod live;
pub mod progress;
pub mod registry;
pub mod watcher;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use bytes::Bytes;

use self::registry::Registry;
use self::watcher::{State, Watcher};
use crate::apply::EventKind;
use crate::ids::Revision;
use crate::mvcc::key_range::{KeyRange, KeyRangeEnd};
use crate::mvcc::view::KeyValue;

pub use self::catch_up::HistoryChunk;
pub use self::large::LargeRevision;
pub use self::watcher::{Events, Filter, Selection, WatchOptions};

/// Identifies a client's watch stream, which can carry many watchers.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct StreamId(pub u64);

/// Identifies a watcher across streams.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct WatcherId {
    pub stream: StreamId,
    /// The watch ID within the stream, as the client sees it. Any value is valid.
    pub id: i64,
}

/// One change of one key.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Change {
    pub kind: EventKind,
    /// The key's new state. For a delete, only the key and the revision are set.
    pub kv: KeyValue,
    /// Where to find the previous value.
    pub previous: PreviousValue,
}

/// Where to find a key's value before a change.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum PreviousValue {
    /// The key did not exist.
    Nothing,
    /// In this row.
    At(Revision),
    /// Look it up in the index at the preceding revision.
    LookUp,
}

/// All changes of one revision.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct RevisionEvents {
    pub revision: i64,
    /// In order. Never empty.
    pub changes: Vec<Change>,
}

/// A message for one watcher.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Delivery {
    pub to: WatcherId,
    pub payload: Payload,
}

/// The content of a delivery.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Payload {
    /// Changes that match the watcher.
    Events {
        /// The revision in the response's header: that of the changes for a synced watcher, and the latest one for an
        /// unsynced watcher.
        revision: i64,
        /// The changes, in order. Never empty. Shared by watchers that receive the same ones.
        events: Events,
        /// The watcher's options.
        options: WatchOptions,
    },
    /// Changes of a revision that is too large to hold in memory.
    Stored {
        /// The revision in the response's header.
        revision: i64,
        /// Where the changes are.
        events: StoredEvents,
        /// The watcher's options.
        options: WatchOptions,
    },
    /// The watcher is cancelled, because its next revision has been compacted.
    Compacted {
        /// The compact revision.
        compacted: i64,
    },
}

/// A watcher's changes in the store: the rows from `first` to `last` that match its key range and its filter.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct StoredEvents {
    /// The first row to read.
    pub first: Revision,
    /// The last row to read.
    pub last: Revision,
    /// The number of matching rows, at least one.
    pub count: usize,
}

/// Whether a stream accepted a delivery.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SendResult {
    Accepted,
    /// The stream is full. The watcher is unsynced until the stream drains.
    Full,
}

/// Why a watcher was not created.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum CreateError {
    /// The start revision is negative, which is reported as compacted.
    NegativeStart,
    /// The key range is empty.
    EmptyRange,
    /// The ID is already in use on this stream.
    DuplicateId,
}

/// A request to create a watcher.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Create {
    /// The requested ID, or zero for the next free one.
    pub id: i64,
    /// The first key.
    pub key: Bytes,
    /// The end of the range, as on the wire.
    pub range_end: Bytes,
    /// The start revision, or zero for the next revision.
    pub start: i64,
    pub options: WatchOptions,
    /// Whether to send periodic progress notifications.
    pub progress_notify: bool,
}

/// The result of creating a watcher.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Created {
    pub id: i64,
    /// The compact revision, if the watcher starts below it. The watcher is then cancelled from the start, but keeps
    /// its ID.
    pub compacted: Option<i64>,
}

/// A key range that has watchers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WatchedRange {
    /// Positive, and increasing in order of creation.
    pub id: u64,
    pub range: KeyRange,
    /// The number of watchers on exactly this range.
    pub watchers: usize,
}

/// All watchers of a member.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Watchers {
    registry: Registry,
    /// The latest revision that was offered to synced watchers.
    position: i64,
    /// Unsynced watchers that are not stalled, ordered by cursor.
    unsynced: BTreeSet<(i64, WatcherId)>,
    streams: BTreeMap<StreamId, Stream>,
    /// The revision after the last chunk. The next chunk goes to a watcher beyond it, so that one that is far behind
    /// does not starve the others.
    last_chunk_end: i64,
    /// The number of unsynced watchers, including stalled ones.
    slow: usize,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct Stream {
    /// The lowest ID that may still be assigned automatically.
    next_id: i64,
    /// Unsynced watchers whose last delivery found the stream full.
    stalled: BTreeSet<i64>,
    /// Watchers that requested progress notifications.
    progress_watchers: BTreeSet<i64>,
}

impl Watchers {
    /// An empty set of watchers. The next revision is the one after `position`.
    #[must_use]
    pub fn new(position: i64) -> Self {
        Self { position, ..Self::default() }
    }

    /// The latest revision that was offered to synced watchers.
    #[must_use]
    pub const fn position(&self) -> i64 {
        self.position
    }

    /// The number of watchers, including compacted ones that still hold their ID.
    #[must_use]
    pub fn len(&self) -> usize {
        self.registry.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.registry.len() == 0
    }

    /// The number of unsynced watchers.
    #[must_use]
    pub const fn slow(&self) -> usize {
        self.slow
    }

    /// The number of unsynced watchers whose streams have capacity.
    #[must_use]
    pub fn catching_up(&self) -> usize {
        self.unsynced.len()
    }

    /// The watched ranges with an ID above `id`.
    pub fn ranges_after(&self, id: u64) -> impl Iterator<Item = WatchedRange> {
        self.registry.groups_from(id.saturating_add(1))
    }

    /// Registers a new stream.
    pub fn open(&mut self, stream: StreamId) {
        let previous = self.streams.insert(stream, Stream::default());
        assert!(previous.is_none(), "stream IDs must not be reused");
    }

    /// Removes a stream and its watchers.
    pub fn close(&mut self, stream: StreamId) {
        for id in self.registry.of_stream(stream) {
            self.remove(id);
        }
        self.streams.remove(&stream);
    }

    /// Creates a watcher, given the store's revision `current` and its compact revision `compacted`.
    ///
    /// # Errors
    /// See [`CreateError`]. Nothing is changed.
    pub fn create(
        &mut self,
        stream: StreamId,
        create: Create,
        current: i64,
        compacted: i64,
    ) -> Result<Created, CreateError> {
        assert!(self.position <= current, "the position must not be ahead of the store");
        if create.start < 0 {
            return Err(CreateError::NegativeStart);
        }
        let range = create.key_range();
        if matches!(&range.end, KeyRangeEnd::Before(end) if *end <= range.key) {
            return Err(CreateError::EmptyRange);
        }
        let id = self.allocate_id(stream, create.id)?;
        let is_compacted = create.start != 0 && create.start < compacted;
        let next = if create.start == 0 { current + 1 } else { create.start };
        let state = match next {
            _ if is_compacted => State::Compacted,
            next if next <= self.position => State::Unsynced,
            _ => State::Synced,
        };
        let watcher = Watcher { next, start: create.start, state, options: create.options, progress_notify: None };
        let watcher =
            Watcher { progress_notify: create.progress_notify.then_some(progress::ProgressNotify::Due), ..watcher };
        if state == State::Unsynced {
            self.unsynced.insert((next, id));
            self.slow += 1;
        }
        if create.progress_notify {
            self.stream(stream).progress_watchers.insert(id.id);
        }
        self.registry.add(id, range, watcher);
        Ok(Created { id: id.id, compacted: is_compacted.then_some(compacted) })
    }

    /// Cancels a watcher. Returns whether it existed.
    pub fn cancel(&mut self, id: WatcherId) -> bool {
        self.remove(id)
    }

    /// Whether any watcher on this stream requested progress notifications.
    #[must_use]
    pub fn has_progress_watchers(&self, stream: StreamId) -> bool {
        self.streams.get(&stream).is_some_and(|stream| !stream.progress_watchers.is_empty())
    }

    fn allocate_id(&mut self, stream: StreamId, requested: i64) -> Result<WatcherId, CreateError> {
        if requested != 0 {
            let id = WatcherId { stream, id: requested };
            return if self.registry.contains(id) { Err(CreateError::DuplicateId) } else { Ok(id) };
        }
        let mut next = self.stream(stream).next_id;
        while self.registry.contains(WatcherId { stream, id: next }) {
            next += 1;
        }
        self.stream(stream).next_id = next + 1;
        Ok(WatcherId { stream, id: next })
    }

    fn remove(&mut self, id: WatcherId) -> bool {
        let Some(watcher) = self.registry.remove(id) else { return false };
        if watcher.state == State::Unsynced {
            self.unsynced.remove(&(watcher.next, id));
            self.slow -= 1;
        }
        let stream = self.stream(id.stream);
        stream.stalled.remove(&id.id);
        stream.progress_watchers.remove(&id.id);
        true
    }

    fn stream(&mut self, stream: StreamId) -> &mut Stream {
        self.streams.get_mut(&stream).expect("the stream is open")
    }
}

impl Create {
    /// The watched keys. An empty key means the smallest one.
    #[must_use]
    pub fn key_range(&self) -> KeyRange {
        let key = if self.key.is_empty() { &Bytes::from_static(b"\0") } else { &self.key };
        KeyRange::parse(key, &self.range_end)
    }
}

impl Change {
    /// The size charged against memory limits.
    #[must_use]
    pub fn cost_bytes(&self) -> usize {
        self.kv.key.len() + self.kv.value.len() + size_of::<Self>()
    }

    /// Whether this change created the key.
    #[must_use]
    pub fn is_creation(&self) -> bool {
        self.kind == EventKind::Put && self.kv.created == self.kv.modified
    }
}

impl RevisionEvents {
    /// The size charged against memory limits.
    #[must_use]
    pub fn cost_bytes(&self) -> usize {
        self.changes.iter().map(Change::cost_bytes).sum()
    }
}
