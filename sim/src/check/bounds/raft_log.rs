//! The Raft log in memory stays within its share of the memory budget, checked after every step.
//!
//! Only entries that are not durable yet may exceed it: the driver admits one message of any size whenever there is room.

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
    /// An observer for the member that has this budget.
    #[must_use]
    pub fn before(next: Arc<dyn EngineObserver>, memory: &MemoryBudget) -> Arc<Self> {
        Arc::new(Self { memory: memory.clone(), next })
    }
}

impl EngineObserver for RaftLogOracle {
    fn look(&self, raft: &Raft) {
        let (used, share) = (self.memory.used(Consumer::RaftLog) as u64, self.memory.limit(Consumer::RaftLog) as u64);
        let resident = raft.log().resident_bytes();
        assert!(resident <= used, "the Raft log holds {resident} bytes, but only {used} are accounted");
        assert!(
            used <= share || resident == raft.pinned_bytes(),
            "the Raft log uses {used} bytes of a share of {share}, and holds entries that it could evict"
        );
        self.next.look(raft);
    }
}
