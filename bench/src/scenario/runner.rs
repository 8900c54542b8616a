//! Runs the scenarios round by round, alternating between servers, and caches the state they share.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;

use super::dataset::{Contents, Dataset, DatasetSpec};
use super::{Scale, Scenario};
use crate::cluster::server::{Kind, Server, ServerError};
use crate::load::{Access, KeyOrder, LoadError, Pace, Plan, Shape, Span, Workload, run};
use crate::report::stats::{Spread, ratios};
use crate::scenario::requests::{Options, rotated};
use crate::scenario::rows::Size;

/// The reason a scenario failed.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The server failed to start or stop.
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error("failed to read a CPU clock: {0}")]
    Clock(#[from] Errno),
    #[error("I/O error: {0}")]
    File(#[from] io::Error),
}

/// A scenario failure, with the server and scenario it occurred in.
#[derive(Debug, thiserror::Error)]
#[error("{kind}, {}: {error}", scenario.name())]
pub struct RunnerError {
    kind: Kind,
    scenario: Scenario,
    error: ScenarioError,
}

/// One server's values for one scenario and round, in the order of the scenario's metrics. `None` if the server lacks a
/// required method. A metric that does not apply is NaN.
pub type Sample = Option<Vec<f64>>;

/// All samples of a scenario.
#[derive(Clone, Debug)]
pub struct ScenarioResult {
    pub scenario: Scenario,
    /// One sample per round, by server.
    pub samples: BTreeMap<Kind, Vec<Sample>>,
}

impl ScenarioResult {
    /// The spread of one server's metric across rounds.
    pub fn spread(&self, kind: Kind, metric: usize) -> Option<Spread> {
        Spread::of(&self.values(kind, metric))
    }

    /// The spread of the per-round ratio of detcd's value to etcd's.
    pub fn ratio(&self, metric: usize) -> Option<Spread> {
        Spread::of(&ratios(&self.values(Kind::Detcd, metric), &self.values(Kind::Etcd, metric)))
    }

    /// Whether the server lacks a method that the scenario needs.
    pub fn is_unimplemented(&self, kind: Kind) -> bool {
        self.samples.get(&kind).is_some_and(|samples| samples.iter().all(Option::is_none))
    }

    fn values(&self, kind: Kind, metric: usize) -> Vec<f64> {
        let samples = self.samples.get(&kind).into_iter().flatten();
        let figures = samples.filter_map(|sample| sample.as_ref().map(|figures| figures[metric]));
        figures.filter(|figure| !figure.is_nan()).collect()
    }
}

/// Runs scenarios and caches the datasets and rates they share.
#[derive(Debug)]
pub struct ScenarioRunner<'a> {
    pub options: &'a Options,
    pub scale: Scale,
    datasets: BTreeMap<(Kind, Contents), Dataset>,
    put_rate: Option<u64>,
    mixed_rate: Option<u64>,
    cluster_rate: Option<u64>,
}

/// Half reads and half writes, so that one run shows a background load's effect on both.
pub const HALF_READS: Workload = Workload::Mixed { reads_percent: 50 };

impl<'a> ScenarioRunner<'a> {
    pub fn new(options: &'a Options) -> Self {
        let scale = Scale::of(options.size);
        Self { options, scale, datasets: BTreeMap::new(), put_rate: None, mixed_rate: None, cluster_rate: None }
    }

    /// The binary of a participating server.
    pub fn program(&self, kind: Kind) -> &'a PathBuf {
        let entry = self.options.programs.iter().find(|(candidate, _)| *candidate == kind);
        &entry.expect("the server is in the options").1
    }

    /// Starts a server on an empty directory.
    pub async fn server(&self, kind: Kind) -> Result<Server, ScenarioError> {
        self.sync_disks();
        Ok(Server::start(kind, self.program(kind), &self.options.directory).await?)
    }

    /// Starts a TLS server on an empty directory. Also returns the client settings for it.
    pub async fn tls_server(&self, kind: Kind) -> Result<(Server, Access), ScenarioError> {
        self.sync_disks();
        Ok(Server::start_tls(kind, self.program(kind), &self.options.directory).await?)
    }

    /// Flushes the page cache, so that the previous server's writeback does not disturb the next measurement.
    pub(super) fn sync_disks(&self) {
        if self.options.size == Size::Full {
            nix::unistd::sync();
        }
    }

    /// The server's dataset, built on first use.
    pub async fn dataset(&mut self, kind: Kind, contents: Contents) -> Result<&Dataset, ScenarioError> {
        if !self.datasets.contains_key(&(kind, contents)) {
            let spec = DatasetSpec {
                kind,
                program: self.program(kind),
                parent: &self.options.directory,
                contents,
                puts: self.options.dataset,
                connections_max: self.options.connections_max,
                settle: Duration::from_millis(self.scale.settle_ms),
            };
            self.datasets.insert((kind, contents), Dataset::build(spec).await?);
        }
        Ok(&self.datasets[&(kind, contents)])
    }

    /// A closed-loop plan for the configured measurement window. Callers override pace and span as needed.
    pub fn plan(&self, server: &Server, clients: usize, shape: Shape) -> Plan {
        self.plan_for([server.address(); 3], clients, shape)
    }

    /// The same, for several servers.
    pub fn plan_for(&self, servers: [SocketAddr; 3], clients: usize, shape: Shape) -> Plan {
        Plan {
            servers,
            clients,
            connections: clients.min(self.options.connections_max),
            shape,
            span: Span::Window { warm_up: self.options.warm_up, measured: self.options.measured },
            pace: Pace::ClosedLoop,
            refusals_allowed: 0,
        }
    }

    /// Half of etcd's put throughput with 100 clients on an empty store.
    pub async fn put_rate(&mut self) -> Result<u64, ScenarioError> {
        if let Some(rate) = self.put_rate {
            return Ok(rate);
        }
        let server = self.server(self.reference_server()).await?;
        let shape = self.shape(Workload::Put, self.options.keys, 256);
        let report = run(&self.plan(&server, self.scale.clients, shape), |_| ()).await?;
        Ok(*self.put_rate.insert(half(report.per_second())))
    }

    /// Half of etcd's throughput with 100 clients and 50% reads on the history dataset.
    pub async fn mixed_rate(&mut self) -> Result<u64, ScenarioError> {
        if let Some(rate) = self.mixed_rate {
            return Ok(rate);
        }
        let kind = self.reference_server();
        let parent = self.options.directory.clone();
        let copy = self.dataset(kind, Contents::History).await?.copy(&parent)?;
        let data = copy.path().join("data");
        let (server, _) = Server::start_on(kind, self.program(kind), &parent, &data).await?;
        let shape = self.shape_on(Contents::History);
        let report = run(&self.plan(&server, self.scale.clients, shape), |_| ()).await?;
        Ok(*self.mixed_rate.insert(half(report.per_second())))
    }

    /// Half of a three-member etcd cluster's put throughput with 100 clients.
    pub async fn cluster_rate(&mut self) -> Result<u64, ScenarioError> {
        if let Some(rate) = self.cluster_rate {
            return Ok(rate);
        }
        let cluster = self.cluster(self.reference_server()).await?;
        let shape = self.shape(Workload::Put, self.options.keys, 256);
        let report = run(&self.plan_for(cluster.addresses(), self.scale.clients, shape), |_| ()).await?;
        Ok(*self.cluster_rate.insert(half(report.per_second())))
    }

    /// Mixed reads and writes on a dataset's keys.
    pub fn shape_on(&self, contents: Contents) -> Shape {
        self.shape(HALF_READS, contents.keys(self.options.dataset), contents.value_bytes())
    }

    /// Operations on random keys.
    pub fn shape(&self, workload: Workload, keys: u64, value_bytes: usize) -> Shape {
        Shape { workload, key_order: KeyOrder::Random, keys, value_bytes, seed: 1 }
    }

    /// The first participating server.
    pub(super) fn first_server(&self) -> Kind {
        kinds(self.options).next().expect("at least one server").0
    }

    /// The server whose capacity sets the rates: etcd if it participates, otherwise the first server.
    fn reference_server(&self) -> Kind {
        let kinds: Vec<Kind> = kinds(self.options).map(|(kind, _)| *kind).collect();
        if kinds.contains(&Kind::Etcd) { Kind::Etcd } else { kinds[0] }
    }
}

fn half(per_second: f64) -> u64 {
    ((per_second / 2.0) as u64).max(1)
}

/// The servers that run scenarios. Excludes the baseline server, which implements only puts.
fn kinds(options: &Options) -> impl Iterator<Item = &(Kind, PathBuf)> {
    options.programs.iter().filter(|(kind, _)| *kind != Kind::Floor)
}

/// Runs all selected scenarios. Calls `on_sample` after each sample.
pub async fn run_scenarios(
    options: &Options,
    mut on_sample: impl FnMut(Scenario, Kind, &Sample),
) -> Result<Vec<ScenarioResult>, RunnerError> {
    let selected = Scenario::ALL
        .into_iter()
        .filter(|scenario| options.is_selected(scenario.name()) || options.is_selected(&scenario.former_name()));
    let mut results: Vec<ScenarioResult> =
        selected.map(|scenario| ScenarioResult { scenario, samples: BTreeMap::new() }).collect();
    let kinds: Vec<Kind> = kinds(options).map(|(kind, _)| *kind).collect();
    if kinds.is_empty() {
        return Ok(Vec::new());
    }
    let mut runner = ScenarioRunner::new(options);
    for round in 0..options.rounds {
        for (index, result) in results.iter_mut().enumerate() {
            for &kind in rotated(&kinds, round + index) {
                let scenario = result.scenario;
                let sample = match runner.run_scenario(scenario, kind).await {
                    Ok(figures) => Some(figures),
                    Err(ScenarioError::Load(LoadError::Unimplemented(_))) => None,
                    Err(error) => return Err(RunnerError { kind, scenario, error }),
                };
                assert!(sample.as_ref().is_none_or(|figures| figures.len() == scenario.metrics().len()));
                on_sample(scenario, kind, &sample);
                result.samples.entry(kind).or_default().push(sample);
            }
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_values_are_excluded_from_spread() {
        let samples =
            |values: [Option<f64>; 3]| values.map(|value| value.map(|value| vec![0.0, value, f64::NAN])).to_vec();
        let detcd = samples([Some(1.0), None, Some(3.0)]);
        let result = ScenarioResult {
            scenario: Scenario::Grant,
            samples: BTreeMap::from([(Kind::Detcd, detcd), (Kind::Etcd, samples([Some(2.0); 3]))]),
        };
        let expected = Spread { median: 2.0, min: 1.0, max: 3.0 };
        assert_eq!(result.spread(Kind::Detcd, 1), Some(expected));
        assert_eq!(result.spread(Kind::Detcd, 2), None, "NaN is excluded");
        assert_eq!(result.spread(Kind::Floor, 1), None);
        assert!(!result.is_unimplemented(Kind::Detcd) && !result.is_unimplemented(Kind::Floor));
        let unsupported =
            ScenarioResult { samples: BTreeMap::from([(Kind::Detcd, vec![None, None])]), ..result.clone() };
        assert!(unsupported.is_unimplemented(Kind::Detcd));
        assert_eq!(result.ratio(1), Some(Spread { median: 1.0, min: 0.5, max: 1.5 }));
        assert_eq!(result.ratio(0), None, "no ratio against zero");
    }

    #[test]
    fn half_capacity_is_at_least_one() {
        assert_eq!((half(5001.0), half(1.0)), (2500, 1));
    }
}
