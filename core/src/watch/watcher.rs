//! A watcher's cursor and options.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Change;
use super::progress::ProgressNotify;
use crate::apply::EventKind;

/// Changes that several watchers may share.
pub type Events = Arc<Selection>;

/// An ordered list of changes.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Selection {
    changes: Vec<Change>,
    bytes: usize,
}

impl FromIterator<Change> for Selection {
    fn from_iter<I: IntoIterator<Item = Change>>(changes: I) -> Self {
        let changes: Vec<Change> = changes.into_iter().collect();
        let bytes = changes.iter().map(Change::cost_bytes).sum();
        Self { changes, bytes }
    }
}

impl core::ops::Deref for Selection {
    type Target = [Change];

    fn deref(&self) -> &[Change] {
        &self.changes
    }
}

impl Selection {
    /// The size charged against memory limits.
    #[must_use]
    pub const fn cost_bytes(&self) -> usize {
        self.bytes
    }
}

/// The event types that a watcher filters out.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Filter {
    pub no_put: bool,
    pub no_delete: bool,
}

/// Which events a watcher receives, and in what form.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub struct WatchOptions {
    pub filter: Filter,
    /// Include previous key-value pairs.
    pub prev_kv: bool,
    /// Split large responses into fragments.
    pub fragment: bool,
}

/// The state of a watcher.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum State {
    /// Receives each new revision as it happens, from its cursor on.
    Synced,
    /// Behind the position, and catching up from its cursor.
    Unsynced,
    /// Cancelled by a compaction and notified. Only its ID remains reserved.
    Compacted,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(super) struct Watcher {
    /// The cursor. Nothing below it is offered again. For a synced watcher, it matters only if it is above the
    /// position.
    pub(super) next: i64,
    /// The requested start revision, or zero for the next revision.
    pub(super) start: i64,
    pub(super) state: State,
    pub(super) options: WatchOptions,
    /// `None` if progress notifications were not requested.
    pub(super) progress_notify: Option<ProgressNotify>,
}

impl Filter {
    /// The number of distinct filters.
    pub(super) const COUNT: usize = 4;

    /// Whether an event of this kind is delivered.
    #[must_use]
    pub const fn passes(self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }

    pub(super) const fn index(self) -> usize {
        self.no_put as usize * 2 + self.no_delete as usize
    }
}

impl Watcher {
    /// Raises the cursor. It is never lowered (etcd issue 20221).
    pub(super) fn raise_cursor(&mut self, next: i64) {
        self.next = self.next.max(next);
    }

    /// Records that events were delivered, which suppresses the next progress notification.
    pub(super) fn on_events(&mut self) {
        if let Some(progress_notify) = &mut self.progress_notify {
            *progress_notify = ProgressNotify::Skip;
        }
    }
}
