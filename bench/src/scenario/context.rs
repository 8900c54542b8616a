//! What the scenarios of a run share: the options, fresh servers, default loads, and the datasets and rates that are
//! expensive to obtain.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use super::ScenarioError;
use super::dataset::{Contents, Dataset};
use crate::cluster::{Cluster, ClusterSpec, Kind};
use crate::load::{Access, KeyOrder, LoadError, Pace, Plan, Shape, Span, Workload, run, run_as};
use crate::options::{Options, Size};

/// Half reads and half writes, so that one run shows an effect on both.
pub(super) const HALF_READS: Workload = Workload::Mixed { reads_percent: 50 };
const VALUE_BYTES: usize = 256;

/// A load of which etcd's capacity is measured, to set the rate of a scenario.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum ReferenceLoad {
    /// Puts to an empty cluster.
    Puts { members: usize },
    /// Half puts and half reads, on the history dataset.
    Mixed,
}

pub struct Context<'a> {
    pub(super) options: &'a Options,
    /// Reports progress.
    pub(super) log: &'a dyn Fn(&str),
    /// The number of clients, unless a scenario has its own.
    pub(super) clients: usize,
    /// Idle time after starting or preloading a server.
    pub(super) settle: Duration,
    /// Length of each of the windows that compare latency with and without a background load.
    pub(super) window: Duration,
    datasets: RefCell<BTreeMap<(Kind, Contents), Rc<Dataset>>>,
    rates: RefCell<BTreeMap<ReferenceLoad, u64>>,
}

impl<'a> Context<'a> {
    pub fn new(options: &'a Options, log: &'a dyn Fn(&str)) -> Self {
        Self {
            options,
            log,
            clients: options.scaled(100, 10),
            settle: Duration::from_millis(options.scaled(5_000, 100)),
            window: Duration::from_millis(options.scaled(10_000, 300)),
            datasets: RefCell::default(),
            rates: RefCell::default(),
        }
    }

    pub(super) fn program(&self, kind: Kind) -> &Path {
        self.options.program(kind).expect("only servers with a binary take part")
    }

    /// `preferred` if it takes part, and otherwise `fallback`.
    pub(super) fn either(&self, preferred: Kind, fallback: Kind) -> Kind {
        if self.options.program(preferred).is_some() { preferred } else { fallback }
    }

    /// A single plaintext member. Callers override its fields as needed.
    pub(super) fn spec(&self, kind: Kind) -> ClusterSpec {
        ClusterSpec::new(kind, self.program(kind), &self.options.directory)
    }

    /// Starts a cluster on empty directories.
    pub(super) async fn start(&self, spec: ClusterSpec) -> io::Result<Cluster> {
        sync_disks(self.options.size());
        Cluster::start(spec).await
    }

    pub(super) async fn cluster(&self, kind: Kind, members: usize) -> io::Result<Cluster> {
        self.start(ClusterSpec { members, ..self.spec(kind) }).await
    }

    /// Starts a single member on the directory `data`, without writing a key. Also returns the startup time.
    pub(super) async fn start_on(&self, kind: Kind, data: &Path) -> io::Result<(Cluster, Duration)> {
        let mut server = Cluster::new(ClusterSpec { data: Some(data.to_owned()), ..self.spec(kind) })?;
        let elapsed = server.start_until_ready(0..1).await?;
        Ok((server, elapsed))
    }

    /// Operations on random keys of the default key space, with values of the default size.
    pub(super) fn shape(&self, workload: Workload) -> Shape {
        Shape { workload, key_order: KeyOrder::Random, keys: self.options.keys, value_bytes: VALUE_BYTES, seed: 1 }
    }

    /// Half puts and half reads, on a dataset's keys.
    pub(super) fn shape_on(&self, contents: Contents) -> Shape {
        let keys = contents.keys(self.options.dataset);
        Shape { keys, value_bytes: contents.value_bytes(), ..self.shape(HALF_READS) }
    }

    /// A closed loop for the configured measurement window. Callers override pace and span as needed.
    pub(super) fn plan(&self, cluster: &Cluster, clients: usize, shape: Shape) -> Plan {
        Plan {
            servers: cluster.addresses(),
            clients,
            connections: clients.min(self.options.connections_max.into()),
            shape,
            span: Span::Window { warm_up: self.options.warm_up(), measured: self.options.measured() },
            pace: Pace::ClosedLoop,
            refusals_allowed: 0,
        }
    }

    /// Puts every key of `shape` once, so that reads find it.
    pub(super) async fn preload(&self, cluster: &Cluster, access: &Access, shape: Shape) -> Result<(), LoadError> {
        let shape = Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, ..shape };
        let plan = Plan { span: Span::Count(shape.keys), ..self.plan(cluster, self.clients, shape) };
        run_as(&plan, access, |_| ()).await.map(drop)
    }

    /// The server's dataset, built on first use.
    pub(super) async fn dataset(&self, kind: Kind, contents: Contents) -> Result<Rc<Dataset>, ScenarioError> {
        if let Some(dataset) = self.datasets.borrow().get(&(kind, contents)) {
            return Ok(Rc::clone(dataset));
        }
        let dataset = Rc::new(Dataset::build(self, kind, contents).await?);
        self.datasets.borrow_mut().insert((kind, contents), Rc::clone(&dataset));
        Ok(dataset)
    }

    /// Half of etcd's throughput in a closed loop, or of detcd's if etcd does not take part. Measured on first use.
    pub(super) async fn half_capacity(&self, load: ReferenceLoad) -> Result<u64, ScenarioError> {
        if let Some(&rate) = self.rates.borrow().get(&load) {
            return Ok(rate);
        }
        let kind = self.either(Kind::Etcd, Kind::Detcd);
        let copy;
        let (cluster, shape) = match load {
            ReferenceLoad::Puts { members } => (self.cluster(kind, members).await?, self.shape(Workload::Put)),
            ReferenceLoad::Mixed => {
                copy = self.dataset(kind, Contents::History).await?.copy(&self.options.directory)?;
                (self.start_on(kind, &copy.path().join("data")).await?.0, self.shape_on(Contents::History))
            }
        };
        let capacity = run(&self.plan(&cluster, self.clients, shape), |_| ()).await?.per_second();
        let rate = ((capacity / 2.0) as u64).max(1);
        self.rates.borrow_mut().insert(load, rate);
        Ok(rate)
    }
}

/// Writes back dirty pages, so that they do not disturb the next measurement. The smoke test skips this.
pub(super) fn sync_disks(size: Size) {
    if size == Size::Full {
        nix::unistd::sync();
    }
}
