//! Replaces a corrupt store or WAL before the member starts.
//!
//! A member that finds corruption writes a marker, stops, and starts again through [`boot_with_repair`]. It takes no
//! part in Raft until it has a verified store, so it cannot campaign, vote with a wrong membership or send a snapshot.
//!
//! Invariants:
//! - The corrupt store is kept until another copy has passed all checks.
//! - The member keeps its ID, term and vote, and every log entry that may yet be committed.
//! - The copy has this member's history, also if members from before a forced new cluster still run.
//! - The marker is removed last, so a crash at any point leads to another repair.
//!
//! Reading order: `peers` (where copies are), `same_history` (which of them are usable), `fetch` (getting one),
//! `install`, [`history`] (the rate limit), `lost_wal`.
//! Detection belongs to the store, and ends in [`crate::store::health`]. A host supplies the [`StoreSource`].

mod fetch;
pub mod history;
mod install;
mod lost_wal;
mod peers;
mod same_history;

use std::path::PathBuf;

use detcd_core::ids::Index;
use detcd_core::integrity::RepairLimit;
use detcd_core::raft::LogPosition;

use self::fetch::{Backoff, responsive_first, try_peers};
pub use self::fetch::{FetchError, FetchRequest, MemberIds, PeerState, StateRequest, StoreSource};
use self::history::RepairHistory;
use self::same_history::SameHistory;
use crate::boot::execute::{BootConfig, BootError, Booted, boot, boot_read_only, lock_and_plan, replay_bytes_max};
use crate::boot::marker;
use crate::boot::options::Recovery;
use crate::boot::plan::Plan;
use crate::disk::{Disk, exists};
use crate::fault::Fault;
use crate::marks::Mark;
use crate::store::backend::Backend;
use crate::store::online_copy::ChunkLimits;
use crate::store::scrub::Scrub;
use crate::wal::{self, Recovered, Watermark};

const HARDWARE_HINT: &str = "unless you asked for this repair, check this machine's disk and memory";
const COPIED_STORE_HINT: &str = "this data directory is a copy. If it was copied while the member ran, its files do \
    not match, and it needs a peer with an intact store. If all members start from such copies, restore a backup";

/// What a repair needs besides the boot configuration.
pub struct RepairConfig<S> {
    pub source: S,
    pub limit: RepairLimit,
    /// Whether the caller can join under a new ID, so that waiting for peers to be upgraded is pointless.
    pub can_rejoin: bool,
    /// Corruption that this process has already found. A full disk may have kept it from writing the marker.
    pub found: Option<Fault>,
}

/// Like [`boot`], but repairs a corrupt store or WAL first, and waits as long as it takes for a peer with a good copy.
/// A member without peers starts read-only if that is safe.
///
/// # Errors
/// As [`boot`]. For corruption, only if the member has no peers.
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
    let mut found = repair_config.found.take().map(BootError::from);
    let repair = Repair { disk, config, open: &open, source: &repair_config.source, limit: repair_config.limit };
    let mut is_wal_replaced = false;
    loop {
        let error = match found.take() {
            Some(error) => error,
            None => match boot(disk, config, &open).await {
                Err(error) if error.needs_new_store() || error.needs_new_wal() => error,
                result => return result,
            },
        };
        let (lock, start) = lock_and_plan(disk, config).await?;
        if !matches!(start.plan, Plan::Restart(_)) {
            return Err(error);
        }
        if error.needs_new_wal() {
            // If a WAL that was just written cannot be read, another would only fill the disk.
            if std::mem::replace(&mut is_wal_replaced, true) {
                return Err(error);
            }
            Box::pin(repair.replace_wal(error, repair_config.can_rejoin)).await?;
            continue;
        }
        let is_lost = matches!(error, BootError::StoreLost(_));
        match repair.replace_store(&error).await {
            Ok(StoreRepair::Done) => {}
            Ok(StoreRepair::NoOtherCopy) if is_lost => return Err(error),
            Ok(StoreRepair::NoOtherCopy) => {
                drop(lock);
                return boot_read_only(disk, config, &open).await;
            }
            Err(error) if error.needs_new_wal() => found = Some(error),
            Err(error) => return Err(error),
        }
    }
}

/// What the steps of a repair share. They run under the data directory lock.
struct Repair<'a, D, O, S> {
    disk: &'a D,
    config: &'a BootConfig,
    open: &'a O,
    source: &'a S,
    limit: RepairLimit,
}

/// The result of reading a whole store.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Verdict {
    Intact,
    Unreadable,
    Corrupt,
}

enum StoreRepair {
    Done,
    NoOtherCopy,
}

impl<D: Disk, B: Backend, F: Future<Output = Result<B, Fault>>, O: Fn(PathBuf) -> F, S: StoreSource>
    Repair<'_, D, O, S>
{
    async fn replace_store(&self, error: &BootError) -> Result<StoreRepair, BootError> {
        let Self { disk, config, .. } = *self;
        if let BootError::Fault(fault) = error {
            marker::write(disk, &config.paths, fault).await;
        }
        let is_suspect = matches!(error, BootError::Fault(fault) if fault.is_read_error());
        let mut verdict = if is_suspect { self.verify_store().await? } else { Verdict::Corrupt };
        if verdict == Verdict::Intact {
            return Ok(StoreRepair::Done);
        }
        let log = Log::read(disk, config).await?;
        let urls = match config.options.recovery {
            // The operator has declared the other members lost.
            Recovery::ForceNewCluster => None,
            _ => peers::urls(disk, config, &log).await?,
        };
        let is_log_complete = log.base.index == Index::ZERO;
        if urls.is_none() && !is_log_complete {
            return Ok(StoreRepair::NoOtherCopy);
        }
        let hint = if self.is_copy().await { COPIED_STORE_HINT } else { HARDWARE_HINT };
        tracing::error!(%error, hint, "repairing the store");
        let history = self.begin(error).await;
        match urls.filter(|_| !is_log_complete) {
            Some(urls) => {
                let lineage = peers::lineage(disk, config, &log).await?;
                let requester = log.recovered.metadata;
                let source = SameHistory { source: self.source, requester, lineage, log: Some(&log) };
                let mut backoff = Backoff::FIRST;
                while !self.replace_store_from_peer(&source, &log, &urls).await? {
                    backoff.wait().await;
                    // Shared storage fails on all members at once, and then no peer can help.
                    if verdict == Verdict::Unreadable {
                        verdict = self.verify_store().await?;
                    }
                    if verdict == Verdict::Intact {
                        return Ok(StoreRepair::Done);
                    }
                }
            }
            None => {
                install::set_aside(disk, &config.paths, true).await?;
                Mark::RepairedFromWal.hit();
                tracing::info!("rebuilding the store from the WAL");
            }
        }
        history.record(disk, &config.paths, self.limit).await;
        marker::remove(disk, &config.paths).await?;
        Ok(StoreRepair::Done)
    }

    /// Whether the data directory was copied, and the member has not run on the copy yet.
    async fn is_copy(&self) -> bool {
        let dir = &self.config.paths.wal_dir;
        match Watermark::read(self.disk, dir).await {
            Ok(Some(watermark)) => watermark.is_copy(self.disk, dir).await,
            Ok(None) | Err(_) => false,
        }
    }

    /// Reads every row, and removes the marker if all are intact.
    async fn verify_store(&self) -> Result<Verdict, Fault> {
        let paths = &self.config.paths;
        let file = paths.store().join("data.mdb");
        // An interrupted repair has set it aside.
        if !exists(self.disk, &file).await.map_err(Fault::disk("look for", &file))? {
            return Ok(Verdict::Corrupt);
        }
        let verify = async {
            let store = (self.open)(paths.store()).await?;
            let mut scrub = Scrub::default();
            while scrub.advance(&store, ChunkLimits::DEFAULT)?.is_some() {
                self.disk.yield_now().await;
            }
            Ok::<_, Fault>(())
        };
        match verify.await {
            Ok(()) => {
                tracing::warn!(hint = "check the kernel log (dmesg)", "the store is intact after a read error");
                marker::remove(self.disk, paths).await.map(|()| Verdict::Intact)
            }
            Err(fault) if fault.is_read_error() => Ok(Verdict::Unreadable),
            Err(_) => Ok(Verdict::Corrupt),
        }
    }

    /// Waits until the rate limit allows another repair.
    async fn begin(&self, cause: &BootError) -> RepairHistory {
        self.source.on_repair_started(cause);
        let history = RepairHistory::read(self.disk, &self.config.paths).await;
        history.wait_for_limit(self.limit).await;
        history
    }

    /// Asks each peer once. Returns whether one has provided a store.
    async fn replace_store_from_peer(
        &self,
        source: &SameHistory<'_, S>,
        log: &Log,
        urls: &[String],
    ) -> Result<bool, BootError> {
        let Self { disk, config, open, .. } = *self;
        let LogPosition { index, term } = log.base;
        let request = FetchRequest { requester: source.requester, applied_min: index, applied_term: Some(term) };
        let urls = &responsive_first(urls, |url| source.state(url, StateRequest::Current)).await;
        let attempt = |url| fetch::fetch(disk, &config.paths, open, source, url, request);
        let (from, copy) = match try_peers(urls, attempt).await? {
            Ok(fetched) => fetched,
            Err(errors) => {
                let hint =
                    "a peer must be running, with an intact store that has checksums; see the data corruption guide";
                tracing::warn!(errors, hint, "no peer has provided a verified store; retrying");
                return Ok(false);
            }
        };
        install::install(disk, config, log, &copy).await?;
        Mark::RepairedFromPeer.hit();
        tracing::info!(from, index = copy.snapshot.mark.index.0, "repaired the store");
        Ok(true)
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
        let record = wal::newest_snapshot_record(disk, dir).await?;
        let base = record.as_ref().map_or(LogPosition::ZERO, |record| record.position);
        let conf_state = record.and_then(|record| record.conf_state).unwrap_or_default();
        let recovered = wal::read_within(disk, dir, base, replay_bytes_max(config)).await?;
        // A WAL that has lost its tail must not pass for a complete one.
        wal::verify_synced(disk, dir, base.index).await?;
        Ok(Self { base, members: [conf_state.voters, conf_state.learners].concat(), recovered })
    }

    /// Whether the committed entries rule out that their history has an applied entry at `position`.
    fn contradicts(&self, position: LogPosition) -> bool {
        let last = self.recovered.last(self.base).index;
        let commit = self.recovered.hard_state.commit.min(last).max(self.base.index);
        if position.index <= commit {
            return self.recovered.term_at(self.base, position.index).is_some_and(|term| term != position.term);
        }
        // Terms never decrease along a log.
        self.recovered.term_at(self.base, commit).is_some_and(|term| position.term < term)
    }
}
