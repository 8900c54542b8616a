//! The store: an in-memory key index, an overlay of writes that are not yet durable, and the backend.
//!
//! The applier is the only writer. Any number of readers access a revision through [`ReadView`]. One lock guards the
//! index and the overlay. It is held for one command or one bounded chunk, never across an await or a backend read.
//!
//! Suggested reading order:
//!
//! - Storage: [`buckets`] (etcd's tables), [`batch`], [`overlay`], [`backend`] (the trait), [`lmdb`], [`memory`]
//! - Integrity: [`checked`] (checksums), [`scrub`], [`health`] (corruption halts the member)
//! - State: [`leases`], [`auth`], [`tokens`], [`tenants`]
//! - Startup: [`load`], [`index_file`]
//! - Maintenance: [`hash`], [`compaction`], [`online_copy`] (defragmentation)
//! - Snapshots: [`export`] and [`export_stream`] (etcd's format), [`row_stream`] (as rows), `install` (from a leader)
//! - Watches: [`recent_revisions`], [`history`]

pub mod auth;
pub mod backend;
pub mod batch;
pub mod buckets;
pub mod checked;
pub mod compaction;
pub(crate) mod crc;
mod cursor;
pub mod database;
pub mod export;
pub mod export_stream;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod hash;
pub mod health;
pub mod history;
pub mod index_file;
mod install;
pub mod leases;
pub mod lmdb;
pub mod load;
pub mod memory;
pub mod meta;
pub mod metadata_digest;
pub mod online_copy;
pub mod overlay;
mod previous_values;
pub mod recent_revisions;
pub mod row_stream;
pub mod scrub;
pub mod snapshot_metadata;
pub mod tenants;
pub mod tokens;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::alarm::Alarms;
use detcd_core::apply::{Event, Write};
use detcd_core::auth::AuthStore;
use detcd_core::ids::{Index, LeaseId, Revision, Term};
use detcd_core::lease::{LeaseRow, LeaseTable};
use detcd_core::membership::{Membership, Version};
use detcd_core::mvcc::checkpoint::CheckpointPolicy;
use detcd_core::mvcc::{CountChunk, KeyChunk, KeyIndex, KeyMetadata, KeyValue, RunChunk, Scan, View};
use tokio::sync::Notify;

use self::backend::{Backend, Size};
use self::batch::{Applied, Batch, Change, Row};
use self::buckets::{Bucket, RevisionKey};
use self::compaction::{Compactions, Pin, ResponsePin};
use self::leases::LessorState;
use self::overlay::Overlay;
use self::recent_revisions::RecentRevisions;
use self::tokens::{PasswordAges, Tokens};
use crate::codec::{downgrade, member};
use crate::failpoints::{self, Failpoint};
use crate::fault::Fault;
use crate::stats::StoreStats;

/// The newest storage version. Written to `meta/storageVersion` once the cluster has agreed on its version.
pub const STORAGE_VERSION: Version = Version::new(3, 7, 0);
/// The oldest storage version. Layouts from this one on differ only in their version number.
pub const STORAGE_VERSION_MIN: Version = Version::new(3, 6, 0);

/// The storage version for a cluster version, following etcd. `None` for clusters that predate storage versions.
#[must_use]
pub fn storage_version_for(cluster: Version) -> Option<Version> {
    let storage_version = Version::new(cluster.major, cluster.minor, 0).min(STORAGE_VERSION);
    (STORAGE_VERSION_MIN <= storage_version).then_some(storage_version)
}

/// A handle to the store. Clones share the same state.
pub struct Store<B> {
    shared: Arc<Shared<B>>,
}

impl<B> Clone for Store<B> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

struct Shared<B> {
    backend: B,
    state: RwLock<State>,
    is_partial: bool,
    /// Notified when a compaction is applied, and when a checkpoint of the index is due.
    compactor_work: Notify,
    /// Notified when a compaction is held or released.
    holds_changed: Notify,
    lessor: LessorState,
    tokens: Tokens,
    installation: install::Installation<B>,
    tenants: tenants::TenantState,
    allocated: AtomicU64,
    in_use: AtomicU64,
    stats: StoreStats,
    /// Notifies watchers of new revisions.
    revision_notifier: recent_revisions::RevisionNotifier,
    previous_values: std::sync::Mutex<previous_values::PreviousValueCache>,
}

struct State {
    index: KeyIndex,
    checkpoints: CheckpointPolicy,
    /// Number of writes of the current entry that are already indexed; see [`Store::index_ahead`].
    indexed_ahead: usize,
    recorded_digest: Option<(Index, metadata_digest::MetadataDigest)>,
    overlay: Overlay,
    recent: RecentRevisions,
    membership: Arc<Membership>,
    alarms: Arc<Alarms>,
    auth: Arc<AuthStore>,
    password_ages: PasswordAges,
    leases: LeaseTable,
    current: i64,
    compactions: Compactions,
    storage_version: Option<Version>,
}

impl<B: Backend> Store<B> {
    /// The backend. Reads through it bypass the overlay.
    #[must_use]
    pub fn backend(&self) -> &B {
        &self.shared.backend
    }

    /// The current revision.
    #[must_use]
    pub fn current(&self) -> i64 {
        self.read().current
    }

    /// The revision of the last compaction; -1 if there was none.
    #[must_use]
    pub fn compacted(&self) -> i64 {
        self.read().compactions.compacted()
    }

    #[must_use]
    pub fn membership(&self) -> Arc<Membership> {
        Arc::clone(&self.read().membership)
    }

    /// Sets the maximum number of learners.
    pub fn limit_learners(&self, learners_max: usize) {
        Arc::make_mut(&mut self.write().membership).set_learners_max(learners_max);
    }

    /// The active alarms.
    #[must_use]
    pub fn alarms(&self) -> Arc<Alarms> {
        Arc::clone(&self.read().alarms)
    }

    /// Users, roles and whether authentication is enabled.
    #[must_use]
    pub fn auth(&self) -> Arc<AuthStore> {
        Arc::clone(&self.read().auth)
    }

    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.read().auth.is_enabled()
    }

    /// Returns the user of a valid simple token and refreshes the token's TTL.
    #[must_use]
    pub fn user_for_token(&self, token: &str) -> Option<String> {
        self.shared.tokens.user(token)
    }

    /// The auth revision since which this member knows that the user has had the same password.
    #[must_use]
    pub fn password_unchanged_since(&self, user: &str) -> u64 {
        self.read().password_ages.unchanged_since(user)
    }

    /// Sets how long an unused simple token stays valid.
    pub fn set_token_ttl(&self, ttl: Duration) {
        self.shared.tokens.set_ttl(ttl);
    }

    /// The storage version, or `None` if it is not set yet.
    #[must_use]
    pub fn storage_version(&self) -> Option<Version> {
        self.read().storage_version
    }

    /// The Raft log position of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> Applied {
        self.write().overlay.open().applied
    }

    /// The backend's size after the last commit.
    #[must_use]
    pub fn size(&self) -> Size {
        Size {
            allocated: self.shared.allocated.load(Ordering::Relaxed),
            in_use: self.shared.in_use.load(Ordering::Relaxed),
        }
    }

    #[must_use]
    pub fn stats(&self) -> &StoreStats {
        &self.shared.stats
    }

    /// The number of live keys at the current revision.
    #[must_use]
    pub fn live_keys(&self) -> usize {
        self.read().index.live()
    }

    /// Keys that stay in the index only until a compaction.
    #[must_use]
    pub fn deleted_keys(&self) -> usize {
        let index = &self.read().index;
        index.indexed() - index.live()
    }

    /// Returns a view of the current state for one command or one read.
    #[must_use]
    pub fn view(&self) -> ReadView<B> {
        let state = self.read();
        let (membership, alarms) = (Arc::clone(&state.membership), Arc::clone(&state.alarms));
        let auth = Arc::clone(&state.auth);
        let pin = state.compactions.pin();
        drop(state);
        ReadView { store: self.clone(), membership, alarms, auth, pin, has_backend: true }
    }

    /// Indexes about `keys` more changes of a large entry, and returns whether all of `writes` are now indexed.
    ///
    /// Readers never read past the store's revision, so nothing is visible before [`Store::apply_writes`]. Indexing a
    /// delete of millions of keys there in one go would hold the lock for seconds, blocking heartbeats and reads.
    pub(crate) fn index_ahead(&self, writes: &[Write], mut keys: usize) -> bool {
        let mut state = self.write();
        while let Some(write) = writes.get(state.indexed_ahead).filter(|_| 0 < keys) {
            keys = keys.saturating_sub(state.index_write(write));
            state.indexed_ahead += 1;
        }
        state.indexed_ahead == writes.len()
    }

    /// Applies the writes of one entry. The entry's index and term are committed in the same transaction. Watchers see
    /// the events at the same moment as reads see the revision, never earlier.
    pub(crate) fn apply_writes(&self, writes: Vec<Write>, events: &[Event], index: Index, term: Term) {
        let mut state = self.write();
        let changes_keys = failpoints::ENABLED
            && writes
                .iter()
                .any(|write| matches!(write, Write::Row { .. } | Write::Tombstone { .. } | Write::Tombstones(_)));
        if changes_keys {
            Failpoint::BeforeWritebackBuf.hit();
        }
        let previous = state.overlay.open().applied;
        assert!(previous.index < index && previous.term <= term, "entry applied twice or out of order");
        state.overlay.open().applied = Applied { index, term };
        state.recent.append(&writes, events);
        for write in &writes[std::mem::take(&mut state.indexed_ahead)..] {
            state.index_write(write);
        }
        for write in writes {
            if matches!(write, Write::Compacted(_)) {
                self.shared.compactor_work.notify_one();
                self.shared.holds_changed.notify_waiters();
            }
            self.shared.lessor.on_write(&mut state.leases, &write, term);
            if let Write::Auth(write) = &write {
                self.shared.tokens.on_write(write, index);
                let state = &mut *state;
                state.password_ages.on_write(&state.auth, write);
            }
            state.apply_write(write);
        }
        if changes_keys {
            Failpoint::AfterWritebackBuf.hit();
        }
    }

    /// The number of operations and of row bytes that are not yet durable.
    #[must_use]
    pub fn pending(&self) -> (usize, usize) {
        self.read().overlay.pending()
    }

    pub(crate) fn is_overlay_within(&self, limits: overlay::OverlayLimits) -> bool {
        self.read().overlay.is_within(limits)
    }

    /// The number of operations in the open batch, and whether another batch is being committed.
    pub(crate) fn batch_status(&self) -> (usize, bool) {
        let state = self.read();
        (state.overlay.open_operations(), state.overlay.is_committing())
    }

    /// Whether the open batch changes nothing but keys and leases, and no alarm is active.
    pub(crate) fn has_only_routine_changes(&self) -> bool {
        let state = self.read();
        state.overlay.changes_only_keys_and_leases() && state.alarms.iter().next().is_none()
    }

    #[must_use]
    pub fn has_uncommitted_changes(&self) -> bool {
        self.batch_status() != (0, false)
    }

    /// Closes the open batch for commit.
    pub(crate) fn seal(&self) -> Arc<Batch> {
        let mut state = self.write();
        let (batch, was_due) = (state.overlay.seal(), state.checkpoints.is_due());
        state.checkpoints.on_rows(batch.rows.len(), batch.row_bytes);
        if !was_due && state.checkpoints.is_due() {
            self.shared.compactor_work.notify_one();
        }
        batch
    }

    /// Drops the sealed batch once it is durable, and records the backend's new size.
    pub(crate) fn retire(&self, size: Size) {
        // Freeing a large batch takes too long to hold the lock.
        let _batch = self.write().overlay.retire();
        self.record_size(size);
    }

    pub(crate) fn record_size(&self, size: Size) {
        self.shared.allocated.store(size.allocated, Ordering::Relaxed);
        self.shared.in_use.store(size.in_use, Ordering::Relaxed);
    }

    /// Reads the current value of a table row, checking the overlay first.
    ///
    /// # Errors
    /// The backend failed.
    pub fn table_row(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let pending = self.read().overlay.table_row(bucket, &Bytes::copy_from_slice(key));
        pending.map_or_else(|| self.shared.backend.get(bucket, key), Ok)
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.shared.state.read().expect("lock poisoned")
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.shared.state.write().expect("lock poisoned")
    }
}

impl State {
    /// Adds a write to the key index, and returns how many keys it changed.
    fn index_write(&mut self, write: &Write) -> usize {
        match write {
            Write::Row { revision, kv } => self.index.put(&kv.key, *revision),
            Write::Tombstone { revision, key } => self.index.delete(key, *revision),
            Write::Tombstones(run) => {
                self.index.delete_run(run);
                return run.count();
            }
            _ => return 0,
        }
        1
    }

    fn apply_write(&mut self, write: Write) {
        if matches!(write, Write::Member(_) | Write::MemberRemoved(_) | Write::ClusterVersion(_) | Write::Downgrade(_))
        {
            Arc::make_mut(&mut self.membership).on_write(&write);
        }
        let batch = self.overlay.open();
        match write {
            Write::Row { revision, kv } => {
                self.current = revision.main;
                batch.push_row(Row { revision, change: Change::Put(kv) });
            }
            Write::Tombstone { revision, key } => {
                self.current = revision.main;
                batch.push_row(Row { revision, change: Change::Tombstone(key) });
            }
            Write::Tombstones(run) => {
                self.current = run.first().main;
                batch.push_run(run);
            }
            Write::Member(row) => {
                let key = buckets::member_key(row.id);
                batch.tables.insert((Bucket::Members, key), Some(member::encode(&row).into()));
            }
            Write::MemberRemoved(id) => {
                let key = buckets::member_key(id);
                batch.tables.insert((Bucket::Members, key.clone()), None);
                batch.tables.insert((Bucket::MembersRemoved, key), Some(Bytes::from_static(b"removed")));
            }
            Write::ClusterVersion(version) => {
                let table_key = (Bucket::Cluster, Bytes::from_static(buckets::CLUSTER_VERSION));
                batch.tables.insert(table_key, Some(version.to_string().into()));
                if let Some(storage_version) = storage_version_for(version) {
                    let table_key = (Bucket::Meta, Bytes::from_static(buckets::STORAGE_VERSION));
                    batch.tables.insert(table_key, Some(storage_version.to_string().into()));
                    self.storage_version = Some(storage_version);
                }
            }
            Write::Downgrade(downgrade) => {
                let table_key = (Bucket::Cluster, Bytes::from_static(buckets::DOWNGRADE));
                batch.tables.insert(table_key, Some(downgrade::encode(&downgrade).into()));
            }
            Write::AlarmRaised(alarm) => {
                Arc::make_mut(&mut self.alarms).on_write(&write);
                batch.tables.insert((Bucket::Alarm, buckets::alarm_key(alarm)), Some(Bytes::new()));
            }
            Write::AlarmCleared(alarm) => {
                Arc::make_mut(&mut self.alarms).on_write(&write);
                batch.tables.insert((Bucket::Alarm, buckets::alarm_key(alarm)), None);
            }
            Write::Compacted(revision) => {
                let table_key = (Bucket::Meta, Bytes::from_static(buckets::SCHEDULED_COMPACTION));
                batch.tables.insert(table_key, Some(compaction::encode_compaction_revision(revision)));
                self.compactions.on_compacted(revision);
            }
            Write::Lease(row) => {
                batch.tables.insert((Bucket::Lease, leases::lease_key(row.id)), Some(leases::encode_lease(&row)));
            }
            Write::LeaseRemoved(id) => {
                batch.tables.insert((Bucket::Lease, leases::lease_key(id)), None);
            }
            Write::Auth(ref change) => {
                if let Some((bucket, key, value)) = auth::row(change) {
                    batch.tables.insert((bucket, key), value);
                    Arc::make_mut(&mut self.auth).on_write(&write);
                }
            }
        }
    }
}

/// The state machine's view of the store. Row and index lookups at a fixed revision are stable while the view exists.
pub struct ReadView<B> {
    store: Store<B>,
    membership: Arc<Membership>,
    alarms: Arc<Alarms>,
    auth: Arc<AuthStore>,
    pin: Pin,
    has_backend: bool,
}

impl<B> ReadView<B> {
    /// A view without a backend never waits for the disk. It fails to read a row that has left the overlay.
    pub(crate) fn without_backend_if(self, condition: bool) -> Self {
        Self { has_backend: !condition, ..self }
    }

    /// Returns a pin that preserves the rows visible to this view, for as long as a compaction is allowed to wait.
    #[must_use]
    pub fn pin(&self) -> Pin {
        self.pin.clone()
    }

    /// Makes a compaction wait longer for this view, because a response is being built from it.
    #[must_use]
    pub fn pin_for_response(&self) -> ResponsePin {
        self.pin.for_response()
    }
}

impl<B: Backend> View for ReadView<B> {
    type Fault = Fault;

    fn current(&self) -> i64 {
        self.store.current()
    }

    fn compacted(&self) -> i64 {
        self.store.compacted()
    }

    fn physically_compacted(&self) -> i64 {
        self.store.swept()
    }

    fn key_at(&self, key: &[u8], revision: Revision) -> Option<KeyMetadata> {
        self.store.read().index.get(key, revision)
    }

    fn keys(&self, scan: &Scan<'_>) -> KeyChunk {
        self.store.read().index.keys(scan)
    }

    fn tombstones(&self, scan: &Scan<'_>, first: Revision) -> RunChunk {
        self.store.read().index.tombstones(scan, first)
    }

    fn count(&self, scan: &Scan<'_>) -> CountChunk {
        self.store.read().index.count(scan)
    }

    fn row(&self, revision: Revision) -> Result<KeyValue, Fault> {
        if let Some(row) = self.store.read().overlay.row(revision) {
            return Ok(put_row(row));
        }
        if !self.has_backend {
            return Err(Fault::Store { action: "read", cause: "the row is not in memory".to_owned() });
        }
        let key = RevisionKey::put(revision);
        let bytes = self.store.shared.backend.get(Bucket::Key, key.as_slice())?;
        let corrupt = |cause: String| Fault::store_corrupt(format!("revision {revision}: {cause}"));
        let bytes = bytes.ok_or_else(|| corrupt("in the index but missing from the store".to_owned()))?;
        buckets::decode_key_value(bytes).map_err(|error| corrupt(error.to_string()))
    }

    fn row_of(&self, key: &[u8], revision: Revision) -> Result<KeyValue, Fault> {
        let row = self.row(revision)?;
        if row.key != key {
            // A stale page from another history has valid checksums.
            return Err(Fault::store_corrupt(format!("revision {revision}: the key index has another key there")));
        }
        Ok(row)
    }

    fn known_lease(&self, key: &[u8], modified: Revision) -> Option<LeaseId> {
        let state = self.store.read();
        // The lease table describes only the current row of each key.
        let current = state.index.get(key, Revision::end_of(state.current))?;
        (current.modified == modified).then(|| state.leases.lease_of(key))
    }

    fn lease(&self, id: LeaseId) -> Option<LeaseRow> {
        self.store.lease(id)
    }

    fn lease_keys(&self, id: LeaseId, after: Option<&[u8]>, max: usize) -> Vec<Bytes> {
        self.store.lease_keys(id, after, max)
    }

    fn lease_ttl_min(&self) -> i64 {
        self.store.shared.lessor.settings.ttl_min
    }

    fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    fn membership(&self) -> &Membership {
        &self.membership
    }

    fn auth(&self) -> &AuthStore {
        &self.auth
    }
}

fn put_row(row: &Row) -> KeyValue {
    match &row.change {
        Change::Put(kv) => kv.clone(),
        Change::Tombstone(_) => unreachable!("live key points to the tombstone at {}", row.revision),
    }
}

#[cfg(test)]
mod tests;
