//! Paces a background copy of the store: it speeds up for as long as clients' latency stays near its usual value.

use core::time::Duration;

use crate::ids::Index;
use crate::policy::{Policies, Policy};

const PERIOD: Duration = Duration::from_millis(50);
/// The mean latency may rise by half, and by this much more.
const TOLERANCE_MICROS: u64 = 1_000;
/// From slow to fast: the factor on the chunk size, and the pause in quarters of a chunk's duration.
const SPEEDS: [(usize, u32); 6] = [(1, 12), (1, 4), (2, 4), (4, 2), (8, 1), (32, 0)];
/// A member without clients may still be needed for the quorum of its peers' clients.
const REPLICATING_SPEED: usize = 1;
/// The next request may have to wait for one chunk.
const CHUNK_DURATION_MAX: Duration = Duration::from_millis(40);

/// Totals since the member started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    pub requests: u64,
    pub latency_micros: u64,
    /// A moving average of the latency.
    pub usual_micros: u64,
    pub applied: Index,
}

impl Activity {
    pub fn on_request(&mut self, latency: Duration) {
        let micros = latency.as_micros() as u64;
        (self.requests, self.latency_micros) = (self.requests + 1, self.latency_micros.wrapping_add(micros));
        let weight = self.requests.min(256);
        self.usual_micros = (self.usual_micros * (weight - 1) + micros + weight / 2) / weight;
    }
}

#[derive(Debug)]
pub struct Pacer {
    /// From before the copy. The moving average would get used to its effect.
    usual_micros: u64,
    period_start: (Duration, Activity),
    speed: usize,
    chunk_factor: usize,
    /// Without pacing, the copy has the highest speed from the start.
    is_enabled: bool,
}

impl Pacer {
    /// Times count from this call.
    #[must_use]
    pub const fn new(activity: Activity, policies: Policies) -> Self {
        let is_enabled = policies.is_enabled(Policy::MaintenancePacing);
        Self {
            usual_micros: activity.usual_micros,
            period_start: (Duration::ZERO, activity),
            speed: if is_enabled { 0 } else { SPEEDS.len() - 1 },
            chunk_factor: 1,
            is_enabled,
        }
    }

    #[must_use]
    pub const fn chunk_factor(&self) -> usize {
        self.chunk_factor
    }

    /// Returns the pause after a chunk.
    pub fn on_chunk(&mut self, now: Duration, took: Duration, activity: Activity) -> Duration {
        let (started, before) = self.period_start;
        if self.is_enabled && started + PERIOD <= now {
            self.period_start = (now, activity);
            let latency = activity.latency_micros.wrapping_sub(before.latency_micros);
            self.speed = match latency.checked_div(activity.requests - before.requests) {
                Some(mean) if self.usual_micros * 3 / 2 + TOLERANCE_MICROS < mean => self.speed / 2,
                Some(_) => (self.speed + 1).min(SPEEDS.len() - 2),
                None if activity.applied != before.applied => self.speed.min(REPLICATING_SPEED),
                None => (self.speed + 2).min(SPEEDS.len() - 1),
            };
        }
        let (factor_max, quarters) = SPEEDS[self.speed];
        let factor = self.chunk_factor as u128 * CHUNK_DURATION_MAX.as_micros() / took.as_micros().max(1);
        self.chunk_factor = (factor as usize).clamp(1, factor_max);
        took * quarters / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the chunk factor and the pause after ten periods.
    fn settle(pacer: &mut Pacer, requests: u64, micros: u64, entries: u64, chunk_millis: u64) -> (usize, u128) {
        let mut pause = Duration::ZERO;
        for _ in 0..10 {
            let (now, mut activity) = pacer.period_start;
            (0..requests).for_each(|_| activity.on_request(Duration::from_micros(micros)));
            activity.applied = activity.applied.plus(entries);
            pause = pacer.on_chunk(now + PERIOD, Duration::from_millis(chunk_millis), activity);
        }
        (pacer.chunk_factor(), pause.as_millis())
    }

    #[test]
    fn speed_follows_the_latency_of_clients() {
        let pacer = &mut Pacer::new(Activity { usual_micros: 2_000, ..Activity::default() }, Policies::ALL_ENABLED);
        assert_eq!(settle(pacer, 0, 0, 0, 4), (32, 0), "idle");
        assert_eq!(settle(pacer, 0, 0, 0, 100), (1, 0), "idle on a slow disk");
        assert_eq!(settle(pacer, 0, 0, 9, 4), (1, 4), "a follower");
        assert_eq!(settle(pacer, 9, 4_000, 9, 4), (8, 1), "unaffected clients");
        assert_eq!(settle(pacer, 9, 4_100, 9, 4), (1, 12), "delayed clients");
    }

    #[test]
    fn copy_without_pacing_never_pauses() {
        let pacer = &mut Pacer::new(Activity::default(), Policies::ALL_ENABLED.without(Policy::MaintenancePacing));
        assert_eq!(settle(pacer, 9, 900_000, 9, 4), (32, 0));
    }
}
