//! Runs a load while measuring CPU time, and turns the outcome into the figures that many scenarios have in common.

use std::time::Duration;

use tokio::time::sleep;

use super::ScenarioError;
use crate::cluster::Cluster;
use crate::host::process::Cost;
use crate::load::{Access, Latency, LoadError, Plan, Report, Span, WindowEdge, run_as};
use crate::report::results::{Figure, figure};

/// Runs a load that reports the edges of its measurement window. Also returns the CPU usage within that window.
pub(super) async fn metered<T>(
    cluster: &Cluster,
    load: impl AsyncFnOnce(&mut dyn FnMut(WindowEdge)) -> Result<T, LoadError>,
) -> Result<(T, Cost), ScenarioError> {
    let mut meter = cluster.meter()?;
    let mut cost = None;
    let mut on_edge = |edge| match edge {
        WindowEdge::Opened => meter.restart(),
        WindowEdge::Closed => cost = Some(meter.read()),
    };
    let report = load(&mut on_edge).await?;
    Ok((report, cost.expect("the window has closed")?))
}

pub(super) async fn run_metered(
    cluster: &Cluster,
    plan: &Plan,
    access: &Access,
) -> Result<(Report, Cost), ScenarioError> {
    metered(cluster, async |on_edge| run_as(plan, access, on_edge).await).await
}

/// The CPU usage of all members together during `time`, in percent of a core.
pub(super) async fn idle_percent(cluster: &Cluster, time: Duration) -> Result<f64, ScenarioError> {
    let meter = cluster.meter()?;
    sleep(time).await;
    Ok(meter.read()?.server_cores() * 100.0)
}

/// As many requests as `rate` schedules in `time`. Unlike with a window, each one counts, however late it completes.
pub(super) fn requests_in(time: Duration, rate: u64) -> Span {
    Span::Count((time.as_secs_f64() * rate as f64).ceil() as u64)
}

/// The throughput, latency and CPU cost of a load. `unit` names one request, as in `put`.
pub(super) fn load_figures(unit: &str, latency: &Latency, cost: Cost) -> Vec<Figure> {
    let requests = latency.requests();
    let scope = if 1 < cost.servers { ", all members" } else { "" };
    vec![
        figure(format!("{unit}s/s"), 0, requests as f64 / cost.elapsed.as_secs_f64()),
        figure("p50 ms", 2, millis(latency, 0.5)),
        figure("p99 ms", 2, millis(latency, 0.99)),
        figure("p99.9 ms", 2, millis(latency, 0.999)),
        figure(format!("CPU µs/{unit}{scope}"), 1, micros(cost.server, requests)),
        generator(cost),
    ]
}

pub(super) fn generator(cost: Cost) -> Figure {
    figure("generator, cores busy", 2, cost.generator)
}

/// A quantile in milliseconds. NaN if there was no request.
pub(super) fn millis(latency: &Latency, quantile: f64) -> f64 {
    if latency.requests() == 0 { f64::NAN } else { latency.quantile(quantile).as_secs_f64() * 1e3 }
}

/// Microseconds per operation.
pub(super) fn micros(time: Duration, count: u64) -> f64 {
    time.as_secs_f64() * 1e6 / count as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::results::summary;

    #[test]
    fn load_figures_divide_by_the_window_and_by_the_request_count() {
        let mut latency = Latency::default();
        (0..200).for_each(|_| latency.record(Duration::from_millis(4)));
        let cost =
            Cost { elapsed: Duration::from_secs(2), servers: 3, server: Duration::from_millis(10), generator: 0.5 };
        let expected = "puts/s 100; p50 ms 4.00; p99 ms 4.00; p99.9 ms 4.00; CPU µs/put, all members 50.0; \
                        generator, cores busy 0.50";
        assert_eq!(summary(&load_figures("put", &latency, cost)), expected);
    }

    #[test]
    fn no_requests_is_not_a_latency_of_zero() {
        assert!(millis(&Latency::default(), 0.99).is_nan());
    }
}
