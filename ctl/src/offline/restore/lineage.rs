//! Checks that a WAL has the history of a backup.
//!
//! A restored cluster can have the same IDs, and starts its log again. It may therefore reach a backup's index and term
//! with other entries, which a replay would skip. The store beside the WAL shows that. A WAL alone can only suggest it.
//!
//! Invariant: a restore that the store refutes is refused, and one that it does not confirm needs
//! `--accept-unconfirmed-history`. `--accept-data-loss` permits neither, because a mixed history is worse than a short
//! one: it has states that no client has ever seen.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use detcd_core::command::{Command, Op, PutRequest, TxnRequest};
use detcd_core::ids::{Index, Revision};
use detcd_core::mvcc::KeyValue;
use detcd_core::raft::{Entry, EntryKind};
use detcd_io::codec::entry::decode;
use detcd_io::disk::RealDisk;
use detcd_io::fault::Fault;
use detcd_io::store::Store;
use detcd_io::store::backend::{Backend as _, ScanRange, Visit};
use detcd_io::store::buckets::{self, Bucket, RevisionKey, RowKind};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::{self, EntryReader, Recovered, Scanned, WalError};

use super::forward::{WalReplay, replay_until};
use super::settings::Settings;
use crate::offline::continuation::Continuation;
use crate::offline::source::{NO_WAIT, Source};
use crate::offline::{ToolError, block_on, lmdb_copy, load_store, refused};
use crate::text::eprint_line;

/// How far back the newest put is searched for.
const REVISIONS_MAX: i64 = 10_000;

const COMPACTED: &str = "the member's store is compacted past the target";

const REMEDY: &str = "restore that member's data directory itself, or replace only the backup with a later one (a \
                      restored member has member/snap/db.imported, which needs --skip-hash-check)";

/// The counters of a store. In one history, none of them falls while the index grows.
#[derive(Clone, Copy)]
struct Progress {
    index: Index,
    revision: i64,
    auth_revision: u64,
}

impl Progress {
    fn of(store: &Store<Lmdb>) -> Result<Self, Fault> {
        let auth_revision = auth_revision(store.backend().get(Bucket::Auth, buckets::AUTH_REVISION)?);
        Ok(Self { index: store.applied().index, revision: store.current(), auth_revision })
    }

    fn contradicts(self, other: Self) -> bool {
        [(self, other), (other, self)].iter().any(|(early, late)| {
            early.index <= late.index && (late.revision < early.revision || late.auth_revision < early.auth_revision)
        })
    }
}

/// Revisions start at 1, with or without a row.
fn auth_revision(row: Option<Bytes>) -> u64 {
    row.and_then(|row| row.first_chunk().copied()).map_or(0, u64::from_be_bytes).max(1)
}

/// What the check needs to know of the backup, before the replay changes it.
pub(super) struct Origin {
    progress: Progress,
    newest_put: Option<KeyValue>,
}

impl Origin {
    pub(super) fn of(backup: &Store<Lmdb>) -> Result<Self, ToolError> {
        Ok(Self { progress: Progress::of(backup)?, newest_put: newest_put(backup)? })
    }
}

/// What a member's store says about a replay of that member's WAL.
enum Verdict {
    Agrees,
    Differs,
    Unknown(Doubt),
}

/// Why a member's store neither confirms nor refutes a replay.
type Doubt = String;

/// The store beside the WAL. It has applied the entries that the replay skips.
pub(super) struct Witness {
    store: Source,
    /// The last applied entry. A replay must have the same state there.
    pub(super) index: Index,
}

impl WalReplay {
    /// Fails if the member's store is missing, unreadable or in use.
    pub(super) fn open_witness(&self) -> Result<Witness, Doubt> {
        let data_dir = self.data_dir.as_ref().ok_or("there is no --from-data-dir")?;
        let store = Source::open_data_dir(data_dir, NO_WAIT).map_err(|fault| fault.to_string())?;
        Ok(Witness { index: store.applied().map_err(|fault| fault.to_string())?.index, store })
    }

    /// Refuses a replay that differs from `witness`. `scratch` is an existing directory for temporary files.
    pub(super) fn check_against(
        &self,
        witness: Result<Witness, Doubt>,
        origin: &Origin,
        replayed: &Store<Lmdb>,
        scratch: &Path,
    ) -> Result<Option<Doubt>, ToolError> {
        let verdict = witness.and_then(|witness| {
            self.ask(&witness, origin.progress, replayed, scratch).map_err(|error| error.to_string())
        });
        match verdict.unwrap_or_else(Verdict::Unknown) {
            Verdict::Agrees => Ok(None),
            Verdict::Differs => {
                let subject = if replayed.applied().index == origin.progress.index { "backup" } else { "replay" };
                let cause = format!(
                    "the {subject} differs from that member's store, so its cluster was restored or bootstrapped \
                     since the backup: {REMEDY}. If you know that the store is wrong, omit --from-data-dir, and pass \
                     only --from-wal-dir"
                );
                Err(refused(&self.wal_dir, cause))
            }
            Verdict::Unknown(doubt) => Ok(Some(doubt)),
        }
    }

    /// The backup has the target revision, but the user means that revision of the member's history.
    pub(super) fn check_without_replay(
        &self,
        backup: &Store<Lmdb>,
        target: i64,
        scratch: &Path,
    ) -> Result<(), ToolError> {
        let witness = self.open_witness();
        let is_compacted =
            witness.as_ref().is_ok_and(|it| it.store.compacted().is_ok_and(|revision| target < revision));
        let doubt = self.check_against(witness, &Origin::of(backup)?, backup, scratch)?;
        let Some(doubt) = doubt.or_else(|| is_compacted.then(|| COMPACTED.to_owned())) else { return Ok(()) };
        self.accept_unconfirmed(&doubt, "the backup's revision of that number is not the member's")
    }

    /// Refuses unless the user vouches for the history. `risk` is what happens if the histories differ.
    fn accept_unconfirmed(&self, doubt: &str, risk: &str) -> Result<(), ToolError> {
        let cause = format!("no store confirms that this WAL and the backup have the same history ({doubt})");
        if !self.accepts_unconfirmed {
            let cause = format!(
                "{cause}. If the cluster was restored or bootstrapped since the backup, {risk}: {REMEDY}. If it was \
                 not, add --accept-unconfirmed-history"
            );
            return Err(refused(&self.wal_dir, cause));
        }
        eprint_line(format!("Note: {}: {cause}", self.wal_dir.display()));
        Ok(())
    }

    /// The weaker check, for a replay that no store could be compared with.
    pub(super) fn check_wal_alone(&self, origin: &Origin, doubt: &str) -> Result<(), ToolError> {
        // The replay reports the damage that concerns it.
        let lacks = |put| block_on(has_only_other_puts(&self.wal_dir, origin.progress.index, put)).unwrap_or(false);
        if origin.newest_put.as_ref().is_some_and(lacks) {
            self.omit(
                "the WAL lacks the backup's newest put, and no store confirms the replay. That matters only if the \
                 cluster was restored or bootstrapped since the backup",
                REMEDY,
            )?;
        }
        self.accept_unconfirmed(doubt, "the result mixes two histories")
    }

    /// Only stores at the same index can agree, so a copy of the earlier one catches up. Fails if a store is corrupt.
    fn ask(
        &self,
        witness: &Witness,
        backup: Progress,
        replayed: &Store<Lmdb>,
        scratch: &Path,
    ) -> Result<Verdict, ToolError> {
        let verdict = compare(&witness.store, backup, replayed)?;
        if witness.index == replayed.applied().index || matches!(verdict, Verdict::Differs) {
            return Ok(verdict);
        }
        let source = |store: &Store<Lmdb>| Source::from_store(&witness.store.path, store.backend().clone());
        if witness.index < backup.index {
            // The member was killed before its store had the backup's last entry.
            let Some(copy) = self.replay_copy(&witness.store, backup.index, scratch)? else { return Ok(verdict) };
            return Ok(compare(&source(&copy), backup, replayed)?);
        }
        let Some(copy) = self.replay_copy(&source(replayed), witness.index, scratch)? else { return Ok(verdict) };
        Ok(match compare(&witness.store, backup, &copy)? {
            // A key may differ at the target, and have been overwritten since.
            Verdict::Agrees if replayed.current() < witness.store.compacted()? => {
                Verdict::Unknown(COMPACTED.to_owned())
            }
            verdict => verdict,
        })
    }

    /// Replays the WAL onto a copy of `store`, up to `index`. `None` if the WAL ends earlier.
    fn replay_copy(&self, store: &Source, index: Index, scratch: &Path) -> Result<Option<Store<Lmdb>>, ToolError> {
        let mut wal = Continuation::read(&self.wal_dir, store.applied()?)?;
        if wal.last.index < index {
            return Ok(None);
        }
        let copy = load_store(lmdb_copy::copy(store, &scratch.join("compared"))?)?;
        replay_until(&copy, &mut wal, index, i64::MAX)?;
        Ok(Some(copy))
    }
}

/// Compares all that both stores still know about the replay's last revision.
fn compare(witness: &Source, backup: Progress, replayed: &Store<Lmdb>) -> Result<Verdict, Fault> {
    let result = Progress::of(replayed)?;
    let compacted = witness.compacted()?;
    let mut revision = compacted.max(1);
    let mut differs = false;
    // The newest rows come first, because a scan ends at a corrupt row.
    for start in [backup.revision, 0].map(|main| RevisionKey::put(Revision::new(main, 0))) {
        let scanned = witness.scan_from(Bucket::Key.name(), Some(start.as_slice()), &mut |key, value| {
            let at = witness.revision(key)?;
            revision = revision.max(at);
            if at <= result.revision {
                let row = replayed.backend().get(Bucket::Key, key)?;
                differs |= row.map_or_else(|| replayed.compacted() < at, |row| row != value);
            }
            Ok(())
        });
        if differs {
            return Ok(Verdict::Differs);
        }
        scanned?;
    }
    let auth_revision = auth_revision(witness.row(Bucket::Auth, buckets::AUTH_REVISION)?);
    let progress = Progress { index: witness.applied()?.index, revision, auth_revision };
    let replayed = Source::from_store(&witness.path, replayed.backend().clone());
    let has_revision = (compacted..=revision).contains(&result.revision);
    if progress.contradicts(backup)
        || progress.contradicts(result)
        || has_revision && live_keys(witness, result.revision)? != live_keys(&replayed, result.revision)?
    {
        return Ok(Verdict::Differs);
    }
    if progress.index != result.index {
        return Ok(Verdict::Unknown("the WAL does not connect the backup with the member's store".to_owned()));
    }
    let (expected, found) = (Settings::of(witness)?, Settings::of(&replayed)?);
    Ok(if expected.details != found.details {
        Verdict::Differs
    } else if expected.password_hashes != found.password_hashes {
        Verdict::Unknown("the member's store matches, but its password hashes differ".to_owned())
    } else {
        Verdict::Agrees
    })
}

/// The keys that exist at `revision`, with their modification revisions. A compaction up to there changes neither.
fn live_keys(store: &Source, revision: i64) -> Result<BTreeMap<Vec<u8>, i64>, Fault> {
    let mut keys = BTreeMap::new();
    store.scan(Bucket::Key.name(), &mut |key, value| {
        match store.decode_key_row(key, value)? {
            (_, kv) if revision < kv.modified => None,
            // A copy of the key, so that the value is freed.
            (RowKind::Put, kv) => keys.insert(kv.key.to_vec(), kv.modified),
            (RowKind::Tombstone, kv) => keys.remove(&*kv.key),
        };
        Ok(())
    })?;
    Ok(keys)
}

/// The longest log without a gap up to `end`, and the index after which it starts. Many transactions may have failed
/// since the last successful put.
async fn read_longest(disk: &RealDisk, dir: &Path, end: Index) -> Result<Option<(Recovered, Index)>, WalError> {
    let mut first = wal::list_segments(disk, dir).await?.first().map(|name| name.index);
    for start in wal::snapshot_records(disk, dir).await?.into_iter().map(|record| record.position) {
        if first <= Some(start.index) {
            let Scanned { log, received, .. } = wal::scan(disk, dir, start, wal::SCAN_BYTES).await?;
            first = received.map(|snapshot| snapshot.index).filter(|index| *index <= end);
            if first.is_none() {
                return Ok(Some((log, start.index)));
            }
        }
    }
    Ok(None)
}

/// Whether the WAL has puts up to `end`, but not the `wanted` one. In a single history, they must then all have failed.
async fn has_only_other_puts(dir: &Path, end: Index, wanted: &KeyValue) -> Result<bool, WalError> {
    let disk = RealDisk::default();
    let Some((log, mut after)) = read_longest(&disk, dir, end).await? else { return Ok(false) };
    let (mut reader, mut has_puts) = (EntryReader::new(disk, dir), false);
    while after < end {
        let entries = reader.batch_after(&log, after).await?;
        let Some(last) = entries.last() else { return Ok(false) };
        after = last.index;
        for put in entries.iter().filter(|entry| entry.index <= end).flat_map(puts_in) {
            if put.key == wanted.key && (put.ignore_value || put.value == wanted.value) {
                return Ok(false);
            }
            has_puts = true;
        }
    }
    Ok(has_puts)
}

/// Ignores compacted revisions, among which a later put may be gone.
fn newest_put(store: &Store<Lmdb>) -> Result<Option<KeyValue>, ToolError> {
    let first = RevisionKey::put(Revision::new(store.compacted().max(store.current() - REVISIONS_MAX).max(0), 0));
    let range = ScanRange { bucket: Bucket::Key, start: Bound::Included(first.as_slice()), end: Bound::Unbounded };
    let mut newest = None;
    store.backend().scan(range, &mut |key, value| {
        if matches!(RevisionKey::parse(key), Some((_, RowKind::Put))) {
            newest = Some(Bytes::copy_from_slice(value));
        }
        Visit::Continue
    })?;
    Ok(newest.and_then(|row| buckets::decode_key_value(row).ok()))
}

fn puts_in(entry: &Entry) -> Vec<PutRequest> {
    let request = (entry.kind == EntryKind::Normal).then(|| decode(entry.payload.clone()).ok()).flatten();
    match request.map(|request| request.command) {
        Some(Command::Put(put)) => vec![put],
        Some(Command::Txn(txn)) => puts_in_txn(txn),
        _ => Vec::new(),
    }
}

fn puts_in_txn(txn: TxnRequest) -> Vec<PutRequest> {
    let puts = |op| match op {
        Op::Put(put) => vec![put],
        Op::Txn(nested) => puts_in_txn(nested),
        Op::Range(_) | Op::DeleteRange(_) | Op::Empty => Vec::new(),
    };
    txn.success.into_iter().chain(txn.failure).flat_map(puts).collect()
}
