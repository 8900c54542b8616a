//! Whether a running member has found corruption in its store. Any task may report it.
//!
//! The first report halts the member: the driver stops applying entries and accepting requests, and the lifecycle
//! shuts the member down for a repair.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use crate::fault::Fault;

#[derive(Debug, Default)]
pub struct StoreHealth {
    is_read_only: AtomicBool,
    halt_cause: OnceLock<String>,
    halted: Notify,
}

impl StoreHealth {
    /// Records that the member has started with corrupt values that it cannot repair.
    pub fn set_read_only(&self) {
        self.is_read_only.store(true, Ordering::Relaxed);
    }

    pub fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    /// Reports a failed read. Corruption halts the member unless it is read-only, where only that read fails.
    pub fn on_read_error(&self, fault: &Fault) {
        if !self.is_read_only() {
            self.halt_if_corrupt(fault);
        }
    }

    /// Returns whether `fault` is corruption.
    pub(crate) fn halt_if_corrupt(&self, fault: &Fault) -> bool {
        let Fault::StoreCorrupt { cause } = fault else { return false };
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
