//! Three-member scenarios: the cost of consensus, failover time and follower catch-up.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use detcd_proto::etcdserverpb::{StatusRequest, StatusResponse};
use nix::errno::Errno;
use prost::Message;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::empty_store::{micros, millis};
use super::runner::{HALF_READS, ScenarioError, ScenarioRunner};
use super::{ClusterScale, ClusterScenario, Scale};
use crate::cluster::node_config::NodeConfig;
use crate::cluster::server::{Kind, Server};
use crate::host::cpu::CpuClock;
use crate::host::process::Meter;
use crate::load::access::{Access, Certificate};
use crate::load::client::{CallError, Caller, Response};
use crate::load::requests::{Requests, Rpc};
use crate::load::{KeyOrder, LoadError, Pace, Plan, Shape, Span, WindowEdge, Workload, run};
use crate::report::stats::Spread;
use crate::scenario::rows::Size;

pub const MEMBERS: usize = 3;
const VALUE_BYTES: usize = 256;
/// Timeout for a member to start serving or to catch up.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a single request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval for polling whether a member is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between put attempts during a failover.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);

/// A running detcd or etcd cluster.
#[derive(Debug)]
pub struct Cluster {
    kind: Kind,
    program: PathBuf,
    configs: Vec<NodeConfig>,
    access: Access,
    members: Vec<Option<Server>>,
    /// Declared last, so that the members are killed before their directories are removed.
    temp_dir: TempDir,
}

impl Cluster {
    /// Starts three plaintext members on empty directories and waits until each has acknowledged a put.
    pub async fn start(kind: Kind, program: &Path, parent: &Path) -> Result<Self, ScenarioError> {
        Self::configure(kind, program, parent, MEMBERS)?.bootstrap().await
    }

    /// Like `start`, with client and peer TLS. `flags` replace the common flags.
    pub async fn start_tls(
        kind: Kind,
        program: &Path,
        parent: &Path,
        members: usize,
        flags: &[String],
    ) -> Result<Self, ScenarioError> {
        let mut cluster = Self::configure(kind, program, parent, members)?;
        let certificate = Certificate::generate()?;
        let files = certificate.save(cluster.temp_dir.path())?;
        for config in &mut cluster.configs {
            *config = NodeConfig { flags: flags.to_vec(), ..config.clone().with_tls(&files) };
        }
        cluster.access = certificate.access;
        cluster.bootstrap().await
    }

    fn configure(kind: Kind, program: &Path, parent: &Path, members: usize) -> Result<Self, ScenarioError> {
        std::fs::create_dir_all(parent)?;
        let temp_dir = tempfile::Builder::new().prefix(&format!("{kind}-cluster-")).tempdir_in(parent)?;
        let configs = match members {
            1 => NodeConfig::new_cluster::<1>(temp_dir.path())?.to_vec(),
            3 => NodeConfig::new_cluster::<3>(temp_dir.path())?.to_vec(),
            5 => NodeConfig::new_cluster::<5>(temp_dir.path())?.to_vec(),
            _ => return Err(LoadError::Plan("a cluster must have 1, 3 or 5 members").into()),
        };
        let members = configs.iter().map(|_| None).collect();
        Ok(Self { kind, program: program.to_owned(), configs, access: Access::default(), members, temp_dir })
    }

    async fn bootstrap(mut self) -> Result<Self, ScenarioError> {
        for member in 0..self.configs.len() {
            self.start_member(member)?;
        }
        for member in 0..self.configs.len() {
            self.wait_until_serving(member).await?;
        }
        Ok(self)
    }

    /// The client addresses of the first three members. A single member's address is repeated.
    pub fn addresses(&self) -> [SocketAddr; MEMBERS] {
        std::array::from_fn(|index| self.configs[index % self.configs.len()].client)
    }

    pub fn access(&self) -> &Access {
        &self.access
    }

    pub fn configs(&self) -> &[NodeConfig] {
        &self.configs
    }

    /// The PIDs of the running members.
    pub fn process_ids(&self) -> Vec<u32> {
        self.members.iter().flatten().map(Server::process_id).collect()
    }

    /// Fails if a member has exited without being killed.
    pub fn check_alive(&mut self) -> Result<(), ScenarioError> {
        Ok(self.members.iter_mut().flatten().try_for_each(Server::check_alive)?)
    }

    /// The CPU clocks of the running members.
    pub fn clocks(&self) -> Result<Vec<CpuClock>, Errno> {
        self.members.iter().flatten().map(Server::cpu_clock).collect()
    }

    pub fn start_member(&mut self, member: usize) -> Result<(), ScenarioError> {
        let server = Server::start_member(self.kind, &self.program, self.temp_dir.path(), &self.configs[member])?;
        self.members[member] = Some(server);
        Ok(())
    }

    /// Kills a member with SIGKILL, simulating a machine failure.
    pub fn kill(&mut self, member: usize) {
        self.members[member] = None;
    }

    /// Waits until `member` acknowledges a put. Attempts overlap, so a dropped proposal does not prolong a measured
    /// start. Their interval grows to 5 % of the elapsed time, which limits the open connections.
    pub async fn wait_until_serving(&mut self, member: usize) -> Result<(), ScenarioError> {
        let (started, mut attempts) = (Instant::now(), JoinSet::new());
        while started.elapsed() < WAIT_TIMEOUT {
            attempts.spawn(try_put(self.configs[member].client, self.access.clone()));
            if any_succeeds(&mut attempts, POLL_INTERVAL.max(started.elapsed() / 20)).await? {
                return Ok(());
            }
            self.check_alive()?;
        }
        Err(LoadError::Aborted(format!("member {} did not start serving", member + 1)).into())
    }

    /// Returns the member that reports itself as leader.
    pub async fn leader(&self) -> Result<usize, ScenarioError> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            for (member, config) in self.configs.iter().enumerate() {
                if let Some(status) = status(config.client, &self.access).await
                    && status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(member);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(LoadError::Aborted("no leader was elected".to_owned()).into())
    }

    /// Waits until `member` reaches the current applied index of another member.
    async fn wait_until_caught_up(&self, member: usize, other: usize) -> Result<(), ScenarioError> {
        let target = status(self.configs[other].client, &self.access).await.map(|status| status.raft_applied_index);
        let Some(target) = target else {
            return Err(LoadError::Aborted("failed to get a running member's status".to_owned()).into());
        };
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while status(self.configs[member].client, &self.access)
            .await
            .is_none_or(|status| status.raft_applied_index < target)
        {
            if deadline < Instant::now() {
                return Err(LoadError::Aborted(format!("member {} did not catch up", member + 1)).into());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Fetches a member's status. Returns `None` on any error or timeout.
async fn status(server: SocketAddr, access: &Access) -> Option<StatusResponse> {
    let attempt = async {
        let response = Caller::connect_as(server, access)
            .await?
            .unary("/etcdserverpb.Maintenance/Status", &StatusRequest {})
            .await?;
        let Response::Message(message) = response else { return Ok(None) };
        Ok::<_, CallError>(StatusResponse::decode(message).ok())
    };
    timeout(ATTEMPT_TIMEOUT, attempt).await.ok()?.ok()?
}

/// Returns whether a put succeeds.
async fn try_put(server: SocketAddr, access: Access) -> bool {
    let shape =
        Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, keys: 1, value_bytes: VALUE_BYTES, seed: 0 };
    let attempt = async { Caller::connect_as(server, &access).await?.call(Requests::new(shape).generate(0)).await };
    matches!(timeout(ATTEMPT_TIMEOUT, attempt).await, Ok(Ok(Response::Message(_))))
}

/// Sends a put to the servers round-robin every few milliseconds, until one succeeds.
async fn wait_for_put(servers: &[SocketAddr]) -> io::Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut attempts = JoinSet::new();
    for &server in servers.iter().cycle() {
        attempts.spawn(try_put(server, Access::default()));
        if any_succeeds(&mut attempts, PROBE_INTERVAL).await? {
            return Ok(());
        }
        if deadline < Instant::now() {
            break;
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "no leader was elected"))
}

/// Returns true as soon as an attempt succeeds, or false after `interval`.
async fn any_succeeds(attempts: &mut JoinSet<bool>, interval: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + interval;
    while let Ok(Some(succeeded)) = tokio::time::timeout_at(deadline, attempts.join_next()).await {
        if succeeded? {
            return Ok(true);
        }
    }
    tokio::time::sleep_until(deadline).await;
    Ok(false)
}

impl ScenarioRunner<'_> {
    /// Starts a three-member cluster.
    pub async fn cluster(&self, kind: Kind) -> Result<Cluster, ScenarioError> {
        if self.options.size == Size::Full {
            nix::unistd::sync();
        }
        Cluster::start(kind, self.program(kind), &self.options.directory).await
    }

    /// Runs a three-member scenario.
    pub(super) async fn run_cluster(
        &mut self,
        kind: Kind,
        scenario: ClusterScenario,
    ) -> Result<Vec<f64>, ScenarioError> {
        match scenario {
            ClusterScenario::PutOne => self.requests(kind, Workload::Put, 1).await,
            ClusterScenario::PutMany => self.requests(kind, Workload::Put, self.scale.cluster.clients).await,
            ClusterScenario::RangeMany => {
                self.requests(kind, Workload::LinearizableRange, self.scale.cluster.clients).await
            }
            ClusterScenario::FixedRate => self.fixed_rate(kind).await,
            ClusterScenario::Idle => self.idle(kind).await,
            ClusterScenario::Failover => self.failover(kind).await,
            ClusterScenario::CatchUp => self.catch_up(kind).await,
        }
    }

    /// Runs closed-loop clients, with connections to all members.
    async fn requests(&self, kind: Kind, workload: Workload, clients: usize) -> Result<Vec<f64>, ScenarioError> {
        let cluster = self.cluster(kind).await?;
        let plan = self.plan_for(cluster.addresses(), clients, self.shape(workload, self.options.keys, VALUE_BYTES));
        if workload != Workload::Put {
            let shape = Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, ..plan.shape };
            run(&Plan { shape, span: Span::Count(self.options.keys), ..plan }, |_| ()).await?;
        }
        let mut meter = Meter::start(cluster.clocks()?)?;
        let mut cost = None;
        let report = run(&plan, |edge| match edge {
            WindowEdge::Opened => meter.restart(),
            WindowEdge::Closed => cost = Some(meter.read()),
        })
        .await?;
        let cost = cost.expect("the window has closed")?;
        let latency = &report.latency;
        let (p50, p99) = (millis(latency, 0.5), millis(latency, 0.99));
        Ok(vec![report.per_second(), p50, p99, micros(cost.server, latency.requests()), cost.generator])
    }

    /// Measures the latency of puts and linearizable reads at a fixed rate.
    async fn fixed_rate(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let cluster = self.cluster(kind).await?;
        let shape = self.shape(HALF_READS, self.options.keys, VALUE_BYTES);
        let plan = self.plan_for(cluster.addresses(), self.scale.cluster.clients, shape);
        let in_order = Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, ..shape };
        run(&Plan { shape: in_order, span: Span::Count(shape.keys), ..plan }, |_| ()).await?;
        let pace = Pace::Scheduled { per_second: self.options.rate.unwrap_or(self.scale.cluster.rate) };
        let meter = Meter::start(cluster.clocks()?)?;
        let report = run(&Plan { pace, ..plan }, |_| ()).await?;
        let mut figures = vec![report.per_second()];
        for rpc in [Rpc::Put, Rpc::Range] {
            figures.extend([0.5, 0.99].map(|quantile| millis(report.for_rpc(rpc), quantile)));
        }
        figures.push(meter.read()?.generator);
        Ok(figures)
    }

    /// Measures the CPU usage of three idle members.
    async fn idle(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let cluster = self.cluster(kind).await?;
        sleep(Duration::from_millis(self.scale.settle_ms)).await;
        let meter = Meter::start(cluster.clocks()?)?;
        let started = Instant::now();
        sleep(self.options.measured).await;
        let cost = meter.read()?;
        let percent = cost.server.div_duration_f64(started.elapsed()) * 100.0;
        Ok(vec![percent, percent / MEMBERS as f64])
    }

    /// Repeatedly kills the leader and measures the time until a put succeeds on a survivor.
    async fn failover(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let mut cluster = self.cluster(kind).await?;
        let mut times = Vec::new();
        for _ in 0..self.scale.cluster.failovers {
            let leader = cluster.leader().await?;
            let others: Vec<usize> = (0..MEMBERS).filter(|&member| member != leader).collect();
            let survivors: Vec<SocketAddr> = others.iter().map(|&other| cluster.configs[other].client).collect();
            let killed_at = Instant::now();
            cluster.kill(leader);
            wait_for_put(&survivors).await?;
            times.push(killed_at.elapsed().as_secs_f64() * 1e3);
            cluster.start_member(leader)?;
            cluster.wait_until_serving(leader).await?;
            cluster.wait_until_caught_up(leader, others[0]).await?;
            sleep(Duration::from_millis(self.scale.settle_ms / 5)).await;
        }
        let spread = Spread::of(&times).ok_or(LoadError::NoResponses)?;
        Ok(vec![spread.median, spread.max])
    }

    /// Restarts a follower that has missed many entries, while the other members serve requests.
    async fn catch_up(&mut self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let rate = self.cluster_rate().await?;
        let mut cluster = self.cluster(kind).await?;
        let leader = cluster.leader().await?;
        let [stopped, other] = [(leader + 1) % MEMBERS, (leader + 2) % MEMBERS];
        cluster.kill(stopped);
        let running = [leader, other, leader].map(|member| cluster.configs[member].client);
        let Scale { clients, window_ms, settle_ms, cluster: ClusterScale { clients: many, .. }, .. } = self.scale;
        let shape = self.shape(Workload::Put, self.options.dataset, VALUE_BYTES);
        let preload = self.plan_for(running, many, shape);
        run(&Plan { span: Span::Count(self.options.dataset), ..preload }, |_| ()).await?;
        sleep(Duration::from_millis(settle_ms)).await;

        let window = Duration::from_millis(window_ms);
        let span = Span::Count((window.as_secs_f64() * rate as f64).ceil() as u64);
        let pace = Pace::Scheduled { per_second: rate };
        let plan = Plan { pace, span, ..self.plan_for(running, clients, shape) };
        let quiet = run(&plan, |_| ()).await?;
        let started = Instant::now();
        cluster.start_member(stopped)?;
        let catch_up = async {
            cluster.wait_until_caught_up(stopped, leader).await?;
            Ok::<_, ScenarioError>(started.elapsed())
        };
        let during = async { run(&plan, |_| ()).await.map_err(ScenarioError::from) };
        let (elapsed, during) = tokio::try_join!(catch_up, during)?;
        // From now on the member shares CPUs and disk with the others, which adds latency even after it has caught up.
        let afterwards = run(&plan, |_| ()).await?;
        let [quiet, during, afterwards] = [quiet, during, afterwards].map(|report| millis(&report.latency, 0.99));
        Ok(vec![elapsed.as_secs_f64(), quiet, during, afterwards, during / quiet, during / afterwards])
    }
}
