//! Builds a member's components and the channels between them.
//!
//! Nothing is started here: [`lifecycle`](crate::lifecycle) runs the components on threads or tasks that its caller
//! provides.

use std::sync::Arc;
use std::time::Duration;

use detcd_config::Config;
use detcd_core::ids::MemberId;
use detcd_core::membership::Membership;
use detcd_io::boot::execute::Booted;
use detcd_io::boot::inspect::DataDirLock;
use detcd_io::copier::{Copier, CopierHandle, Format, copier};
use detcd_io::disk::Disk;
use detcd_io::driver::{Driver, Parts, Peers, Settings, SnapshotInterval, SnapshotQueues, WorkerQueues};
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::handle::DriverHandle;
use detcd_io::limits;
use detcd_io::memory::MemoryBudget;
use detcd_io::peer::PeerProgram;
use detcd_io::snapshots::SnapshotEvent;
use detcd_io::stats::{CommitStats, WalStats};
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::store::leases::LeaseSettings;
use detcd_io::wal::{Metadata, Writer};
use detcd_io::workers::commit::{Committer, CommitterConfig, Completion, Job};
use detcd_io::workers::compact::Compactor;
use detcd_io::workers::defragment::{self, Defragmenter};
use detcd_io::workers::install_snapshot::{self, Installer};
use detcd_io::workers::leases::LessorTask;
use detcd_io::workers::read_entries::EntryReadWorker;
use detcd_io::workers::scrub::Scrubber;
use detcd_io::workers::send_snapshot::SnapshotSender;
use detcd_services::context::{ContextParts, Identity, MaintenanceHandles, Network, RequestLimits, ServerContext};
use detcd_services::credentials::authenticator::Authenticator;
use detcd_services::fanout::{self, Fanout};
use detcd_services::peers::forward::MemberClient;
use tokio::sync::{mpsc, oneshot};

/// What etcd adds to the request size limit to get the size at which watch responses are fragmented.
const FRAGMENT_OVERHEAD_BYTES: usize = 512 * 1024;
/// The minimum number of WAL segments retained, regardless of the configuration.
const WALS_MIN: usize = 2;
/// The capacity of the committer's queue. At most one job of each kind is pending.
const JOBS_MAX: usize = 7;

/// The components of a member, connected but not yet running.
pub struct Assembled<D: Disk, B: Backend> {
    /// Owns the engine. Runs on the gRPC runtime.
    pub driver: Driver<B>,
    /// Writes the WAL. Blocks.
    pub writer: Writer<D>,
    /// Writes the store. Blocks.
    pub committer: Committer<B, D>,
    pub snapshot_workers: SnapshotWorkers<D, B>,
    /// Deletes compacted revisions from the store, and checkpoints the key index. Blocks.
    pub compactor: Compactor<B>,
    /// Sends events to watchers. Runs on the gRPC runtime.
    pub fanout: Fanout<B>,
    /// Manages leases. Exits after the driver.
    pub lessor: LessorTask<B>,
    /// The state shared by the services.
    pub member: ServerContext<B>,
    /// Sending on it or dropping it stops the driver. The WAL writer and the committer exit after the driver.
    pub stop: oneshot::Sender<()>,
    /// Fatal local errors reported by services.
    pub faults: mpsc::Receiver<Fault>,
    pub disk_stats: DiskStats,
    /// The lock on the data directory, held until this is dropped.
    pub data_dir_lock: DataDirLock<D::File>,
}

/// The workers that catch up lagging members, mostly with snapshots.
pub struct SnapshotWorkers<D: Disk, B: Backend> {
    /// Copies the store for snapshots and backups. Blocks.
    pub copier: Copier<B, D>,
    /// Installs snapshots received from the leader. Blocks.
    pub installer: Installer<B, D>,
    /// Requests snapshots for members that need one. Runs on the gRPC runtime.
    pub snapshot_sender: SnapshotSender,
    /// Reads evicted entries from the WAL. Blocks.
    pub entry_reader: EntryReadWorker<D>,
}

/// The snapshot workers' ends of their queues to the driver.
struct SnapshotWorkerQueues {
    requests: mpsc::Receiver<(MemberId, Format)>,
    installs: mpsc::Receiver<install_snapshot::Job>,
    events: mpsc::Sender<SnapshotEvent>,
}

/// Statistics of the components that write to disk.
#[derive(Clone, Debug)]
pub struct DiskStats {
    pub wal: Arc<WalStats>,
    pub commits: Arc<CommitStats>,
    /// Whether fsync is disabled (`--unsafe-no-fsync`).
    pub skips_fsync: bool,
}

/// A member's dependencies, apart from its configuration and the result of boot.
pub struct Dependencies {
    /// The source of randomness, for example for timer jitter.
    pub entropy: Entropy,
    /// The wall-clock time in milliseconds, which seeds request IDs.
    pub wall_millis: u64,
    /// The Raft transport to other members.
    pub peers: Peers,
    /// The client for peer requests outside Raft.
    pub forward: Arc<dyn MemberClient>,
    /// The memory budget, which the peer transport shares.
    pub memory: MemoryBudget,
}

/// Assembles a member from the result of boot.
#[must_use]
pub fn assemble<D: Disk, B: Backend>(
    booted: Booted<D, B>,
    config: &Config,
    dependencies: Dependencies,
) -> Assembled<D, B> {
    let Dependencies { mut entropy, wall_millis, peers, forward, memory } = dependencies;
    let (batch_sender, batch_receiver) = mpsc::channel(limits::WAL_BATCHES_MAX);
    let (report_sender, reports) = mpsc::channel(limits::COMPLETIONS_MAX);
    let (jobs, job_queue) = mpsc::channel(JOBS_MAX);
    let (completion_sender, completions) = mpsc::channel(limits::COMPLETIONS_MAX);
    let (worker_queues, worker_ends) = worker_queues();
    let (fault_sender, faults) = mpsc::channel(1);
    let (stop, stopped) = oneshot::channel();
    booted.store.set_token_ttl(config.auth.token_ttl);
    let auth = Authenticator::new(&config.auth, &entropy);
    let (watch_config, limits) = (watch_settings(config), request_limits(config));
    let rng = Entropy::seeded(entropy.draw(0, u64::MAX));
    let network = Network { transport: Arc::clone(&peers.transport), forward };
    booted.store.stats().slow.set_threshold(config.warnings.apply);
    let (entry_reader, entry_reads) = EntryReadWorker::new(booted.wal.disk().clone(), booted.wal.dir());
    let (driver, handle) = Driver::new(Parts {
        settings: driver_settings(config, &booted, wall_millis, memory),
        raft: booted.raft,
        store: booted.store.clone(),
        workers: WorkerQueues { wal: batch_sender, reports, jobs, completions, snapshot_workers: worker_queues },
        entry_reads,
        peers,
        entropy,
        stop: stopped,
    });
    handle.state().store_health().on_booted(booted.is_read_only, booted.corrupt_values);
    let compactor = compactor(&booted.store, &handle, config, &network, fault_sender.clone());
    let (store, disk) = (booted.store.clone(), booted.wal.disk().clone());
    let (committer, defragment_sender) = committer(&store, &disk, config, &handle, job_queue, completion_sender);
    let (wal_stats, commits) = (Arc::clone(booted.wal.stats()), Arc::clone(committer.stats()));
    let disk_stats = DiskStats { wal: wal_stats, commits, skips_fsync: config.data.unsafe_no_fsync };
    let (snapshot_workers, copier_handle) = snapshot_workers(store, disk, config, &handle, worker_ends, entry_reader);
    let lessor = LessorTask::new(booted.store.clone(), handle.clone(), Arc::clone(&network.transport), limits.timeout);
    let (fanout, fanout_handle) =
        Fanout::new(booted.store.clone(), handle.clone(), rng, watch_config, fault_sender.clone());
    let member = ServerContext::new(ContextParts {
        driver: handle,
        store: booted.store,
        identity: identity(config, booted.metadata),
        limits,
        fanout: fanout_handle,
        maintenance: MaintenanceHandles::new(defragment_sender, copier_handle),
        network,
        auth,
        faults: fault_sender,
    });
    Assembled {
        driver,
        writer: Writer::new(booted.wal, batch_receiver, report_sender),
        committer,
        snapshot_workers,
        compactor,
        fanout,
        lessor,
        member,
        stop,
        faults,
        disk_stats,
        data_dir_lock: booted.lock,
    }
}

fn compactor<B: Backend>(
    store: &Store<B>,
    driver: &DriverHandle,
    config: &Config,
    network: &Network,
    faults: mpsc::Sender<Fault>,
) -> Compactor<B> {
    let (transport, is_checked) =
        (Arc::clone(&network.transport), config.features.compact_hash_check_interval.is_some());
    let bytes_max = config.store.hashed_bytes_max;
    let needs_hash = Box::new(move |bytes, membership: &Membership| {
        let programs = membership.iter().map(|member| transport.capabilities(member.id).program);
        // This member is no peer of its own, so its program is always unknown.
        let may_have_etcd_peer = 1 < programs.filter(|program| *program != PeerProgram::Detcd).count();
        bytes <= bytes_max || is_checked || may_have_etcd_peer
    });
    Compactor::new(store.clone(), driver.clone(), config.store.compaction_pace, needs_hash, faults)
}

/// Also returns the queue for defragmentation requests.
fn committer<D: Disk, B: Backend>(
    store: &Store<B>,
    disk: &D,
    config: &Config,
    driver: &DriverHandle,
    jobs: mpsc::Receiver<Job>,
    completions: mpsc::Sender<Completion>,
) -> (Committer<B, D>, mpsc::Sender<defragment::Request>) {
    let (store, disk, is_read_only) = (store.clone(), disk.clone(), driver.state().store_health().is_read_only());
    let (defragment_sender, defragment_receiver) = mpsc::channel(limits::DEFRAGMENT_REQUESTS_MAX);
    let defragmenter = Defragmenter::new(defragment_receiver, config.store.copy_chunk, driver.shared_state());
    // A read-only member knows that its store is corrupt.
    let scrubber = Scrubber::new(config.store.scrub_interval.filter(|_| !is_read_only), config.store.copy_chunk);
    let committer = Committer::new(store, disk, committer_settings(config), jobs, completions, defragmenter);
    (committer.with_scrubber(scrubber), defragment_sender)
}

/// The queues between the driver and the snapshot workers.
fn worker_queues() -> (SnapshotQueues, SnapshotWorkerQueues) {
    let (request_sender, request_receiver) = mpsc::channel(limits::SNAPSHOT_REQUESTS_MAX);
    let (install_sender, install_receiver) = mpsc::channel(limits::INSTALLS_MAX);
    // One slot per sending worker. A worker that fills both blocks the other until the driver receives an event.
    let (event_sender, event_receiver) = mpsc::channel(2);
    let worker_ends =
        SnapshotWorkerQueues { requests: request_receiver, installs: install_receiver, events: event_sender };
    (SnapshotQueues { requests: request_sender, installs: install_sender, events: event_receiver }, worker_ends)
}

fn snapshot_workers<D: Disk, B: Backend>(
    store: Store<B>,
    disk: D,
    config: &Config,
    handle: &DriverHandle,
    queues: SnapshotWorkerQueues,
    entry_reader: EntryReadWorker<D>,
) -> (SnapshotWorkers<D, B>, CopierHandle) {
    let SnapshotWorkerQueues { requests, installs, events } = queues;
    let paths = &config.data.paths;
    let state = handle.shared_state();
    let (copier, copier_handle) =
        copier(store.backend().clone(), disk.clone(), &paths.snap(), config.store.copy_chunk, state);
    let installer = Installer::new(store, disk, paths.clone(), installs, events.clone(), handle.memory().clone());
    let snapshot_sender = SnapshotSender::new(handle.clone(), copier_handle.clone(), requests, events);
    (SnapshotWorkers { copier, installer, snapshot_sender, entry_reader }, copier_handle)
}

fn driver_settings<D: Disk, B: Backend>(
    config: &Config,
    booted: &Booted<D, B>,
    wall_millis: u64,
    memory: MemoryBudget,
) -> Settings {
    Settings {
        member: booted.metadata.member,
        tick: config.raft.heartbeat,
        election_timeout: config.raft.election,
        batch_interval: config.store.batch_interval,
        defers_commits: config.defers_commits(),
        batch_operations: usize::try_from(config.store.batch_ops_max).unwrap_or(usize::MAX),
        overlay_max: config.store.overlay_max,
        apply_budget: config.store.apply_budget,
        snapshot_interval: SnapshotInterval::new(config.data.snapshot_entries, config.data.wal_segment_bytes),
        catch_up_entries: config.data.catch_up_entries,
        snapshot_index: booted.snapshot_index,
        wall_millis,
        memory,
        policies: config.policies,
    }
}

fn identity(config: &Config, metadata: Metadata) -> Identity {
    Identity { cluster: metadata.cluster, member: metadata.member, name: config.start_options.name.clone() }
}

fn committer_settings(config: &Config) -> CommitterConfig {
    let retention_limit = |count: u64| match usize::try_from(count).unwrap_or(usize::MAX) {
        0 => usize::MAX,
        count => count,
    };
    CommitterConfig {
        paths: config.data.paths.clone(),
        wals_max: retention_limit(config.data.wals_max).max(WALS_MIN),
        wal_segment_bytes: config.data.wal_segment_bytes,
        snaps_max: retention_limit(config.data.snapshots_max),
    }
}

const fn watch_settings(config: &Config) -> fanout::Settings {
    fanout::Settings {
        progress_interval: config.watch.progress_interval,
        leader_check_interval: config.raft.election,
        limits: config.watch.limits,
    }
}

/// The lease settings for this configuration.
#[must_use]
pub fn lease_settings(config: &Config) -> LeaseSettings {
    LeaseSettings::new(config.raft.heartbeat, config.raft.election_ticks)
}

fn request_limits(config: &Config) -> RequestLimits {
    let request_bytes_max = usize::try_from(config.limits.request_bytes_max).unwrap_or(usize::MAX);
    let fragment_bytes = config.watch.limits.fragment_bytes;
    RequestLimits {
        strict_reconfig: config.limits.strict_reconfig,
        request_bytes_max,
        txn_ops_max: usize::try_from(config.limits.txn_ops_max).unwrap_or(usize::MAX),
        timeout: Duration::from_secs(5) + 2 * config.raft.election,
        failover_timeout: 2 * config.raft.election,
        quota_bytes: config.limits.quota_bytes,
        fragment_bytes: fragment_bytes.unwrap_or_else(|| request_bytes_max.saturating_add(FRAGMENT_OVERHEAD_BYTES)),
        prioritize_revokes: config.features.prioritize_revokes,
        stop_grpc_on_defrag: config.features.stop_grpc_on_defrag,
    }
}
