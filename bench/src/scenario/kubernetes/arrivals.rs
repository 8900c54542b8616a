//! Issues numbered requests in an open or a closed loop, with a limit on the requests in flight.

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::load::{Latency, LoadError};

/// At this limit, requests start late. The delay counts toward their latency.
pub(super) const IN_FLIGHT_MAX: usize = 1000;

/// The result of an open loop.
pub(super) struct Arrivals {
    /// Latencies by the interval in which the request was sent.
    pub(super) intervals: Vec<Latency>,
    pub(super) total: Latency,
    /// The achieved rate.
    pub(super) per_second: f64,
}

/// Starts `rate` requests per second until `stop` completes, then waits for the requests in flight. Latency counts from
/// the scheduled time.
pub(super) async fn open_loop<T, F>(
    rate: u64,
    interval: Duration,
    stop: impl Future,
    request: impl Fn(u64) -> F,
) -> Result<Arrivals, LoadError>
where
    F: Future<Output = Result<T, LoadError>> + Send + 'static,
{
    let started = Instant::now();
    let mut stop = pin!(stop);
    let mut is_stopped = rate == 0;
    let (mut in_flight, mut sent) = (JoinSet::<Result<(usize, Duration), LoadError>>::new(), 0);
    let mut intervals = Vec::<Latency>::new();
    let mut total = Latency::default();
    let due = |number: u64| started + Duration::from_secs_f64(number as f64 / rate.max(1) as f64);
    while !is_stopped || !in_flight.is_empty() {
        while !is_stopped && in_flight.len() < IN_FLIGHT_MAX && due(sent) <= Instant::now() {
            let (scheduled, response) = (due(sent), request(sent));
            let index = started.elapsed().div_duration_f64(interval) as usize;
            in_flight.spawn(async move { response.await.map(|_| (index, scheduled.elapsed())) });
            sent += 1;
        }
        tokio::select! {
            biased;
            _ = &mut stop, if !is_stopped => is_stopped = true,
            Some(joined) = in_flight.join_next() => {
                let (index, latency) = joined??;
                intervals.resize_with(intervals.len().max(index + 1), Latency::default);
                intervals[index].record(latency);
                total.record(latency);
            }
            () = sleep_until(due(sent)), if !is_stopped && in_flight.len() < IN_FLIGHT_MAX => {}
        }
    }
    Ok(Arrivals { intervals, total, per_second: sent as f64 / started.elapsed().as_secs_f64() })
}

/// Makes one request per number, `clients` at a time. Returns the results in order of completion.
pub(super) async fn closed_loop<T, F>(
    numbers: Range<u64>,
    clients: usize,
    request: impl Fn(u64) -> F,
) -> Result<Vec<T>, LoadError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, LoadError>> + Send + 'static,
{
    let mut requests = numbers.map(request);
    let mut results = Vec::new();
    let mut in_flight: JoinSet<_> = requests.by_ref().take(clients).collect();
    while let Some(joined) = in_flight.join_next().await {
        results.push(joined??);
        if let Some(request) = requests.next() {
            in_flight.spawn(request);
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::watch;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn open_loop_sends_without_responses_up_to_its_limit() {
        let (sent, is_released) = (watch::Sender::new(0), watch::Sender::new(false));
        let stop = async {
            sent.subscribe().wait_for(|&sent| IN_FLIGHT_MAX <= sent).await.unwrap();
            sleep(Duration::from_millis(10)).await;
            is_released.send_replace(true);
        };
        let arrivals = open_loop(100_000, Duration::MAX, stop, |_| {
            sent.send_modify(|sent| *sent += 1);
            let mut is_released = is_released.subscribe();
            async move { Ok(is_released.changed().await.is_ok()) }
        });
        assert_eq!(arrivals.await.unwrap().total.requests(), IN_FLIGHT_MAX as u64);
    }

    #[tokio::test]
    async fn one_failed_request_fails_either_loop() {
        let request = |number| async move { if number == 5 { Err(LoadError::Stalled) } else { Ok(number) } };
        assert_eq!(closed_loop(0..5, 2, request).await.unwrap().iter().sum::<u64>(), 10);
        assert!(closed_loop(0..9, 2, request).await.is_err());
        assert!(open_loop(1000, Duration::MAX, pending::<()>(), request).await.is_err());
    }
}
