//! Loads the store's in-memory state from the backend.
//!
//! One scan of the rows rebuilds the key index, unless a saved index is available. The other tables provide the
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
use detcd_core::ids::{Index, LeaseId, MemberId, Term};
use detcd_core::lease::LeaseTable;
use detcd_core::membership::{Member, Membership, Version};
use detcd_core::mvcc::KeyIndex;
use detcd_core::mvcc::index::{IndexLoader, MisplacedRow, RowMetadata};
use tokio::sync::Notify;

use super::backend::{Backend, Slice, Visit};
use super::batch::Applied;
use super::buckets::{self, Bucket, RevisionKey, RowHead, RowKind};
use super::compaction::Compactions;
use super::index_file::SavedIndex;
use super::leases::{self, LeaseSettings, LessorState};
use super::overlay::Overlay;
use super::{Shared, State, Store, auth, layout_of};
use crate::clock::Instant;
use crate::codec::{downgrade, member};
use crate::fault::Fault;
use crate::stats::StoreStats;
use crate::turn;

impl<B: Backend> Store<B> {
    /// Loads the store from `backend`.
    ///
    /// # Errors
    /// The backend failed, or a row is invalid for this version.
    pub async fn load(backend: B, rules: LeaseSettings) -> Result<Self, Fault> {
        Self::load_in_steps_of(IndexLoader::ROWS_MAX, backend, rules, None).await
    }

    /// Like [`Self::load`], but periodically yields the CPU to other threads. Used while the member is serving.
    pub(crate) async fn load_in_turns(backend: B, rules: LeaseSettings) -> Result<Self, Fault> {
        Self::load_with((IndexLoader::ROWS_MAX, turn::yield_processor), backend, rules, None).await
    }

    /// Like [`Self::load`], but indexes `rows_max` rows per batch. Skips the scan if `saved` matches this store.
    ///
    /// # Errors
    /// The backend failed, or a row is invalid for this version.
    pub async fn load_in_steps_of(
        rows_max: usize,
        backend: B,
        rules: LeaseSettings,
        saved: Option<SavedIndex>,
    ) -> Result<Self, Fault> {
        Self::load_with((rows_max, || ()), backend, rules, saved).await
    }

    async fn load_with(
        (rows_max, between_turns): (usize, fn()),
        backend: B,
        rules: LeaseSettings,
        saved: Option<SavedIndex>,
    ) -> Result<Self, Fault> {
        let began = saved.as_ref().map_or_else(Instant::now, |saved| saved.began);
        check_layout(&backend)?;
        let mut leases = load_leases(&backend)?;
        let (index, last, index_from) = match saved {
            Some(saved) if saved.is_of(&backend)? => {
                saved.attached.into_iter().for_each(|(lease, key)| leases.attach(&key, lease));
                (saved.index, saved.revision, "file")
            }
            outdated => {
                // Free the outdated index before building another of the same size.
                drop(outdated);
                let rows = IndexLoader::in_steps_of(rows_max).in_turns(between_turns);
                let (index, last) = load_index(rows, &backend, &mut leases)?;
                (index, last, "rows")
            }
        };
        let scheduled = revision_row(&backend, buckets::SCHEDULED_COMPACTION)?.unwrap_or(-1);
        let finished = revision_row(&backend, buckets::FINISHED_COMPACTION)?.unwrap_or(-1);
        let mut overlay = Overlay::default();
        overlay.open().applied = load_applied(&backend)?;
        let state = State {
            indexed_ahead: 0,
            index,
            overlay,
            recent: super::recent_revisions::RecentRevisions::default(),
            membership: Arc::new(load_membership(&backend)?),
            alarms: Arc::new(load_alarms(&backend)?),
            auth: Arc::new(auth::load(&backend)?),
            leases,
            // A compaction may have removed the newest rows if they were tombstones (etcd issue 17780).
            current: last.max(scheduled).max(finished).max(1),
            compactions: Compactions::restored(scheduled, finished),
            storage_version: version_row(&backend, Bucket::Meta, buckets::STORAGE_VERSION)?,
        };
        let took = began.elapsed();
        tracing::info!(keys = state.index.live(), revision = state.current, index_from, ?took, "loaded the store");
        let size = backend.size().await?;
        let store = Self {
            shared: Arc::new(Shared {
                backend,
                state: RwLock::new(state),
                compacted: Notify::new(),
                keeping: LessorState::new(rules),
                tokens: super::tokens::Tokens::default(),
                installation: super::install::Installation::default(),
                tenants: super::tenants::TenantState::default(),
                allocated: AtomicU64::new(0),
                in_use: AtomicU64::new(0),
                stats: StoreStats::default(),
                news: super::recent_revisions::News::default(),
                rows_at_once: rows_max,
            }),
        };
        store.tell_size(size);
        Ok(store)
    }
}

#[cfg(mutants)]
impl<B: Backend> Store<B> {
    /// Injects the startup mutants into a freshly loaded store.
    pub(crate) fn spoil(&self) -> Result<(), Fault> {
        use crate::mutants::mutated;
        let finished = revision_row(&self.shared.backend, buckets::FINISHED_COMPACTION)?.unwrap_or(-1);
        let mut state = self.write();
        if mutated!(CompactionForgotten) {
            state.compactions = Compactions::restored(finished, finished);
        }
        if mutated!(HashAtRestart) {
            state.compactions.hash_what_is_left(finished);
        }
        if mutated!(TombstoneNotIndexed) {
            state.index.forget_first_tombstones();
        }
        Ok(())
    }
}

fn damaged(what: &str, cause: impl std::fmt::Display) -> Fault {
    Fault::Store { action: "load", cause: format!("{what}: {cause}") }
}

/// Formats a key for an error message, truncating it if it is long.
fn shown(key: &[u8]) -> String {
    const SHOWN_BYTES: usize = 32;
    let start = key[..key.len().min(SHOWN_BYTES)].escape_ascii().to_string();
    if key.len() > SHOWN_BYTES { format!("{start}... ({} bytes)", key.len()) } else { start }
}

fn check_layout<B: Backend>(backend: &B) -> Result<(), Fault> {
    match version_row(backend, Bucket::Meta, buckets::STORAGE_VERSION)? {
        Some(version) if layout_of(version) != Some(version) => {
            Err(damaged("storage version", format!("version {:?} is not supported", version.to_string())))
        }
        _ => Ok(()),
    }
}

fn all<B: Backend>(backend: &B, bucket: Bucket, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
    backend.scan(Slice { bucket, start: Bound::Unbounded, end: Bound::Unbounded }, visit)
}

fn load_leases<B: Backend>(backend: &B) -> Result<LeaseTable, Fault> {
    let mut leases = LeaseTable::default();
    let mut broken = None;
    all(backend, Bucket::Lease, &mut |key, value| match leases::decode_lease(key, value) {
        Ok(row) => {
            leases.on_write(&Write::Lease(row));
            Visit::More
        }
        Err(cause) => {
            broken = Some(damaged(&format!("lease {}", key.escape_ascii()), cause));
            Visit::Enough
        }
    })?;
    broken.map_or(Ok(leases), Err)
}

/// Builds the key index in one pass over the rows in revision order, attaching keys to their leases. Also returns the
/// newest main revision.
fn load_index<B: Backend>(
    mut rows: IndexLoader,
    backend: &B,
    leases: &mut LeaseTable,
) -> Result<(KeyIndex, i64), Fault> {
    let (mut last, mut broken) = (0, None);
    all(backend, Bucket::Key, &mut |key, value| match load_row(&mut rows, leases, key, value) {
        Ok(main) => {
            last = main;
            Visit::More
        }
        Err(cause) => {
            broken = Some(damaged(&format!("table key of data.mdb, row {}", shown(key)), cause));
            Visit::Enough
        }
    })?;
    if let Some(fault) = broken {
        return Err(fault);
    }
    let index = rows.finish().map_err(|found| damaged("table key of data.mdb", misplaced(found)))?;
    Ok((index, last))
}

fn load_row(rows: &mut IndexLoader, leases: &mut LeaseTable, key: &[u8], value: &[u8]) -> Result<i64, String> {
    // Every write has a positive revision. A negative one sorts after all others in a scan.
    let (revision, kind) = RevisionKey::parse(key).filter(|(revision, _)| revision.main > 0).ok_or("not a revision")?;
    let whole;
    let head = match RowHead::read(value) {
        Some(head) => head,
        None => {
            let read = buckets::decode_key_value(Bytes::copy_from_slice(value));
            whole = read.map_err(|error| error.to_string())?;
            RowHead { key: &whole.key, created: whole.created, version: whole.version, lease: whole.lease.0 }
        }
    };
    let facts = match kind {
        RowKind::Put => RowMetadata::Put { key: head.key, created: head.created, version: head.version },
        RowKind::Tombstone => RowMetadata::Tombstone { key: head.key },
    };
    rows.add(revision, facts).map_err(misplaced)?;
    match kind {
        RowKind::Put => leases.attach(head.key, LeaseId(head.lease)),
        RowKind::Tombstone => leases.detach(head.key),
    }
    Ok(revision.main)
}

/// Rows are indexed in batches, so the offending row may precede the one read last.
fn misplaced(found: MisplacedRow) -> String {
    format!("{:?} at revision {}_{}", found.why, found.at.main, found.at.sub)
}

fn load_applied<B: Backend>(backend: &B) -> Result<Applied, Fault> {
    let number = |key: &[u8]| -> Result<u64, Fault> {
        let Some(bytes) = backend.get(Bucket::Meta, key)? else { return Ok(0) };
        let bytes =
            bytes.as_ref().try_into().map_err(|_| damaged(&key.escape_ascii().to_string(), "not eight bytes"))?;
        Ok(u64::from_be_bytes(bytes))
    };
    Ok(Applied { index: Index(number(buckets::APPLIED_INDEX)?), term: Term(number(buckets::APPLIED_TERM)?) })
}

fn revision_row<B: Backend>(backend: &B, key: &[u8]) -> Result<Option<i64>, Fault> {
    let Some(bytes) = backend.get(Bucket::Meta, key)? else { return Ok(None) };
    let parsed =
        RevisionKey::parse(&bytes).ok_or_else(|| damaged(&key.escape_ascii().to_string(), "not a revision"))?;
    Ok(Some(parsed.0.main))
}

fn version_row<B: Backend>(backend: &B, bucket: Bucket, key: &[u8]) -> Result<Option<Version>, Fault> {
    let Some(bytes) = backend.get(bucket, key)? else { return Ok(None) };
    let text = std::str::from_utf8(&bytes).ok();
    let version = text.and_then(Version::parse);
    version.map(Some).ok_or_else(|| damaged(&key.escape_ascii().to_string(), "not a version"))
}

fn load_alarms<B: Backend>(backend: &B) -> Result<Alarms, Fault> {
    let (mut alarms, mut broken) = (Vec::new(), None);
    all(backend, Bucket::Alarm, &mut |key, _| {
        match buckets::parse_alarm_key(key) {
            Ok(alarm) if alarm.kind != AlarmKind::None => alarms.push(alarm),
            Ok(_) => broken = Some(damaged(&format!("alarm {}", key.escape_ascii()), "no kind")),
            Err(error) => broken = Some(damaged(&format!("alarm {}", key.escape_ascii()), error)),
        }
        Visit::More
    })?;
    broken.map_or_else(|| Ok(alarms.into_iter().collect()), Err)
}

fn load_membership<B: Backend>(backend: &B) -> Result<Membership, Fault> {
    let mut members: Vec<Member> = Vec::new();
    let mut broken = None;
    all(backend, Bucket::Members, &mut |key, value| match member::decode(value) {
        Ok(row) if buckets::member_key(row.id) == key => {
            members.push(row);
            Visit::More
        }
        Ok(_) => {
            broken = Some(damaged(&format!("member {}", key.escape_ascii()), "the row is about another member"));
            Visit::Enough
        }
        Err(error) => {
            broken = Some(damaged(&format!("member {}", key.escape_ascii()), error));
            Visit::Enough
        }
    })?;
    let mut removed: Vec<MemberId> = Vec::new();
    all(backend, Bucket::MembersRemoved, &mut |key, _| {
        match buckets::parse_member_key(key) {
            Some(id) => removed.push(id),
            None => broken = Some(damaged(&format!("removed member {}", key.escape_ascii()), "not an id")),
        }
        Visit::More
    })?;
    if let Some(fault) = broken {
        return Err(fault);
    }
    let version = version_row(backend, Bucket::Cluster, buckets::CLUSTER_VERSION)?;
    let mut membership = Membership::restore(members, removed, version)
        .ok_or_else(|| damaged("members", "an id is both a member and removed"))?;
    if let Some(bytes) = backend.get(Bucket::Cluster, buckets::DOWNGRADE)? {
        let downgrade = downgrade::decode(&bytes).map_err(|error| damaged("downgrade", error))?;
        membership.on_write(&Write::Downgrade(downgrade));
    }
    Ok(membership)
}
