//! Admission control for the request bodies that any client of the peer port can send: pipelined messages and snapshot
//! headers.
//!
//! They use the free part of the peers' memory share. One body at a time may exceed the share, up to the frame limit,
//! so that a large message still gets through. Small bodies, such as heartbeats, are always admitted; the connection
//! limit bounds them.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::memory::{Charge, Consumer, MemoryBudget, Priority};

/// A body of at most this size is never refused.
const SMALL_BODY_BYTES: usize = 4 << 10;

/// Admits request bodies against the memory budget.
#[derive(Debug)]
pub struct BodyBudget {
    memory: MemoryBudget,
    overdraft: Arc<Semaphore>,
}

/// The memory of one body, released on drop.
#[derive(Debug)]
pub struct BodyCharge<'a> {
    budget: &'a BodyBudget,
    charge: Charge,
    overdraft: Option<OwnedSemaphorePermit>,
}

impl BodyBudget {
    /// Creates a budget that charges the peers' share of `memory`.
    #[must_use]
    pub fn new(memory: MemoryBudget) -> Self {
        Self { memory, overdraft: Arc::new(Semaphore::new(1)) }
    }

    /// Returns a zero charge for a new body.
    #[must_use]
    pub fn open(&self) -> BodyCharge<'_> {
        BodyCharge { budget: self, charge: self.memory.open(Consumer::Peers), overdraft: None }
    }
}

impl BodyCharge<'_> {
    /// Raises the charge to `bytes`. `false`: there is no memory for it, and the body must be refused.
    #[must_use]
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        if self.charge.try_grow(bytes.saturating_sub(self.charge.bytes()), Priority::High) {
            return true;
        }
        if SMALL_BODY_BYTES < bytes && self.overdraft.is_none() {
            self.overdraft = Arc::clone(&self.budget.overdraft).try_acquire_owned().ok();
            if self.overdraft.is_none() {
                self.budget.memory.count_refusal(Consumer::Peers);
                return false;
            }
        }
        self.charge.set(bytes);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Shares;

    #[test]
    fn one_body_may_exceed_the_share_and_small_ones_always_fit() {
        let memory = MemoryBudget::new(Shares::default().with(Consumer::Peers, 100_000));
        let budget = BodyBudget::new(memory.clone());
        let [mut first, mut large, mut refused, mut small] = [(); 4].map(|()| budget.open());
        assert!(first.try_grow_to(60_000) && large.try_grow_to(60_000) && large.try_grow_to(900_000));
        assert!(!refused.try_grow_to(SMALL_BODY_BYTES + 1) && small.try_grow_to(SMALL_BODY_BYTES));
        assert_eq!(memory.used(Consumer::Peers), 960_000 + SMALL_BODY_BYTES);
        drop(large);
        assert!(refused.try_grow_to(900_000));
        drop((first, refused, small));
        assert_eq!(memory.used(Consumer::Peers), 0);
    }
}
