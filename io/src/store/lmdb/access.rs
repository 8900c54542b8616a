//! Tracks whether this thread is using LMDB's memory map.
//!
//! LMDB follows offsets without checking them, so a corrupt page can raise a signal. The server's signal handler uses
//! this flag to tell that from any other crash.

use std::cell::Cell;

thread_local! {
    static IS_ACCESSING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is inside a store call. Async-signal-safe.
#[must_use]
pub fn is_accessing_store() -> bool {
    IS_ACCESSING.get()
}

/// Sets the flag until it is dropped.
pub(super) struct AccessGuard {
    was_accessing: bool,
}

impl AccessGuard {
    pub(super) fn enter() -> Self {
        Self { was_accessing: IS_ACCESSING.replace(true) }
    }
}

impl Drop for AccessGuard {
    fn drop(&mut self) {
        IS_ACCESSING.set(self.was_accessing);
    }
}
