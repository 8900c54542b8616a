//! Progress notifications: tell a client the revision up to which it has received all events.
//!
//! A notification at revision R means that every change up to R was sent before it on the same stream. It may therefore
//! be sent only for a synced watcher, and only at or above its start revision (etcd issues 15220 and 20221).

use alloc::vec::Vec;

use super::watcher::State;
use super::{StreamId, WatcherId, Watchers};
use crate::mutants::mutated;

/// Whether the next tick sends a progress notification.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum ProgressNotify {
    /// The next tick sends one.
    Due,
    /// Events were sent since the last tick, so no notification is needed.
    Skip,
}

impl Watchers {
    /// Handles a progress request: one revision for all watchers of the stream. `None` if the stream has no watchers,
    /// or if any of them has not caught up. Compacted watchers do not count, because their cancellation was sent first.
    #[must_use]
    pub fn progress(&self, stream: StreamId) -> Option<i64> {
        let is_active =
            |id: &WatcherId| self.registry.get(*id).is_some_and(|watcher| watcher.state != State::Compacted);
        let mut watchers = self.registry.of_stream(stream).filter(is_active).peekable();
        watchers.peek()?;
        watchers.all(|id| self.is_caught_up(id)).then_some(self.position)
    }

    /// The watchers of a stream that have been offered every event up to the current position.
    pub fn caught_up(&self, stream: StreamId) -> impl Iterator<Item = WatcherId> {
        self.registry.of_stream(stream).filter(|id| self.is_caught_up(*id))
    }

    /// Whether a watcher of the stream is unsynced.
    #[must_use]
    pub fn is_catching_up(&self, stream: StreamId) -> bool {
        self.registry
            .of_stream(stream)
            .filter_map(|id| self.registry.get(id))
            .any(|watcher| watcher.state == State::Unsynced)
    }

    /// Handles the progress interval. Returns the watchers of `stream` to notify, at the current position.
    #[must_use]
    pub fn tick(&mut self, stream: StreamId) -> Vec<WatcherId> {
        let ids: Vec<i64> = self
            .streams
            .get(&stream)
            .map(|stream| stream.progress_watchers.iter().copied().collect())
            .unwrap_or_default();
        let mut due = Vec::new();
        for id in ids.into_iter().map(|id| WatcherId { stream, id }) {
            let is_caught_up = self.is_caught_up(id);
            let watcher = self.registry.get_mut(id).expect("a progress watcher is registered");
            let was_due = watcher.progress_notify.replace(ProgressNotify::Due) == Some(ProgressNotify::Due);
            if was_due && is_caught_up {
                due.push(id);
                if mutated!(ReportedOnce) {
                    self.stream(stream).progress_watchers.remove(&id.id);
                }
            }
        }
        due
    }

    /// Whether a watcher is synced and the position has reached its start revision.
    fn is_caught_up(&self, id: WatcherId) -> bool {
        let watcher = self.registry.get(id).expect("the watcher is registered");
        if mutated!(ProgressAhead) {
            return watcher.start <= self.position;
        }
        if mutated!(ProgressBelowStart) {
            return watcher.state == State::Synced;
        }
        watcher.state == State::Synced && watcher.start <= self.position
    }
}
