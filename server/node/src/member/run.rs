//! Runs a member: binds the ports, boots, and gives [`run_member`] its threads, sockets and signals.
//!
//! Ports are bound before the data directory is touched. Clients are served only after the member has published its
//! attributes, which is exactly what `ready to serve client requests` and systemd's readiness notification mean.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use detcd_common::log::{Line, Log, Severity};
use detcd_common::tls;
use detcd_io::boot::execute::{BootError, Booted};
use detcd_io::boot::plan::StartWarning;
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::boot::start_counters::{self, StartCounters};
use detcd_io::boot::url;
use detcd_io::clock::wall_millis;
use detcd_io::disk::RealDisk;
use detcd_io::driver::Peers;
use detcd_io::fault::Fault;
use detcd_io::memory::MemoryBudget;
use detcd_io::peer::snapshot_receiver::{SnapshotReceiver, receiver};
use detcd_io::peer::{Directory, Peer, Transport as _, inbox_with_budget};
use detcd_io::repair::history::RepairHistory;
use detcd_io::snap::membership;
use detcd_io::store::lmdb::Lmdb;
use detcd_member::compose::{Dependencies, assemble};
use detcd_member::lifecycle::{ExitReason, Host, run_member};
use detcd_services::config::Config;
use detcd_services::config::discovery::Timeouts;
use detcd_services::context::ServerContext;
use detcd_services::credentials::passwords::{Lane, Verify, verify};
use detcd_services::grpc::diagnostics::ProcessInfo;
use detcd_services::task;
use nix::libc::{SIGKILL, c_int};
use tokio::sync::watch;

use crate::grpc::connections::Protocols;
use crate::member::backup::Backup;
use crate::member::failure::Failure;
use crate::member::listeners::{self, ClientListener, ListenerTasks};
use crate::member::rollback::RollbackGuard;
use crate::member::start::{Ports, check_mode, entropy, log_notices, resolve_start_options, retire, start};
use crate::member::{revision_times, snap_note, start_lines};
use crate::peer::member_client::HttpMemberClient;
use crate::peer::repair::RepairToken;
use crate::peer::{Membership, Network, auto_cluster};
use crate::platform::one_worker::{EventFdWaker, on_one_worker};
use crate::platform::priority;
use crate::platform::scope::{self, Partition, Scope};
use crate::platform::signals::ShutdownSignal;
use crate::platform::systemd::{ServiceManager, Stage};
use crate::platform::worker_threads::{Activity, Workers, spawn_with_runtime, spawn_without_runtime};
use crate::telemetry::metrics::{Metrics, Sources};
use crate::telemetry::peer_counters::PeerCounters;
use crate::telemetry::traces::Tracer;
use crate::transport::channel::channel;
use crate::transport::connection_limit::Listener;
use crate::transport::dialer::Dialer;
use crate::transport::sockets::{self, InProcessSockets};

/// Timeout for the blocking workers to exit after a failure.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for exporting the remaining spans at shutdown.
const SPAN_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The startup counters, stored next to the data directory. Writing them is best effort and never fails a start.
struct Counters {
    path: Option<PathBuf>,
    journal: StartCounters,
}

impl Counters {
    fn load(config: &Config, environment: &Environment) -> Self {
        let path = start_counters::journal_path(&config.data.paths.data_dir).filter(|_| !environment.is_embedded);
        let journal = path.as_deref().map(start_counters::load).unwrap_or_default();
        Self { path, journal }
    }

    fn update(&mut self, update: impl FnOnce(&mut StartCounters)) {
        update(&mut self.journal);
        if let Some(path) = &self.path
            && let Err(error) = start_counters::save(path, &self.journal)
        {
            tracing::warn!(%error, path = %path.display(), "failed to save startup counters");
        }
    }
}

/// What a member gets from the program that runs it.
pub struct Environment {
    pub shutdown: ShutdownSignal,
    pub info: ProcessInfo,
    pub manager: ServiceManager,
    /// Returns the allocator's unused memory to the OS.
    pub purge_memory: fn(),
    /// The peer URLs to treat as unreachable. Only a test cluster sets this.
    pub partition: Option<Partition>,
    /// Whether the member shares its process. It then logs its name, and keeps no file beside its data directory.
    pub is_embedded: bool,
}

impl Environment {
    /// The environment of a member that does not own its process. `settings` are its flags, without secrets.
    #[must_use]
    pub fn embedded(settings: Vec<String>) -> Self {
        let info = ProcessInfo { settings, log: Log::to_tracing() };
        Self {
            shutdown: ShutdownSignal::default(),
            info,
            manager: ServiceManager::none(),
            purge_memory: || {},
            partition: None,
            is_embedded: true,
        }
    }
}

/// State that outlives a restart for repair.
pub(super) struct Shared {
    pub(super) environment: Environment,
    pub(super) scope: Arc<Scope>,
    pub(super) in_process: InProcessSockets,
    /// The member, while it serves clients.
    pub(super) serving: watch::Sender<Option<ServerContext<Lmdb>>>,
}

/// The threads of one run.
struct Threads {
    workers: Arc<Activity>,
    blocking: Mutex<Vec<JoinHandle<()>>>,
}

impl Threads {
    fn blocking(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.blocking.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn join(&self) {
        self.blocking().drain(..).for_each(|thread| drop(thread.join()));
    }

    /// After a fatal local error, a thread may be stuck on the disk.
    fn join_briefly(&self) {
        let started = Instant::now();
        while !self.blocking().iter().all(JoinHandle::is_finished) && started.elapsed() < JOIN_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Runs a member until a signal, a failure or the abort of its scope stops it. An abort is reported as SIGKILL.
pub(super) fn run(config: &Config, shared: &Shared) -> Result<ExitReason<c_int>, Failure> {
    let rollback = RollbackGuard::new(config, &shared.environment.shutdown);
    let mut corruption = None;
    loop {
        match (run_once(config, shared, corruption.take()), shared.environment.shutdown.received()) {
            (Ok(ExitReason::Removed), None) if config.urls.auto_cluster.is_some() => {
                retire(config)?;
                continue;
            }
            (Ok(exit_reason), _) => return Ok(exit_reason),
            (Err(Stop::Interrupted(signal)), _) => {
                shared.environment.manager.enter(Stage::Stopping);
                rollback.iter().for_each(RollbackGuard::export);
                return Ok(ExitReason::Signal(signal));
            }
            (Err(Stop::Failed(failure)), _) => {
                rollback.iter().for_each(|rollback| rollback.on_failure(&failure));
                return Err(failure);
            }
            (Err(Stop::ForRepair(_)), Some(signal)) => return Ok(ExitReason::Signal(signal)),
            (Err(Stop::ForRepair(fault)), None) => corruption = Some(fault),
        }
        tracing::warn!("restarting the member because its store is corrupt");
    }
}

/// Why a member stopped without a graceful shutdown.
enum Stop {
    /// This signal arrived during startup.
    Interrupted(c_int),
    /// It found corruption in its store.
    ForRepair(Fault),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Runs a member on a new runtime, and waits for its threads. `corruption` is why it last stopped.
fn run_once(config: &Config, shared: &Shared, corruption: Option<Fault>) -> Result<ExitReason<c_int>, Stop> {
    let runtime = Workers::start().map_err(Failure::Process)?;
    let threads = Threads { workers: runtime.activity(), blocking: Mutex::default() };
    let handle = runtime.handle().clone();
    let mut main = Box::pin(scope::abortable(boot_and_run(config, shared, corruption, &threads)));
    let outcome = shared.scope.run(|| runtime.block_on(&mut main));
    // This drops the last copier handles. The copier exits, and is the last user of the store.
    shared.serving.send_replace(None);
    drop(runtime);
    let outcome = outcome.and_then(Result::ok).filter(|_| !shared.scope.is_aborted());
    if let Some(Err(Stop::Failed(_))) = outcome {
        shared.scope.abort();
        threads.join_briefly();
    } else {
        threads.join();
        shared.scope.forget_workers();
    }
    // After an abort, this future still holds the data directory lock, which must outlive the writers.
    let _context = handle.enter();
    drop(main);
    outcome.unwrap_or(Ok(ExitReason::Signal(SIGKILL)))
}

/// Runs a step of startup, and cancels it at a shutdown signal.
async fn interruptible<T>(shutdown: &ShutdownSignal, step: impl Future<Output = T>) -> Result<T, Stop> {
    tokio::select! {
        biased;
        signal = shutdown.wait() => Err(Stop::Interrupted(signal)),
        output = step => Ok(output),
    }
}

async fn boot_and_run(
    config: &Config,
    shared: &Shared,
    corruption: Option<Fault>,
    threads: &Threads,
) -> Result<ExitReason<c_int>, Stop> {
    let Environment { shutdown, info, manager, purge_memory, .. } = &shared.environment;
    let started = Instant::now();
    let backup = config.data.backup.as_ref().map(Backup::open).transpose().map_err(Failure::Backup)?;
    let mut counters = Counters::load(config, &shared.environment);
    let mut ports = interruptible(shutdown, Ports::open(config)).await?.inspect_err(|_| {
        counters.update(StartCounters::on_listener_failure);
    })?;
    let options = interruptible(shutdown, resolve_start_options(config, &mut ports)).await?.map_err(|error| {
        counters.update(|journal| {
            journal.on_bootstrap_error(error.reason());
            journal.discovery_token_reuses =
                journal.discovery_token_reuses.saturating_add(error.is_token_reuse().into());
        });
        Failure::Discovery(error)
    })?;
    manager.enter(Stage::Starting("loading the store and the WAL"));
    let token = RepairToken::random().map_err(Failure::Process)?;
    let booted =
        interruptible(shutdown, Box::pin(start(config, options, &ports, manager, (token, corruption)))).await?;
    if ports.agent.is_some() && matches!(booted, Err(BootError::Refused(StartRefusal::Removed))) {
        return Ok(ExitReason::Removed);
    }
    let booted = booted.map_err(|error| {
        counters.update(|journal| journal.on_bootstrap_error(error.reason()));
        info.log.write(&Line::new(Severity::Error, "bootstrap failed").with("error", error.to_string()));
        Failure::Boot(error)
    })?;
    if booted.warnings.iter().any(|notice| matches!(notice, StartWarning::UnsupportedArch { .. })) {
        counters.update(StartCounters::on_unsupported_arch);
    }
    log_notices(&booted, &info.log);
    check_mode(&config.data.paths.data_dir);
    snap_note::write(&config.data.paths.snap());
    purge_memory();
    let socket = sockets::listen_in_process(Arc::clone(&shared.in_process));
    ports.clients.push((Protocols::Grpc, Listener { socket, slots: Arc::clone(&ports.places[0]) }));
    manager.enter(Stage::Starting("waiting for quorum"));
    let _running = shutdown.mark_running();
    if let Some(signal) = shutdown.received() {
        return Err(Stop::Interrupted(signal));
    }
    let is_read_only = booted.is_read_only;
    match assemble_and_run(config, shared, booted, ports, backup, (counters, started), threads).await {
        // A read-only member has already found that it cannot repair its store.
        Err(Failure::Fault(fault)) if fault.is_store_corrupt() && !is_read_only => Err(Stop::ForRepair(fault)),
        result => Ok(result?),
    }
}

/// Assembles the member and runs it.
async fn assemble_and_run(
    config: &Config,
    shared: &Shared,
    booted: Booted<RealDisk, Lmdb>,
    ports: Ports,
    backup: Option<Backup>,
    (counters, started): (Counters, Instant),
    threads: &Threads,
) -> Result<ExitReason<c_int>, Failure> {
    let Ports { clients, monitors, peers, starting, closing_peers, places: connection_limits, dialer, agent } = ports;
    start_lines::starting(config, booted.metadata);
    let memory = MemoryBudget::new(config.limits.memory);
    let (network, receiver, driver_peers) = build_network(config, &booted, &dialer, memory.clone());
    let surroundings = Dependencies {
        entropy: entropy()?,
        wall_millis: wall_millis(),
        peers: driver_peers,
        forward: Arc::new(HttpMemberClient::new(dialer.clone())),
        memory,
    };
    let parts = assemble(booted, config, surroundings);
    auto_cluster::spawn(agent, &parts.member, &network);
    let (tracer, exporter) = tracer(config, closing_peers.subscribe())?.unzip();
    let repairs = RepairHistory::read(&RealDisk::default(), &config.data.paths).await.total;
    let (disk, peer_counters) = (parts.disk_stats.clone(), Arc::clone(network.counts()));
    let sources = Sources { disk, peers: peer_counters, connection_limits, repairs, tracer };
    let metrics = Metrics::new(&parts.member, &counters.journal, sources, config);
    let (router, transport) = (listeners::peer_router(parts.member.clone(), network.clone(), dialer), network.clone());
    if config.features.initial_corrupt_check {
        starting.serve_hashes(router.clone());
    }
    task::spawn(async move {
        transport.wait_for_peer_list().await;
        starting.finish(router);
    });
    // Serve monitoring immediately, since it is used to see whether the member comes up.
    let monitors = listeners::serve_metrics(monitors, &parts.member, &metrics, config, &closing_peers.subscribe());
    let mut process = Process {
        config,
        shared,
        counters,
        started,
        metrics,
        threads,
        clients: Clients::Bound(clients, shared.environment.info.clone()),
        closing_clients: watch::Sender::new(false),
        monitors: Some(monitors),
        peers: Some(peers),
        closing_peers,
        network,
    };
    process.spawn_password_threads(&parts.member).map_err(Failure::Process)?;
    let record_times = revision_times::record(parts.member.clone(), config.data.paths.member());
    process.run_blocking("detcd-times", record_times).map_err(Failure::Process)?;
    if let Some(backup) = backup {
        process
            .threads
            .blocking()
            .push(backup.spawn(&parts.member, &config.data.paths, entropy()?).map_err(Failure::Process)?);
    }
    let exit_reason = run_member(parts, receiver, config, &mut process).await?;
    if let Some(exporter) = exporter {
        // An unreachable collector must not delay shutdown.
        let _ = tokio::time::timeout(SPAN_FLUSH_TIMEOUT, exporter).await;
    }
    Ok(exit_reason)
}

/// A tracer and the task that exports its spans.
type Tracing = (Arc<Tracer>, tokio::task::JoinHandle<()>);

fn tracer(config: &Config, closed: watch::Receiver<bool>) -> Result<Option<Tracing>, Failure> {
    let Some(tracing_config) = &config.features.tracing else { return Ok(None) };
    let tls = tracing_config.collector.scheme().is_secure().then(|| tls::client::config(None, None, false));
    let collector = channel(&tracing_config.collector, tls.transpose().map_err(Failure::Tls)?, Timeouts::default());
    let (tracer, exporter) = Tracer::new(tracing_config, collector, entropy()?, closed);
    Ok(Some((tracer, task::spawn(exporter))))
}

/// The real process as the member's host.
struct Process<'a> {
    config: &'a Config,
    shared: &'a Shared,
    counters: Counters,
    started: Instant,
    metrics: Metrics,
    threads: &'a Threads,
    clients: Clients,
    closing_clients: watch::Sender<bool>,
    monitors: Option<ListenerTasks>,
    peers: Option<ListenerTasks>,
    closing_peers: watch::Sender<bool>,
    network: Network,
}

/// The state of the client listeners.
enum Clients {
    Bound(Vec<ClientListener>, ProcessInfo),
    Served(ListenerTasks),
    Closed,
}

impl Host<Lmdb> for Process<'_> {
    type Signal = c_int;

    fn run_blocking(&mut self, name: &str, worker: impl Future<Output = ()> + Send + 'static) -> std::io::Result<()> {
        self.threads.blocking().push(spawn_with_runtime(name, worker)?);
        Ok(())
    }

    fn run_wal_writer(&mut self, name: &str, writer: impl Future<Output = ()> + Send + 'static) -> std::io::Result<()> {
        self.threads.blocking().push(spawn_without_runtime(name, writer)?);
        Ok(())
    }

    fn lower_priority() {
        priority::lower();
    }

    fn run_driver<T: Send + 'static>(
        &mut self,
        driver: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        let event_waker = EventFdWaker::new(Arc::clone(&self.threads.workers)).inspect_err(
            |error| tracing::warn!(%error, "failed to create an eventfd; unbatched writes will use more CPU"),
        );
        task::spawn(on_one_worker(driver, event_waker.ok()))
    }

    async fn signal(&mut self) -> c_int {
        let signal = self.shared.environment.shutdown.wait().await;
        self.shared.environment.manager.enter(Stage::Stopping);
        signal
    }

    fn serve(&mut self, member: &ServerContext<Lmdb>) {
        if let Clients::Bound(sockets, info) = std::mem::replace(&mut self.clients, Clients::Closed) {
            let closed = self.closing_clients.subscribe();
            let serving = listeners::serve_clients(sockets, member, (self.metrics.clone(), info), self.config, &closed);
            self.clients = Clients::Served(serving);
        }
        self.report_ready();
        self.shared.environment.manager.enter(Stage::Serving(member.driver().clone()));
        self.shared.serving.send_replace(Some(member.clone()));
    }

    async fn drain(&mut self) {
        self.closing_clients.send_replace(true);
        if let Clients::Served(serving) = std::mem::replace(&mut self.clients, Clients::Closed) {
            serving.finished().await;
        }
    }

    async fn disconnect(&mut self) {
        self.network.set_peers(&[]);
        self.closing_peers.send_replace(true);
        // Monitoring connections are not drained, since scrapers retry.
        self.monitors = None;
        if let Some(peers) = self.peers.take() {
            peers.finished().await;
        }
    }
}

impl Process<'_> {
    /// Starts the password hashing threads: one per two CPUs, plus one for suspected brute-force attempts. All run at a
    /// lower priority than request handling.
    fn spawn_password_threads(&mut self, member: &ServerContext<Lmdb>) -> std::io::Result<()> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).div_ceil(2);
        for lane in std::iter::repeat_n(Lane::Normal, threads).chain([Lane::LowPriority]) {
            let (passwords, driver) = (member.auth().passwords().clone(), member.driver().clone());
            let worker = async move {
                priority::lower();
                let verify: Verify = match lane {
                    Lane::Normal => verify,
                    Lane::LowPriority => |password, hash| priority::when_idle(|| verify(password, hash)),
                };
                passwords.run_worker(lane, verify, driver.stopped()).await;
            };
            self.run_blocking("detcd-password", worker)?;
        }
        // The last thread is not joined: on a busy machine, its idle-priority hash can take many seconds.
        self.threads.blocking().pop();
        Ok(())
    }

    fn report_ready(&mut self) {
        let seconds = self.started.elapsed().as_secs_f64();
        self.counters.update(|journal| journal.on_ready(seconds));
        self.metrics.ready(seconds);
        tracing::info!(urls = url::join(&self.config.urls.listen_client), "ready to serve client requests");
        start_lines::serving(self.config);
    }
}

/// Builds the peer transport, the snapshot receiver, and the driver's connection to the transport.
fn build_network(
    config: &Config,
    booted: &Booted<RealDisk, Lmdb>,
    dialer: &Dialer,
    memory: MemoryBudget,
) -> (Network, SnapshotReceiver<RealDisk>, Peers) {
    let (inbox, arrivals) = inbox_with_budget(memory);
    let directory = Directory::new(booted.metadata.cluster, booted.metadata.member);
    let (receiver, receiver_handle) = receiver(*booted.wal.disk(), &config.data.paths.snap());
    let store = booted.store.clone();
    let members: Membership = Arc::new(move || membership::json(&store.membership()).into());
    let urls: Vec<String> = config.urls.advertise_peer.iter().map(ToString::to_string).collect();
    let counts = Arc::new(PeerCounters::default());
    let network = Network::new(directory.clone(), inbox, receiver_handle, members, (&urls, dialer.clone()), counts);
    let initial_peers =
        booted.existing_members.iter().map(|other| Peer { id: other.id, urls: other.peer_urls.clone() }).collect();
    let peers = Peers { transport: Arc::new(network.clone()), inbox: arrivals, directory, initial_peers };
    (network, receiver, peers)
}
