//! When a member redials a peer stream, and when it reports a refusal for [fast failover](crate::raft::failover).
//!
//! Invariants: a stream is redialed indefinitely, never in a tight loop, and one loss leads to at most one report.

use core::time::Duration;

use crate::mutants::mutated;

/// Timeout for establishing a connection.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The usual minimum time between the starts of two attempts.
pub const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
const QUICK_REDIAL_DELAY: Duration = Duration::from_millis(10);
/// An exiting process may close its streams before its listener, so the first redials may be reset instead of refused.
const QUICK_REDIALS: u32 = 5;

/// How an attempt to dial and read a stream ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The stream was established, and has ended.
    Lost,
    /// The connection was refused.
    Refused,
    /// Any other failure before the stream was established.
    Failed,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct NextAttempt {
    /// Whether to report the refusal to Raft first.
    pub reports_refusal: bool,
    pub delay: Duration,
    /// A quick redial does not wait for the backoff after a rejection.
    pub is_quick: bool,
}

/// The state of one stream from one peer.
#[derive(Debug, Default)]
pub struct Redial {
    was_established: bool,
    quick_redials: u32,
}

impl Redial {
    /// `duration` is the time since the attempt started. `is_peer_active` says whether its other stream is open.
    pub fn on_ended(&mut self, outcome: Outcome, duration: Duration, is_peer_active: bool) -> NextAttempt {
        let mut delay = REDIAL_INTERVAL.saturating_sub(duration);
        let mut reports_refusal = false;
        match outcome {
            // A stream that breaks at once gets no quick redials.
            Outcome::Lost => {
                *self = Self { was_established: true, quick_redials: if delay.is_zero() { QUICK_REDIALS } else { 0 } }
            }
            // The last stream to close reports, so that the report follows all messages of both.
            Outcome::Refused => reports_refusal = core::mem::take(self).was_established && !is_peer_active,
            Outcome::Failed => {}
        }
        if mutated!(ResetHidesRefusal) && outcome == Outcome::Failed {
            self.was_established = false;
        }
        if mutated!(RefusedPeerNotRedialed) && reports_refusal {
            delay = Duration::from_hours(1);
        }
        let is_quick = 0 < self.quick_redials;
        if is_quick {
            self.quick_redials -= 1;
            delay = delay.min(QUICK_REDIAL_DELAY);
        }
        NextAttempt { reports_refusal, delay, is_quick }
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Failed, Lost, Refused};
    use super::*;

    #[test]
    fn only_a_stream_that_lasted_is_redialed_quickly() {
        let mut redial = Redial::default();
        assert_eq!(redial.on_ended(Lost, Duration::ZERO, false).delay, REDIAL_INTERVAL);
        assert_eq!(redial.on_ended(Lost, REDIAL_INTERVAL, false).delay, Duration::ZERO);
        let delays = [Failed; 5].map(|outcome| redial.on_ended(outcome, Duration::ZERO, false).delay.as_millis());
        assert_eq!(delays, [10, 10, 10, 10, 100]);
    }

    #[test]
    fn last_lost_stream_reports_its_first_refusal() {
        for is_peer_active in [false, true] {
            let mut redial = Redial::default();
            let reports = [Refused, Lost, Failed, Refused, Refused]
                .map(|outcome| redial.on_ended(outcome, Duration::ZERO, is_peer_active).reports_refusal);
            assert_eq!(reports, [false, false, false, !is_peer_active, false]);
        }
    }
}
