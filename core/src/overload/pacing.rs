//! Paces a background copy of the store. It speeds up for as long as clients do not measurably suffer.
//!
//! The pacer compares the mean latency of each period with its usual value from before the copy. It speeds up by one
//! step after a period in which the latency was normal, and halves the speed otherwise. A member without clients may
//! still be needed for the quorum of its peers' clients, so it judges by its WAL syncs instead.
//!
//! Under more than light load, the copy always pauses between chunks. Without pauses it doubles the p99 latency, which
//! the mean hardly shows.
//!
//! Under light load, the usual value may be minutes old. A latency that stays high at the lowest speed then has another
//! cause, such as a disk that has just become slower, and becomes the usual value.
//!
//! Each chunk ends with a sync. If syncs are slow, small chunks and long pauses spare clients nothing, and only make
//! the copy slower. So at every speed, a chunk may grow until it takes a quarter longer than the smallest one, and a
//! pause is limited.

use core::time::Duration;

use crate::policy::{Policies, Policy};

const PERIOD: Duration = Duration::from_millis(50);
/// The mean latency may rise by half, and by this much more.
const TOLERANCE_MICROS: u64 = 1_000;
/// From slow to fast: the factor on the chunk size, and the pause in quarters of a chunk's duration.
const SPEEDS: [(usize, u32); 6] = [(1, 12), (1, 4), (2, 4), (4, 2), (8, 1), (32, 0)];
const FULL_SPEED: usize = SPEEDS.len() - 1;
/// The operations per period that count as light load.
const LIGHT_OPERATIONS_MAX: u64 = 8;
/// How much longer than the fastest chunk one may take. The next request may have to wait for it.
const CHUNK_DURATION_MAX: Duration = Duration::from_millis(40);
/// The largest chunk on a disk with slow syncs, and how much larger than the previous one it may be.
const SLOW_SYNC_FACTOR_MAX: u128 = 128;
const GROWTH_MAX: u128 = 8;
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The latencies of one kind of operation, since the member started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Latencies {
    count: u64,
    sum_micros: u64,
    /// A moving average.
    usual_micros: u64,
}

impl Latencies {
    pub fn observe(&mut self, latency: Duration) {
        let micros = latency.as_micros() as u64;
        self.count += 1;
        self.sum_micros = self.sum_micros.wrapping_add(micros);
        let weight = self.count.min(256);
        self.usual_micros = (self.usual_micros * (weight - 1) + micros + weight / 2) / weight;
    }

    /// The speed that follows the operations since `earlier`. `None` if there were none.
    fn next_speed(self, earlier: Self, baseline: &mut Self, speed: usize) -> Option<usize> {
        let count = self.count - earlier.count;
        let mean = self.sum_micros.wrapping_sub(earlier.sum_micros).checked_div(count)?;
        let is_load_light = count <= LIGHT_OPERATIONS_MAX;
        if mean <= baseline.usual_micros * 3 / 2 + TOLERANCE_MICROS {
            let speed_max = if is_load_light { FULL_SPEED } else { FULL_SPEED - 1 };
            return Some((speed + 1).min(speed_max));
        }
        if is_load_light && speed == 0 {
            // One outlier can at most double it.
            let usual_max = 2 * baseline.usual_micros + TOLERANCE_MICROS;
            baseline.usual_micros = baseline.usual_micros.midpoint(mean).min(usual_max);
        }
        Some(speed / 2)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    /// Clients' writes, and their reads of one key.
    pub requests: Latencies,
    pub wal_syncs: Latencies,
}

#[derive(Debug)]
pub struct Pacer {
    /// From before the copy. The moving averages would get used to its effect.
    baseline: Activity,
    period_start: (Duration, Activity),
    speed: usize,
    chunk_factor: usize,
    fastest_chunk: Duration,
    /// Without pacing, the copy has the highest speed from the start.
    is_enabled: bool,
}

impl Pacer {
    /// Times count from this call.
    #[must_use]
    pub const fn new(activity: Activity, policies: Policies) -> Self {
        let is_enabled = policies.is_enabled(Policy::MaintenancePacing);
        Self {
            baseline: activity,
            period_start: (Duration::ZERO, activity),
            speed: if is_enabled { 0 } else { FULL_SPEED },
            chunk_factor: 1,
            fastest_chunk: Duration::MAX,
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
            let Self { baseline, speed, .. } = self;
            let by_requests = activity.requests.next_speed(before.requests, &mut baseline.requests, *speed);
            let by_syncs = activity.wal_syncs.next_speed(before.wal_syncs, &mut baseline.wal_syncs, *speed);
            let while_idle = (*speed + 2).min(FULL_SPEED);
            *speed = by_requests.or(by_syncs).unwrap_or(while_idle);
        }
        let (factor_max, quarters) = SPEEDS[self.speed];
        self.fastest_chunk = self.fastest_chunk.min(took);
        let duration_max = self.fastest_chunk + CHUNK_DURATION_MAX;
        let factor = (self.chunk_factor as u128 * duration_max.as_micros()).div_ceil(took.as_micros().max(1));
        self.chunk_factor = (factor as usize).clamp(1, factor_max).max(self.factor_for_slow_syncs(took));
        PAUSE_MAX.min(took * quarters / 4)
    }

    /// The factor whose data adds a quarter to the duration of the smallest chunk, judging by the last one.
    fn factor_for_slow_syncs(&self, took: Duration) -> usize {
        if self.fastest_chunk < CHUNK_DURATION_MAX {
            return 1;
        }
        let last = self.chunk_factor as u128;
        // The smallest chunk cannot show whether the latency or the bandwidth makes it slow.
        if last == 1 {
            return 2;
        }
        let data_micros = (took - self.fastest_chunk).as_micros().max(1);
        let factor = 1 + (last - 1) * (self.fastest_chunk / 4).as_micros() / data_micros;
        factor.min(GROWTH_MAX * last).min(SLOW_SYNC_FACTOR_MAX) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Requests and WAL syncs usually take 2 ms.
    fn start(policies: Policies) -> Pacer {
        let mut activity = Activity::default();
        activity.requests.observe(ms(2));
        activity.wal_syncs.observe(ms(2));
        Pacer::new(activity, policies)
    }

    /// Returns the mean chunk factor of 100 periods. `period` gets the factor and records that period's operations. It
    /// returns the milliseconds that the chunk took.
    fn mean_factor(mut pacer: Pacer, period: impl Fn(u64, &mut Activity) -> u64) -> usize {
        let mut sum = 0;
        for _ in 0..100 {
            let (now, mut activity) = pacer.period_start;
            let took = period(pacer.chunk_factor() as u64, &mut activity);
            pacer.on_chunk(now + PERIOD, ms(took), activity);
            sum += pacer.chunk_factor();
        }
        sum / 100
    }

    #[test]
    fn copy_slows_down_only_if_it_delays_clients_or_else_the_wal() {
        let factor = |policies, request: fn(u64) -> Option<u64>, sync: fn(u64) -> u64| {
            mean_factor(start(policies), |factor, activity| {
                request(factor).into_iter().for_each(|millis| activity.requests.observe(ms(millis)));
                activity.wal_syncs.observe(ms(sync(factor)));
                4
            })
        };
        let enabled = Policies::ALL_ENABLED;
        assert!(28 <= factor(enabled, |_| Some(4), |factor| 2 + factor), "unaffected clients");
        assert!(factor(enabled, |factor| Some(2 + factor), |_| 2) <= 2, "delayed clients");
        assert!(28 <= factor(enabled, |_| None, |_| 4), "an unaffected follower");
        assert!(factor(enabled, |_| None, |factor| 2 + factor) <= 2, "a delayed follower");
        assert!(28 <= factor(enabled, |_| None, |_| 20), "a disk that has become slower by itself");
        assert!(28 <= factor(enabled.without(Policy::MaintenancePacing), |factor| Some(2 + factor), |_| 2));
    }

    #[test]
    fn copy_keeps_pausing_under_more_than_light_load() {
        let busy = |_, activity: &mut Activity| {
            (0..9).for_each(|_| activity.requests.observe(ms(2)));
            4
        };
        assert_eq!(mean_factor(start(Policies::ALL_ENABLED), busy), 7);
    }

    #[test]
    fn copy_needs_few_syncs_and_short_pauses_if_syncs_are_slow() {
        let mut pacer = start(Policies::ALL_ENABLED);
        let steps = [1, 2, 3, 4].map(|round| {
            let mut activity = pacer.period_start.1;
            activity.requests.observe(ms(1_500));
            let pause = pacer.on_chunk(round * ms(2_000), ms(1_500 + pacer.chunk_factor() as u64), activity);
            (pacer.chunk_factor(), pause)
        });
        assert_eq!(steps, [2, 16, 128, 128].map(|factor| (factor, PAUSE_MAX)));
    }

    #[test]
    fn chunks_are_small_if_bandwidth_is_low_but_not_if_syncs_are_slow() {
        assert!(28 <= mean_factor(start(Policies::ALL_ENABLED), |factor, _| 100 + factor));
        assert!(mean_factor(start(Policies::ALL_ENABLED), |factor, _| 100 * factor) <= 2);
    }

    #[test]
    fn usual_latency_is_the_mean_of_the_first_operations() {
        let mut latencies = Latencies::default();
        [2, 4, 6, 8].into_iter().for_each(|millis| latencies.observe(ms(millis)));
        assert_eq!(latencies.usual_micros, 5_000);
    }
}
