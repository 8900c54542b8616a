//! Renders the Markdown report: machine, reproduction commands, results, ratios and a verdict for every goal.

use std::time::Duration;

use crate::cluster::node_config::COMMON_FLAGS;
use crate::cluster::server::Kind;
use crate::host::machine::Machine;
use crate::host::pauses::Pauses;
use crate::report::stats::Spread;
use crate::scenario::requests::{RowResult, VALUE_BYTES};
use crate::scenario::rows::{Bound, Figure, Goal, goals};

/// The environment and parameters of a benchmark run.
#[derive(Clone, Debug)]
pub struct RunInfo {
    pub machine: Machine,
    /// Whole-machine pauses under load.
    pub pauses: Pauses,
    /// Each server's `--version` line.
    pub versions: Vec<(Kind, String)>,
    pub rounds: usize,
    /// Length of each measurement window.
    pub measured: Duration,
    /// Size of the key space.
    pub keys: u64,
    /// Clients beyond this number share connections.
    pub connections_max: usize,
    /// Number of puts used to build each preloaded dataset.
    pub dataset: u64,
}

/// Whether a goal is met.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    Pass,
    Fail,
    /// One of the two servers was not measured in that row.
    Unknown,
}

/// Returns the verdict for a goal and the ratio it is based on.
pub fn evaluate(goal: &Goal, table: &[RowResult]) -> (Verdict, Option<Spread>) {
    let result = table.iter().find(|result| result.row == goal.row);
    let ratio = result.and_then(|result| result.ratio(goal.against, goal.figure));
    let verdict = match ratio {
        None => Verdict::Unknown,
        Some(ratio) if goal.bound.is_met_by(ratio.median) => Verdict::Pass,
        Some(_) => Verdict::Fail,
    };
    (verdict, ratio)
}

/// Renders the whole report as Markdown. `headline` precedes the tables, and `extra_lines` follow them.
pub fn render(run_info: &RunInfo, headline: Vec<String>, table: &[RowResult], extra_lines: Vec<String>) -> String {
    let mut lines = introduction(run_info);
    lines.extend(reproduction(run_info));
    lines.extend(headline);
    if !table.is_empty() {
        lines.extend(figures(table));
        lines.extend(comparisons(table));
        lines.extend(verdicts(table));
    }
    lines.extend(extra_lines);
    while lines.last().is_some_and(String::is_empty) {
        lines.pop();
    }
    lines.join("\n") + "\n"
}

fn introduction(run_info: &RunInfo) -> Vec<String> {
    let RunInfo { machine, pauses, rounds, measured, keys, connections_max, .. } = run_info;
    let mut lines = vec![
        "# Benchmarks".to_owned(),
        String::new(),
        "detcd, etcd and a *floor* under the same load from the same generator. The floor is a baseline server: \
         the same gRPC stack, which persists puts with a group-committed fdatasync into a preallocated file \
         and does nothing else."
            .to_owned(),
        String::new(),
        format!(
            "Each figure is the median of {rounds} rounds of {} s, with the minimum and maximum in brackets. Every \
             round starts each server on an empty directory, one at a time, in rotating order. Values are \
             {VALUE_BYTES} bytes; keys are picked at random from {keys}. Clients run in a closed loop. Each has its \
             own connection, up to {connections_max}; beyond that, they share. The generator runs \
             on the same cores as the server. CPU is the user and system time of the server's process.",
            measured.as_secs_f64(),
        ),
        String::new(),
        "## Machine".to_owned(),
        String::new(),
        format!("- {} cores, {}", machine.cores, machine.processor),
        format!("- {} MiB of memory", machine.memory_mib),
        format!("- Linux {}", machine.kernel),
        format!(
            "- with all cores busy and three files being synced, it pauses {:.1} times per second (median {:.1} ms)",
            pauses.per_second,
            pauses.median.as_secs_f64() * 1e3,
        ),
    ];
    lines.extend(run_info.versions.iter().map(|(kind, version)| format!("- {kind}: {version}")));
    lines.push(String::new());
    lines
}

fn reproduction(run_info: &RunInfo) -> Vec<String> {
    let run = format!(
        "target/release/detcd-bench --detcd target/release/detcd --floor target/release/detcd-floor --etcd ETCD \
         --rounds {} --seconds {} --keys {} --connections-max {} --dataset {} --out target/bench.md",
        run_info.rounds,
        run_info.measured.as_secs(),
        run_info.keys,
        run_info.connections_max,
        run_info.dataset,
    );
    vec![
        "## Reproducing".to_owned(),
        String::new(),
        "```sh".to_owned(),
        "cargo build --release -p detcd-server -p detcd-bench".to_owned(),
        run,
        "```".to_owned(),
        String::new(),
        format!(
            "`ETCD` is the path of an etcd binary. It and detcd get the same flags: addresses, directory and `{}`.",
            COMMON_FLAGS.join(" "),
        ),
        String::new(),
    ]
}

fn figures(table: &[RowResult]) -> Vec<String> {
    let headings = Figure::ALL.map(Figure::heading).join(" | ");
    let mut lines = vec![
        "## Figures".to_owned(),
        String::new(),
        format!("| load | clients | server | {headings} |"),
        format!("|---|--:|---|{}", "--:|".repeat(Figure::ALL.len())),
    ];
    for result in table {
        for &kind in result.cells.keys() {
            let cells = Figure::ALL.map(|figure| {
                let format_value = |value| figure.format(value);
                result.spread(kind, figure).map_or_else(dash, |spread| format_spread(&spread, format_value))
            });
            let name = result.row.name();
            let clients = result.row.clients;
            lines.push(format!("| {name} | {clients} | {kind} | {} |", cells.join(" | ")));
        }
    }
    lines.push(String::new());
    lines
}

fn comparisons(table: &[RowResult]) -> Vec<String> {
    let headings = Figure::ALL.map(|figure| figure.heading().split(' ').next().unwrap_or_default()).join(" | ");
    let mut lines = vec![
        "## Ratios".to_owned(),
        String::new(),
        "detcd's figure divided by the other server's, round by round. Throughput is better above 1, all others below."
            .to_owned(),
        String::new(),
        format!("| load | clients | against | {headings} |"),
        format!("|---|--:|---|{}", "--:|".repeat(Figure::ALL.len())),
    ];
    for result in table {
        for against in [Kind::Etcd, Kind::Floor] {
            let ratios = Figure::ALL.map(|figure| result.ratio(against, figure));
            if ratios.iter().all(Option::is_none) {
                continue;
            }
            let cells = ratios.map(|ratio| ratio.map_or_else(dash, |spread| format_spread(&spread, format_ratio)));
            let name = result.row.name();
            let clients = result.row.clients;
            lines.push(format!("| {name} | {clients} | {against} | {} |", cells.join(" | ")));
        }
    }
    lines.push(String::new());
    lines
}

fn verdicts(table: &[RowResult]) -> Vec<String> {
    let mut lines = vec![
        "## Goals".to_owned(),
        String::new(),
        "| load | clients | figure | goal | measured | verdict |".to_owned(),
        "|---|--:|---|---|--:|---|".to_owned(),
    ];
    for goal in goals() {
        let (verdict, ratio) = evaluate(&goal, table);
        let target = match goal.bound {
            Bound::AtMost(limit) => format!("at most {limit} × {}", goal.against),
            Bound::AtLeast(limit) => format!("at least {limit} × {}", goal.against),
        };
        let verdict = match verdict {
            Verdict::Pass => "pass",
            Verdict::Fail => "**missed**",
            Verdict::Unknown => "not measured",
        };
        let measured = ratio.map_or_else(dash, |spread| format_spread(&spread, format_ratio));
        let name = goal.row.name();
        let clients = goal.row.clients;
        let figure = goal.figure.heading();
        lines.push(format!("| {name} | {clients} | {figure} | {target} | {measured} | {verdict} |"));
    }
    lines.push(String::new());
    lines
}

pub(crate) fn format_spread(spread: &Spread, format_value: impl Fn(f64) -> String) -> String {
    format!("{} ({}–{})", format_value(spread.median), format_value(spread.min), format_value(spread.max))
}

pub(crate) fn format_ratio(ratio: f64) -> String {
    format!("{ratio:.2}")
}

pub(crate) fn dash() -> String {
    "–".to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::load::Workload;
    use crate::scenario::requests::Cell;
    use crate::scenario::rows::{Row, Size, rows};

    fn run_info() -> RunInfo {
        RunInfo {
            machine: Machine { cores: 2, processor: "P".to_owned(), memory_mib: 2048, kernel: "6.1".to_owned() },
            pauses: Pauses::default(),
            versions: vec![(Kind::Etcd, "etcd Version: 3.7.3".to_owned())],
            rounds: 1,
            measured: Duration::from_secs(5),
            keys: 10_000,
            connections_max: 100,
            dataset: 1_000_000,
        }
    }

    fn table(kinds: &[(Kind, Cell)]) -> Vec<RowResult> {
        let cells = |row: Row| -> BTreeMap<Kind, Vec<Cell>> {
            kinds
                .iter()
                .filter(|(kind, _)| row.is_supported_by(*kind))
                .map(|&(kind, cell)| (kind, vec![cell]))
                .collect()
        };
        rows(Size::Full).into_iter().map(|row| RowResult { row, cells: cells(row) }).collect()
    }

    fn cell(per_second: f64, latency_ms: f64, cpu_us: f64) -> Cell {
        Cell { per_second, p50_ms: latency_ms, p99_ms: latency_ms, p999_ms: latency_ms, cpu_us }
    }

    #[test]
    fn goals_are_evaluated_by_median_ratio() {
        let good = table(&[
            (Kind::Detcd, cell(3000.0, 1.0, 28.0)),
            (Kind::Etcd, cell(1000.0, 4.0, 90.0)),
            (Kind::Floor, cell(3500.0, 0.9, 25.0)),
        ]);
        assert!(goals().iter().all(|goal| evaluate(goal, &good).0 == Verdict::Pass));
        let bad = table(&[
            (Kind::Detcd, cell(1000.0, 4.0, 90.0)),
            (Kind::Etcd, cell(1000.0, 4.0, 90.0)),
            (Kind::Floor, cell(3500.0, 0.9, 25.0)),
        ]);
        assert!(goals().iter().all(|goal| evaluate(goal, &bad).0 == Verdict::Fail));
    }

    #[test]
    fn goal_against_unmeasured_server_is_unknown() {
        let without_etcd = table(&[(Kind::Detcd, cell(3000.0, 1.0, 30.0)), (Kind::Floor, cell(3500.0, 0.9, 25.0))]);
        for goal in goals() {
            let expected = if goal.against == Kind::Floor { Verdict::Pass } else { Verdict::Unknown };
            assert_eq!(evaluate(&goal, &without_etcd).0, expected, "{goal:?}");
        }
        let report = render(&run_info(), Vec::new(), &without_etcd, Vec::new());
        assert!(report.contains("not measured"));
        assert!(!report.contains("| etcd |"));
    }

    #[test]
    fn extra_sections_are_appended_with_or_without_table() {
        let extra_lines = vec!["## More".to_owned(), String::new(), "of it".to_owned(), String::new()];
        let without = render(&run_info(), Vec::new(), &[], extra_lines.clone());
        assert!(without.ends_with("\n\n## More\n\nof it\n"), "{without}");
        assert!(!without.contains("## Figures") && !without.contains("## Goals"));
        let with = render(&run_info(), Vec::new(), &table(&[(Kind::Etcd, cell(1.0, 1.0, 1.0))]), extra_lines);
        assert!(with.contains("| not measured |\n\n## More\n"), "{with}");
    }

    #[test]
    fn report_shows_results_ratios_and_verdicts() {
        let both = table(&[(Kind::Detcd, cell(3000.0, 1.0, 30.0)), (Kind::Etcd, cell(1000.0, 4.0, 60.0))]);
        let report = render(&run_info(), Vec::new(), &both, Vec::new());
        let detcd = "| put | 1 | detcd | 3000 (3000–3000) | 1.00 (1.00–1.00) | 1.00 (1.00–1.00) | 1.00 (1.00–1.00) | \
                     30.0 (30.0–30.0) |";
        assert!(report.contains(detcd), "{report}");
        assert!(
            report.contains("| put | 1000 | requests/s | at least 2 × etcd | 3.00 (3.00–3.00) | pass |"),
            "{report}"
        );
        assert!(
            report.contains("| put | 1000 | CPU µs/request | at most 0.4 × etcd | 0.50 (0.50–0.50) | **missed** |")
        );
        assert!(report.contains("--rounds 1 --seconds 5 --keys 10000 --connections-max 100 --dataset 1000000 --out"));
        assert!(report.contains("- etcd: etcd Version: 3.7.3"));
        let mixed = Row { workload: Workload::Mixed { reads_percent: 90 }, clients: 100 }.name();
        assert!(report.contains(&format!("| {mixed} | 100 | etcd | 3.00 (3.00–3.00) |")), "{report}");
    }
}
