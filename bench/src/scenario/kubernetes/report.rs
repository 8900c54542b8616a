//! Renders the Kubernetes section of the report. A figure that was not measured is NaN, and appears as a dash.

use std::collections::BTreeMap;

use super::settings::Settings;
use crate::cluster::server::Kind;
use crate::load::Latency;
use crate::report::markdown::dash;
use crate::report::stats::Spread;
use crate::scenario::Metric;
use crate::scenario::empty_store::millis;
use crate::scenario::markdown::goal_cells;

/// One server's results for one scenario. All servers have the same metrics in the same order.
#[derive(Default)]
pub(super) struct Results {
    pub(super) figures: Vec<(Metric, f64)>,
    pub(super) intervals: Vec<Interval>,
}

/// The figures of one compaction interval.
pub(super) struct Interval {
    pub(super) store_mb: f64,
    pub(super) memory_mb: f64,
    pub(super) lease_p99_ms: f64,
    pub(super) pod_p99_ms: f64,
}

impl Results {
    pub(super) fn add(&mut self, metric: Metric, value: f64) {
        self.figures.push((metric, value));
    }

    /// All figures on one line, for progress output.
    pub(super) fn summary(&self) -> String {
        let figures =
            self.figures.iter().map(|(metric, value)| format!("{} {}", metric.name, cell(*value, metric.decimals)));
        figures.collect::<Vec<_>>().join("; ")
    }
}

pub(super) fn quantile_ms(latency: &Latency, quantile: f64) -> f64 {
    if latency.requests() == 0 { f64::NAN } else { millis(latency, quantile) }
}

pub(super) fn section(settings: &Settings, subsections: Vec<String>) -> Vec<String> {
    if subsections.is_empty() {
        return subsections;
    }
    let introduction = format!(
        "Each scenario runs once per server, on a {}-member cluster with client and peer TLS and `{}`. Values are {}. \
         Writes are transactions guarded by mod revision. Latency counts from a request's scheduled time, so it includes \
         about 1 ms of timer granularity.",
        settings.members,
        settings.server_flags().join(" "),
        if settings.has_random_values { "random bytes" } else { "synthetic Kubernetes objects" },
    );
    [vec!["## Kubernetes".to_owned(), String::new(), introduction, String::new()], subsections].concat()
}

pub(super) fn subsection(name: &str, description: String, by_server: &BTreeMap<Kind, Results>) -> Vec<String> {
    let Some(first) = by_server.values().next() else { return Vec::new() };
    let mut lines = vec![format!("### {name}"), String::new(), description, String::new()];
    lines.push("| figure | detcd | etcd | detcd / etcd | goal | verdict |\n|---|--:|--:|--:|---|---|".to_owned());
    for (index, (metric, _)) in first.figures.iter().enumerate() {
        let value = |kind| by_server.get(&kind).map_or(f64::NAN, |results| results.figures[index].1);
        lines.push(row(metric, value(Kind::Detcd), value(Kind::Etcd)));
    }
    lines.push(String::new());
    if first.intervals.is_empty() {
        return lines;
    }
    let columns = "store, MB | peak anonymous memory, MB | node lease write p99, ms | pod write p99, ms";
    lines.push(format!("| server | compaction interval | {columns} |\n|---|--:|--:|--:|--:|--:|"));
    for (kind, results) in by_server {
        for (index, Interval { store_mb, memory_mb, lease_p99_ms, pod_p99_ms }) in results.intervals.iter().enumerate()
        {
            let (leases, pods) = (cell(*lease_p99_ms, 1), cell(*pod_p99_ms, 1));
            lines.push(format!("| {kind} | {index} | {store_mb:.0} | {memory_mb:.0} | {leases} | {pods} |"));
        }
    }
    lines.push(String::new());
    lines
}

fn row(metric: &Metric, detcd: f64, etcd: f64) -> String {
    let spread = |value: f64| Spread::of(&[value]).filter(|_| value.is_finite());
    let (goal, verdict) = goal_cells(metric, spread(detcd), spread(detcd / etcd));
    let cells = [cell(detcd, metric.decimals), cell(etcd, metric.decimals), cell(detcd / etcd, 2), goal, verdict];
    format!("| {} | {} |", metric.name, cells.join(" | "))
}

fn cell(value: f64, decimals: usize) -> String {
    if value.is_finite() { format!("{value:.decimals$}") } else { dash() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::at_most_of_etcd;

    #[test]
    fn relative_goal_has_a_verdict_only_with_both_servers() {
        let metric = at_most_of_etcd(0.3, "p99", 0);
        assert_eq!(row(&metric, 2.0, 10.0), "| p99 | 2 | 10 | 0.20 | at most 0.3 × etcd | pass |");
        assert!(row(&metric, 4.0, 10.0).ends_with("| **missed** |"));
        assert_eq!(row(&metric, 2.0, f64::NAN), "| p99 | 2 | – | – | at most 0.3 × etcd | not measured |");
    }

    #[test]
    fn no_requests_is_not_a_latency_of_zero() {
        assert!(quantile_ms(&Latency::default(), 0.99).is_nan());
    }
}
