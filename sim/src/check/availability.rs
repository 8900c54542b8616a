//! Availability oracle: bounds the failures, the latency and the watch lag that clients see.

use std::time::Duration;

use super::{Invariant, Violation};

const FAILURES_PER_MILLE_MAX: usize = 1;
pub(crate) const P99_MAX: Duration = Duration::from_millis(50);
const WATCH_LAG_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Sample {
    pub(crate) sent: Duration,
    pub(crate) ended: Duration,
    /// The revision of the response.
    pub(crate) result: Result<i64, String>,
}

pub(crate) fn require(holds: bool, failure: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new(Invariant::Progress, failure())) }
}

/// Checks the requests that were sent from `start` on.
pub(crate) fn check_requests(samples: &[Sample], start: Duration, p99_max: Duration) -> Result<(), Violation> {
    let samples = || samples.iter().filter(|sample| start <= sample.sent);
    let mut latencies: Vec<_> = samples().map(|sample| sample.ended - sample.sent).collect();
    let failures: Vec<_> = samples().filter_map(|sample| Some((sample.sent, sample.result.as_ref().err()?))).collect();
    require(1_000 * failures.len() <= FAILURES_PER_MILLE_MAX * latencies.len(), || {
        format!("{} of {} requests failed since {start:?}, first {:?}", failures.len(), latencies.len(), failures[0])
    })?;
    latencies.sort();
    let p99 = latencies[latencies.len() * 99 / 100];
    require(p99 < p99_max, || format!("the p99 latency is {p99:?}"))
}

/// `arrivals` has the time of each revision from 2 on.
pub(crate) fn check_watch(samples: &[Sample], start: Duration, arrivals: &[Duration]) -> Result<(), Violation> {
    for sample in samples.iter().filter(|sample| start <= sample.sent) {
        let Ok(revision @ 2..) = sample.result else { continue };
        let lag = arrivals.get(revision as usize - 2).map(|arrival| arrival.saturating_sub(sample.ended));
        require(lag.is_some_and(|lag| lag < WATCH_LAG_MAX), || {
            format!("a watch lags by {lag:?} at {:?}", sample.ended)
        })?;
    }
    Ok(())
}
