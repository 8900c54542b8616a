//! Computes hashes of stored bytes: the key history for HashKV, and the whole backend for Hash.
//!
//! The core ([`detcd_core::mvcc::hash`]) decides which rows count, following etcd. This module encodes them and
//! computes the CRC. It works in bounded steps, and never holds a lock or a transaction across a yield.

use std::ops::Bound;

use bytes::Bytes;
use detcd_core::ids::Revision;
use detcd_core::mvcc::View as _;
use detcd_core::mvcc::hash::{self, HashRule, HashStart};
use detcd_core::mvcc::range::STEP_BYTES;
use detcd_core::reply::Rejected;

use super::backend::{Backend, ScanRange, Visit};
use super::batch::{Change, Rows};
use super::buckets::{self, Bucket, RevisionKey, RowHead, RowKind};
use super::crc::Crc32c;
use super::{ReadView, Store};
use crate::fault::Fault;

/// A hash of the key history.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct KeysHash {
    /// CRC-32C of the bucket's name and all counted rows.
    pub hash: u32,
    /// The revision that was hashed.
    pub revision: i64,
    /// The revision of the last compaction, or -1.
    pub compacted: i64,
    has_live_keys: bool,
}

impl KeysHash {
    /// Whether equal stores report equal hashes, if the cluster has compacted up to `compacted`. Without live keys, a
    /// compaction's hash differs from that of a member which has yet to apply the compaction.
    #[must_use]
    pub const fn is_comparable(&self, compacted: i64) -> bool {
        self.has_live_keys || compacted < self.revision
    }
}

/// A hash of the key history in progress.
pub struct HashKeys<B> {
    view: ReadView<B>,
    start: HashStart,
    rule: Option<HashRule>,
    sum: Crc32c,
    after: Option<RevisionKey>,
    overlay: Vec<Rows>,
    kept: KeptRows,
    rows_read: usize,
}

/// Counts the hashed rows at or before the compact revision. A scan cannot tell whether one of them is lost, and a
/// wrong hash would raise the CORRUPT alarm for corruption that the member can repair.
#[derive(Default)]
struct KeptRows {
    found: usize,
    /// How many the key index has, up to `after`.
    expected: usize,
    after: Option<Bytes>,
    is_counted: bool,
}

/// The result of one step of a key hash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HashProgress {
    /// Call `advance` again.
    More,
    Done(KeysHash),
    /// A compaction removed rows that the hash should have included. Start over.
    Compacted,
}

impl<B: Backend> HashKeys<B> {
    /// Starts a hash at revision `revision`. Zero means the current revision.
    ///
    /// # Errors
    /// The revision is compacted or in the future.
    pub fn new(store: &Store<B>, revision: i64) -> Result<Self, Rejected> {
        let view = store.view();
        // Read before the current revision, so that the compaction revision cannot exceed the hashed one.
        let compacted = view.compacted();
        let start = HashStart::new(revision, view.current(), compacted)?;
        Ok(Self::from_start(view, start))
    }

    /// Starts the hash that a compaction at `revision` computes before it removes any rows. `previous` is the previous
    /// compaction's revision.
    ///
    /// # Errors
    /// The backend failed.
    pub fn of_compaction(store: &Store<B>, revision: i64, previous: i64) -> Result<Self, Fault> {
        let view = store.view();
        let has_deletes = has_tombstone(store, revision)?;
        Ok(Self::from_start(view, HashStart::for_compaction(revision, previous, has_deletes)))
    }

    fn from_start(view: ReadView<B>, start: HashStart) -> Self {
        let sum = Crc32c::of(Bucket::Key.name().as_bytes());
        Self { view, start, rule: None, sum, after: None, overlay: Vec::new(), kept: KeptRows::default(), rows_read: 0 }
    }

    /// The rows read so far.
    pub(crate) const fn rows_read(&self) -> usize {
        self.rows_read
    }

    /// Processes up to `budget` rows, and about [`STEP_BYTES`].
    ///
    /// # Errors
    /// The backend failed or contains an invalid row.
    pub fn advance(&mut self, budget: usize) -> Result<HashProgress, Fault> {
        let Some(rule) = self.rule else {
            self.rule = self.start.advance(&self.view, budget);
            if self.rule.is_some() {
                // Copied before the backend is read. A row that is committed meanwhile is hashed from the backend and
                // skipped in this copy.
                self.overlay = self.view.store.read().overlay.copy_rows();
            }
            return Ok(HashProgress::More);
        };
        if !self.kept.is_counted {
            let chunk = rule.count_newest(&self.view, self.kept.after.as_deref(), budget);
            self.kept.expected += chunk.count;
            (self.kept.is_counted, self.kept.after) = (chunk.resume.is_none(), chunk.resume);
            if !self.kept.is_counted {
                return Ok(HashProgress::More);
            }
        }
        if self.advance_backend(rule, budget)? {
            return Ok(HashProgress::More);
        }
        self.add_overlay(rule);
        if rule.compacted() < self.view.store.swept() {
            return Ok(HashProgress::Compacted);
        }
        let KeptRows { found, expected, .. } = self.kept;
        if found < expected {
            return Err(Fault::store_corrupt(format!(
                "table key has {found} of {expected} rows that compactions kept"
            )));
        }
        Ok(HashProgress::Done(KeysHash {
            hash: self.sum.crc(),
            revision: rule.revision(),
            compacted: rule.compacted(),
            has_live_keys: rule.has_live_keys(),
        }))
    }

    /// Returns whether rows may remain.
    fn advance_backend(&mut self, rule: HashRule, budget: usize) -> Result<bool, Fault> {
        let end = RevisionKey::put(Revision::new(rule.revision().saturating_add(1).max(0), 0));
        let after = self.after;
        let start = after.as_ref().map_or(Bound::Unbounded, |after| Bound::Excluded(after.as_slice()));
        let slice = ScanRange { bucket: Bucket::Key, start, end: Bound::Excluded(end.as_slice()) };
        let (mut visited, mut bytes, mut last, mut invalid_key) = (0, 0, after, None);
        let is_spent = |visited, bytes| visited == budget || STEP_BYTES <= bytes;
        let view = &self.view;
        let sum = &mut self.sum;
        let kept = &mut self.kept.found;
        view.store.shared.backend.scan(slice, &mut |key, value| {
            match RevisionKey::parse(key) {
                Some((revision, kind)) => {
                    if is_included(view, rule, revision, kind, value) {
                        *kept += usize::from(revision.main <= rule.compacted());
                        sum.add(key);
                        sum.add(value);
                    }
                    last = Some(row_key(revision, kind));
                }
                None => invalid_key = Some(key.escape_ascii().to_string()),
            }
            (visited, bytes) = (visited + 1, bytes + value.len());
            if is_spent(visited, bytes) || invalid_key.is_some() { Visit::Stop } else { Visit::Continue }
        })?;
        if let Some(key) = invalid_key {
            return Err(Fault::store_corrupt(format!("row {key}: not a revision")));
        }
        self.after = last;
        self.rows_read += visited;
        Ok(is_spent(visited, bytes))
    }

    fn add_overlay(&mut self, rule: HashRule) {
        let last_hashed = self.after.and_then(|key| RevisionKey::parse(key.as_slice())).map(|(revision, _)| revision);
        let mut value = Vec::new();
        for row in self.overlay.iter().flatten().take_while(|row| row.revision.main <= rule.revision()) {
            if last_hashed.is_some_and(|last_hashed| row.revision <= last_hashed) {
                continue;
            }
            self.rows_read += 1;
            value.clear();
            row.encode_value(&mut value);
            let key = row.key();
            let (revision, kind) = RevisionKey::parse(key.as_slice()).expect("a row's own key is valid");
            if is_included(&self.view, rule, revision, kind, &value) {
                self.kept.found += usize::from(revision.main <= rule.compacted());
                self.sum.add(key.as_slice());
                self.sum.add(&value);
            }
        }
    }
}

/// Whether any key was deleted at `main`.
fn has_tombstone<B: Backend>(store: &Store<B>, main: i64) -> Result<bool, Fault> {
    let start = Revision::new(main, 0);
    let end = Revision::end_of(main);
    let mut found = store.read().overlay.rows(start, end).any(|row| matches!(row.change, Change::Tombstone(_)));
    let (start, end) = (RevisionKey::put(start), RevisionKey::tombstone(end));
    let slice = ScanRange {
        bucket: Bucket::Key,
        start: Bound::Included(start.as_slice()),
        end: Bound::Included(end.as_slice()),
    };
    store.shared.backend.scan(slice, &mut |key, _| {
        found |= matches!(RevisionKey::parse(key), Some((_, RowKind::Tombstone)));
        if found { Visit::Stop } else { Visit::Continue }
    })?;
    Ok(found)
}

fn is_included<B: Backend>(
    view: &ReadView<B>,
    rule: HashRule,
    revision: Revision,
    kind: RowKind,
    value: &[u8],
) -> bool {
    let hash_kind = match kind {
        RowKind::Put => hash::RowKind::Put,
        RowKind::Tombstone => hash::RowKind::Tombstone,
    };
    rule.includes(revision, hash_kind).unwrap_or_else(|| {
        if let Some(head) = RowHead::read(value) {
            return rule.is_newest(view, head.key, revision);
        }
        let kv = buckets::decode_key_value(Bytes::copy_from_slice(value));
        kv.is_ok_and(|kv| rule.is_newest(view, &kv.key, revision))
    })
}

fn row_key(revision: Revision, kind: RowKind) -> RevisionKey {
    match kind {
        RowKind::Put => RevisionKey::put(revision),
        RowKind::Tombstone => RevisionKey::tombstone(revision),
    }
}

/// A hash of the whole backend in progress, bucket by bucket.
pub struct HashAll<B> {
    store: Store<B>,
    bucket: usize,
    after: Option<Bytes>,
    sum: Crc32c,
}

impl<B: Backend> HashAll<B> {
    /// Starts a hash of all committed data.
    #[must_use]
    pub fn new(store: &Store<B>) -> Self {
        Self { store: store.clone(), bucket: 0, after: None, sum: Crc32c::of(b"") }
    }

    /// Processes up to `budget` rows. `None` means that the hash is not finished.
    ///
    /// # Errors
    /// The backend failed.
    pub fn advance(&mut self, budget: usize) -> Result<Option<u32>, Fault> {
        let Some(bucket) = Bucket::ALL.get(self.bucket).copied() else {
            return Ok(Some(self.sum.crc()));
        };
        if self.after.is_none() {
            self.sum.add(bucket.name().as_bytes());
        }
        let after = self.after.take();
        let start = after.as_ref().map_or(Bound::Unbounded, |after| Bound::Excluded(after.as_ref()));
        let (mut visited, mut last) = (0, None);
        let sum = &mut self.sum;
        self.store.shared.backend.scan(ScanRange { bucket, start, end: Bound::Unbounded }, &mut |key, value| {
            if !is_excluded(bucket, key) {
                sum.add(key);
                sum.add(value);
            }
            visited += 1;
            if visited < budget {
                return Visit::Continue;
            }
            last = Some(Bytes::copy_from_slice(key));
            Visit::Stop
        })?;
        self.after = last;
        if self.after.is_none() {
            self.bucket += 1;
        }
        Ok(None)
    }
}

/// Rows that may differ between members with identical data.
fn is_excluded(bucket: Bucket, key: &[u8]) -> bool {
    bucket == Bucket::Meta && [buckets::APPLIED_INDEX, buckets::APPLIED_TERM, buckets::STORAGE_VERSION].contains(&key)
}
