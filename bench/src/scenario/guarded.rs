//! What it costs to let only some in: users and their tokens, and TLS.

use std::time::Duration;

use super::play::{micros, millis};
use super::process::Meter;
use super::stage::{ScenarioError, ScenarioRunner};
use crate::load::{Access, Edge, KeyOrder, Plan, Report, Shape, Span, Workload, run_as, users};
use crate::table::measure::VALUE_BYTES;
use crate::table::server::{Kind, Server};

/// Whatever costs something: a write and a read.
const WORKLOADS: [Workload; 2] = [Workload::Put, Workload::LinearizableRange];

/// The server's time for so many requests.
#[derive(Clone, Copy, Debug, Default)]
struct Spent {
    cpu: Duration,
    requests: u64,
}

impl ScenarioRunner<'_> {
    /// Puts and reads of nobody, then those of a user, and again of nobody, so that a server that grows slower or faster does so for both.
    pub(super) async fn users(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(kind).await?;
        let (address, nobody) = (server.address(), Access::default());
        self.put_all_keys(&server, &nobody).await?;
        let (mut without, mut with) = (<[Spent; 2]>::default(), <[Spent; 2]>::default());
        let part = self.options.measured / 4;
        self.spend(&server, &nobody, part, &mut without).await?;
        let user = users::guard(address, &nobody).await?;
        self.spend(&server, &user, 2 * part, &mut with).await?;
        users::unguard(address, &nobody).await?;
        self.spend(&server, &nobody, part, &mut without).await?;
        let each = |spent: Spent| micros(spent.cpu, spent.requests);
        let compared = |at: usize| [each(without[at]), each(with[at]), each(with[at]) / each(without[at])];
        Ok([compared(0), compared(1)].concat())
    }

    async fn spend(
        &self,
        server: &Server,
        access: &Access,
        time: Duration,
        spent: &mut [Spent; 2],
    ) -> Result<(), ScenarioError> {
        for (workload, spent) in WORKLOADS.into_iter().zip(spent) {
            let (report, cpu, _) = self.ask(server, access, workload, time).await?;
            spent.cpu += cpu;
            spent.requests += report.requests();
        }
        Ok(())
    }

    /// One kind of request by TLS.
    pub(super) async fn by_tls(&self, kind: Kind, workload: Workload) -> Result<Vec<f64>, ScenarioError> {
        let (server, access) = self.server_by_tls(kind).await?;
        self.put_all_keys(&server, &access).await?;
        let (report, cpu, generator) = self.ask(&server, &access, workload, self.options.measured).await?;
        let (p50, p99) = (millis(&report.latency, 0.5), millis(&report.latency, 0.99));
        Ok(vec![report.per_second(), p50, p99, micros(cpu, report.requests()), generator])
    }

    /// Runs for some time. Also tells the server's time, and how many processors the generator kept busy.
    async fn ask(
        &self,
        server: &Server,
        access: &Access,
        workload: Workload,
        time: Duration,
    ) -> Result<(Report, Duration, f64), ScenarioError> {
        let plan = self.plan(server, self.scale.clients, self.shape(workload, self.options.keys, VALUE_BYTES));
        let plan = Plan { span: Span::Window { warm_up: self.options.warm_up, measured: time }, ..plan };
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let mut cost = None;
        let report = run_as(&plan, access, |edge| match edge {
            Edge::Opened => meter.restart(),
            Edge::Closed => cost = Some(meter.read()),
        });
        let report = report.await?;
        let cost = cost.expect("a window that is over was closed")?;
        Ok((report, cost.server, cost.generator))
    }

    /// What is read must be there.
    async fn put_all_keys(&self, server: &Server, access: &Access) -> Result<(), ScenarioError> {
        let keys = self.options.keys;
        let shape = Shape { key_order: KeyOrder::Sequential, ..self.shape(Workload::Put, keys, VALUE_BYTES) };
        let plan = Plan { span: Span::Count(keys), ..self.plan(server, self.scale.clients, shape) };
        run_as(&plan, access, |_| ()).await?;
        Ok(())
    }
}
