//! Benchmark scenarios that go beyond single requests.
//!
//! A *scenario* runs a server under a specific load and reports several metrics: many watchers, leases, a large store,
//! or requests under background load.
//!
//! - [`empty_store`], [`overhead`], [`full_store`], [`population`], [`tools`], [`consensus`], [`quiet`],
//!   [`wide_watches`]: the scenarios.
//! - [`runner`]: the runner and its shared state (datasets built once per server, etcd's capacity).
//! - [`markdown`]: the section of the report.
//!
//! As in the request table, only successful responses count. A server that lacks a method has no results for the
//! scenarios that need it.

pub mod consensus;
pub mod dataset;
pub mod empty_store;
pub mod full_store;
pub mod kubernetes;
pub mod markdown;
pub mod overhead;
pub mod population;
pub mod quiet;
pub mod requests;
pub mod rows;
pub mod runner;
pub mod starts;
pub mod tools;
pub mod wide_watches;

use crate::scenario::rows::{Bound, Size};

/// A benchmark that is run on each server.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Scenario {
    /// Many watchers of all keys.
    FanoutPrefix,
    /// Very many watchers, each of one key.
    FanoutKeys,
    /// Ten times as many watchers, each of one key.
    OneKeyEach,
    /// Very many watchers of the same key.
    SameKey,
    /// A few watchers of all keys, and writers at a fixed rate.
    WideFixed,
    /// The same with writers in a closed loop.
    WideClosed,
    /// One member without requests.
    SingleIdle,
    /// A few puts per second, and what they cost the disk.
    LightLoad,
    /// Put-to-event latency under heavy write load.
    WatchLatency,
    /// Lease keep-alives.
    KeepAlive,
    /// Leases that are granted and left to expire.
    Grant,
    /// Authenticated requests compared with anonymous ones.
    Users,
    /// Puts with an audit log or a continuous backup, compared with puts without.
    Features,
    TlsPut,
    /// Linearizable reads over TLS.
    TlsRange,
    /// Puts through the JSON gateway.
    JsonPut,
    /// A script that puts with the command-line client.
    ToolPuts,
    /// Restore of a large backup.
    ToolRestore,
    /// A large store: memory, disk usage and restart time.
    Million,
    /// The same with ten times the keys.
    TenMillion,
    /// Very many watchers, leases or connections.
    Population(Population),
    /// Requests at a fixed rate under a background load.
    UnderLoad(Background),
    /// A three-member cluster.
    Cluster(ClusterScenario),
}

/// The kind of object that a scenario creates in large numbers.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Population {
    /// Single-key watchers on a few streams.
    Watchers,
    Leases,
    /// Connections, each with one single-key watcher.
    Connections,
}

/// A three-member scenario.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum ClusterScenario {
    /// Puts from one client.
    PutOne,
    /// Puts from very many clients.
    PutMany,
    /// Linearizable reads from very many clients.
    RangeMany,
    /// Puts and linearizable reads at a fixed rate.
    FixedRate,
    /// No requests.
    Idle,
    /// The leader is killed repeatedly.
    Failover,
    /// A follower restarts after missing many entries.
    CatchUp,
}

/// The background load of a scenario.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Background {
    /// Half of the revisions are compacted.
    Compaction,
    /// A few hot keys are compacted down to their last revision.
    HotCompaction,
    Defragmentation,
    /// A snapshot download.
    Snapshot,
    /// Watchers that never read.
    StuckWatchers,
    /// A watcher that starts halfway back in the history.
    LateWatcher,
    /// A range of 10 MB every second.
    LargeRange,
    /// One range over all keys of a large store.
    WholeRange,
    /// The same, sorted and inside a transaction.
    SortedRange,
    /// Logins with wrong passwords.
    WrongPasswords,
    /// One tenant at full speed alongside nine quiet ones.
    NoisyTenant,
}

/// One metric of a scenario.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Metric {
    /// The name, including the unit.
    pub name: &'static str,
    /// Decimal places in the report.
    pub decimals: usize,
    pub goal: Option<MetricGoal>,
}

/// The target that detcd should meet for a metric.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MetricGoal {
    /// A bound on detcd's value divided by etcd's.
    Relative(Bound),
    /// A bound on detcd's value itself.
    Absolute(Bound),
}

pub(crate) const fn metric(name: &'static str, decimals: usize) -> Metric {
    Metric { name, decimals, goal: None }
}

pub(crate) const fn at_most_of_etcd(limit: f64, name: &'static str, decimals: usize) -> Metric {
    Metric { name, decimals, goal: Some(MetricGoal::Relative(Bound::AtMost(limit))) }
}

const fn at_least_of_etcd(limit: f64, name: &'static str, decimals: usize) -> Metric {
    Metric { name, decimals, goal: Some(MetricGoal::Relative(Bound::AtLeast(limit))) }
}

pub(crate) const fn at_most(limit: f64, name: &'static str, decimals: usize) -> Metric {
    Metric { name, decimals, goal: Some(MetricGoal::Absolute(Bound::AtMost(limit))) }
}

/// CPU seconds per second used by all generator threads. A value near the core count means that the generator is the
/// bottleneck.
pub(crate) const GENERATOR: Metric = metric("generator, cores busy", 2);

const FANOUT: &[Metric] = &[
    metric("events/s", 0),
    metric("put to event p50 ms", 2),
    metric("put to event p99 ms", 2),
    at_most_of_etcd(0.4, "CPU µs/event", 2),
    GENERATOR,
];
const LATENCY: &[Metric] =
    &[metric("puts/s", 0), metric("put to event p50 ms", 2), metric("put to event p99 ms", 2), GENERATOR];
const WIDE: &[Metric] = &[
    metric("puts/s", 0),
    metric("put p99 ms", 1),
    metric("put to event p50 ms", 1),
    at_most(1000.0, "put to event p99 ms", 1),
    metric("puts refused", 0),
    metric("server, cores busy", 2),
    GENERATOR,
];
const SINGLE_IDLE: &[Metric] = &[metric("% of a core", 2)];
const LIGHT_LOAD: &[Metric] = &[
    at_most(110.0, "written, KiB/s", 0),
    at_most(11.0, "device flushes/s", 1),
    at_most(64.0, "data directory, MiB", 0),
    metric("% of a core", 2),
];
const CLUSTER_FIXED_RATE: &[Metric] = &[
    metric("requests/s", 0),
    metric("put p50 ms", 2),
    metric("put p99 ms", 2),
    metric("range p50 ms", 2),
    metric("range p99 ms", 2),
    GENERATOR,
];
const KEEP_ALIVE: &[Metric] = &[
    metric("keep-alives/s", 0),
    metric("p50 ms", 2),
    metric("p99 ms", 2),
    at_most_of_etcd(0.4, "CPU µs/keep-alive", 1),
    GENERATOR,
];
const GRANT: &[Metric] = &[
    metric("all granted, s", 2),
    metric("grant p99 ms", 2),
    metric("CPU µs/grant", 1),
    metric("last expiry after its TTL, s", 1),
    metric("CPU µs/expiry", 1),
];
const USERS: &[Metric] = &[
    metric("CPU µs/put, without users", 1),
    metric("CPU µs/put, with users", 1),
    at_most(1.1, "CPU/put, with / without", 2),
    metric("CPU µs/range, without users", 1),
    metric("CPU µs/range, with users", 1),
    at_most(1.1, "CPU/range, with / without", 2),
];
const FEATURES: &[Metric] = &[
    metric("CPU µs/put, without either", 1),
    metric("CPU/put, with an audit log / without", 2),
    metric("CPU/put, with a backup / without", 2),
];
const TLS_PUT: &[Metric] =
    &[metric("puts/s", 0), metric("p50 ms", 2), metric("p99 ms", 2), at_most_of_etcd(0.45, "CPU µs/put", 1), GENERATOR];
const TLS_RANGE: &[Metric] =
    &[metric("ranges/s", 0), metric("p50 ms", 2), metric("p99 ms", 2), metric("CPU µs/range", 1), GENERATOR];
const JSON_PUT: &[Metric] =
    &[metric("puts/s", 0), metric("p50 ms", 2), metric("p99 ms", 2), at_most_of_etcd(0.4, "CPU µs/put", 1), GENERATOR];
const TOOL_PUTS: &[Metric] = &[at_most_of_etcd(0.5, "all puts, s", 2)];
const TOOL_RESTORE: &[Metric] =
    &[at_most_of_etcd(0.5, "restored, s", 2), at_most(200.0, "peak memory, MB", 0), metric("backup size, MB", 0)];
const MILLION: &[Metric] = &[
    at_most_of_etcd(1.0 / 3.0, "anonymous memory MB, after the puts", 0),
    at_most_of_etcd(1.0 / 3.0, "anonymous memory MB, restarted", 0),
    at_most_of_etcd(1.3, "disk MB, store and log", 0),
    metric("disk MB, store alone", 0),
    at_most_of_etcd(0.1, "start to `/readyz`, s", 3),
];
const POPULATION: &[Metric] = &[
    metric("all created, s", 2),
    metric("anonymous memory MB", 0),
    metric("idle, % of a core", 2),
    metric("put p99 ms", 2),
    metric("CPU µs/put", 1),
];
const UNDER_LOAD: &[Metric] = &[
    metric("put p99 ms, before", 2),
    metric("put p99 ms, during", 2),
    at_most(1.5, "put p99, during / before", 2),
    metric("range p99 ms, before", 2),
    metric("range p99 ms, during", 2),
    at_most(1.5, "range p99, during / before", 2),
    at_most(0.0, "requests refused", 0),
    metric("background operation, s", 2),
    GENERATOR,
];
const CLUSTER_PUT_ONE: &[Metric] = &[
    metric("puts/s", 0),
    at_most_of_etcd(0.7, "p50 ms", 2),
    metric("p99 ms", 2),
    at_most_of_etcd(1.0 / 3.0, "CPU µs/put, all members", 1),
    GENERATOR,
];
const CLUSTER_PUT_MANY: &[Metric] = &[
    at_least_of_etcd(2.5, "puts/s", 0),
    metric("p50 ms", 2),
    at_most_of_etcd(0.4, "p99 ms", 2),
    at_most_of_etcd(1.0 / 3.0, "CPU µs/put, all members", 1),
    GENERATOR,
];
const CLUSTER_RANGE_MANY: &[Metric] = &[
    at_least_of_etcd(1.8, "ranges/s", 0),
    metric("p50 ms", 2),
    metric("p99 ms", 2),
    metric("CPU µs/range, all members", 1),
    GENERATOR,
];
const CLUSTER_IDLE: &[Metric] =
    &[at_most_of_etcd(0.2, "% of a core, all members", 2), metric("% of a core, per member", 2)];
const CLUSTER_FAILOVER: &[Metric] =
    &[at_most_of_etcd(0.25, "kill to next put, median ms", 0), metric("kill to next put, longest ms", 0)];
const CLUSTER_CATCH_UP: &[Metric] = &[
    at_most_of_etcd(1.0 / 3.0, "start to caught up, s", 2),
    metric("put p99 ms, before", 2),
    metric("put p99 ms, during", 2),
    metric("put p99 ms, after", 2),
    metric("put p99, during / before", 2),
    // The baseline is three up-to-date members. Before the catch-up, only two share the machine.
    at_most(1.7, "put p99, during / after", 2),
];

impl Scenario {
    /// All scenarios, in report order.
    pub const ALL: [Self; 41] = [
        Self::FanoutPrefix,
        Self::FanoutKeys,
        Self::OneKeyEach,
        Self::SameKey,
        Self::WideFixed,
        Self::WideClosed,
        Self::SingleIdle,
        Self::LightLoad,
        Self::WatchLatency,
        Self::KeepAlive,
        Self::Grant,
        Self::Users,
        Self::Features,
        Self::TlsPut,
        Self::TlsRange,
        Self::JsonPut,
        Self::ToolPuts,
        Self::ToolRestore,
        Self::Million,
        Self::TenMillion,
        Self::Population(Population::Watchers),
        Self::Population(Population::Leases),
        Self::Population(Population::Connections),
        Self::UnderLoad(Background::Compaction),
        Self::UnderLoad(Background::HotCompaction),
        Self::UnderLoad(Background::Defragmentation),
        Self::UnderLoad(Background::Snapshot),
        Self::UnderLoad(Background::StuckWatchers),
        Self::UnderLoad(Background::LateWatcher),
        Self::UnderLoad(Background::LargeRange),
        Self::UnderLoad(Background::WholeRange),
        Self::UnderLoad(Background::SortedRange),
        Self::UnderLoad(Background::WrongPasswords),
        Self::UnderLoad(Background::NoisyTenant),
        Self::Cluster(ClusterScenario::PutOne),
        Self::Cluster(ClusterScenario::PutMany),
        Self::Cluster(ClusterScenario::RangeMany),
        Self::Cluster(ClusterScenario::FixedRate),
        Self::Cluster(ClusterScenario::Idle),
        Self::Cluster(ClusterScenario::Failover),
        Self::Cluster(ClusterScenario::CatchUp),
    ];

    /// The name used in the report and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::FanoutPrefix => "fanout, one prefix",
            Self::FanoutKeys => "fanout, own keys",
            Self::OneKeyEach => "watchers of one key each",
            Self::SameKey => "watchers of the same key",
            Self::WideFixed => "wide watches at a fixed rate",
            Self::WideClosed => "wide watches in a closed loop",
            Self::SingleIdle => "single idle",
            Self::LightLoad => "light load",
            Self::Cluster(ClusterScenario::FixedRate) => "cluster fixed rate",
            Self::WatchLatency => "watch latency",
            Self::KeepAlive => "lease keep-alive",
            Self::Grant => "lease grant",
            Self::Users => "users",
            Self::Features => "audit log and backup",
            Self::TlsPut => "put over TLS",
            Self::TlsRange => "range over TLS",
            Self::JsonPut => "put in JSON",
            Self::ToolPuts => "tools, a loop of puts",
            Self::ToolRestore => "tools, a backup",
            Self::Million => "store",
            Self::TenMillion => "ten times the data",
            Self::Population(Population::Watchers) => "many watchers",
            Self::Population(Population::Leases) => "many leases",
            Self::Population(Population::Connections) => "many connections",
            Self::UnderLoad(Background::Compaction) => "during compaction",
            Self::UnderLoad(Background::HotCompaction) => "during hot compaction",
            Self::UnderLoad(Background::Defragmentation) => "during defragmentation",
            Self::UnderLoad(Background::Snapshot) => "during snapshot",
            Self::UnderLoad(Background::StuckWatchers) => "during stuck watchers",
            Self::UnderLoad(Background::LateWatcher) => "during late watcher",
            Self::UnderLoad(Background::LargeRange) => "during large range",
            Self::UnderLoad(Background::WholeRange) => "during whole range",
            Self::UnderLoad(Background::SortedRange) => "during sorted range",
            Self::UnderLoad(Background::WrongPasswords) => "during wrong passwords",
            Self::UnderLoad(Background::NoisyTenant) => "during noisy tenant",
            Self::Cluster(ClusterScenario::PutOne) => "cluster put one",
            Self::Cluster(ClusterScenario::PutMany) => "cluster put many",
            Self::Cluster(ClusterScenario::RangeMany) => "cluster range",
            Self::Cluster(ClusterScenario::Idle) => "cluster idle",
            Self::Cluster(ClusterScenario::Failover) => "cluster failover",
            Self::Cluster(ClusterScenario::CatchUp) => "cluster catch-up",
        }
    }

    /// The name in earlier releases, which `--rows` still accepts.
    pub fn former_name(self) -> String {
        let name = self.name();
        match self {
            Self::UnderLoad(_) => name.replace("during", "disturbed by"),
            Self::Population(_) => name.replace("many", "crowd of"),
            Self::TlsPut | Self::TlsRange => name.replace("over", "by"),
            Self::Cluster(ClusterScenario::Failover) => "cluster leader lost".to_owned(),
            _ => name.to_owned(),
        }
    }

    pub fn metrics(self) -> &'static [Metric] {
        match self {
            Self::FanoutPrefix | Self::FanoutKeys | Self::OneKeyEach | Self::SameKey => FANOUT,
            Self::WideFixed | Self::WideClosed => WIDE,
            Self::SingleIdle => SINGLE_IDLE,
            Self::LightLoad => LIGHT_LOAD,
            Self::Cluster(ClusterScenario::FixedRate) => CLUSTER_FIXED_RATE,
            Self::WatchLatency => LATENCY,
            Self::KeepAlive => KEEP_ALIVE,
            Self::Grant => GRANT,
            Self::Users => USERS,
            Self::Features => FEATURES,
            Self::TlsPut => TLS_PUT,
            Self::TlsRange => TLS_RANGE,
            Self::JsonPut => JSON_PUT,
            Self::ToolPuts => TOOL_PUTS,
            Self::ToolRestore => TOOL_RESTORE,
            Self::Million | Self::TenMillion => MILLION,
            Self::Population(_) => POPULATION,
            Self::UnderLoad(_) => UNDER_LOAD,
            Self::Cluster(ClusterScenario::PutOne) => CLUSTER_PUT_ONE,
            Self::Cluster(ClusterScenario::PutMany) => CLUSTER_PUT_MANY,
            Self::Cluster(ClusterScenario::RangeMany) => CLUSTER_RANGE_MANY,
            Self::Cluster(ClusterScenario::Idle) => CLUSTER_IDLE,
            Self::Cluster(ClusterScenario::Failover) => CLUSTER_FAILOVER,
            Self::Cluster(ClusterScenario::CatchUp) => CLUSTER_CATCH_UP,
        }
    }
}

/// Size parameters of the scenarios.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Scale {
    /// Watchers of all keys, each on its own stream.
    pub prefix_watchers: usize,
    /// Puts per second for the prefix watchers.
    pub prefix_puts: u64,
    /// Single-key watchers.
    pub key_watchers: usize,
    /// Streams that the single-key watchers share.
    pub key_streams: usize,
    /// Puts per second for the single-key watchers. Each put triggers one watcher.
    pub key_puts: u64,
    /// Puts per second when all single-key watchers watch the same key. Each put triggers all of them.
    pub same_key_puts: u64,
    /// Clients that put beside the wide watches.
    pub wide_writers: usize,
    /// Their puts per second at a fixed rate, unless `--rate` is given.
    pub wide_puts: u64,
    /// Keys in the store under light load.
    pub light_keys: u64,
    /// Clients that put or keep leases alive.
    pub clients: usize,
    /// Number of leases that are granted and left to expire, and their TTL in seconds.
    pub leases: (i64, i64),
    /// Watchers that never read.
    pub stuck_watchers: usize,
    /// Length of the measurement windows with and without background load.
    pub window_ms: u64,
    /// Idle time after preloading a server.
    pub settle_ms: u64,
    pub cluster: ClusterScale,
    pub population: PopulationScale,
}

/// The size of each [`Population`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PopulationScale {
    pub watchers: usize,
    pub leases: i64,
    pub connections: usize,
    /// Puts per second while the population exists.
    pub puts: u64,
}

/// Size parameters of the three-member scenarios.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ClusterScale {
    /// Client count of the high-concurrency scenarios.
    pub clients: usize,
    /// Number of times the leader is killed per round.
    pub failovers: usize,
    /// Requests per second at a fixed rate, unless `--rate` is given.
    pub rate: u64,
}

impl Scale {
    pub fn of(size: Size) -> Self {
        match size {
            Size::Full => Self {
                prefix_watchers: 1_000,
                prefix_puts: 40,
                key_watchers: 10_000,
                key_streams: 100,
                key_puts: 4_000,
                same_key_puts: 2,
                wide_writers: 500,
                wide_puts: 2_000,
                light_keys: 3_000,
                clients: 100,
                leases: (10_000, 10),
                stuck_watchers: 100,
                window_ms: 10_000,
                settle_ms: 5_000,
                cluster: ClusterScale { clients: 1_000, failovers: 20, rate: 10_000 },
                population: PopulationScale { watchers: 100_000, leases: 100_000, connections: 10_000, puts: 2_000 },
            },
            Size::Smoke => Self {
                prefix_watchers: 20,
                prefix_puts: 40,
                key_watchers: 100,
                key_streams: 4,
                key_puts: 400,
                same_key_puts: 10,
                wide_writers: 10,
                wide_puts: 100,
                light_keys: 30,
                clients: 10,
                leases: (100, 2),
                stuck_watchers: 5,
                window_ms: 300,
                settle_ms: 100,
                cluster: ClusterScale { clients: 50, failovers: 1, rate: 200 },
                population: PopulationScale { watchers: 100, leases: 100, connections: 20, puts: 200 },
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn scenario_and_metric_names_are_unique() {
        let names: BTreeSet<_> = Scenario::ALL.into_iter().map(Scenario::name).collect();
        assert_eq!(names.len(), Scenario::ALL.len());
        for scenario in Scenario::ALL {
            let metrics: BTreeSet<_> = scenario.metrics().iter().map(|metric| metric.name).collect();
            assert_eq!(metrics.len(), scenario.metrics().len(), "{}", scenario.name());
        }
    }

    #[test]
    fn renamed_scenarios_keep_their_former_names() {
        let names: BTreeSet<_> = Scenario::ALL.into_iter().map(Scenario::former_name).collect();
        for name in
            ["disturbed by snapshot", "crowd of leases", "put by TLS", "cluster leader lost", "cluster put many"]
        {
            assert!(names.contains(name), "{name}");
        }
    }

    #[test]
    fn smoke_scale_is_smaller_and_valid() {
        let (full, smoke) = (Scale::of(Size::Full), Scale::of(Size::Smoke));
        assert!(smoke.prefix_watchers < full.prefix_watchers && smoke.key_watchers < full.key_watchers);
        for scale in [full, smoke] {
            assert!(scale.key_streams <= scale.key_watchers);
            assert!(0 < scale.stuck_watchers && 0 < scale.leases.0 && 0 < scale.window_ms);
        }
    }
}
