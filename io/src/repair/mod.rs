//! Replaces a corrupt store before the member starts.
//!
//! A member that finds corruption writes a marker, stops, and starts again through [`boot_with_repair`]. It takes no
//! part in Raft until it has a verified store, so it cannot campaign, vote with a wrong membership or send a snapshot.
//!
//! Invariants:
//! - The corrupt store is kept until another copy has passed all checks.
//! - The member keeps its ID, term and vote, and every log entry that may yet be committed.
//! - The marker is removed last, so a crash at any point leads to another repair.
//!
//! Reading order: `peers` (where copies are), `fetch` (getting one), `install`, [`history`] (the rate limit).
//! Detection belongs to the store, and ends in [`crate::store::health`]. A host supplies the [`StoreSource`].

mod fetch;
pub mod history;
mod install;
mod peers;

use std::path::PathBuf;
use std::time::Duration;

use detcd_core::ids::Index;
use detcd_core::integrity::RepairLimit;
use detcd_core::raft::LogPosition;

pub use self::fetch::{FetchError, FetchRequest, StoreSource};
use self::history::RepairHistory;
use crate::boot::execute::{BootConfig, BootError, Booted, boot, boot_read_only, lock_and_plan, replay_bytes_max};
use crate::boot::marker;
use crate::boot::options::Recovery;
use crate::boot::plan::Plan;
use crate::disk::Disk;
use crate::fault::Fault;
use crate::marks::Mark;
use crate::store::backend::Backend;
use crate::wal::{self, Recovered};

/// The delay between two rounds of requests to the peers doubles within these bounds.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// What a repair needs besides the boot configuration.
pub struct RepairConfig<S> {
    pub source: S,
    pub limit: RepairLimit,
    /// Corruption that this process has already found. A full disk may have kept it from writing the marker.
    pub found: Option<Fault>,
}

/// Like [`boot`], but repairs a corrupt store first, and waits as long as it takes for a peer with a good copy. A
/// member without peers starts read-only if that is safe.
///
/// # Errors
/// As [`boot`]. For a corrupt store, only if the member has no peers.
pub async fn boot_with_repair<D, B, F, O>(
    disk: &D,
    config: &BootConfig,
    open: O,
    mut repair_config: RepairConfig<impl StoreSource>,
) -> Result<Booted<D, B>, BootError>
where
    D: Disk,
    B: Backend,
    F: Future<Output = Result<B, Fault>>,
    O: Fn(PathBuf) -> F,
{
    loop {
        let error = match repair_config.found.take() {
            Some(fault) => fault.into(),
            None => match boot(disk, config, &open).await {
                Err(error) if error.needs_new_store() => error,
                result => return result,
            },
        };
        let (lock, start) = lock_and_plan(disk, config).await?;
        if !matches!(start.plan, Plan::Restart(_)) {
            return Err(error);
        }
        let log = Log::read(disk, config).await?;
        let urls = match config.options.recovery {
            // The operator has declared the other members lost.
            Recovery::ForceNewCluster => None,
            _ => peers::urls(disk, config, &log).await?,
        };
        let is_log_complete = log.base.index == Index::ZERO;
        if let BootError::Fault(fault) = &error {
            marker::write(disk, &config.paths, fault).await;
        }
        if urls.is_none() && !is_log_complete {
            drop(lock);
            let is_lost = matches!(error, BootError::StoreLost(_));
            return if is_lost { Err(error) } else { boot_read_only(disk, config, &open).await };
        }
        let hint = "unless you asked for this repair, check this machine's disk and memory";
        tracing::error!(%error, hint, "repairing the store");
        repair_config.source.on_repair_started();
        let history = RepairHistory::read(disk, &config.paths).await;
        history.wait_for_limit(repair_config.limit).await;
        match urls.filter(|_| !is_log_complete) {
            Some(urls) => replace_from_peer(disk, config, &open, &repair_config.source, &log, &urls).await?,
            None => {
                install::set_aside(disk, &config.paths, true).await?;
                Mark::RepairedFromWal.hit();
                tracing::info!("rebuilding the store from the WAL");
            }
        }
        history.record(disk, &config.paths, repair_config.limit).await;
        marker::remove(disk, &config.paths).await?;
    }
}

/// The WAL from its newest snapshot record on. A store must reach that record.
struct Log {
    base: LogPosition,
    /// The members at `base`.
    members: Vec<u64>,
    recovered: Recovered,
}

impl Log {
    async fn read<D: Disk>(disk: &D, config: &BootConfig) -> Result<Self, BootError> {
        let dir = &config.paths.wal_dir;
        let record = wal::snapshot_records(disk, dir).await?.pop();
        let base = record.as_ref().map_or(LogPosition::ZERO, |record| record.position);
        let conf_state = record.and_then(|record| record.conf_state).unwrap_or_default();
        let recovered = wal::read_within(disk, dir, base, replay_bytes_max(config)).await?;
        Ok(Self { base, members: [conf_state.voters, conf_state.learners].concat(), recovered })
    }
}

async fn replace_from_peer<D: Disk, B: Backend, F: Future<Output = Result<B, Fault>>>(
    disk: &D,
    config: &BootConfig,
    open: &impl Fn(PathBuf) -> F,
    source: &impl StoreSource,
    log: &Log,
    urls: &[String],
) -> Result<(), BootError> {
    let request = FetchRequest { requester: log.recovered.metadata, applied_min: log.base.index };
    let mut delay = RETRY_DELAY_MIN;
    loop {
        let mut failures = Vec::new();
        for url in urls {
            match fetch::fetch(disk, &config.paths, open, source, url, request).await? {
                Ok(copy) => {
                    install::install(disk, config, log, &copy).await?;
                    Mark::RepairedFromPeer.hit();
                    tracing::info!(from = url, index = copy.snapshot.mark.index.0, "repaired the store");
                    return Ok(());
                }
                Err(cause) => failures.push(format!("{url}: {cause}")),
            }
        }
        let hint = "a peer must be running, with an intact store that has checksums; see the data corruption guide";
        tracing::warn!(errors = failures.join("; "), hint, "no peer has provided a verified store; retrying");
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}
