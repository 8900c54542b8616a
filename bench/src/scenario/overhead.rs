//! Scenarios that measure the overhead of authentication, TLS, the audit log and continuous backup.

use std::time::Duration;

use super::empty_store::{micros, millis};
use super::runner::{ScenarioError, ScenarioRunner};
use crate::cluster::node_config::NodeConfig;
use crate::cluster::server::{Kind, Server};
use crate::host::process::Meter;
use crate::load::{Access, KeyOrder, Plan, Report, Shape, Span, WindowEdge, Workload, run_as, users};
use crate::scenario::requests::VALUE_BYTES;

/// One write workload and one read workload.
const WORKLOADS: [Workload; 2] = [Workload::Put, Workload::LinearizableRange];

/// How long each of the compared servers is measured before switching to the next.
const TIME_SLICE: Duration = Duration::from_millis(200);

/// Server CPU time and the number of requests it covers.
#[derive(Clone, Copy, Debug, Default)]
struct CpuUsage {
    cpu: Duration,
    requests: u64,
}

impl ScenarioRunner<'_> {
    /// Compares a server without authentication to one with it. They alternate in short slices, because the machine's
    /// speed varies more within a second than the two servers differ.
    pub(super) async fn users(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let plain = self.server(kind).await?;
        let secured = self.server(kind).await?;
        let anonymous = Access::default();
        let user = users::enable_auth(secured.address(), &anonymous).await?;
        let mut sides = [(plain, anonymous), (secured, user)].map(|side| (side, <[CpuUsage; 2]>::default()));
        for ((server, access), _) in &sides {
            self.put_all_keys(server, access).await?;
        }
        let slice = Span::Window { warm_up: TIME_SLICE / 4, measured: TIME_SLICE };
        for (index, workload) in WORKLOADS.into_iter().enumerate() {
            for _ in 0..self.options.measured.as_millis().div_ceil(TIME_SLICE.as_millis()) {
                for ((server, access), usage) in &mut sides {
                    let (report, cpu, _) = self.measure_workload(server, access, workload, slice).await?;
                    usage[index].cpu += cpu;
                    usage[index].requests += report.requests();
                }
            }
        }
        let [without, with] = sides.map(|(_, usage)| usage);
        let per_op = |usage: CpuUsage| micros(usage.cpu, usage.requests);
        let compare =
            |index: usize| [per_op(without[index]), per_op(with[index]), per_op(with[index]) / per_op(without[index])];
        Ok([compare(0), compare(1)].concat())
    }

    /// Alternates as [`Self::users`] does. The CPU time covers all slices, because uploads also run between them.
    pub(super) async fn features(&self) -> Result<Vec<f64>, ScenarioError> {
        let (parent, kind) = (&self.options.directory, Kind::Detcd);
        let temp_dir = tempfile::tempdir_in(parent)?;
        let directory = std::path::absolute(temp_dir.path())?;
        let audit_log = vec![format!("--audit-log-outputs={}/audit.log", directory.display())];
        let backup =
            vec![format!("--backup-url=file://{}/archive", directory.display()), "--backup-interval=1s".into()];
        self.sync_disks();
        let mut sides = Vec::new();
        for (name, flags) in [("plain", Vec::new()), ("audit", audit_log), ("backup", backup)] {
            let mut config = NodeConfig::standalone(directory.join(name))?;
            config.flags.extend(flags);
            let mut server = Server::start_member(kind, self.program(kind), parent, &config)?;
            server.wait_for_readyz().await?;
            sides.push((Meter::start([server.cpu_clock()?])?, server, 0));
        }
        let slice = Span::Window { warm_up: TIME_SLICE / 4, measured: TIME_SLICE };
        for _ in 0..self.options.measured.as_millis().div_ceil(TIME_SLICE.as_millis()) {
            for (_, server, puts) in &mut sides {
                *puts += self.measure_workload(server, &Access::default(), Workload::Put, slice).await?.0.completed;
            }
        }
        let mut costs = Vec::new();
        for (meter, _, puts) in &sides {
            costs.push(micros(meter.read()?.server, *puts));
        }
        Ok(vec![costs[0], costs[1] / costs[0], costs[2] / costs[0]])
    }

    /// Measures one workload over TLS.
    pub(super) async fn over_tls(&self, kind: Kind, workload: Workload) -> Result<Vec<f64>, ScenarioError> {
        let (server, access) = self.tls_server(kind).await?;
        self.put_all_keys(&server, &access).await?;
        let span = Span::Window { warm_up: self.options.warm_up, measured: self.options.measured };
        let (report, cpu, generator) = self.measure_workload(&server, &access, workload, span).await?;
        let (p50, p99) = (millis(&report.latency, 0.5), millis(&report.latency, 0.99));
        Ok(vec![report.per_second(), p50, p99, micros(cpu, report.requests()), generator])
    }

    /// Runs a workload. Also returns the server's CPU time and the number of cores the generator kept busy.
    async fn measure_workload(
        &self,
        server: &Server,
        access: &Access,
        workload: Workload,
        span: Span,
    ) -> Result<(Report, Duration, f64), ScenarioError> {
        let plan = self.plan(server, self.scale.clients, self.shape(workload, self.options.keys, VALUE_BYTES));
        let plan = Plan { span, ..plan };
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let mut cost = None;
        let report = run_as(&plan, access, |edge| match edge {
            WindowEdge::Opened => meter.restart(),
            WindowEdge::Closed => cost = Some(meter.read()),
        });
        let report = report.await?;
        let cost = cost.expect("the window has closed")?;
        Ok((report, cost.server, cost.generator))
    }

    /// Preloads the keys, so that reads find them.
    async fn put_all_keys(&self, server: &Server, access: &Access) -> Result<(), ScenarioError> {
        let keys = self.options.keys;
        let shape = Shape { key_order: KeyOrder::Sequential, ..self.shape(Workload::Put, keys, VALUE_BYTES) };
        let plan = Plan { span: Span::Count(keys), ..self.plan(server, self.scale.clients, shape) };
        run_as(&plan, access, |_| ()).await?;
        Ok(())
    }
}
