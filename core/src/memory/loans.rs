//! When a consumer may borrow memory beyond its share.
//!
//! The budget is half of the memory limit, and most members use little of the other half. A share that was also a
//! ceiling would refuse requests while most of the memory is free. So each share is a *floor*, which is always
//! available, and the consumers that a burst of requests can fill may take *loans* beyond it.
//!
//! Invariants:
//! - A loan never takes memory that a floor may need. If every consumer then fills its floor, usage stays below
//!   [`Level::Ceiling`]. Loans count twice in that sum, because their memory may or may not have been measured yet.
//! - No loan is made that would take the measured usage to [`Level::NoNewConnections`]. Floors that fill later can
//!   still take it there.
//! - Watchers hold their loans for hours, so they leave some for requests and responses.

use super::Consumer;
use super::pressure::{Level, Usage};

/// The state of the budget, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Ledger {
    /// The part of the floors that their consumers do not use now.
    pub unused_floors: usize,
    pub loans: usize,
    /// The part of `loans` that the borrower already holds.
    pub own_loan: usize,
}

impl Consumer {
    /// The Raft log and the peers borrow for entries that wait for a slow fsync. The consumers that never borrow can
    /// fall back on the disk, or must not depend on what clients leave.
    #[must_use]
    pub const fn borrows(self) -> bool {
        matches!(self, Self::RaftLog | Self::Peers | Self::Requests | Self::Watchers | Self::Responses)
    }
}

impl Ledger {
    /// Whether `borrower` gets another loan of `bytes`.
    #[must_use]
    pub fn may_lend(self, borrower: Consumer, bytes: usize, usage: Usage) -> bool {
        assert!(borrower.borrows() && self.own_loan <= self.loans);
        if usage.limit == Usage::UNLIMITED.limit {
            return false;
        }
        let with = |more: usize| Usage { used: usage.used.saturating_add(more).saturating_add(bytes), ..usage };
        let keeps_floors = !with(self.unused_floors + self.loans).has_reached(Level::Ceiling);
        let keeps_serving = !with(0).has_reached(Level::NoNewConnections);
        let leaves_some = borrower != Consumer::Watchers || self.own_loan.saturating_add(bytes) <= usage.limit / 8;
        keeps_floors && keeps_serving && leaves_some
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: usize = 1_000_000;

    /// The MB that a consumer can borrow with a limit of 1,000 MB, if each loan is used at once.
    fn borrowed(borrower: Consumer, used_mb: usize, unused_floors_mb: usize) -> usize {
        let is_refused = |loans: &usize| {
            let (loans, unused_floors) = (loans * MB, unused_floors_mb * MB);
            let ledger = Ledger { unused_floors, loans, own_loan: loans };
            !ledger.may_lend(borrower, MB, Usage { used: used_mb * MB + loans, limit: 1_000 * MB })
        };
        (0..1_000).find(is_refused).unwrap()
    }

    #[test]
    fn loans_stop_before_the_floors_or_writes_would_lack_memory() {
        assert_eq!(borrowed(Consumer::Responses, 20, 500), 180, "an idle member");
        assert_eq!(borrowed(Consumer::Watchers, 20, 500), 125);
        assert_eq!(borrowed(Consumer::Responses, 380, 500), 0, "a large key index");
        assert_eq!(borrowed(Consumer::Requests, 600, 0), 49, "all floors are in use");
    }

    #[test]
    fn member_that_cannot_measure_its_memory_lends_nothing() {
        let ledger = Ledger { unused_floors: MB, loans: 0, own_loan: 0 };
        assert!(!ledger.may_lend(Consumer::Requests, 1, Usage::UNLIMITED));
    }
}
