//! Scenario dispatch, and the scenarios on an empty store: watchers, leases and the gateway.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::Scenario;
use super::dataset::Contents;
use super::process::Meter;
use super::stage::{ScenarioError, ScenarioRunner};
use crate::load::watchers::{Aim, Fleet, FleetPlan};
use crate::load::window::Measured;
use crate::load::{Edge, Latency, LoadError, Pace, Plan, Workload, gateway, leases, run};
use crate::table::rows::Size;
use crate::table::server::Kind;

/// Number of watchers in the watch latency scenario. Each watches all keys.
const LATENCY_WATCHERS: usize = 10;
const VALUE_BYTES: usize = 256;
/// How long past their TTL leases may take to expire.
const EXPIRY_PATIENCE: Duration = Duration::from_secs(120);

/// Parameters of a watch fan-out: the watchers and the put rate.
struct Fanout {
    streams: usize,
    watchers: usize,
    aim: Aim,
    keys: u64,
    puts: u64,
}

impl ScenarioRunner<'_> {
    /// Runs a scenario on a server and returns its values, in the order of its metrics.
    pub async fn play(&mut self, scene: Scenario, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let (scale, times) = (self.scale, (self.options.warm_up, self.options.measured));
        match scene {
            Scenario::FanoutPrefix => {
                let watchers = scale.prefix_watchers;
                let (keys, puts) = (self.options.keys, scale.prefix_puts);
                self.fanout(kind, Fanout { streams: watchers, watchers, aim: Aim::AllKeys, keys, puts }).await
            }
            Scenario::FanoutKeys => {
                let (streams, watchers, puts) = (scale.key_streams, scale.key_watchers, scale.key_puts);
                let keys = watchers as u64;
                self.fanout(kind, Fanout { streams, watchers, aim: Aim::OwnKey, keys, puts }).await
            }
            Scenario::WatchLatency => {
                let (keys, puts) = (self.options.keys, self.put_rate().await?);
                let (streams, watchers) = (LATENCY_WATCHERS, LATENCY_WATCHERS);
                let figures = self.fanout(kind, Fanout { streams, watchers, aim: Aim::AllKeys, keys, puts }).await?;
                let [events, p50, p99, _, generator] = figures[..] else { unreachable!("a fan-out has five figures") };
                Ok(vec![events / watchers as f64, p50, p99, generator])
            }
            Scenario::KeepAlive => {
                self.windowed(kind, async |server, on_edge| {
                    leases::keep_alive(server, scale.clients, times, on_edge).await
                })
                .await
            }
            Scenario::PutInJson => {
                let load = (scale.clients, self.shape(Workload::Put, self.options.keys, VALUE_BYTES));
                self.windowed(kind, async |server, on_edge| gateway::put(server, load, times, on_edge).await).await
            }
            Scenario::Grant => self.grant(kind).await,
            Scenario::Users => self.users(kind).await,
            Scenario::PutByTls => self.by_tls(kind, Workload::Put).await,
            Scenario::RangeByTls => self.by_tls(kind, Workload::LinearizableRange).await,
            Scenario::ToolPuts | Scenario::ToolRestore if !self.has_tools(kind) => {
                Ok(vec![f64::NAN; scene.metrics().len()])
            }
            Scenario::ToolPuts => self.tool_puts(kind).await,
            Scenario::ToolRestore => self.tool_restore(kind).await,
            Scenario::Million => self.filled(kind, Contents::Keys).await,
            Scenario::TenMillion => self.filled(kind, Contents::ManyKeys).await,
            Scenario::Crowd(crowd) => self.crowd(kind, crowd).await,
            Scenario::Disturbed(trouble) => self.disturbed(kind, trouble).await,
            Scenario::Cluster(scene) => self.clustered(kind, scene).await,
        }
    }

    async fn fanout(&self, kind: Kind, fanout: Fanout) -> Result<Vec<f64>, ScenarioError> {
        let Fanout { streams, watchers, aim, keys, puts } = fanout;
        let server = self.server(kind).await?;
        let connections = streams.min(self.options.connections_max);
        let fleet = Fleet::start(FleetPlan { server: server.address(), connections, streams, watchers, aim }).await?;
        let shape = self.shape(Workload::StampedPut, keys, VALUE_BYTES);
        let pace = Pace::Scheduled { per_second: puts };
        let plan = Plan { pace, ..self.plan(&server, self.scale.clients, shape) };
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let (mut before, mut after) = (0, None);
        let report = run(&plan, |edge| match edge {
            Edge::Opened => {
                meter.restart();
                before = fleet.events();
                fleet.record(true);
            }
            Edge::Closed => {
                after = Some((meter.read(), fleet.events()));
                fleet.record(false);
            }
        })
        .await?;
        let latency = fleet.latency();
        fleet.finish(report.answered).await?;
        let (cost, after) = after.expect("a window that is over was closed");
        let (cost, events) = (cost?, after - before);
        if events == 0 || latency.requests() == 0 {
            return Err(LoadError::NothingDone.into());
        }
        let per_second = events as f64 / report.elapsed.as_secs_f64();
        let (p50, p99) = (millis(&latency, 0.5), millis(&latency, 0.99));
        Ok(vec![per_second, p50, p99, micros(cost.server, events), cost.generator])
    }

    /// Measures throughput, latency and CPU cost of a load that manages its own measurement window.
    async fn windowed(
        &self,
        kind: Kind,
        load: impl AsyncFnOnce(SocketAddr, &mut dyn FnMut(Edge)) -> Result<Measured, LoadError>,
    ) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(kind).await?;
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let mut cost = None;
        let mut on_edge = |edge| match edge {
            Edge::Opened => meter.restart(),
            Edge::Closed => cost = Some(meter.read()),
        };
        let measured = load(server.address(), &mut on_edge).await?;
        let cost = cost.expect("a window that is over was closed")?;
        let requests = measured.latency.requests();
        let per_second = requests as f64 / measured.elapsed.as_secs_f64();
        let (p50, p99) = (millis(&measured.latency, 0.5), millis(&measured.latency, 0.99));
        Ok(vec![per_second, p50, p99, micros(cost.server, requests), cost.generator])
    }

    async fn grant(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(kind).await?;
        let (leases, seconds) = self.scale.leases;
        let time_to_live = Duration::from_secs(seconds.unsigned_abs());
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let first_due = Instant::now() + time_to_live;
        let granted = leases::grant(server.address(), self.scale.clients, leases, seconds).await?;
        let last_due = Instant::now() + time_to_live;
        let grant_cost = meter.read()?;
        // Half a TTL before the first expiry, all leases must still exist.
        sleep_until(first_due - time_to_live / 2).await;
        let alive = leases::count(server.address()).await?;
        if alive as i64 != leases {
            return Err(LoadError::Ended(format!("{alive} of {leases} leases live before their time")).into());
        }
        sleep_until(first_due).await;
        meter.restart();
        // Poll sparingly: listing all leases also costs server CPU.
        let look_interval = Duration::from_millis(if self.options.size == Size::Full { 500 } else { 100 });
        while 0 < leases::count(server.address()).await? {
            if last_due + EXPIRY_PATIENCE < Instant::now() {
                return Err(LoadError::Ended("leases do not expire".to_owned()).into());
            }
            sleep(look_interval).await;
        }
        let late = last_due.elapsed().as_secs_f64();
        let expiry_cost = meter.read()?;
        let count = leases.unsigned_abs();
        Ok(vec![
            granted.elapsed.as_secs_f64(),
            millis(&granted.latency, 0.99),
            micros(grant_cost.server, count),
            late,
            micros(expiry_cost.server, count),
        ])
    }
}

/// A quantile in milliseconds.
pub(super) fn millis(latency: &Latency, part: f64) -> f64 {
    latency.quantile(part).as_secs_f64() * 1e3
}

/// Microseconds per operation.
pub(super) fn micros(time: Duration, of: u64) -> f64 {
    time.as_secs_f64() * 1e6 / of as f64
}
