//! Scenario dispatch, and the scenarios on an empty store: watchers, leases and the gateway.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::Scenario;
use super::dataset::Contents;
use super::runner::{ScenarioError, ScenarioRunner};
use crate::cluster::server::Kind;
use crate::host::process::Meter;
use crate::load::watchers::{WatchTarget, WatcherPlan, WatcherPool};
use crate::load::window::WindowReport;
use crate::load::{Latency, LoadError, Pace, Plan, WindowEdge, Workload, gateway, leases, run};
use crate::scenario::rows::Size;

/// Number of watchers in the watch latency scenario. Each watches all keys.
const LATENCY_WATCHERS: usize = 10;
const VALUE_BYTES: usize = 256;
/// How long past their TTL leases may take to expire.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(120);

/// Parameters of a watch fan-out: the watchers and the put rate.
struct Fanout {
    streams: usize,
    watchers: usize,
    target: WatchTarget,
    keys: u64,
    puts: u64,
}

impl ScenarioRunner<'_> {
    /// Runs a scenario on a server and returns its values, in the order of its metrics.
    pub async fn run_scenario(&mut self, scenario: Scenario, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let scale = self.scale;
        let times = (self.options.warm_up, self.options.measured);
        match scenario {
            Scenario::FanoutPrefix => {
                let watchers = scale.prefix_watchers;
                let keys = self.options.keys;
                let puts = scale.prefix_puts;
                self.fanout(kind, Fanout { streams: watchers, watchers, target: WatchTarget::AllKeys, keys, puts })
                    .await
            }
            Scenario::FanoutKeys => {
                let (streams, watchers, puts) = (scale.key_streams, scale.key_watchers, scale.key_puts);
                let keys = watchers as u64;
                self.fanout(kind, Fanout { streams, watchers, target: WatchTarget::OwnKey, keys, puts }).await
            }
            Scenario::OneKeyEach => {
                let (streams, watchers, puts) = (scale.key_streams, scale.population.watchers, scale.population.puts);
                let keys = watchers as u64;
                self.fanout(kind, Fanout { streams, watchers, target: WatchTarget::OwnKey, keys, puts }).await
            }
            Scenario::SameKey => {
                let (streams, watchers, puts) = (scale.key_streams, scale.key_watchers, scale.same_key_puts);
                self.fanout(kind, Fanout { streams, watchers, target: WatchTarget::SameKey, keys: 1, puts }).await
            }
            Scenario::WideFixed => {
                let per_second = self.options.rate.unwrap_or(scale.wide_puts);
                self.wide_watches(kind, Pace::Scheduled { per_second }).await
            }
            Scenario::WideClosed => self.wide_watches(kind, Pace::ClosedLoop).await,
            Scenario::SingleIdle => self.single_idle(kind).await,
            Scenario::LightLoad => self.light_load(kind).await,
            Scenario::WatchLatency => {
                let keys = self.options.keys;
                let puts = self.put_rate().await?;
                let (streams, watchers) = (LATENCY_WATCHERS, LATENCY_WATCHERS);
                let figures =
                    self.fanout(kind, Fanout { streams, watchers, target: WatchTarget::AllKeys, keys, puts }).await?;
                let [events, p50, p99, _, generator] = figures[..] else { unreachable!("fan-out has five metrics") };
                Ok(vec![events / watchers as f64, p50, p99, generator])
            }
            Scenario::KeepAlive => {
                self.run_windowed(kind, async |server, on_edge| {
                    leases::keep_alive(server, scale.clients, times, on_edge).await
                })
                .await
            }
            Scenario::JsonPut => {
                let load = (scale.clients, self.shape(Workload::Put, self.options.keys, VALUE_BYTES));
                self.run_windowed(kind, async |server, on_edge| gateway::put(server, load, times, on_edge).await).await
            }
            Scenario::Grant => self.grant(kind).await,
            Scenario::Users => self.users(kind).await,
            Scenario::Features if kind == Kind::Detcd => self.features().await,
            Scenario::Features => Ok(vec![f64::NAN; scenario.metrics().len()]),
            Scenario::TlsPut => self.over_tls(kind, Workload::Put).await,
            Scenario::TlsRange => self.over_tls(kind, Workload::LinearizableRange).await,
            Scenario::ToolPuts | Scenario::ToolRestore if !self.has_tools(kind) => {
                Ok(vec![f64::NAN; scenario.metrics().len()])
            }
            Scenario::ToolPuts => self.tool_puts(kind).await,
            Scenario::ToolRestore => self.tool_restore(kind).await,
            Scenario::Million => self.footprint(kind, Contents::Keys).await,
            Scenario::TenMillion => self.footprint(kind, Contents::ManyKeys).await,
            Scenario::Population(population) => self.population(kind, population).await,
            Scenario::UnderLoad(background) => self.under_load(kind, background).await,
            Scenario::Cluster(scenario) => self.run_cluster(kind, scenario).await,
        }
    }

    async fn fanout(&self, kind: Kind, fanout: Fanout) -> Result<Vec<f64>, ScenarioError> {
        let Fanout { streams, watchers, target, keys, puts } = fanout;
        let server = self.server(kind).await?;
        let connections = streams.min(self.options.connections_max);
        let fleet =
            WatcherPool::start(WatcherPlan { server: server.address(), connections, streams, watchers, target })
                .await?;
        let shape = self.shape(Workload::TimestampedPut, keys, VALUE_BYTES);
        let pace = Pace::Scheduled { per_second: puts };
        let plan = Plan { pace, ..self.plan(&server, self.scale.clients, shape) };
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let (mut before, mut after) = (0, None);
        let report = run(&plan, |edge| match edge {
            WindowEdge::Opened => {
                meter.restart();
                before = fleet.events();
                fleet.set_recording(true);
            }
            WindowEdge::Closed => after = Some((meter.read(), fleet.events())),
        })
        .await?;
        let latency = fleet.finish(report.completed).await?;
        let (cost, after) = after.expect("the window has closed");
        let cost = cost?;
        let events = after - before;
        if events == 0 || latency.requests() == 0 {
            return Err(LoadError::NoResponses.into());
        }
        let per_second = events as f64 / report.elapsed.as_secs_f64();
        let (p50, p99) = (millis(&latency, 0.5), millis(&latency, 0.99));
        Ok(vec![per_second, p50, p99, micros(cost.server, events), cost.generator])
    }

    /// Measures throughput, latency and CPU cost of a load that manages its own measurement window.
    async fn run_windowed(
        &self,
        kind: Kind,
        load: impl AsyncFnOnce(SocketAddr, &mut dyn FnMut(WindowEdge)) -> Result<WindowReport, LoadError>,
    ) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(kind).await?;
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let mut cost = None;
        let mut on_edge = |edge| match edge {
            WindowEdge::Opened => meter.restart(),
            WindowEdge::Closed => cost = Some(meter.read()),
        };
        let report = load(server.address(), &mut on_edge).await?;
        let cost = cost.expect("the window has closed")?;
        let requests = report.latency.requests();
        let per_second = requests as f64 / report.elapsed.as_secs_f64();
        let (p50, p99) = (millis(&report.latency, 0.5), millis(&report.latency, 0.99));
        Ok(vec![per_second, p50, p99, micros(cost.server, requests), cost.generator])
    }

    async fn grant(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(kind).await?;
        let (leases, seconds) = self.scale.leases;
        let time_to_live = Duration::from_secs(seconds.unsigned_abs());
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let first_expiry = Instant::now() + time_to_live;
        let grant_report = leases::grant(server.address(), self.scale.clients, leases, seconds).await?;
        let last_expiry = Instant::now() + time_to_live;
        let grant_cost = meter.read()?;
        // Half a TTL before the first expiry, all leases must still exist.
        sleep_until(first_expiry - time_to_live / 2).await;
        let alive = leases::count(server.address()).await?;
        if alive as i64 != leases {
            return Err(LoadError::Aborted(format!("only {alive} of {leases} leases exist before expiry")).into());
        }
        sleep_until(first_expiry).await;
        meter.restart();
        // Poll sparingly: listing all leases also costs server CPU.
        let poll_interval = Duration::from_millis(if self.options.size == Size::Full { 500 } else { 100 });
        while 0 < leases::count(server.address()).await? {
            if last_expiry + EXPIRY_TIMEOUT < Instant::now() {
                return Err(LoadError::Aborted("leases did not expire".to_owned()).into());
            }
            sleep(poll_interval).await;
        }
        let expiry_delay = last_expiry.elapsed().as_secs_f64();
        let expiry_cost = meter.read()?;
        let count = leases.unsigned_abs();
        Ok(vec![
            grant_report.elapsed.as_secs_f64(),
            millis(&grant_report.latency, 0.99),
            micros(grant_cost.server, count),
            expiry_delay,
            micros(expiry_cost.server, count),
        ])
    }
}

/// A quantile in milliseconds.
pub(crate) fn millis(latency: &Latency, quantile: f64) -> f64 {
    latency.quantile(quantile).as_secs_f64() * 1e3
}

/// Microseconds per operation.
pub(crate) fn micros(time: Duration, count: u64) -> f64 {
    time.as_secs_f64() * 1e6 / count as f64
}
