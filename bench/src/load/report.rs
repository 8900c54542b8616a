//! The results of a run: request count, elapsed time and latency distribution.
//!
//! Latencies are kept in a histogram with three significant digits, so merging is lossless and memory use does not grow
//! with the length of the run.

use std::time::Duration;

use hdrhistogram::Histogram;

use super::requests::Rpc;

/// Histogram resolution. No call over a socket is faster.
const LATENCY_NANOS_MIN: u64 = 100;
/// Longer latencies are clamped to this. A run fails as stalled before reaching it.
const LATENCY_NANOS_MAX: u64 = 120_000_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;

/// A distribution of latencies.
#[derive(Clone, Debug)]
pub struct Latency {
    histogram: Histogram<u64>,
}

impl Default for Latency {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(LATENCY_NANOS_MIN, LATENCY_NANOS_MAX, SIGNIFICANT_DIGITS)
            .expect("the histogram bounds are valid");
        Self { histogram }
    }
}

impl Latency {
    pub fn record(&mut self, latency: Duration) {
        self.histogram.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
    }

    pub fn merge(&mut self, other: &Self) {
        self.histogram.add(&other.histogram).expect("all distributions have the same bounds");
    }

    /// The latency at the given quantile; 0.5 is the median.
    pub fn quantile(&self, quantile: f64) -> Duration {
        assert!((0.0..=1.0).contains(&quantile));
        Duration::from_nanos(self.histogram.value_at_quantile(quantile))
    }

    /// The number of recorded requests.
    pub fn requests(&self) -> u64 {
        self.histogram.len()
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Length of the measurement window.
    pub elapsed: Duration,
    /// Latencies of the requests that completed with an OK status during the window.
    pub latency: Latency,
    /// The same latencies by method, in the order of [`Rpc::ALL`].
    pub by_rpc: [Latency; Rpc::ALL.len()],
    /// Requests completed in the whole run, with any status.
    pub completed: u64,
    /// Requests that got an error status in the whole run.
    pub refused: u64,
}

impl Report {
    pub fn new(elapsed: Duration, by_rpc: [Latency; Rpc::ALL.len()], completed: u64, refused: u64) -> Self {
        let mut latency = Latency::default();
        by_rpc.iter().for_each(|part| latency.merge(part));
        Self { elapsed, latency, by_rpc, completed, refused }
    }

    /// Latencies of one method.
    pub fn for_rpc(&self, rpc: Rpc) -> &Latency {
        &self.by_rpc[rpc as usize]
    }

    /// Successful requests during the measurement window.
    pub fn requests(&self) -> u64 {
        self.latency.requests()
    }

    /// Successful requests per second.
    pub fn per_second(&self) -> f64 {
        self.requests() as f64 / self.elapsed.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn approx_eq(measured: Duration, expected: Duration) -> bool {
        measured.abs_diff(expected) <= expected / 500
    }

    #[test]
    fn quantiles_match_recorded_latencies() {
        let mut latency = Latency::default();
        (1..=1000).for_each(|micros| latency.record(Duration::from_micros(micros * 10)));
        assert_eq!(latency.requests(), 1000);
        for (quantile, micros) in [(0.5, 5_000), (0.99, 9_900), (0.999, 9_990), (1.0, 10_000)] {
            let measured = latency.quantile(quantile);
            assert!(approx_eq(measured, Duration::from_micros(micros)), "{quantile}: {measured:?}");
        }
    }

    #[test]
    fn merging_histograms_is_lossless() {
        let (mut whole, mut odd, mut even) = (Latency::default(), Latency::default(), Latency::default());
        for number in 1..=10_000_u64 {
            let latency = Duration::from_nanos(number * number * 7 + 1_000);
            whole.record(latency);
            if number.is_multiple_of(2) { even.record(latency) } else { odd.record(latency) }
        }
        let mut merged = Latency::default();
        merged.merge(&odd);
        merged.merge(&even);
        assert_eq!(merged.histogram, whole.histogram);
        assert_eq!(merged.requests(), 10_000);
    }

    #[test]
    fn out_of_range_latency_is_clamped() {
        let mut latency = Latency::default();
        latency.record(Duration::from_secs(1_000_000));
        assert_eq!(latency.requests(), 1);
        assert!(approx_eq(latency.quantile(1.0), Duration::from_nanos(LATENCY_NANOS_MAX)));
    }

    #[test]
    fn throughput_counts_only_measured_requests() {
        let mut by_rpc = <[Latency; 3]>::default();
        (0..200).for_each(|_| by_rpc[Rpc::Put as usize].record(Duration::from_millis(1)));
        (0..100).for_each(|_| by_rpc[Rpc::Range as usize].record(Duration::from_millis(1)));
        let report = Report::new(Duration::from_secs(2), by_rpc, 400, 7);
        assert_eq!((report.requests(), report.completed, report.refused), (300, 400, 7));
        assert_eq!((report.for_rpc(Rpc::Put).requests(), report.for_rpc(Rpc::Txn).requests()), (200, 0));
        assert_eq!(report.per_second(), 150.0);
    }
}
