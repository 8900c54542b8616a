//! Runs one incarnation of a member, from boot to exit. After boot, it runs the same lifecycle code as the server
//! binary, with a simulated [`Host`].

use std::any::Any;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use detcd_core::integrity::RepairLimit;
use detcd_io::boot::execute::{BootConfig, BootError, boot};
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::driver::Peers;
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::memory::{Consumer, MemoryBudget};
use detcd_io::peer::Incoming;
use detcd_io::peer::snapshot_receiver::receiver;
use detcd_io::repair::{RepairConfig, boot_with_repair};
use detcd_member::compose::{Dependencies, assemble};
use detcd_member::lifecycle::{self, ExitReason, Failure, Host};
use detcd_proto::etcdserverpb::auth_server::AuthServer;
use detcd_proto::etcdserverpb::cluster_server::ClusterServer;
use detcd_proto::etcdserverpb::kv_server::KvServer;
use detcd_proto::etcdserverpb::lease_server::LeaseServer;
use detcd_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use detcd_proto::etcdserverpb::watch_server::WatchServer;
use detcd_proto::v3lockpb::lock_server::LockServer;
use detcd_services::auto_cluster::Agent;
use detcd_services::config::Config;
use detcd_services::context::ServerContext;
use detcd_services::corruption::initial::Inconsistent;
use detcd_services::credentials::passwords::{Lane, verify};
use detcd_services::grpc::auth::AuthService;
use detcd_services::grpc::cluster::ClusterService;
use detcd_services::grpc::kv::KvService;
use detcd_services::grpc::lease::LeaseService;
use detcd_services::grpc::lock::LockService;
use detcd_services::grpc::maintenance::MaintenanceService;
use detcd_services::grpc::watch::WatchService;
use detcd_services::peers::forward::{MemberClient, NoMembers};
use madsim::runtime::NodeHandle;
use madsim::task::JoinHandle;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::server::Router;

use crate::check::bounds::raft_log::RaftLogOracle;
use crate::clients::link::Endpoints;
use crate::clients::local_client::Services;
use crate::clients::read_gate::{GatedWatch, ReadGates};
use crate::machine::Incarnation;
use crate::machine::disk::SimDisk;
use crate::machine::store::SimBackend;
use crate::member::gauges::Gauges;
use crate::member::node_config::NodeConfig;
use crate::mutants::Mutant;
use crate::random::{pick, rng_for};
use crate::scenario::addresses::address;
use crate::scenario::options::Kind;

/// Interval between checks for in-flight requests while draining.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

const REPAIR_LIMIT: RepairLimit = RepairLimit { repairs: 3, window: Duration::from_secs(8) };

/// A state change that a member reports to its supervisor.
#[derive(Debug)]
pub(crate) enum MemberEvent {
    /// The member is serving.
    Ready,
    /// The member failed to boot.
    BootFailed(BootError),
    /// The member failed to boot from a WAL with injected corruption.
    BootFailedOnCorruptWal(BootError),
    /// The member refused to start because its data is inconsistent with its peers'.
    Inconsistent(Inconsistent),
    /// The member exited with a fault.
    Faulted(Fault),
    /// The member shut down gracefully on request.
    Stopped,
    /// The member was removed from its cluster.
    Removed,
}

/// State shared by all incarnations of a member.
#[derive(Clone)]
pub(crate) struct MemberSetup {
    pub(crate) mutant: Option<Mutant>,
    pub(crate) kind: Kind,
    pub(crate) endpoints: Endpoints,
    pub(crate) gauges: Gauges,
    /// The member's cluster configuration. `None` for a standalone member.
    pub(crate) node_config: Option<NodeConfig>,
}

/// The inputs of an incarnation, besides the machine and the configuration.
pub(crate) struct IncarnationParams {
    pub(crate) seed: u64,
    /// The wall-clock time at start.
    pub(crate) wall_millis: u64,
    pub(crate) setup: MemberSetup,
    pub(crate) node: NodeHandle,
    pub(crate) event_sender: mpsc::UnboundedSender<MemberEvent>,
}

/// The simulated host: the member's components are tasks on its node, and its clients run in the same OS process.
struct Process {
    incarnation: Incarnation,
    setup: MemberSetup,
    node: NodeHandle,
    shutdown_signal: oneshot::Receiver<()>,
    event_sender: mpsc::UnboundedSender<MemberEvent>,
    /// A sender whose drop stops accepting clients, and the task that serves them.
    clients: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Host<SimBackend> for Process {
    type Signal = ();

    fn run_blocking(&mut self, _name: &str, task: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        drop(tokio::spawn(task));
        Ok(())
    }

    async fn signal(&mut self) {
        let _ = (&mut self.shutdown_signal).await;
    }

    fn serve(&mut self, member: &ServerContext<SimBackend>) {
        if self.clients.is_none() {
            self.start_serving(member);
        }
        let _ = self.event_sender.send(MemberEvent::Ready);
    }

    async fn drain(&mut self) {
        self.incarnation.begin_shutdown();
        if let Some((close_sender, server_task)) = self.clients.take() {
            drop(close_sender);
            server_task.await.expect("a panic ends the run");
        }
    }

    /// Nothing to flush: sent messages are already in flight, and the network outlives the member.
    async fn disconnect(&mut self) {}
}

impl Process {
    fn start_serving(&mut self, member: &ServerContext<SimBackend>) {
        let (close_sender, closed) = oneshot::channel();
        let server_task = tokio::spawn(serve(self.setup.clone(), member.clone(), self.node.clone(), closed));
        self.clients = Some((close_sender, server_task));
    }
}

/// Serves clients until `closed` resolves, then waits for in-flight requests.
async fn serve(setup: MemberSetup, member: ServerContext<SimBackend>, node: NodeHandle, closed: oneshot::Receiver<()>) {
    let MemberSetup { kind, endpoints, node_config, .. } = setup;
    let closed = async move { drop(closed.await) };
    if kind.has_network() {
        let address = address(node_config.map_or(0, |config| config.slot));
        let (router, services) = router(&member, &endpoints.gates);
        router.serve_with_shutdown(address, closed).await.expect("the address is free");
        while services.iter().any(|service| service.strong_count() > 0) {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    } else {
        endpoints.local_client.open(Services::new(&member), node);
        closed.await;
        endpoints.local_client.drain().await;
    }
}

/// Builds the client-facing services. Each in-flight request holds a strong reference to its service, so the weak
/// references show when draining is complete.
fn router(member: &ServerContext<SimBackend>, gates: &ReadGates) -> (Router, [Weak<dyn Any + Send + Sync>; 7]) {
    let auth = Arc::new(AuthService::new(member.clone()));
    let kv = Arc::new(KvService::new(member.clone()));
    let lease = Arc::new(LeaseService::new(member.clone()));
    let cluster = Arc::new(ClusterService::new(member.clone()));
    let maintenance = Arc::new(MaintenanceService::new(member.clone()));
    let watch = Arc::new(WatchService::new(member.clone()));
    let lock = Arc::new(LockService::new(member.clone()));
    let services: [Weak<dyn Any + Send + Sync>; 7] = [
        Arc::<AuthService<_>>::downgrade(&auth),
        Arc::<KvService<_>>::downgrade(&kv),
        Arc::<LeaseService<_>>::downgrade(&lease),
        Arc::<ClusterService<_>>::downgrade(&cluster),
        Arc::<MaintenanceService<_>>::downgrade(&maintenance),
        Arc::<WatchService<_>>::downgrade(&watch),
        Arc::<LockService<_>>::downgrade(&lock),
    ];
    let router = tonic::transport::Server::builder().add_service(KvServer::from_arc(kv));
    let router = router.add_service(LeaseServer::from_arc(lease)).add_service(ClusterServer::from_arc(cluster));
    let router = router.add_service(MaintenanceServer::from_arc(maintenance)).add_service(AuthServer::from_arc(auth));
    let router = router.add_service(LockServer::from_arc(lock));
    (router.add_service(WatchServer::new(GatedWatch::new(watch, gates.clone()))), services)
}

/// The Raft log's share of the memory budget, drawn at each start. The small ones make apply and followers read from
/// the WAL.
const RAFT_LOG_SHARES: [Option<usize>; 4] = [None, None, Some(4 << 10), Some(32 << 10)];

/// Runs one incarnation of the member, with the steps that `--auto-cluster` adds before and after it.
pub(crate) async fn run_incarnation(
    incarnation: Incarnation,
    mut start: BootConfig,
    config: Config,
    params: IncarnationParams,
) -> MemberEvent {
    let node_config = params.setup.node_config.clone();
    let agent =
        node_config.as_ref().and_then(|node_config| node_config.start_agent(&config, &params.node, params.seed));
    let Some((node_config, agent)) = node_config.zip(agent) else {
        return boot_and_run(incarnation, start, config, params, None).await;
    };
    let (disk, paths) = (SimDisk::new(incarnation.clone()), start.paths.clone());
    if let Err(error) = agent.admit(&disk, &mut start).await {
        return MemberEvent::BootFailed(error);
    }
    if start.options.assigned.is_some() {
        incarnation.lock_machine().image.forget_removed_files();
    }
    match boot_and_run(incarnation, start, config, params, Some(agent)).await {
        MemberEvent::Removed | MemberEvent::BootFailed(BootError::Refused(StartRefusal::Removed)) => {
            node_config.retire(&disk, &paths).await
        }
        event => event,
    }
}

/// Boots, then runs the same lifecycle as the server binary.
async fn boot_and_run(
    incarnation: Incarnation,
    start: BootConfig,
    mut config: Config,
    params: IncarnationParams,
    agent: Option<Arc<Agent<SimBackend>>>,
) -> MemberEvent {
    let IncarnationParams { seed, wall_millis, setup, node, event_sender } = params;
    if let Some(share) = pick(&mut rng_for(seed, "raftlog"), &RAFT_LOG_SHARES) {
        config.limits.memory = config.limits.memory.with(Consumer::RaftLog, share);
    }
    let disk = SimDisk::new(incarnation.clone());
    let open_backend = |directory: PathBuf| crate::mutants::open(incarnation.clone(), directory, setup.mutant);
    // Without store faults, a repair would hide a bug that corrupts the store.
    let has_store_faults = incarnation.lock_machine().stores.checked.is_some();
    let result = match setup.node_config.as_ref().filter(|_| has_store_faults) {
        Some(source) => {
            boot_with_repair(&disk, &start, open_backend, RepairConfig { source, limit: REPAIR_LIMIT, found: None })
                .await
        }
        None => boot(&disk, &start, open_backend).await,
    };
    let booted = match result {
        Ok(booted) => booted,
        Err(error) if incarnation.lock_machine().undo_corruption() => {
            return MemberEvent::BootFailedOnCorruptWal(error);
        }
        Err(error) => return MemberEvent::BootFailed(error),
    };
    incarnation.lock_machine().undo_corruption();
    if let Some(node_config) = &setup.node_config
        && let Err(fault) = node_config.on_booted(&disk, &start.paths, booted.metadata).await
    {
        return MemberEvent::Faulted(fault);
    }
    let (receiver, receiver_handle) = receiver(disk.clone(), &config.data.paths.snap());
    let (peers, forward): (Peers, Arc<dyn MemberClient>) = match &setup.node_config {
        None => (Peers::alone(booted.metadata.cluster, booted.metadata.member), Arc::new(NoMembers)),
        Some(node_config) => node_config.connect(booted.metadata, receiver_handle, &booted.existing_members),
    };
    let memory = MemoryBudget::new(config.limits.memory);
    let surroundings = Dependencies { entropy: Entropy::seeded(seed), wall_millis, peers, forward, memory };
    let mut parts = assemble(booted, &config, surroundings);
    parts.driver = match &setup.node_config {
        None => {
            drop(tokio::spawn(setup.gauges.clone().run_sampler(parts.member.clone())));
            parts
                .driver
                .with_observer(RaftLogOracle::wrap(Arc::new(setup.gauges.clone()), parts.member.driver().memory()))
        }
        Some(node_config) => node_config.attach(parts.driver, &parts.member, &node),
    };
    spawn_tasks(&setup, &parts.member, agent, disk, &config, seed);
    let serves_early = crate::mutants::serves_before_replay(setup.mutant);
    let shutdown_signal = incarnation.install_signal_handler();
    let mut process = Process { incarnation, setup, node, shutdown_signal, event_sender, clients: None };
    if serves_early {
        process.start_serving(&parts.member);
    }
    match lifecycle::run_member(parts, receiver, &config, &mut process).await {
        Ok(ExitReason::Signal(())) => MemberEvent::Stopped,
        Ok(ExitReason::Removed) => MemberEvent::Removed,
        Err(Failure::Fault(fault)) => MemberEvent::Faulted(fault),
        Err(Failure::Inconsistent(reason)) => MemberEvent::Inconsistent(reason),
        Err(Failure::Process(error)) => panic!("unexpected process error without real threads or sockets: {error}"),
    }
}

/// Starts the tasks that the binary runs beside the member.
fn spawn_tasks(
    setup: &MemberSetup,
    member: &ServerContext<SimBackend>,
    agent: Option<Arc<Agent<SimBackend>>>,
    disk: SimDisk,
    config: &Config,
    seed: u64,
) {
    if let Some(bucket) = setup.node_config.as_ref().and_then(|node_config| node_config.bucket.as_ref()) {
        bucket.start_uploader(member, disk, config.data.paths.clone(), seed);
    }
    if setup.kind.has_users() {
        let (passwords, driver) = (member.auth().passwords().clone(), member.driver().clone());
        drop(tokio::spawn(async move {
            let work = |lane| passwords.clone().run_worker(lane, verify, driver.stopped());
            tokio::join!(work(Lane::Normal), work(Lane::LowPriority))
        }));
    }
    if let Some((node_config, agent)) = setup.node_config.as_ref().zip(agent) {
        let (supervise, inbox) = (agent.supervise(member.clone()), node_config.net.inbox_at(node_config.slot));
        drop(tokio::spawn(async move {
            if let Some((by, inbox)) = supervise.await.zip(inbox) {
                let _ = inbox.deliver(Incoming::Removed { by }).await;
            }
        }));
    }
}
