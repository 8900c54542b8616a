//! Runs one incarnation of a member, from boot to exit. After boot, it runs the same lifecycle code as the server
//! binary, with a simulated [`Host`].

use std::any::Any;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use detcd_io::boot::execute::{BootError, Start, boot};
use detcd_io::driver::Peers;
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::memory::{Consumer, MemoryBudget};
use detcd_io::peer::snapshot_receiver::receiver;
use detcd_proto::etcdserverpb::auth_server::AuthServer;
use detcd_proto::etcdserverpb::cluster_server::ClusterServer;
use detcd_proto::etcdserverpb::kv_server::KvServer;
use detcd_proto::etcdserverpb::lease_server::LeaseServer;
use detcd_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use detcd_proto::etcdserverpb::watch_server::WatchServer;
use detcd_proto::v3lockpb::lock_server::LockServer;
use detcd_server::auth::passwords::{Lane, verify};
use detcd_server::cluster::forward::{MemberClient, NoMembers};
use detcd_server::compose::{Surroundings, assemble};
use detcd_server::config::Config;
use detcd_server::context::ServerContext;
use detcd_server::corruption::at_start::Inconsistent;
use detcd_server::grpc::auth::AuthService;
use detcd_server::grpc::cluster::ClusterService;
use detcd_server::grpc::kv::KvService;
use detcd_server::grpc::lease::LeaseService;
use detcd_server::grpc::lock::LockService;
use detcd_server::grpc::maintenance::MaintenanceService;
use detcd_server::grpc::watch::WatchService;
use detcd_server::life::{self, Ended, Failure, Host};
use madsim::runtime::NodeHandle;
use madsim::task::JoinHandle;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::server::Router;

use crate::check::bounds::raft_log::RaftLogOracle;
use crate::clients::link::Endpoints;
use crate::cluster::node_config::NodeConfig;
use crate::disk::SimDisk;
use crate::gauges::Gauges;
use crate::local_client::Services;
use crate::machine::Life;
use crate::mutants::Mutant;
use crate::options::Kind;
use crate::options::{dice_of, pick};
use crate::read_gate::{GatedWatch, ReadGates};
use crate::store::SimBackend;
use crate::world::address;

/// Interval between checks for in-flight requests while draining.
const LOOK: Duration = Duration::from_millis(10);

/// A state change that a member reports to its supervisor.
#[derive(Debug)]
pub(crate) enum News {
    /// The member is serving.
    Ready,
    /// The member failed to boot.
    Refused(BootError),
    /// The member failed to boot from a WAL with injected corruption.
    Rotten(BootError),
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
pub(crate) struct Given {
    pub(crate) mutant: Option<Mutant>,
    pub(crate) kind: Kind,
    pub(crate) ways: Endpoints,
    pub(crate) gauges: Gauges,
    /// The member's cluster configuration. `None` for a standalone member.
    pub(crate) seat: Option<NodeConfig>,
}

/// The inputs of an incarnation, besides the machine and the configuration.
pub(crate) struct Running {
    pub(crate) seed: u64,
    /// The wall-clock time at start.
    pub(crate) wall_millis: u64,
    pub(crate) given: Given,
    pub(crate) node: NodeHandle,
    pub(crate) tell: mpsc::UnboundedSender<News>,
}

/// The simulated host: the member's components are tasks on its node, and its clients run in the same OS process.
struct Process {
    life: Life,
    given: Given,
    node: NodeHandle,
    stopped: oneshot::Receiver<()>,
    tell: mpsc::UnboundedSender<News>,
    /// A sender whose drop stops accepting clients, and the task that serves them.
    clients: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Host<SimBackend> for Process {
    type Signal = ();

    fn run_blocking(&mut self, _name: &str, part: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        drop(tokio::spawn(part));
        Ok(())
    }

    async fn signal(&mut self) {
        let _ = (&mut self.stopped).await;
    }

    fn serve(&mut self, member: &ServerContext<SimBackend>) {
        if self.clients.is_none() {
            self.open(member);
        }
        let _ = self.tell.send(News::Ready);
    }

    async fn drain(&mut self) {
        self.life.begin_end();
        if let Some((closing, serving)) = self.clients.take() {
            drop(closing);
            serving.await.expect("a panic ends the run");
        }
    }

    /// Nothing to flush: sent messages are already in flight, and the network outlives the member.
    async fn disconnect(&mut self) {}
}

impl Process {
    fn open(&mut self, member: &ServerContext<SimBackend>) {
        let (closing, closed) = oneshot::channel();
        let serving = tokio::spawn(serve(self.given.clone(), member.clone(), self.node.clone(), closed));
        self.clients = Some((closing, serving));
    }
}

/// Serves clients until `closed` resolves, then waits for in-flight requests.
async fn serve(given: Given, member: ServerContext<SimBackend>, node: NodeHandle, closed: oneshot::Receiver<()>) {
    let Given { kind, ways, seat, .. } = given;
    let closed = async move { drop(closed.await) };
    if kind.has_network() {
        let address = address(seat.map_or(0, |seat| seat.place));
        let (router, served) = router(&member, &ways.gates);
        router.serve_with_shutdown(address, closed).await.expect("nobody else has the address");
        while served.iter().any(|service| service.strong_count() > 0) {
            tokio::time::sleep(LOOK).await;
        }
    } else {
        ways.door.open(Services::new(&member), node);
        closed.await;
        ways.door.drain().await;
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
    let served: [Weak<dyn Any + Send + Sync>; 7] = [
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
    (router.add_service(WatchServer::new(GatedWatch::new(watch, gates.clone()))), served)
}

/// The Raft log's share of the memory budget, drawn at each start. The small ones make apply and followers read from
/// the WAL.
const RAFT_LOG_SHARES: [Option<usize>; 4] = [None, None, Some(4 << 10), Some(32 << 10)];

/// Runs one incarnation of the member: boot, then the same lifecycle as the server binary.
pub(crate) async fn live(life: Life, start: Start, mut config: Config, running: Running) -> News {
    let Running { seed, wall_millis, given, node, tell } = running;
    if let Some(share) = pick(&mut dice_of(seed, "raftlog"), &RAFT_LOG_SHARES) {
        config.limits.memory = config.limits.memory.with(Consumer::RaftLog, share);
    }
    let disk = SimDisk::new(life.clone());
    let opening = |directory: PathBuf| crate::mutants::open(life.clone(), directory, given.mutant);
    let booted = match boot(&disk, &start, opening).await {
        Ok(booted) => booted,
        Err(error) if life.peek().mend() => return News::Rotten(error),
        Err(error) => return News::Refused(error),
    };
    life.peek().mend();
    let (receiver, receiver_handle) = receiver(disk, &config.data.places.snap());
    let (peers, forward): (Peers, Arc<dyn MemberClient>) = match &given.seat {
        None => (Peers::alone(booted.metadata.cluster, booted.metadata.member), Arc::new(NoMembers)),
        Some(seat) => seat.line(booted.metadata, receiver_handle, &booted.others),
    };
    let memory = MemoryBudget::new(config.limits.memory);
    let surroundings = Surroundings { entropy: Entropy::seeded(seed), wall_millis, peers, forward, memory };
    let mut parts = assemble(booted, &config, surroundings);
    parts.driver = match &given.seat {
        None => {
            drop(tokio::spawn(given.gauges.clone().watch(parts.member.clone())));
            parts
                .driver
                .with_probe(RaftLogOracle::before(Arc::new(given.gauges.clone()), parts.member.driver().memory()))
        }
        Some(seat) => seat.take(parts.driver, &parts.member, &node),
    };
    if given.kind.has_users() {
        let (passwords, driver) = (parts.member.auth().passwords().clone(), parts.member.driver().clone());
        drop(tokio::spawn(async move {
            let work = |lane| passwords.clone().work(lane, verify, driver.stopped());
            tokio::join!(work(Lane::Usual), work(Lane::Guesses))
        }));
    }
    let serves_early = crate::mutants::serves_before_replay(given.mutant);
    let stopped = life.hear_signals();
    let mut process = Process { life, given, node, stopped, tell, clients: None };
    if serves_early {
        process.open(&parts.member);
    }
    match life::live(parts, receiver, &config, &mut process).await {
        Ok(Ended::Signal(())) => News::Stopped,
        Ok(Ended::Removed) => News::Removed,
        Err(Failure::Fault(fault)) => News::Faulted(fault),
        Err(Failure::Inconsistent(why)) => News::Inconsistent(why),
        Err(Failure::Process(error)) => panic!("a process without threads and sockets failed: {error}"),
    }
}
