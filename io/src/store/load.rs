//! Loads the store's in-memory state from the backend.
//!
//! One scan of the rows rebuilds the key index, or the part after its checkpoint. The other tables provide the
//! membership, the applied index and the compaction revisions.
//!
//! Every row is validated as it is read, and one that violates etcd's rules yields a typed error. Loading never writes.

use std::ops::Bound;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use detcd_core::alarm::Alarms;
use detcd_core::apply::Write;
use detcd_core::command::AlarmKind;
use detcd_core::ids::{Index, LeaseId, MemberId, Revision, Term};
use detcd_core::lease::LeaseTable;
use detcd_core::membership::{Member, Membership, Version};
use detcd_core::mvcc::KeyIndex;
use detcd_core::mvcc::checkpoint::{Checkpoint, CheckpointPolicy};
use detcd_core::mvcc::index::{IndexLoader, MisplacedRow, RowMetadata};
use tokio::sync::Notify;

use super::backend::{Backend, RowHealth, ScanRange, Visit};
use super::batch::Applied;
use super::buckets::{self, Bucket, RevisionKey, RowHead, RowKind};
use super::checked::row::checksum;
use super::compaction::Compactions;
use super::health::CORRUPT_VALUES_MAX;
use super::index_file::{SavedIndex, finished_compaction};
use super::leases::{self, LeaseSettings, LessorState};
use super::overlay::Overlay;
use super::{Shared, State, Store, auth, storage_version_for};
use crate::clock::Instant;
use crate::codec::{downgrade, member};
use crate::coop;
use crate::fault::Fault;
use crate::memory::process::{self, Level};
use crate::stats::StoreStats;
use crate::stats::slow::excerpt;

/// The most corrupt values that are logged one by one.
const LOGGED_KEYS_MAX: usize = 100;

/// The loader buffers rows in this fraction of the memory limit, so that a member which has filled its memory restarts.
const BATCH_MEMORY_DIVISOR: usize = 32;

/// How to build the key index.
struct IndexScan {
    rows_max: usize,
    between_batches: fn(),
    /// Collects the rows with a corrupt value. With `None`, the first one is an error.
    corrupt_values: Option<Vec<Bytes>>,
    /// Whether to give up the index and the leases if memory runs short.
    may_skip: bool,
    has_skipped: bool,
}

impl IndexScan {
    const DEFAULT: Self = Self {
        rows_max: IndexLoader::ROWS_MAX,
        between_batches: || (),
        corrupt_values: None,
        may_skip: false,
        has_skipped: false,
    };

    fn skips_now(&mut self) -> bool {
        self.has_skipped = self.has_skipped || self.may_skip && process::usage().has_reached(Level::NoHistory);
        self.has_skipped
    }
}

impl<B: Backend> Store<B> {
    /// Loads the store from `backend`.
    ///
    /// # Errors
    /// The backend failed, or a row is invalid for this version.
    pub async fn load(backend: B, lease_settings: LeaseSettings) -> Result<Self, Fault> {
        Self::load_batched(IndexLoader::ROWS_MAX, backend, lease_settings, None).await
    }

    /// Like [`Self::load`], but periodically yields the CPU to other threads. Used while the member is serving.
    /// If memory runs short, the result is [partial](Self::is_partial).
    pub(crate) async fn load_yielding(backend: B, lease_settings: LeaseSettings) -> Result<Self, Fault> {
        let mut scan = IndexScan { between_batches: coop::yield_cpu, may_skip: true, ..IndexScan::DEFAULT };
        Self::load_with(&mut scan, backend, lease_settings, None).await
    }

    /// Whether the rows were only validated. Such a store lacks its keys and leases, and must never serve.
    pub(crate) fn is_partial(&self) -> bool {
        self.shared.is_partial
    }

    /// Like [`Self::load`], but indexes rows with a corrupt value, whose reads then fail. Returns the keys of the first
    /// [`CORRUPT_VALUES_MAX`] such rows.
    pub(crate) async fn load_tolerantly(
        backend: B,
        lease_settings: LeaseSettings,
    ) -> Result<(Self, Vec<Bytes>), Fault> {
        let mut scan = IndexScan { corrupt_values: Some(Vec::new()), ..IndexScan::DEFAULT };
        let store = Self::load_with(&mut scan, backend, lease_settings, None).await?;
        Ok((store, scan.corrupt_values.unwrap_or_default()))
    }

    /// Like [`Self::load`], but indexes `rows_max` rows per batch. Resumes from `saved_index` if it matches this store.
    ///
    /// # Errors
    /// The backend failed, or a row is invalid for this version.
    pub async fn load_batched(
        rows_max: usize,
        backend: B,
        lease_settings: LeaseSettings,
        saved_index: Option<SavedIndex>,
    ) -> Result<Self, Fault> {
        Self::load_with(&mut IndexScan { rows_max, ..IndexScan::DEFAULT }, backend, lease_settings, saved_index).await
    }

    async fn load_with(
        scan: &mut IndexScan,
        backend: B,
        lease_settings: LeaseSettings,
        saved_index: Option<SavedIndex>,
    ) -> Result<Self, Fault> {
        let started = saved_index.as_ref().map_or_else(Instant::now, |saved_index| saved_index.started);
        // Lookups cannot tell a lost row from one that never existed, but a scan can.
        for bucket in Bucket::ALL.into_iter().filter(|bucket| !matches!(bucket, Bucket::Key | Bucket::Lease)) {
            scan_bucket(&backend, bucket, &mut |_, _| Visit::Continue)?;
        }
        check_storage_version(&backend)?;
        let scheduled = read_revision(&backend, buckets::SCHEDULED_COMPACTION)?.unwrap_or(-1);
        let finished = finished_compaction(&backend)?;
        let resumed = saved_index.map(|saved| resume_index(scan, &backend, saved, scheduled, finished)).transpose()?;
        let (Indexed { index, leases, last_revision, checkpoints, .. }, index_from) = match resumed.flatten() {
            Some(indexed) => (indexed, "file"),
            None => {
                let leases = load_leases(scan, &backend)?;
                (load_index(scan, &backend, KeyIndex::default(), leases, None)?, "rows")
            }
        };
        let mut overlay = Overlay::default();
        overlay.open().applied = load_applied(&backend)?;
        let auth = Arc::new(auth::load(&backend)?);
        let state = State {
            indexed_ahead: 0,
            recorded_digest: None,
            index,
            checkpoints,
            overlay,
            recent: super::recent_revisions::RecentRevisions::default(),
            membership: Arc::new(load_membership(&backend)?),
            alarms: Arc::new(load_alarms(&backend)?),
            password_ages: super::tokens::PasswordAges::new(&auth),
            auth,
            leases,
            // A compaction may have removed the newest rows if they were tombstones (etcd issue 17780).
            current: last_revision.max(scheduled).max(finished).max(1),
            compactions: Compactions::restored(scheduled, finished),
            storage_version: read_version(&backend, Bucket::Meta, buckets::STORAGE_VERSION)?,
        };
        let took = started.elapsed();
        tracing::info!(keys = state.index.live(), revision = state.current, index_from, ?took, "loaded the store");
        let size = backend.size().await?;
        let store = Self {
            shared: Arc::new(Shared {
                backend,
                is_partial: scan.has_skipped,
                state: RwLock::new(state),
                compactor_work: Notify::new(),
                holds_changed: Notify::new(),
                lessor: LessorState::new(lease_settings),
                tokens: super::tokens::Tokens::default(),
                installation: super::install::Installation::default(),
                tenants: super::tenants::TenantState::default(),
                allocated: AtomicU64::new(0),
                in_use: AtomicU64::new(0),
                stats: StoreStats::default(),
                revision_notifier: super::recent_revisions::RevisionNotifier::default(),
                previous_values: std::sync::Mutex::default(),
            }),
        };
        store.record_size(size);
        Ok(store)
    }
}

#[cfg(mutants)]
impl<B: Backend> Store<B> {
    /// Injects the startup mutants into a freshly loaded store.
    pub(crate) fn inject_startup_bugs(&self) -> Result<(), Fault> {
        use crate::mutants::mutated;
        let finished = read_revision(&self.shared.backend, buckets::FINISHED_COMPACTION)?.unwrap_or(-1);
        let mut state = self.write();
        if mutated!(CompactionForgotten) {
            state.compactions = Compactions::restored(finished, finished);
        }
        if mutated!(HashAtRestart) {
            state.compactions.hash_remaining_rows(finished);
        }
        if mutated!(TombstoneNotIndexed) {
            state.index.drop_leading_tombstones();
        }
        Ok(())
    }
}

fn corrupt(context: &str, cause: impl std::fmt::Display) -> Fault {
    Fault::store_corrupt(format!("{context}: {cause}"))
}

/// Formats a key for an error message, truncating it if it is long.
fn display_key(key: &[u8]) -> String {
    const DISPLAY_BYTES_MAX: usize = 32;
    let prefix = key[..key.len().min(DISPLAY_BYTES_MAX)].escape_ascii().to_string();
    if key.len() > DISPLAY_BYTES_MAX { format!("{prefix}... ({} bytes)", key.len()) } else { prefix }
}

fn check_storage_version<B: Backend>(backend: &B) -> Result<(), Fault> {
    match read_version(backend, Bucket::Meta, buckets::STORAGE_VERSION)? {
        Some(version) if storage_version_for(version) != Some(version) => {
            let cause = format!("storage version: version {:?} is not supported", version.to_string());
            Err(Fault::Store { action: "load", cause })
        }
        _ => Ok(()),
    }
}

fn scan_bucket<B: Backend>(
    backend: &B,
    bucket: Bucket,
    visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit,
) -> Result<(), Fault> {
    backend.scan(ScanRange::all(bucket), visit)
}

fn load_leases<B: Backend>(scan: &mut IndexScan, backend: &B) -> Result<LeaseTable, Fault> {
    let mut leases = LeaseTable::default();
    let mut failure = None;
    scan_bucket(backend, Bucket::Lease, &mut |key, value| match leases::decode_lease(key, value) {
        Ok(row) => {
            if !scan.skips_now() {
                leases.on_write(&Write::Lease(row));
            }
            Visit::Continue
        }
        Err(cause) => {
            failure = Some(corrupt(&format!("lease {}", key.escape_ascii()), cause));
            Visit::Stop
        }
    })?;
    failure.map_or(Ok(leases), Err)
}

/// What the rows of the history yield.
struct Indexed {
    index: KeyIndex,
    leases: LeaseTable,
    last_revision: i64,
    checkpoints: CheckpointPolicy,
    /// The sum of the checksums of the rows after a checkpoint.
    later_sum: u64,
}

/// Brings a saved index up to date. `None` if it does not fit the store.
fn resume_index<B: Backend>(
    scan: &mut IndexScan,
    backend: &B,
    saved: SavedIndex,
    scheduled: i64,
    finished: i64,
) -> Result<Option<Indexed>, Fault> {
    if !saved.matches_store(backend)? {
        return Ok(None);
    }
    let mut index = saved.index;
    let mut leases = load_leases(scan, backend)?;
    let mut from = None;
    saved.attached.into_iter().for_each(|(lease, key)| leases.attach(&key, lease));
    if saved.swept < finished {
        while let Some(resume) = index.compact(finished, from.as_deref(), scan.rows_max).resume {
            from = Some(resume);
        }
    }
    let indexed = load_index(scan, backend, index, leases, Some(saved.checkpoint))?;
    // An interrupted sweep has removed an unknown number of rows.
    let digests = backend.digests()?.filter(|_| scheduled <= finished);
    let has_all_rows = digests.is_none_or(|digests| digests[Bucket::Key.position()].rows == indexed.index.rows());
    let is_own = match saved.rows_sum.zip(digests).filter(|_| saved.swept == finished) {
        Some((sum, digests)) => sum.wrapping_add(indexed.later_sum) == digests[Bucket::Key.position()].sum,
        // The checksums of compacted rows are gone.
        None => saved.is_local,
    };
    Ok((is_own && has_all_rows && saved.revision_at_end <= indexed.last_revision).then_some(indexed))
}

/// Adds the rows after `checkpoint` to the key index in one pass, attaching keys to their leases.
fn load_index<B: Backend>(
    scan: &mut IndexScan,
    backend: &B,
    index: KeyIndex,
    mut leases: LeaseTable,
    checkpoint: Option<Checkpoint>,
) -> Result<Indexed, Fault> {
    let mut loader = IndexLoader::with_batch_size(scan.rows_max)
        .with_bytes_max(process::usage().limit / BATCH_MEMORY_DIVISOR)
        .extending(index)
        .with_yield(scan.between_batches);
    let mut last_revision = checkpoint.map_or(0, |checkpoint| checkpoint.revision);
    let mut failure = None;
    let mut later_sum = 0_u64;
    let mut checkpoints = CheckpointPolicy::new(scan.rows_max, checkpoint);
    let after = RevisionKey::put(Revision::end_of(last_revision));
    let start = if checkpoint.is_some() { Bound::Excluded(after.as_slice()) } else { Bound::Unbounded };
    let mut corrupt_values = scan.corrupt_values.take();
    let mut add_row = |key: &[u8], value: &[u8]| {
        if scan.skips_now() {
            loader = IndexLoader::default();
            leases = LeaseTable::default();
        }
        load_row(&mut loader, &mut leases, key, value)
    };
    let mut visit = |key: &[u8], value: &[u8]| match add_row(key, value) {
        Ok(main) => {
            last_revision = main;
            if checkpoint.is_some() {
                later_sum = later_sum.wrapping_add(checksum(Bucket::Key, key, value));
            }
            checkpoints.on_rows(1, value.len());
            Visit::Continue
        }
        Err(cause) => {
            failure = Some(corrupt(&format!("table key of data.mdb, row {}", display_key(key)), cause));
            Visit::Stop
        }
    };
    match &mut corrupt_values {
        None => backend.scan(ScanRange { bucket: Bucket::Key, start, end: Bound::Unbounded }, &mut visit)?,
        Some(keys) => backend.scan_history_tolerantly(&mut |key, value, health| {
            if health == RowHealth::CorruptValue && keys.len() < CORRUPT_VALUES_MAX {
                keys.push(Bytes::copy_from_slice(key));
                if keys.len() <= LOGGED_KEYS_MAX {
                    log_corrupt_value(key, value);
                }
            }
            visit(key, value)
        })?,
    }
    if let Some(fault) = failure {
        return Err(fault);
    }
    scan.corrupt_values = corrupt_values;
    let index = loader.finish().map_err(|error| corrupt("table key of data.mdb", describe_misplaced_row(error)))?;
    Ok(Indexed { index, leases, last_revision, checkpoints, later_sum })
}

fn log_corrupt_value(key: &[u8], value: &[u8]) {
    let revision = RevisionKey::parse(key).map(|(revision, _)| revision.main);
    let key = RowHead::read(value).map(|head| excerpt(head.key));
    tracing::error!(key, revision, "a value is corrupt and cannot be read");
}

fn load_row(loader: &mut IndexLoader, leases: &mut LeaseTable, key: &[u8], value: &[u8]) -> Result<i64, String> {
    // Every write has a positive revision. A negative one sorts after all others in a scan.
    let (revision, kind) = RevisionKey::parse(key).filter(|(revision, _)| revision.main > 0).ok_or("not a revision")?;
    let kv;
    let head = match RowHead::read(value) {
        Some(head) => head,
        None => {
            let decoded = buckets::decode_key_value(Bytes::copy_from_slice(value));
            kv = decoded.map_err(|error| error.to_string())?;
            RowHead { key: &kv.key, created: kv.created, version: kv.version, lease: kv.lease.0 }
        }
    };
    let metadata = match kind {
        RowKind::Put => RowMetadata::Put { key: head.key, created: head.created, version: head.version },
        RowKind::Tombstone => RowMetadata::Tombstone { key: head.key },
    };
    loader.add(revision, metadata).map_err(describe_misplaced_row)?;
    match kind {
        RowKind::Put => leases.attach(head.key, LeaseId(head.lease)),
        RowKind::Tombstone => leases.detach(head.key),
    }
    Ok(revision.main)
}

/// Rows are indexed in batches, so the offending row may precede the one read last.
fn describe_misplaced_row(row: MisplacedRow) -> String {
    format!("{:?} at revision {}_{}", row.reason, row.at.main, row.at.sub)
}

pub(crate) fn load_applied<B: Backend>(backend: &B) -> Result<Applied, Fault> {
    let read_u64 = |key: &[u8]| -> Result<u64, Fault> {
        let Some(bytes) = backend.get(Bucket::Meta, key)? else { return Ok(0) };
        let bytes =
            bytes.as_ref().try_into().map_err(|_| corrupt(&key.escape_ascii().to_string(), "not eight bytes"))?;
        Ok(u64::from_be_bytes(bytes))
    };
    Ok(Applied { index: Index(read_u64(buckets::APPLIED_INDEX)?), term: Term(read_u64(buckets::APPLIED_TERM)?) })
}

pub(super) fn read_revision<B: Backend>(backend: &B, key: &[u8]) -> Result<Option<i64>, Fault> {
    let Some(bytes) = backend.get(Bucket::Meta, key)? else { return Ok(None) };
    let parsed =
        RevisionKey::parse(&bytes).ok_or_else(|| corrupt(&key.escape_ascii().to_string(), "not a revision"))?;
    Ok(Some(parsed.0.main))
}

pub(crate) fn has_revision_after<B: Backend>(backend: &B, revision: i64) -> Result<bool, Fault> {
    let mut is_found = Some(revision) < read_revision(backend, buckets::SCHEDULED_COMPACTION)?;
    let next = RevisionKey::put(Revision::new(revision.saturating_add(1).max(0), 0));
    let later = ScanRange { bucket: Bucket::Key, start: Bound::Included(next.as_slice()), end: Bound::Unbounded };
    backend.scan(later, &mut |_, _| {
        is_found = true;
        Visit::Stop
    })?;
    Ok(is_found)
}

fn read_version<B: Backend>(backend: &B, bucket: Bucket, key: &[u8]) -> Result<Option<Version>, Fault> {
    let Some(bytes) = backend.get(bucket, key)? else { return Ok(None) };
    let text = std::str::from_utf8(&bytes).ok();
    let version = text.and_then(Version::parse);
    version.map(Some).ok_or_else(|| corrupt(&key.escape_ascii().to_string(), "not a version"))
}

fn load_alarms<B: Backend>(backend: &B) -> Result<Alarms, Fault> {
    let mut alarms = Vec::new();
    let mut failure = None;
    scan_bucket(backend, Bucket::Alarm, &mut |key, _| {
        match buckets::parse_alarm_key(key) {
            Ok(alarm) if alarm.kind != AlarmKind::None => alarms.push(alarm),
            Ok(_) => failure = Some(corrupt(&format!("alarm {}", key.escape_ascii()), "missing alarm type")),
            Err(error) => failure = Some(corrupt(&format!("alarm {}", key.escape_ascii()), error)),
        }
        Visit::Continue
    })?;
    failure.map_or_else(|| Ok(alarms.into_iter().collect()), Err)
}

pub(crate) fn load_membership<B: Backend>(backend: &B) -> Result<Membership, Fault> {
    let mut members: Vec<Member> = Vec::new();
    let mut failure = None;
    scan_bucket(backend, Bucket::Members, &mut |key, value| match member::decode(value) {
        Ok(row) if buckets::member_key(row.id) == key => {
            members.push(row);
            Visit::Continue
        }
        Ok(_) => {
            failure = Some(corrupt(&format!("member {}", key.escape_ascii()), "ID does not match the key"));
            Visit::Stop
        }
        Err(error) => {
            failure = Some(corrupt(&format!("member {}", key.escape_ascii()), error));
            Visit::Stop
        }
    })?;
    let mut removed: Vec<MemberId> = Vec::new();
    scan_bucket(backend, Bucket::MembersRemoved, &mut |key, _| {
        match buckets::parse_member_key(key) {
            Some(id) => removed.push(id),
            None => failure = Some(corrupt(&format!("removed member {}", key.escape_ascii()), "not an ID")),
        }
        Visit::Continue
    })?;
    if let Some(fault) = failure {
        return Err(fault);
    }
    let version = read_version(backend, Bucket::Cluster, buckets::CLUSTER_VERSION)?;
    let mut membership = Membership::restore(members, removed, version)
        .ok_or_else(|| corrupt("members", "an ID is both a member and removed"))?;
    if let Some(bytes) = backend.get(Bucket::Cluster, buckets::DOWNGRADE)? {
        let downgrade = downgrade::decode(&bytes).map_err(|error| corrupt("downgrade", error))?;
        membership.on_write(&Write::Downgrade(downgrade));
    }
    Ok(membership)
}
