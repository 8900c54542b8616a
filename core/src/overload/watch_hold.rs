//! Holds heavy writers back while watch streams are [starved](crate::watch::lag), so that the streams catch up.
//!
//! # The model
//!
//! During a *hold*, the writes of heavy connections wait in the write queue, and the CPU that they would have used
//! goes to the streams. That work has to be done anyway, so a hold costs little throughput beyond it.
//!
//! One client with enough watchers could keep its stream starved for ever. A hold is therefore limited, and writes then
//! pass for at least half as long as it lasted. Writers keep a third of the time, which is about what a write costs
//! here relative to etcd. If that leaves too little for the streams, they fall behind.
//!
//! # Invariants
//!
//! - No hold lasts longer than `HOLD_MAX`, and holds take at most two thirds of the time.
//! - A lease request or a write with a short deadline is not held. Nor is a write from a light connection, unless those
//!   are the load. That includes the writes that are in the queue when a hold begins.

use alloc::collections::BTreeMap;
use core::net::SocketAddr;
use core::time::Duration;

use super::writes::Write;

/// Long enough for the writes in flight to complete, and for streams to send a backlog of two periods.
const HOLD_MAX: Duration = Duration::from_millis(400);
/// A hold takes about a quarter of such a deadline at most. The usual shortest deadline is 2 s.
const HELD_TIMEOUT_MIN: Duration = Duration::from_millis(1_500);
/// A light connection writes up to 62 kB per second: about 20 writes of 2 kB, or 60 small ones.
const LIGHT_MICROS_PER_BYTE: u64 = 16;
/// It may save that allowance up for this long.
const LIGHT_BURST: Duration = Duration::from_millis(500);
/// During a hold, all light connections together may write 1 MB per second. Hundreds of them can be the overload.
const ALL_LIGHT_MICROS_PER_BYTE: u64 = 1;
const ALL_LIGHT_BURST: Duration = Duration::from_millis(50);
/// Holds that are closer together belong to one overload, so connections are measured between them too.
const MEASURED_AFTER_HOLD: Duration = Duration::from_secs(3);
/// Further connections count as light.
const CONNECTIONS_MAX: usize = 16_384;

/// Whether this write is never held, however much its connection writes.
pub(super) fn is_exempt(write: Write) -> bool {
    write.is_lease || write.timeout < HELD_TIMEOUT_MIN
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    /// Writes pass, and no hold starts before this time.
    Passing {
        until: Duration,
    },
    Holding {
        since: Duration,
    },
}

#[derive(Debug)]
pub(super) struct WatchHold {
    state: State,
    are_watches_starved: bool,
    /// When each connection's allowance is whole again.
    allowances: BTreeMap<SocketAddr, Duration>,
    /// The same for all light connections together.
    all_light_whole_at: Duration,
    prune_at: Duration,
    measured_until: Duration,
}

impl Default for WatchHold {
    fn default() -> Self {
        Self {
            state: State::Passing { until: Duration::ZERO },
            are_watches_starved: false,
            allowances: BTreeMap::new(),
            all_light_whole_at: Duration::ZERO,
            prune_at: Duration::ZERO,
            measured_until: Duration::ZERO,
        }
    }
}

impl WatchHold {
    pub(super) const fn is_holding(&self) -> bool {
        matches!(self.state, State::Holding { .. })
    }

    pub(super) const fn set_starved(&mut self, are_watches_starved: bool) {
        self.are_watches_starved = are_watches_starved;
    }

    /// Starts or ends a hold, if that is due.
    pub(super) fn advance(&mut self, now: Duration) {
        match self.state {
            State::Passing { until } if self.are_watches_starved && until <= now => {
                self.state = State::Holding { since: now };
                self.measured_until = now + HOLD_MAX + MEASURED_AFTER_HOLD;
            }
            State::Holding { since } if !self.are_watches_starved || since + HOLD_MAX <= now => {
                let held = now.saturating_sub(since).min(2 * HOLD_MAX);
                self.state = State::Passing { until: now + held / 2 };
            }
            State::Passing { .. } | State::Holding { .. } => {}
        }
    }

    /// Counts a new write of this cost, and returns whether it must wait for the end of a hold.
    pub(super) fn holds(&mut self, write: Write, cost: u64) -> bool {
        let now = write.arrived;
        if self.measured_until <= now {
            self.allowances.clear();
            return false;
        }
        let is_light = self.spend_allowance(now, write.id.connection, cost);
        if !self.is_holding() || is_exempt(write) {
            return false;
        }
        let passes = is_light && self.all_light_whole_at < now + ALL_LIGHT_BURST;
        if passes {
            // One large write must not make the other light connections wait.
            let spent = Duration::from_micros(cost * ALL_LIGHT_MICROS_PER_BYTE).min(ALL_LIGHT_BURST / 8);
            self.all_light_whole_at = self.all_light_whole_at.max(now) + spent;
        }
        !passes
    }

    /// Returns whether the connection had any allowance left. A single large write therefore counts as light.
    fn spend_allowance(&mut self, now: Duration, connection: SocketAddr, cost: u64) -> bool {
        if self.prune_at <= now {
            self.prune_at = now + LIGHT_BURST;
            self.allowances.retain(|_, whole_at| now < *whole_at);
        }
        if CONNECTIONS_MAX <= self.allowances.len() && !self.allowances.contains_key(&connection) {
            return true;
        }
        let whole_at = self.allowances.entry(connection).or_default();
        let has_allowance = *whole_at < now + LIGHT_BURST;
        // The debt is limited, so that a connection is light again soon after its load has ended.
        let spent = Duration::from_micros(cost * LIGHT_MICROS_PER_BYTE);
        *whole_at = ((*whole_at).max(now) + spent).min(now + 2 * LIGHT_BURST);
        has_allowance
    }
}
