//! Builds a member's components and the channels between them.
//!
//! Nothing is started here: [`life`](crate::life) runs the components on threads or tasks that its caller provides.

use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::boot::execute::Booted;
use detcd_io::boot::inspect::DataDirLock;
use detcd_io::copier::{Copier, CopierHandle, Format, copier};
use detcd_io::disk::Disk;
use detcd_io::driver::{Driver, Parts, Peers, Settings, SnapshotQueues, WorkerQueues};
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::handle::DriverHandle;
use detcd_io::limits;
use detcd_io::memory::MemoryBudget;
use detcd_io::snapshots::SnapshotEvent;
use detcd_io::stats::{CommitStats, LogStats};
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::store::leases::LeaseSettings;
use detcd_io::wal::{Metadata, Writer};
use detcd_io::workers::commit::{Committer, Places};
use detcd_io::workers::compact::Compactor;
use detcd_io::workers::defragment::Defragmenter;
use detcd_io::workers::install_snapshot::{self, Installer};
use detcd_io::workers::leases::LessorTask;
use detcd_io::workers::read_entries::EntryReadWorker;
use detcd_io::workers::send_snapshot::SnapshotSender;
use tokio::sync::{mpsc, oneshot};

use crate::auth::authenticator::Authenticator;
use crate::cluster::forward::MemberClient;
use crate::config::Config;
use crate::context::{ContextParts, Identity, MaintenanceHandles, Network, RequestLimits, ServerContext};
use crate::watch::{self, Fanout};

/// What etcd adds to the request size limit to get the size at which watch responses are fragmented.
const FRAGMENT_OVERHEAD_BYTES: usize = 512 * 1024;
/// The minimum number of WAL segments retained, regardless of the configuration.
const WALS_LEAST: usize = 2;
/// The capacity of the committer's queue. At most one job of each kind is pending.
const JOBS_MAX: usize = 4;

/// The components of a member, connected but not yet running.
pub struct Assembled<D: Disk, B: Backend> {
    /// Owns the engine. Runs on the gRPC runtime.
    pub driver: Driver<B>,
    /// Writes the WAL. Blocks.
    pub writer: Writer<D>,
    /// Writes the store. Blocks.
    pub committer: Committer<B, D>,
    pub snapshot_workers: SnapshotWorkers<D, B>,
    /// Deletes compacted revisions from the store. Runs on the gRPC runtime.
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
    pub written: DiskStats,
    /// The lock on the data directory, held until this is dropped.
    pub claim: DataDirLock<D::File>,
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
    wanted: mpsc::Receiver<(MemberId, Format)>,
    installs: mpsc::Receiver<install_snapshot::Job>,
    carried: mpsc::Sender<SnapshotEvent>,
}

/// Statistics of the components that write to disk.
#[derive(Clone, Debug)]
pub struct DiskStats {
    pub log: Arc<LogStats>,
    pub commits: Arc<CommitStats>,
    /// Whether fsync is disabled (`--unsafe-no-fsync`).
    pub skips_fsync: bool,
}

/// A member's dependencies, apart from its configuration and the result of boot.
pub struct Surroundings {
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
    surroundings: Surroundings,
) -> Assembled<D, B> {
    let Surroundings { mut entropy, wall_millis, peers, forward, memory } = surroundings;
    let (log, batches) = mpsc::channel(limits::LOG_BATCHES_MAX);
    let (reporter, reports) = mpsc::channel(limits::COMPLETIONS_MAX);
    let (jobs, job_queue) = mpsc::channel(JOBS_MAX);
    let (completer, completions) = mpsc::channel(limits::COMPLETIONS_MAX);
    let (worker_queues, carrying) = worker_queues();
    let (fault_line, faults) = mpsc::channel(1);
    let (stop, stopped) = oneshot::channel();
    let disk = booted.wal.disk().clone();
    let places = places(config);
    let (defragment, defragments) = mpsc::channel(limits::DEFRAGMENT_ASKS_MAX);
    let defragmenter = Defragmenter::new(defragments, config.store.copy_chunk);
    let committer = Committer::new(booted.store.clone(), disk, places, job_queue, completer, defragmenter);
    let (log_stats, commits) = (Arc::clone(booted.wal.stats()), Arc::clone(committer.stats()));
    let written = DiskStats { log: log_stats, commits, skips_fsync: config.data.unsafe_no_fsync };
    booted.store.set_token_ttl(config.auth.token_ttl);
    let auth = Authenticator::new(&config.auth, &entropy);
    let (watching, limits) = (watching(config), limits(config));
    let dice = Entropy::seeded(entropy.draw(0, u64::MAX));
    let network = Network { transport: Arc::clone(&peers.transport), forward };
    booted.store.stats().slow.expect(config.warnings.apply);
    let (entry_reader, entry_reads) = EntryReadWorker::new(booted.wal.disk().clone(), booted.wal.dir());
    let (driver, handle) = Driver::new(Parts {
        settings: driving(config, &booted, wall_millis, memory),
        raft: booted.raft,
        store: booted.store.clone(),
        lines: WorkerQueues { log, reports, jobs, completions, snapshot_workers: worker_queues },
        entry_reads,
        peers,
        entropy,
        stop: stopped,
    });
    let compactor = Compactor::new(booted.store.clone(), handle.clone(), config.store.sweeps, fault_line.clone());
    let (store, disk) = (booted.store.clone(), booted.wal.disk().clone());
    let (snapshot_workers, copies) = snapshot_workers((store, disk), config, &handle, carrying, entry_reader);
    let lessor = LessorTask::new(booted.store.clone(), handle.clone(), limits.timeout);
    let (fanout, watchers) = Fanout::new(booted.store.clone(), handle.clone(), dice, watching, fault_line.clone());
    let member = ServerContext::new(ContextParts {
        driver: handle,
        store: booted.store,
        identity: identity(config, booted.metadata),
        limits,
        fanout: watchers,
        maintenance: MaintenanceHandles::new(defragment, copies),
        network,
        auth,
        faults: fault_line,
    });
    Assembled {
        driver,
        writer: Writer::new(booted.wal, batches, reporter),
        committer,
        snapshot_workers,
        compactor,
        fanout,
        lessor,
        member,
        stop,
        faults,
        written,
        claim: booted.claim,
    }
}

/// The queues between the driver and the snapshot workers.
fn worker_queues() -> (SnapshotQueues, SnapshotWorkerQueues) {
    let (wanted, wants) = mpsc::channel(limits::SHIPMENTS_MAX);
    let (installs, jobs) = mpsc::channel(limits::INSTALLS_MAX);
    // One slot per sending worker. A worker that fills both blocks the other until the driver receives an event.
    let (carrier, carried) = mpsc::channel(2);
    let carrying = SnapshotWorkerQueues { wanted: wants, installs: jobs, carried: carrier };
    (SnapshotQueues { wanted, installs, carried }, carrying)
}

fn snapshot_workers<D: Disk, B: Backend>(
    (store, disk): (Store<B>, D),
    config: &Config,
    handle: &DriverHandle,
    lines: SnapshotWorkerQueues,
    entry_reader: EntryReadWorker<D>,
) -> (SnapshotWorkers<D, B>, CopierHandle) {
    let SnapshotWorkerQueues { wanted, installs, carried } = lines;
    let (places, gauges) = (&config.data.places, handle.shared_gauges());
    let (copier, copies) =
        copier(store.backend().clone(), disk.clone(), &places.snap(), config.store.copy_chunk, gauges);
    let line = (installs, carried.clone());
    let installer = Installer::new(store, disk, places.clone(), line, handle.memory().clone());
    let snapshot_sender = SnapshotSender::new(handle.clone(), copies.clone(), wanted, carried);
    (SnapshotWorkers { copier, installer, snapshot_sender, entry_reader }, copies)
}

fn driving<D: Disk, B: Backend>(
    config: &Config,
    booted: &Booted<D, B>,
    wall_millis: u64,
    memory: MemoryBudget,
) -> Settings {
    Settings {
        member: booted.metadata.member,
        tick: config.raft.heartbeat,
        election: config.raft.election,
        batch_interval: config.store.batch_interval,
        batch_operations: usize::try_from(config.store.batch_ops_max).unwrap_or(usize::MAX),
        overlay_max: config.store.overlay_max,
        apply_turn: config.store.apply_turn,
        snapshot_entries: config.data.snapshot_entries,
        catch_up_entries: config.data.catch_up_entries,
        marked: booted.marked,
        wall_millis,
        memory,
    }
}

fn identity(config: &Config, of: Metadata) -> Identity {
    Identity { cluster: of.cluster, member: of.member, name: config.asked.name.clone() }
}

fn places(config: &Config) -> Places {
    let kept = |count: u64| match usize::try_from(count).unwrap_or(usize::MAX) {
        0 => usize::MAX,
        count => count,
    };
    Places {
        paths: config.data.places.clone(),
        wals_max: kept(config.data.wals_max).max(WALS_LEAST),
        snaps_max: kept(config.data.snapshots_max),
    }
}

const fn watching(config: &Config) -> watch::Settings {
    watch::Settings {
        progress_interval: config.watch.progress_interval,
        election: config.raft.election,
        limits: config.watch.limits,
    }
}

/// The lease settings for this configuration.
#[must_use]
pub fn lease_rules(config: &Config) -> LeaseSettings {
    LeaseSettings::new(config.raft.heartbeat, config.raft.election_ticks)
}

fn limits(config: &Config) -> RequestLimits {
    let request_bytes_max = usize::try_from(config.limits.request_bytes_max).unwrap_or(usize::MAX);
    let cut = config.watch.limits.fragment_bytes;
    RequestLimits {
        strict_reconfig: config.limits.strict_reconfig,
        request_bytes_max,
        txn_ops_max: usize::try_from(config.limits.txn_ops_max).unwrap_or(usize::MAX),
        timeout: Duration::from_secs(5) + 2 * config.raft.election,
        leader_loss: 2 * config.raft.election,
        quota_bytes: config.limits.quota_bytes,
        fragment_bytes: cut.unwrap_or_else(|| request_bytes_max.saturating_add(FRAGMENT_OVERHEAD_BYTES)),
        revokes_first: config.features.revokes_first,
        steps_aside_to_defragment: config.features.steps_aside_to_defragment,
    }
}
