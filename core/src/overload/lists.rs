//! Lets only a few steps of large reads start in each round of the scheduler, so that other tasks wait behind no more.
//!
//! A connection's oldest read goes first. If all of them advanced together, all would miss their deadlines together.

use core::time::Duration;

use super::fair_queue::FairQueue;
use super::{RequestId, shows_overload};

pub(super) const TURNS: usize = 4;

/// `T` wakes a read.
#[derive(Debug)]
pub struct ListTurns<T> {
    queue: FairQueue<T>,
    taken: usize,
}

impl<T> Default for ListTurns<T> {
    fn default() -> Self {
        Self { queue: FairQueue::default(), taken: 0 }
    }
}

impl<T> ListTurns<T> {
    /// Returns the waiter if a turn is free. [`Self::leave`] must follow in either case.
    pub fn enter(&mut self, id: RequestId, waiter: T) -> Option<T> {
        if self.taken < TURNS {
            self.taken += 1;
            return Some(waiter);
        }
        self.queue.push(id, 1, waiter);
        None
    }

    /// Ends a turn, or the wait for one. Returns the waiter that gets the turn.
    pub fn leave(&mut self, id: RequestId) -> Option<T> {
        if self.queue.remove(id).is_some() {
            return None;
        }
        let next = self.queue.peek().map(|(id, _)| id).and_then(|id| self.queue.serve(id));
        self.taken -= usize::from(next.is_none());
        next
    }

    /// Whether a read has waited so long for its first turn that it would probably not finish.
    #[must_use]
    pub fn is_too_late(&self, waited: Duration, timeout: Duration) -> bool {
        timeout / 2 < waited && shows_overload(waited, self.queue.length)
    }
}
