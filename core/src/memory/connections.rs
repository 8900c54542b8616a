//! Which connections a listener keeps as the process nears its memory limit.
//!
//! An operator's connection looks like any other, so refusing all would lock operators out. Instead, a few are
//! *provisional*: each new one replaces the oldest of them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::pressure::{Level, Usage};

/// Provisional connections then take less than two percent of the limit.
const LIMIT_BYTES_PER_PROVISIONAL: usize = 2 << 20;
/// During a flood, a provisional connection still has time for a request.
const PROVISIONAL_LIFE_MIN: Duration = Duration::from_secs(1);
/// One round of shedding closes this fraction of the connections.
const SHED_DIVISOR: usize = 8;

/// The connections of one listener. Their IDs increase, and times are measured from any fixed point.
#[derive(Debug, Default)]
pub struct Connections {
    established: BTreeSet<u64>,
    provisional: BTreeMap<u64, Duration>,
}

impl Connections {
    /// Returns a connection to close, which may be the new one.
    pub fn on_accepted(&mut self, id: u64, usage: Usage, now: Duration) -> Option<u64> {
        if !usage.has_reached(Level::NoNewConnections) {
            self.established.extend(core::mem::take(&mut self.provisional).into_keys().chain([id]));
            return None;
        }
        self.provisional.insert(id, now);
        let (&oldest, &since) =
            self.provisional.first_key_value().filter(|_| reserve(usage) < self.provisional.len())?;
        let closed = if since + PROVISIONAL_LIFE_MIN <= now { oldest } else { id };
        self.on_closed(closed);
        Some(closed)
    }

    pub fn on_closed(&mut self, id: u64) {
        self.established.remove(&id);
        self.provisional.remove(&id);
    }

    /// Whether the connections take enough memory for [`Self::shed`] to help.
    #[must_use]
    pub fn are_many(&self, usage: Usage) -> bool {
        reserve(usage) < self.established.len()
    }

    /// Returns the connections to close now, newest first.
    pub fn shed(&mut self, usage: Usage) -> Vec<u64> {
        let is_due = usage.has_reached(Level::Shedding) && self.are_many(usage);
        let count = if is_due { self.established.len() / SHED_DIVISOR } else { 0 };
        (0..count).filter_map(|_| self.established.pop_last()).collect()
    }
}

const fn reserve(usage: Usage) -> usize {
    usage.limit / LIMIT_BYTES_PER_PROVISIONAL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_connection_replaces_only_a_provisional_one_that_had_its_time() {
        let usage = |percent: usize| Usage { used: percent << 20, limit: 100 << 20 };
        let mut connections = Connections::default();
        for id in 0..130 {
            assert_eq!(connections.on_accepted(id, usage(if id < 80 { 64 } else { 65 }), Duration::ZERO), None);
        }
        assert_eq!(connections.on_accepted(130, usage(65), Duration::ZERO), Some(130));
        assert_eq!(connections.on_accepted(131, usage(65), PROVISIONAL_LIFE_MIN), Some(80));
        connections.on_closed(131);
        assert_eq!(connections.on_accepted(132, usage(65), PROVISIONAL_LIFE_MIN), None);
        assert!(connections.shed(usage(81)).is_empty());
        assert!(connections.shed(usage(82)).into_iter().eq((70..80).rev()));
    }
}
