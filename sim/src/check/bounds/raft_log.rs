//! Checks after every step that the in-memory Raft log stays within its share of the memory budget.
//!
//! Only entries that are not yet durable may exceed the share, because the driver admits one message of any size
//! whenever some budget is free.

use std::sync::Arc;

use detcd_core::raft::Raft;
use detcd_io::driver::EngineObserver;
use detcd_io::memory::{Consumer, MemoryBudget};

/// Checks one member, then passes the step on to another observer.
pub struct RaftLogOracle {
    memory: MemoryBudget,
    next: Arc<dyn EngineObserver>,
}

impl RaftLogOracle {
    /// Creates an observer that checks `memory`, the member's budget, before calling `next`.
    #[must_use]
    pub fn wrap(next: Arc<dyn EngineObserver>, memory: &MemoryBudget) -> Arc<Self> {
        Arc::new(Self { memory: memory.clone(), next })
    }
}

impl EngineObserver for RaftLogOracle {
    fn observe(&self, raft: &Raft) {
        let (used, share) = (self.memory.used(Consumer::RaftLog) as u64, self.memory.limit(Consumer::RaftLog) as u64);
        let resident = raft.log().resident_bytes();
        assert!(resident <= used, "the Raft log holds {resident} bytes, but only {used} are accounted");
        assert!(
            used <= share || resident == raft.pinned_bytes(),
            "the Raft log uses {used} bytes of a share of {share}, and holds entries that it could evict"
        );
        self.next.observe(raft);
    }
}
