//! Single-member scenarios with very many watchers, leases or connections: their memory use and their cost to puts.

use tokio::time::{Instant, sleep};

use super::play::{micros, millis};
use super::process::{Meter, anonymous_bytes, raise_open_files};
use super::stage::{ScenarioError, ScenarioRunner};
use super::{Crowd, CrowdScale};
use crate::load::watchers::{Aim, Fleet, FleetPlan};
use crate::load::{Edge, Pace, Plan, Workload, leases, run};
use crate::table::server::{Kind, Server};

const VALUE_BYTES: usize = 256;
/// Long enough that no lease expires during a scenario.
const LEASE_SECONDS: i64 = 600;

impl ScenarioRunner<'_> {
    /// Creates the watchers, leases or connections, measures the idle server, then measures puts.
    pub(super) async fn crowd(&self, kind: Kind, crowd: Crowd) -> Result<Vec<f64>, ScenarioError> {
        raise_open_files()?;
        let server = self.server(kind).await?;
        let began = Instant::now();
        let (fleet, keys) = self.gather(&server, crowd).await?;
        let gathered = began.elapsed();

        sleep(self.options.warm_up).await;
        let (mut meter, began) = (Meter::start([server.cpu_clock()?])?, Instant::now());
        sleep(self.options.measured).await;
        let idle = meter.read()?.server.as_secs_f64() / began.elapsed().as_secs_f64() * 100.0;
        let memory = anonymous_bytes(server.process())? as f64 / 1e6;

        let plan = self.plan(&server, self.scale.clients, self.shape(Workload::Put, keys, VALUE_BYTES));
        let mut cost = None;
        let report =
            run(&Plan { pace: Pace::Scheduled { per_second: self.scale.crowd.puts }, ..plan }, |edge| match edge {
                Edge::Opened => meter.restart(),
                Edge::Closed => cost = Some(meter.read()),
            })
            .await?;
        if let Some(fleet) = fleet {
            fleet.finish(report.answered).await?;
        }
        let cpu = micros(cost.expect("a window that is over was closed")?.server, report.latency.requests());
        Ok(vec![gathered.as_secs_f64(), memory, idle, millis(&report.latency, 0.99), cpu])
    }

    /// Creates the population. Returns its watchers, if any, and the size of the key space for puts.
    async fn gather(&self, server: &Server, crowd: Crowd) -> Result<(Option<Fleet>, u64), ScenarioError> {
        let (CrowdScale { watchers, leases, connections, .. }, server) = (self.scale.crowd, server.address());
        let (streams, watchers) = match crowd {
            Crowd::Watchers => (self.scale.key_streams, watchers),
            Crowd::Connections => (connections, connections),
            Crowd::Leases => {
                leases::grant(server, self.scale.clients, leases, LEASE_SECONDS).await?;
                return Ok((None, self.options.keys));
            }
        };
        let plan = FleetPlan { server, connections: streams, streams, watchers, aim: Aim::OwnKey };
        Ok((Some(Fleet::start(plan).await?), watchers as u64))
    }
}
