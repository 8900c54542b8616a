//! The anonymous memory of the whole process, for [`detcd_core::memory::pressure`].
//!
//! It is a fact about the process, so the monitor is global. Only the server binary installs one: an embedded member
//! does not own its process, and a simulation must not depend on real memory.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use detcd_core::memory::pressure::{Level, Usage};

static MONITOR: OnceLock<Box<dyn Fn(usize) -> Usage + Send + Sync>> = OnceLock::new();
static RESERVED: AtomicUsize = AtomicUsize::new(0);

/// Bytes that count as used although the monitor cannot see them, or not yet. Dropping it releases them.
#[derive(Debug)]
pub struct Reservation(usize);

impl Reservation {
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        RESERVED.fetch_add(bytes, Ordering::Relaxed);
        Self(bytes)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        RESERVED.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// `monitor` adds its measurement to the reserved bytes. It is called for every write, so it must be cheap.
pub fn install(monitor: impl Fn(usize) -> Usage + Send + Sync + 'static) {
    let _ = MONITOR.set(Box::new(monitor));
}

/// The most bytes of a snapshot to write in one transaction. The rows, their encoding and LMDB's dirty pages take
/// several times as much, and the member may be nearly full.
pub(crate) fn transaction_bytes_max(usage: Usage) -> usize {
    (usage.limit / 256).min(8 << 20)
}

/// Near the limit, this also returns freed memory to the OS.
#[must_use]
pub fn usage() -> Usage {
    MONITOR.get().map_or(Usage::UNLIMITED, |monitor| monitor(RESERVED.load(Ordering::Relaxed)))
}
