//! Scenarios that measure the overhead of authentication and TLS.

use std::time::Duration;

use super::play::{micros, millis};
use super::process::Meter;
use super::stage::{ScenarioError, ScenarioRunner};
use crate::load::{Access, Edge, KeyOrder, Plan, Report, Shape, Span, Workload, run_as, users};
use crate::table::measure::VALUE_BYTES;
use crate::table::server::{Kind, Server};

/// One write workload and one read workload.
const WORKLOADS: [Workload; 2] = [Workload::Put, Workload::LinearizableRange];

/// How long each of the two compared servers is measured before switching to the other.
const TURN: Duration = Duration::from_millis(200);

/// Server CPU time and the number of requests it covers.
#[derive(Clone, Copy, Debug, Default)]
struct Spent {
    cpu: Duration,
    requests: u64,
}

impl ScenarioRunner<'_> {
    /// Compares a server without authentication to one with it. They alternate in short slices, because the machine's
    /// speed varies more within a second than the two servers differ.
    pub(super) async fn users(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let (open, guarded, nobody) = (self.server(kind).await?, self.server(kind).await?, Access::default());
        let user = users::guard(guarded.address(), &nobody).await?;
        let mut sides = [(open, nobody), (guarded, user)].map(|side| (side, <[Spent; 2]>::default()));
        for ((server, access), _) in &sides {
            self.put_all_keys(server, access).await?;
        }
        let turn = Span::Window { warm_up: TURN / 4, measured: TURN };
        for (at, workload) in WORKLOADS.into_iter().enumerate() {
            for _ in 0..self.options.measured.as_millis().div_ceil(TURN.as_millis()) {
                for ((server, access), spent) in &mut sides {
                    let (report, cpu, _) = self.ask(server, access, workload, turn).await?;
                    spent[at].cpu += cpu;
                    spent[at].requests += report.requests();
                }
            }
        }
        let [without, with] = sides.map(|(_, spent)| spent);
        let each = |spent: Spent| micros(spent.cpu, spent.requests);
        let compared = |at: usize| [each(without[at]), each(with[at]), each(with[at]) / each(without[at])];
        Ok([compared(0), compared(1)].concat())
    }

    /// Measures one workload over TLS.
    pub(super) async fn by_tls(&self, kind: Kind, workload: Workload) -> Result<Vec<f64>, ScenarioError> {
        let (server, access) = self.server_by_tls(kind).await?;
        self.put_all_keys(&server, &access).await?;
        let span = Span::Window { warm_up: self.options.warm_up, measured: self.options.measured };
        let (report, cpu, generator) = self.ask(&server, &access, workload, span).await?;
        let (p50, p99) = (millis(&report.latency, 0.5), millis(&report.latency, 0.99));
        Ok(vec![report.per_second(), p50, p99, micros(cpu, report.requests()), generator])
    }

    /// Runs a workload. Also returns the server's CPU time and the number of cores the generator kept busy.
    async fn ask(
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
            Edge::Opened => meter.restart(),
            Edge::Closed => cost = Some(meter.read()),
        });
        let report = report.await?;
        let cost = cost.expect("a window that is over was closed")?;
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
