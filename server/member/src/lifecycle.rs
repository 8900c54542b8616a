//! The lifecycle of a booted member: start its workers, publish its attributes, serve, and shut down gracefully. The
//! binary and the simulator share this code, so shutdown is simulated too.
//!
//! Clients are served only after the member has published its attributes. On shutdown, it first transfers leadership
//! and checkpoints lease TTLs while still serving. It then stops, in order: the clients, the driver, the peer
//! connections and the disk writers. Finally it saves the key index and releases the data directory lock.
//!
//! A member that finds corruption in its store shuts down in the same way, after writing a marker. Its host then boots
//! it again, which repairs the store.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_config::{Config, Data, Features};
use detcd_core::policy::Policy;
use detcd_io::boot::execute::BootError;
use detcd_io::boot::{marker, rollback};
use detcd_io::disk::Disk;
use detcd_io::driver;
use detcd_io::fault::Fault;
use detcd_io::memory::Consumer;
use detcd_io::peer::snapshot_receiver::SnapshotReceiver;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_services::admission::prefix_quota;
use detcd_services::auto_cluster;
use detcd_services::cluster::membership::Members;
use detcd_services::cluster::{election, health, publish};
use detcd_services::context::ServerContext;
use detcd_services::corruption::alarm::raise_alarm;
use detcd_services::corruption::initial::{self, Inconsistent};
use detcd_services::corruption::periodic::{self, Comparison};
use detcd_services::corruption::restore_values;
use detcd_services::corruption::{continuous, metadata};
use detcd_services::lease::Leases;
use detcd_services::maintenance::{auto_compact, migrate, reclaim, startup_defragment};
use detcd_services::root_user;
use detcd_services::task;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinError, JoinHandle};

use crate::compose::{Assembled, SnapshotWorkers};
use crate::host::Runtime;

/// Grace period for responses in flight to reach clients once no more requests are processed.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(500);
const ALARM_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const PENDING_REQUESTS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a member exited normally.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ExitReason<S> {
    /// It received a shutdown signal.
    Signal(S),
    /// It was removed from the cluster.
    Removed,
}

/// Why a member exited abnormally.
#[derive(Debug)]
pub enum Failure {
    /// Booting from the data directory failed.
    Boot(BootError),
    /// A fatal local error, such as a disk failure.
    Fault(Fault),
    /// A thread could not be spawned, or the driver task failed.
    Process(io::Error),
    /// The initial corruption check found that this member's data differs from the cluster's.
    Inconsistent(Inconsistent),
}

/// The handles that determine when the member stops.
struct Engine {
    driver: JoinHandle<Result<driver::ExitReason, Fault>>,
    faults: mpsc::Receiver<Fault>,
    stop: oneshot::Sender<()>,
}

/// Runs the member's workers and `receiver` until a signal, a removal or a failure stops the member.
///
/// # Errors
/// A fatal local error or a process failure. The member was shut down as cleanly as possible.
pub(crate) async fn run_member<D: Disk, B: Backend, H: Runtime<B>>(
    parts: Assembled<D, B>,
    receiver: SnapshotReceiver<D>,
    config: &Config,
    host: &mut H,
) -> Result<ExitReason<H::Signal>, Failure> {
    if config.features.initial_corrupt_check {
        tokio::select! {
            biased;
            signal = host.signal() => {
                if !parts.member.driver().state().store_health().is_corrupt() {
                    let disk = parts.writer.disk().clone();
                    save_at_stop(&disk, parts.member.store(), &config.data, config.limits.quota_bytes).await;
                }
                return Ok(ExitReason::Signal(signal));
            }
            result = initial::check(&parts.member) => result.map_err(Failure::Inconsistent)?,
        }
    }
    let Assembled { mut driver, writer, committer, snapshot_workers, compactor, fanout, lessor, .. } = parts;
    let SnapshotWorkers { copier, installer, snapshot_sender, entry_reader } = snapshot_workers;
    let disk = writer.disk().clone();
    let (writer, wal_done) = with_done_signal(writer.run());
    host.run_wal_writer("detcd-wal", writer).map_err(Failure::Process)?;
    let writers_done = [
        wal_done,
        spawn_tracked(host, "detcd-store", committer.run())?,
        spawn_tracked(host, "detcd-install", installer.run())?,
        spawn_tracked(host, "detcd-compact", compactor.run(disk.clone(), config.data.paths.key_index()))?,
    ];
    // These workers exit when their handles are dropped, and need no shutdown step.
    host.run_blocking("detcd-copy", copier.run()).map_err(Failure::Process)?;
    host.run_blocking("detcd-receiver", receiver.run()).map_err(Failure::Process)?;
    host.run_blocking("detcd-wal-read", entry_reader.run()).map_err(Failure::Process)?;
    host.run_blocking("detcd-prefetch", driver.prefetcher().run()).map_err(Failure::Process)?;
    let driver = host.run_driver(driver.run());
    task::spawn(snapshot_sender.run());
    task::spawn(fanout.run());
    task::spawn(restore_values::run(parts.member.clone()));
    task::spawn(parts.member.shedder().clone().run(parts.member.driver().clone()));
    if config.policies.is_enabled(Policy::WatchPriority) {
        task::spawn(parts.member.shedder().clone().prioritize_watches(parts.member.fanout().starvation()));
    }
    task::spawn(health::run(parts.member.clone()));
    // Exits by itself once the driver has stopped.
    task::spawn(lessor.run());
    let engine = Engine { driver, faults: parts.faults, stop: parts.stop };
    let result = serve(&parts.member, engine, &disk, config, host).await;
    // The driver has stopped and closed the writers' queues, so they exit.
    for done in writers_done {
        let _ = done.await;
    }
    // Corruption may also be found during a shutdown.
    let health = parts.member.driver().state().store_health();
    if let Some(fault) = health.halt_fault() {
        marker::write(&disk, &config.data.paths, &fault).await;
    }
    if matches!(result, Ok(ExitReason::Signal(_))) && !health.is_corrupt() {
        let store = parts.member.store().clone();
        let data = config.data.clone();
        let quota = config.limits.quota_bytes;
        let save = async move { save_at_stop(&disk, &store, &data, quota).await };
        let _ = spawn_tracked(host, "detcd-index", save)?.await;
    }
    drop(parts.data_dir_lock);
    result
}

/// Saves the key index to speed up the next start. Also exports the store if etcd may run on this directory next.
async fn save_at_stop<D: Disk, B: Backend>(disk: &D, store: &Store<B>, data: &Data, quota_bytes: i64) {
    if data.exports_on_stop || store.membership().downgrade().enabled {
        export_for_etcd(disk, store.backend(), data, quota_bytes).await;
    }
    store.save_index(disk, &data.paths.key_index()).await;
}

/// Exports a stopped member's store in place, and logs the result. The caller holds the data directory lock.
pub async fn export_for_etcd(disk: &impl Disk, backend: &impl Backend, data: &Data, quota_bytes: i64) {
    tracing::info!("exporting the store for etcd");
    match rollback::export(disk, &data.paths, backend).await {
        Ok(digest) => {
            tracing::info!(rows = digest.rows, "exported the store; etcd can start on this directory");
            let bytes = disk.stat(&data.paths.etcd_store()).await.map_or(0, |stat| stat.size_bytes);
            if u64::try_from(quota_bytes).is_ok_and(|quota_bytes| quota_bytes <= bytes) {
                let hint = "start etcd with a higher --quota-backend-bytes, or it will refuse writes";
                tracing::warn!(bytes, quota_bytes, hint, "the uncompressed export exceeds the quota");
            }
        }
        Err(error) => log_export_failure(&error),
    }
}

pub fn log_export_failure(error: &impl std::fmt::Display) {
    let hint = "before you start etcd, remove the cause and run detcdutl export --in-place, or export to another volume with --output-dir. To free disk space, delete member/lmdb.stale* and member/snap/db*.imported";
    tracing::error!(%error, hint, "failed to export the store for etcd");
}

/// Runs a blocking worker. The returned receiver resolves when the worker exits.
fn spawn_tracked<B: Backend>(
    host: &mut impl Runtime<B>,
    name: &str,
    worker: impl Future<Output = ()> + Send + 'static,
) -> Result<oneshot::Receiver<()>, Failure> {
    let (worker, done) = with_done_signal(worker);
    host.run_blocking(name, worker).map_err(Failure::Process)?;
    Ok(done)
}

/// Wraps a worker, and returns a receiver that resolves when the worker exits.
pub(crate) fn with_done_signal(worker: impl Future<Output = ()>) -> (impl Future<Output = ()>, oneshot::Receiver<()>) {
    let (sender, done) = oneshot::channel();
    let worker = async move {
        let _sender = sender;
        worker.await;
    };
    (worker, done)
}

/// Runs from publishing the member's attributes until the driver has stopped.
async fn serve<B: Backend, H: Runtime<B>>(
    member: &ServerContext<B>,
    mut engine: Engine,
    disk: &impl Disk,
    config: &Config,
    host: &mut H,
) -> Result<ExitReason<H::Signal>, Failure> {
    let health = member.driver().state().store_health();
    let publishing = prepare_to_serve(member, config);
    tokio::pin!(publishing);
    if config.raft.initial_election_tick_advance {
        let context = member.clone();
        let raft = config.raft.clone();
        task::spawn(async move { election::advance(&context, raft).await });
    }
    let (mut is_published, mut driver_stopped) = (false, false);
    let exit = loop {
        tokio::select! {
            biased;
            joined = &mut engine.driver => {
                driver_stopped = true;
                break on_driver_exit(joined);
            }
            fault = health.halted() => {
                marker::write(disk, &config.data.paths, &fault).await;
                break Err(Failure::Fault(fault));
            }
            Some(fault) = engine.faults.recv() => match fault {
                Fault::StoreCorrupt { .. } => health.on_fatal_read_error(&fault),
                fault => break Err(Failure::Fault(fault)),
            },
            signal = host.signal() => break Ok(ExitReason::Signal(signal)),
            () = &mut publishing, if !is_published => {
                is_published = true;
                host.serve(member);
                spawn_background_tasks(member, disk, config);
            }
        }
    };
    let is_graceful = matches!(exit, Ok(ExitReason::Signal(_)));
    if is_graceful || health.is_halted() && !driver_stopped {
        Members::new(member).transfer_leadership_on_shutdown().await;
    }
    let mut driver_result = Ok(());
    tokio::select! {
        biased;
        // Polled first, so that clients are told to use other members before their streams end.
        () = host.drain() => {}
        () = end_requests(member, is_graceful) => {}
        // Without the driver, pending requests can never complete.
        joined = &mut engine.driver, if !driver_stopped => {
            driver_stopped = true;
            driver_result = driver_outcome(joined).map(drop);
        }
    }
    // If this member is still the leader, there was no transferee. The next leader may be this member after a
    // restart.
    Leases::new(member).checkpoint_leases().await;
    drop(engine.stop);
    if !driver_stopped {
        driver_result = driver_outcome(engine.driver.await).map(drop);
    }
    host.disconnect().await;
    exit.and_then(|reason| driver_result.map(|()| reason))
}

/// Returns when the member may serve clients.
async fn prepare_to_serve<B: Backend>(member: &ServerContext<B>, config: &Config) {
    let client_urls: Vec<String> = config.urls.advertise_client.iter().map(ToString::to_string).collect();
    publish::publish(member, &client_urls, config.features.keeps_cluster_version).await;
    while member.driver().state().store_health().is_read_only() && !raise_alarm(member, member.identity().member).await
    {
        tokio::time::sleep(ALARM_RETRY_INTERVAL).await;
    }
    if let Some(password) = &config.auth.root_password {
        root_user::enable_auth(member, password).await;
    }
}

/// Ends all streams at once, and returns when waiting longer for clients is pointless.
async fn end_requests<B: Backend>(member: &ServerContext<B>, is_graceful: bool) {
    member.driver().begin_shutdown();
    if is_graceful {
        // A client cannot retry a write whose outcome it does not know, and many clients retry no read either.
        let has_pending_writes = || 0 < member.driver().state().proposals_pending.load(Ordering::Relaxed);
        let has_unsent_responses = || 0 < member.driver().memory().used(Consumer::Responses);
        let requests_finished = async {
            while has_pending_writes() || has_unsent_responses() {
                tokio::time::sleep(PENDING_REQUESTS_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(member.limits().timeout, requests_finished).await;
    }
    tokio::time::sleep(RESPONSE_GRACE_PERIOD).await;
}

/// Starts the background tasks that run once the member serves clients.
fn spawn_background_tasks<B: Backend>(member: &ServerContext<B>, disk: &impl Disk, config: &Config) {
    if member.driver().state().store_health().is_read_only() {
        return;
    }
    if member.store().backend().needs_migration() {
        task::spawn(migrate::run(member.clone()));
    }
    if let Some(retention) = config.store.retention {
        task::spawn(auto_compact::run(member.clone(), retention));
    }
    task::spawn(reclaim::run(member.clone(), config.store.reclaim, disk.clone(), config.data.paths.snap()));
    if let Some(free_bytes) = config.store.defragment_free_bytes {
        task::spawn(startup_defragment::run(member.clone(), free_bytes));
    }
    let Features { corrupt_check_interval, compact_hash_check_interval, .. } = config.features;
    for (interval, comparison) in
        [(corrupt_check_interval, Comparison::Data), (compact_hash_check_interval, Comparison::Compactions)]
    {
        if let Some(interval) = interval {
            task::spawn(periodic::run(member.clone(), comparison, interval));
        }
    }
    if let (Some(interval), None) = (config.store.scrub_interval, corrupt_check_interval) {
        task::spawn(continuous::run(member.clone(), interval));
    }
    if let Some(interval) = corrupt_check_interval.or(config.store.scrub_interval) {
        task::spawn(metadata::run(member.clone(), interval));
    }
    if config.features.promotes_learners && config.urls.auto_cluster.is_none() {
        task::spawn(auto_cluster::promote_learners(member.clone()));
    }
    task::spawn(prefix_quota::count_usage(member.clone()));
}

fn driver_outcome(joined: Result<Result<driver::ExitReason, Fault>, JoinError>) -> Result<driver::ExitReason, Failure> {
    joined.map_err(|error| Failure::Process(io::Error::other(error)))?.map_err(Failure::Fault)
}

/// Interprets a driver exit that no shutdown requested.
fn on_driver_exit<S>(joined: Result<Result<driver::ExitReason, Fault>, JoinError>) -> Result<ExitReason<S>, Failure> {
    match driver_outcome(joined)? {
        driver::ExitReason::Removed => {
            tracing::warn!(error = "the member has been permanently removed from the cluster", "server error");
            tracing::warn!("the data-dir used by this member must be removed");
            Ok(ExitReason::Removed)
        }
        driver::ExitReason::Stopped => Err(Failure::Fault(Fault::TaskExited("the driver"))),
    }
}
