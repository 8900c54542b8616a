//! Renders the scenario section of the report: descriptions, results and verdicts.

use super::dataset::Contents;
use super::full_store::wrong_password_rate;
use super::quiet::{LIGHT_RATE, LIGHT_VALUE_BYTES};
use super::runner::ScenarioResult;
use super::wide_watches::{WIDE_VALUE_BYTES, WIDE_WATCHERS};
use super::{
    Background, ClusterScale, ClusterScenario, Metric, MetricGoal, Population, PopulationScale, Scale, Scenario,
};
use crate::cluster::server::Kind;
use crate::load::tenants::NOISY_RATE;
use crate::report::markdown::{dash, format_ratio, format_spread};
use crate::report::stats::Spread;
use crate::scenario::requests::Options;
use crate::scenario::rows::Bound;

pub const HEADING: &str = "## Scenarios";

/// Renders the section as lines. Empty if no scenario was run.
pub fn section(options: &Options, results: &[ScenarioResult]) -> Vec<String> {
    if results.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![HEADING.to_owned(), String::new(), introduction(options), String::new()];
    lines.extend(
        results
            .iter()
            .map(|result| format!("- **{}**: {}", result.scenario.name(), describe(result.scenario, options))),
    );
    lines.extend([
        String::new(),
        "| scenario | figure | detcd | etcd | detcd / etcd | goal | verdict |".to_owned(),
        "|---|---|--:|--:|--:|---|---|".to_owned(),
    ]);
    for result in results {
        for (index, metric) in result.scenario.metrics().iter().enumerate() {
            lines.push(row(result, index, metric));
        }
    }
    lines.push(String::new());
    lines
}

fn introduction(options: &Options) -> String {
    format!(
        "Each figure is the median of {} rounds, with the minimum and maximum in brackets. Unless noted, a round \
         measures {} s. The servers run alternately. *Generator, cores busy* is the generator's CPU time per second, \
         including its background work; it shares the cores with the server but is not charged to it. Only requests \
         without an error status are measured, and watchers received exactly the expected events.",
        options.rounds,
        options.measured.as_secs_f64(),
    )
}

/// Describes a scenario and its size.
fn describe(scenario: Scenario, options: &Options) -> String {
    let scale = Scale::of(options.size);
    let Scale { prefix_watchers, prefix_puts, key_watchers, key_streams, key_puts, clients, .. } = scale;
    let (leases, seconds) = scale.leases;
    match scenario {
        Scenario::FanoutPrefix => format!(
            "{prefix_watchers} watchers of one prefix, each on its own stream, and {prefix_puts} puts per second. \
             CPU is the server's time per delivered event, including the event's share of the put."
        ),
        Scenario::FanoutKeys => format!(
            "{key_watchers} single-key watchers on {key_streams} streams, and {key_puts} puts per second to those keys. \
             Each put produces one event, and CPU covers both."
        ),
        Scenario::OneKeyEach | Scenario::SameKey => describe_key_watchers(scenario, &scale),
        Scenario::WideFixed | Scenario::WideClosed => describe_wide_watches(scenario, options, &scale),
        Scenario::SingleIdle => "one member that receives no requests.".to_owned(),
        Scenario::LightLoad => describe_light_load(scale.light_keys),
        Scenario::WatchLatency => format!(
            "ten watchers of all keys, while {clients} clients put at half of etcd's capacity (measured beforehand). \
             Latency runs from the creation of a put to the arrival of its event."
        ),
        Scenario::KeepAlive => {
            format!("{clients} clients each renew one lease in a closed loop, each on its own stream.")
        }
        Scenario::Grant => format!(
            "{leases} leases with a TTL of {seconds} s are granted to {clients} clients and left to expire. \
             CPU per expiry covers the time from the first expiry until no lease is left, polled twice per second."
        ),
        Scenario::Users => format!(
            "{clients} clients put, then read, in a closed loop, alternating between servers without and with auth."
        ),
        Scenario::Features => describe_features(clients),
        Scenario::JsonPut => {
            format!("{clients} clients send JSON puts over HTTP/1.1 in a closed loop, one connection each.")
        }
        Scenario::TlsPut => {
            format!("{clients} clients put over TLS 1.3 (AES-128-GCM) in a closed loop, one connection each.")
        }
        Scenario::TlsRange => format!("{clients} clients send linearizable single-key reads in the same way."),
        Scenario::ToolPuts => format!("{clients} sequential runs of detcdctl or etcdctl against the same member."),
        Scenario::ToolRestore => format!("detcdutl or etcdutl restore the same {} keys of 1.7 kB.", options.dataset),
        Scenario::Million => format!(
            "{} 16-byte keys with 256-byte values are put once by 1000 clients, then the server is restarted. Memory is \
             `RssAnon`, which excludes mapped files. It is sampled {} s after the last put (once) and as soon as the \
             restarted server is ready. Disk is allocated space: for the whole data directory (store, WAL including \
             preallocated segments, Raft snapshots) and for the store alone (`member/lmdb`, `member/snap/db`). The \
             restart is timed from process start to the first 200 from `/readyz`, with a warm page cache.",
            options.dataset,
            scale.settle_ms as f64 / 1e3,
        ),
        Scenario::TenMillion => format!("as *store*, with {} keys.", Contents::ManyKeys.keys(options.dataset)),
        Scenario::Population(population) => describe_population(population, &scale),
        Scenario::UnderLoad(background) => format!(
            "{clients} clients send half puts and half linearizable single-key reads, at half of etcd's capacity \
             (measured beforehand). The store has {} revisions, {}. {} s without background load, then {} s (repeated \
             until that load completes) while {}. Latency counts from a request's scheduled start.",
            options.dataset,
            describe_dataset(background),
            scale.window_ms as f64 / 1e3,
            scale.window_ms as f64 / 1e3,
            describe_background(background, &scale),
        ),
        Scenario::Cluster(scenario) => describe_cluster(scenario, options, &scale),
    }
}

fn describe_key_watchers(scenario: Scenario, scale: &Scale) -> String {
    let (watchers, puts) = match scenario {
        Scenario::SameKey => (scale.key_watchers, scale.same_key_puts),
        _ => (scale.population.watchers, scale.population.puts),
    };
    format!("{watchers} watchers on {} streams, and {puts} puts per second to watched keys.", scale.key_streams)
}

fn describe_wide_watches(scenario: Scenario, options: &Options, scale: &Scale) -> String {
    let pace = match scenario {
        Scenario::WideFixed => format!("at {} puts per second", options.rate.unwrap_or(scale.wide_puts)),
        _ => "in a closed loop".to_owned(),
    };
    format!(
        "{} clients overwrite {} keys with values of {WIDE_VALUE_BYTES} bytes, {pace}. {WIDE_WATCHERS} more, each on \
         its own connection, watch all keys with `prev_kv`. Events that arrive after the last put count too.",
        scale.wide_writers, options.keys,
    )
}

fn describe_light_load(keys: u64) -> String {
    format!(
        "{LIGHT_RATE} puts per second overwrite {keys} keys with values of {LIGHT_VALUE_BYTES} bytes. The data \
         directory is alone on a loop device with ext4, whose counters include the file system's journal. Without \
         root, the device's figures are missing. The directory's size is its allocated space."
    )
}

fn describe_features(clients: usize) -> String {
    format!(
        "{clients} clients put in a closed loop, alternating between a plain member, one with an audit log in a file, \
         and one that backs up to a directory every second."
    )
}

fn describe_cluster(scenario: ClusterScenario, options: &Options, scale: &Scale) -> String {
    let Scale { clients, cluster: ClusterScale { clients: many, failovers, rate }, .. } = scale;
    match scenario {
        ClusterScenario::PutOne => {
            "three members on this machine and one client of one member. CPU is the total of all members.".to_owned()
        }
        ClusterScenario::PutMany => {
            format!("{many} clients put in a closed loop, their connections spread over all members.")
        }
        ClusterScenario::RangeMany => {
            format!("{many} clients send linearizable single-key reads in the same way.")
        }
        ClusterScenario::FixedRate => format!(
            "{many} clients of all members send {} requests per second, half puts and half linearizable single-key \
             reads. Latency counts from a request's scheduled start.",
            options.rate.unwrap_or(*rate),
        ),
        ClusterScenario::Idle => "three members that receive no requests.".to_owned(),
        ClusterScenario::Failover => format!(
            "the leader is killed with SIGKILL, {failovers} times per round. Measures the time until a put succeeds \
             on a survivor, tried every 5 ms. Timeouts are the defaults."
        ),
        ClusterScenario::CatchUp => format!(
            "a follower is killed and restarted {} puts later. Measures the time to reach the leader's applied index as \
             of the restart. Meanwhile {clients} clients put to the other members at half of etcd's cluster capacity.",
            options.dataset,
        ),
    }
}

fn describe_population(population: Population, scale: &Scale) -> String {
    let PopulationScale { watchers, leases, connections, puts } = scale.population;
    let setup = match population {
        Population::Watchers => format!("{watchers} single-key watchers are created on {} streams", scale.key_streams),
        Population::Leases => format!("{leases} leases are granted"),
        Population::Connections => format!("{connections} connections are opened, each with one watcher"),
    };
    format!(
        "{setup}. Memory is measured while idle. Then {puts} puts per second follow, to watched keys if there are any."
    )
}

fn describe_dataset(background: Background) -> &'static str {
    match background {
        Background::HotCompaction => "a thousand per key, with 256-byte values",
        Background::WholeRange | Background::SortedRange => "one per key, with 256-byte values",
        _ => "two per key, with 1 KiB values",
    }
}

fn describe_background(background: Background, scale: &Scale) -> String {
    match background {
        Background::Compaction => "half of the revisions are compacted".to_owned(),
        Background::HotCompaction => "all revisions but the last of each key are compacted".to_owned(),
        Background::Defragmentation => "the store is defragmented".to_owned(),
        Background::Snapshot => "one snapshot is downloaded".to_owned(),
        Background::StuckWatchers => {
            format!("{} watchers of all keys, each on its own connection, never read", scale.stuck_watchers)
        }
        Background::LateWatcher => "a watcher of all keys starts halfway back in the history".to_owned(),
        Background::LargeRange => "10 MB are read by one range every second".to_owned(),
        Background::WholeRange => "all keys are read once, by one range".to_owned(),
        Background::SortedRange => {
            "all keys are read once, by descending mod revision, by a range inside a transaction".to_owned()
        }
        Background::NoisyTenant => format!(
            "{} more clients put as fast as they can, under a prefix limited to {NOISY_RATE} requests per second; the others use nine prefixes with quotas (etcd has none)",
            scale.clients
        ),
        Background::WrongPasswords => format!(
            "{} wrong passwords per second are tried for the clients' user (`inf`: the clients got no more responses)",
            wrong_password_rate(scale),
        ),
    }
}

fn row(result: &ScenarioResult, index: usize, metric: &Metric) -> String {
    let decimals = metric.decimals;
    let format_value = |value: f64| format!("{value:.decimals$}");
    let figure = |kind| match result.spread(kind, index) {
        Some(spread) => format_spread(&spread, format_value),
        None if result.is_unimplemented(kind) => "not served".to_owned(),
        None => dash(),
    };
    let ratio = result.ratio(index);
    let detcd = result.spread(Kind::Detcd, index);
    let (goal, verdict) = goal_cells(metric, detcd, ratio);
    format!(
        "| {} | {} | {} | {} | {} | {goal} | {verdict} |",
        result.scenario.name(),
        metric.name,
        figure(Kind::Detcd),
        figure(Kind::Etcd),
        ratio.map_or_else(dash, |spread| format_spread(&spread, format_ratio)),
    )
}

/// The goal and verdict cells of a row.
pub(crate) fn goal_cells(metric: &Metric, detcd: Option<Spread>, ratio: Option<Spread>) -> (String, String) {
    match metric.goal {
        None => (dash(), dash()),
        Some(MetricGoal::Relative(bound)) => (format!("{} × etcd", format_bound(bound)), verdict(bound, ratio)),
        Some(MetricGoal::Absolute(bound)) => (format_bound(bound), verdict(bound, detcd)),
    }
}

fn format_bound(bound: Bound) -> String {
    match bound {
        Bound::AtMost(limit) => format!("at most {}", format_limit(limit)),
        Bound::AtLeast(limit) => format!("at least {}", format_limit(limit)),
    }
}

/// Formats with at most two decimals and no trailing zeros.
fn format_limit(limit: f64) -> String {
    let text = format!("{limit:.2}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn verdict(bound: Bound, measured: Option<Spread>) -> String {
    match measured {
        None => "not measured",
        Some(spread) if bound.is_met_by(spread.median) => "pass",
        Some(_) => "**missed**",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;
    use crate::scenario::rows::Size;

    fn options() -> Options {
        Options {
            programs: Vec::new(),
            directory: "d".into(),
            size: Size::Full,
            rows: Vec::new(),
            rounds: 3,
            warm_up: Duration::ZERO,
            measured: Duration::from_secs(5),
            keys: 10,
            connections_max: 100,
            dataset: 1_000_000,
            rate: None,
        }
    }

    fn scenario_result(scenario: Scenario, detcd: Option<f64>, etcd: f64) -> ScenarioResult {
        let sample = |figure: Option<f64>| vec![figure.map(|figure| vec![figure; scenario.metrics().len()])];
        let samples = BTreeMap::from([(Kind::Detcd, sample(detcd)), (Kind::Etcd, sample(Some(etcd)))]);
        ScenarioResult { scenario, samples }
    }

    #[test]
    fn section_describes_every_scenario_and_checks_goals() {
        let results: Vec<_> = Scenario::ALL.map(|scenario| scenario_result(scenario, Some(0.2), 2.0)).to_vec();
        let text = section(&options(), &results).join("\n");
        for scenario in Scenario::ALL {
            assert!(text.contains(&format!("- **{}**: ", scenario.name())), "{text}");
        }
        let fanout = "| fanout, one prefix | CPU µs/event | 0.20 (0.20–0.20) | 2.00 (2.00–2.00) | 0.10 (0.10–0.10) | \
                      at most 0.4 × etcd | pass |";
        assert!(text.contains(fanout), "{text}");
        assert!(text.contains("| at most 0.33 × etcd | pass |"), "{text}");
        assert!(text.contains("put p99, during / before | 0.20 (0.20–0.20) | 2.00 (2.00–2.00) |"), "{text}");
        assert!(text.contains("requests refused | 0 (0–0) | 2 (2–2) | 0.10 (0.10–0.10) | at most 0 | **missed** |"));
    }

    #[test]
    fn absolute_goal_ignores_etcd_result() {
        let results = [scenario_result(Scenario::UnderLoad(Background::Snapshot), Some(2.0), 2.0)];
        let text = section(&options(), &results).join("\n");
        let expected = "put p99, during / before | 2.00 (2.00–2.00) | 2.00 (2.00–2.00) | 1.00 (1.00–1.00) | at most 1.5 | **missed** |";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn unimplemented_scenario_is_reported_without_verdict() {
        let results = [scenario_result(Scenario::UnderLoad(Background::Snapshot), None, 2.0)];
        let text = section(&options(), &results).join("\n");
        assert!(text.contains("| not served | 2.00 (2.00–2.00) | – | at most 1.5 | not measured |"), "{text}");
        assert!(!text.contains("pass") && !text.contains("short"), "{text}");
    }

    #[test]
    fn section_is_empty_without_scenarios() {
        assert!(section(&options(), &[]).is_empty());
    }
}
