//! The anonymous memory of the whole process, for [`detcd_core::memory::pressure`].
//!
//! It is a fact about the process, so the monitor is global. Only the server binary installs one: an embedded member
//! does not own its process, and a simulation must not depend on real memory.

use std::sync::OnceLock;

pub use detcd_core::memory::pressure::{Level, Usage};

static MONITOR: OnceLock<Box<dyn Fn() -> Usage + Send + Sync>> = OnceLock::new();

/// `monitor` is called for every write, so it must be cheap. Only the first call has an effect.
pub fn install(monitor: impl Fn() -> Usage + Send + Sync + 'static) {
    let _ = MONITOR.set(Box::new(monitor));
}

#[must_use]
pub fn usage() -> Usage {
    MONITOR.get().map_or(Usage::UNLIMITED, |monitor| monitor())
}
