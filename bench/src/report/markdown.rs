//! Renders the report: the method, the machine, and one table of all figures. `bench/pages.py` parses it.

use std::io;

use super::results::{Figure, Goal, Results};
use super::stats::Spread;
use crate::cluster::{COMMON_FLAGS, Kind, version};
use crate::host::machine::Machine;
use crate::host::pauses::Pauses;
use crate::options::Options;

const DASH: &str = "–";

/// The start of the report. It measures the machine's pauses, which takes a few seconds.
pub fn introduction(options: &Options) -> io::Result<String> {
    let Options { rounds, seconds, keys, connections_max, dataset, directory, .. } = options;
    let mut versions = String::new();
    for (kind, program) in options.programs() {
        versions += &format!("- {kind}: {}\n", version(program)?);
    }
    let Machine { cores, processor, memory_mib, kernel } = Machine::detect();
    let pauses = Pauses::measure(cores, directory, options.warm_up() * 3)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", directory.display())))?;
    Ok(format!(
        "# Benchmarks\n\n\
         detcd, etcd and a *floor* under the same load from the same generator. The floor is a baseline server: the \
         same gRPC stack, which persists puts with a group-committed fdatasync into a preallocated file and does \
         nothing else.\n\n\
         Each figure is the median of {rounds} rounds, with the minimum and maximum in brackets. Every round starts \
         each server anew, one at a time, in rotating order. Ratios are computed within each round. Unless noted, a \
         round measures {seconds} s, values have 256 bytes, and keys are picked at random from {keys}. Each client has \
         its own connection, up to {connections_max}; beyond that, they share. Only requests without an error status \
         are measured, and watchers received exactly the expected events.\n\n\
         CPU is the user and system time of the servers' processes. The generator runs on the same cores. If \
         *generator, cores busy* is near their number, the generator is the bottleneck.\n\n\
         ## Machine\n\n\
         - {cores} cores, {processor}\n\
         - {memory_mib} MiB of memory\n\
         - Linux {kernel}\n\
         - with all cores busy and three files being synced, it pauses {:.1} times per second (median {:.1} ms)\n\
         {versions}\n\
         ## Reproducing\n\n\
         ```sh\n\
         cargo build --release -p detcd-server -p detcd-bench\n\
         target/release/detcd-bench --detcd target/release/detcd --floor target/release/detcd-floor --etcd ETCD \
         --rounds {rounds} --seconds {seconds} --keys {keys} --connections-max {connections_max} --dataset {dataset} \
         --out target/bench.md\n\
         ```\n\n\
         `ETCD` is the path of an etcd binary. It and detcd get the same flags: addresses, directory and `{}`.\n",
        pauses.per_second,
        pauses.median.as_secs_f64() * 1e3,
        COMMON_FLAGS.join(" "),
    ))
}

/// Describes the scenarios, and lists their figures with a verdict for every goal.
pub fn scenarios(all: &[Results]) -> String {
    let has_floor = all.iter().any(|results| results.samples.contains_key(&Kind::Floor));
    let others: &[Kind] = if has_floor { &[Kind::Etcd, Kind::Floor] } else { &[Kind::Etcd] };
    let mut text = "## Scenarios\n\n".to_owned();
    for Results { name, description, .. } in all {
        text += &format!("- **{name}**: {description}\n");
    }
    let headings: String = others.iter().map(|kind| format!(" {kind} | detcd / {kind} |")).collect();
    text += &format!("\n| scenario | figure | detcd |{headings} goal | verdict |\n");
    text += &format!("|---|---|--:|{}---|---|\n", "--:|--:|".repeat(others.len()));
    for results in all {
        if results.figures().is_empty() {
            text += &format!("| {} | not measured |\n", results.name);
        }
        for figure in results.figures() {
            text += &row(results, figure, others);
        }
    }
    text
}

fn row(results: &Results, Figure { name, decimals, .. }: &Figure, others: &[Kind]) -> String {
    let server_cell = |kind| match results.is_unimplemented(kind) {
        true => "not served".to_owned(),
        false => spread_cell(results.spread(kind, name), *decimals),
    };
    let mut cells = vec![results.name.clone(), name.clone(), server_cell(Kind::Detcd)];
    for &kind in others {
        cells.extend([server_cell(kind), spread_cell(results.ratio(kind, name), 2)]);
    }
    let goals = results.goals.iter().filter(|(figure, _)| figure == name);
    let (goals, verdicts): (Vec<_>, Vec<_>) =
        goals.map(|&(_, goal)| (describe(goal), verdict(results.meets(name, goal)).to_owned())).unzip();
    cells.extend([goals, verdicts].map(|parts| if parts.is_empty() { DASH.to_owned() } else { parts.join("; ") }));
    format!("| {} |\n", cells.join(" | "))
}

fn spread_cell(spread: Option<Spread>, decimals: usize) -> String {
    match spread {
        None => DASH.to_owned(),
        Some(Spread { median, min, max }) if min == max => format!("{median:.decimals$}"),
        Some(Spread { median, min, max }) => format!("{median:.decimals$} ({min:.decimals$}–{max:.decimals$})"),
    }
}

fn describe(goal: Goal) -> String {
    let rounded = |limit: f64| (limit * 100.0).round() / 100.0;
    match goal {
        Goal::AtMost(limit) => format!("at most {}", rounded(limit)),
        Goal::AtMostOf(against, limit) => format!("at most {} × {against}", rounded(limit)),
        Goal::AtLeastOf(against, limit) => format!("at least {} × {against}", rounded(limit)),
    }
}

fn verdict(is_met: Option<bool>) -> &'static str {
    match is_met {
        Some(true) => "pass",
        Some(false) => "**missed**",
        None => "not measured",
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::results;
    use super::*;

    fn last_line(results: Results) -> String {
        scenarios(&[results]).lines().last().unwrap().to_owned()
    }

    #[test]
    fn row_has_ranges_ratios_and_a_verdict_for_each_goal() {
        let mut all = results(&[(Kind::Detcd, &[1.0, 3.0]), (Kind::Etcd, &[10.0, 10.0]), (Kind::Floor, &[1.0, 3.0])]);
        all.goals = vec![("f", Goal::AtMostOf(Kind::Etcd, 1.0 / 3.0)), ("f", Goal::AtLeastOf(Kind::Floor, 2.0))];
        let expected = "| s | f | 2.0 (1.0–3.0) | 10.0 | 0.20 (0.10–0.30) | 2.0 (1.0–3.0) | 1.00 | \
                        at most 0.33 × etcd; at least 2 × floor | pass; **missed** |";
        assert_eq!(last_line(all), expected);
    }

    #[test]
    fn server_that_lacks_a_method_gets_no_figure_and_no_verdict() {
        let mut unserved = Results { goals: vec![("f", Goal::AtMost(1.5))], ..results(&[(Kind::Etcd, &[2.0])]) };
        unserved.samples.insert(Kind::Detcd, vec![None]);
        assert_eq!(last_line(unserved), "| s | f | not served | 2.0 | – | at most 1.5 | not measured |");
    }
}
