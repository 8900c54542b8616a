//! A hook that lets tests and the simulator inspect the Raft state. Production members have no observer.

use std::sync::Arc;

use detcd_core::raft::Raft;

/// Inspects the Raft state after a step, before any of its effects leave the member.
pub trait EngineObserver: Send + Sync + 'static {
    fn observe(&self, raft: &Raft);
}

/// A driver's optional observer.
#[derive(Default)]
pub(super) struct ObserverSlot {
    observer: Option<Arc<dyn EngineObserver>>,
    has_stepped: bool,
}

impl ObserverSlot {
    pub(super) fn new(observer: Arc<dyn EngineObserver>) -> Self {
        Self { observer: Some(observer), has_stepped: false }
    }

    /// Records that Raft has stepped.
    pub(super) const fn on_step(&mut self) {
        self.has_stepped = true;
    }

    /// Calls the observer if Raft has stepped since the last call.
    pub(super) fn notify(&mut self, raft: &Raft) {
        if let Some(observer) = self.observer.as_ref().filter(|_| self.has_stepped) {
            observer.observe(raft);
        }
        self.has_stepped = false;
    }
}
