//! Single-member scenarios with very many watchers, leases or connections: their memory use and their cost to puts.

use tokio::time::{Instant, sleep};

use super::empty_store::{micros, millis};
use super::runner::{ScenarioError, ScenarioRunner};
use super::{Population, PopulationScale};
use crate::cluster::server::{Kind, Server};
use crate::host::process::{Meter, anonymous_bytes, raise_open_files};
use crate::load::watchers::{WatchTarget, WatcherPlan, WatcherPool};
use crate::load::{Pace, Plan, WindowEdge, Workload, leases, run};

const VALUE_BYTES: usize = 256;
/// Long enough that no lease expires during a scenario.
const LEASE_SECONDS: i64 = 600;

impl ScenarioRunner<'_> {
    /// Creates the watchers, leases or connections, measures the idle server, then measures puts.
    pub(super) async fn population(&self, kind: Kind, population: Population) -> Result<Vec<f64>, ScenarioError> {
        raise_open_files()?;
        let server = self.server(kind).await?;
        let started = Instant::now();
        let (pool, keys) = self.populate(&server, population).await?;
        let setup_time = started.elapsed();

        sleep(self.options.warm_up).await;
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let started = Instant::now();
        sleep(self.options.measured).await;
        let idle = meter.read()?.server.as_secs_f64() / started.elapsed().as_secs_f64() * 100.0;
        let memory = anonymous_bytes(server.process_id())? as f64 / 1e6;

        let plan = self.plan(&server, self.scale.clients, self.shape(Workload::Put, keys, VALUE_BYTES));
        let mut cost = None;
        let report =
            run(
                &Plan { pace: Pace::Scheduled { per_second: self.scale.population.puts }, ..plan },
                |edge| match edge {
                    WindowEdge::Opened => meter.restart(),
                    WindowEdge::Closed => cost = Some(meter.read()),
                },
            )
            .await?;
        if let Some(pool) = pool {
            pool.finish(report.completed).await?;
        }
        let cpu = micros(cost.expect("the window has closed")?.server, report.latency.requests());
        Ok(vec![setup_time.as_secs_f64(), memory, idle, millis(&report.latency, 0.99), cpu])
    }

    /// Creates the population. Returns its watchers, if any, and the size of the key space for puts.
    async fn populate(
        &self,
        server: &Server,
        population: Population,
    ) -> Result<(Option<WatcherPool>, u64), ScenarioError> {
        let (PopulationScale { watchers, leases, connections, .. }, server) = (self.scale.population, server.address());
        let (streams, watchers) = match population {
            Population::Watchers => (self.scale.key_streams, watchers),
            Population::Connections => (connections, connections),
            Population::Leases => {
                leases::grant(server, self.scale.clients, leases, LEASE_SECONDS).await?;
                return Ok((None, self.options.keys));
            }
        };
        let plan = WatcherPlan { server, connections: streams, streams, watchers, target: WatchTarget::OwnKey };
        Ok((Some(WatcherPool::start(plan).await?), watchers as u64))
    }
}
