//! Whether a running member has found corruption in its store. Any task may report it.
//!
//! A corrupt value is queued, to be restored from a peer. Any other report halts the member: the driver stops applying
//! entries and accepting requests, and the lifecycle shuts the member down for a repair.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::fault::Fault;

/// With more corrupt values than this, the whole store is replaced.
pub const CORRUPT_VALUES_MAX: usize = 1000;
/// How long a background task waits before it reads a corrupt value again.
pub const REREAD_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct StoreHealth {
    is_read_only: AtomicBool,
    halt_cause: OnceLock<String>,
    halted: Notify,
    /// The keys of the rows that were reported since the last [`Self::take_corrupt_values`].
    corrupt_values: Mutex<BTreeSet<Bytes>>,
    reported: Notify,
    /// How many values are waiting for a peer's copy.
    pub unrestored_values: AtomicU64,
    /// Whether apply is waiting for one of them.
    pub is_apply_blocked: AtomicBool,
    pub restored_values: AtomicU64,
}

impl StoreHealth {
    /// Records that the member has started with corrupt values. It is read-only if it cannot restore them.
    pub fn on_booted(&self, is_read_only: bool, corrupt_values: Vec<Bytes>) {
        self.is_read_only.store(is_read_only, Ordering::Relaxed);
        for key in corrupt_values {
            self.queue_corrupt_value(key);
        }
    }

    pub fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    /// Reports a read that can fail or be repeated without harm.
    pub fn on_read_error(&self, fault: &Fault) {
        if !self.try_restore(fault) {
            self.on_fatal_read_error(fault);
        }
    }

    /// Queues a corrupt value. Returns false if `fault` is anything else, or if the value will not be restored.
    pub fn try_restore(&self, fault: &Fault) -> bool {
        fault.corrupt_value().is_some_and(|value| self.queue_corrupt_value(value.key.clone()))
    }

    fn queue_corrupt_value(&self, key: Bytes) -> bool {
        let mut keys = self.corrupt_values();
        let is_accepted = !self.is_corrupt() && keys.len() < CORRUPT_VALUES_MAX;
        if is_accepted && keys.insert(key) {
            self.reported.notify_one();
        }
        is_accepted
    }

    pub fn take_corrupt_values(&self) -> BTreeSet<Bytes> {
        std::mem::take(&mut self.corrupt_values())
    }

    /// Waits until a value may have been queued. Supports only one waiter.
    pub async fn value_reported(&self) {
        self.reported.notified().await;
    }

    fn corrupt_values(&self) -> MutexGuard<'_, BTreeSet<Bytes>> {
        self.corrupt_values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Corruption halts the member, unless it is read-only.
    pub fn on_fatal_read_error(&self, fault: &Fault) {
        if !self.is_read_only() {
            self.halt_if_corrupt(fault);
        }
    }

    /// Returns whether `fault` is corruption.
    pub(crate) fn halt_if_corrupt(&self, fault: &Fault) -> bool {
        let Fault::StoreCorrupt { cause, .. } = fault else { return false };
        if self.halt_cause.set(cause.clone()).is_ok() {
            tracing::error!(cause, "found corruption in the store");
            self.halted.notify_one();
        }
        true
    }

    pub fn is_halted(&self) -> bool {
        self.halt_cause.get().is_some()
    }

    pub fn is_corrupt(&self) -> bool {
        self.is_halted() || self.is_read_only()
    }

    /// The corruption that halted the member, if any.
    pub fn halt_fault(&self) -> Option<Fault> {
        self.halt_cause.get().map(Fault::store_corrupt)
    }

    /// Waits until the member is halted. Supports only one waiter.
    pub async fn halted(&self) -> Fault {
        loop {
            match self.halt_fault() {
                Some(fault) => return fault,
                None => self.halted.notified().await,
            }
        }
    }
}
