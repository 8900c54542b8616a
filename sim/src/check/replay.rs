//! Replay oracle: the store equals a replay of the log, and the log is never behind the store.
//!
//! - After every crash, the surviving WAL must reach the store's applied index. Otherwise the store would hold data
//!   that was never durably logged.
//! - At the end, all committed entries, including those in purged WAL segments, go through the real apply code over
//!   plain maps. The resulting tables must match the store row for row.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use detcd_core::alarm::Alarms;
use detcd_core::apply::{ApplyRun, Step, Write};
use detcd_core::auth::AuthStore;
use detcd_core::ids::{Index, LeaseId, Revision};
use detcd_core::lease::{LeaseRow, LeaseTable};
use detcd_core::membership::Membership;
use detcd_core::mvcc::{CountChunk, KeyChunk, KeyIndex, KeyMetadata, KeyValue, Scan, View};
use detcd_core::raft::{Entry, EntryKind, LogPosition};
use detcd_core::reply::Rejected;
use detcd_io::codec::{downgrade, entry, member};
use detcd_io::disk::MemoryDisk;
use detcd_io::snap;
use detcd_io::store::buckets::{self, Bucket, RevisionKey};
use detcd_io::store::{auth, leases, storage_version_for};
use detcd_io::wal::{self, Recovered, WalError};

use super::quota::AlarmHistory;
use super::rows::{Table, after_compaction};
use super::snapshot::Snapshot;
use super::{Invariant, Violation};
use crate::machine::store::{Tables, meta_u64};
use crate::machine::{DATA_DIR, Machine};
use crate::mutants::SuspendMutant;

/// Which WAL segments to read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Segments {
    /// Those that a restart reads, trusting the name of the newest snapshot file.
    Needed,
    /// All that currently exist.
    Present,
    /// All that ever existed, including purged ones.
    IncludingPurged,
}

/// Reads the WAL like an offline tool: from a copy of its files, without fault injection.
fn read_wal(machine: &Machine, dir: &Path, segments: Segments) -> Result<Option<Recovered>, WalError> {
    let _mutant_guard = SuspendMutant::new();
    let is_wal = |path: &Path| path.extension().is_some_and(|extension| extension == "wal");
    let wal_files = match segments {
        Segments::Needed | Segments::Present => machine.lock().image.files_in(dir, is_wal),
        Segments::IncludingPurged => machine.lock().image.files_including_removed(dir, is_wal),
    };
    let disk = MemoryDisk::new();
    for (path, bytes) in wal_files {
        disk.put(&path, bytes);
    }
    if disk.bytes(dir).is_none() && poll_once(wal::list_segments(&disk, dir)).unwrap_or_default().is_empty() {
        return Ok(None);
    }
    let recovered = match segments {
        Segments::IncludingPurged => poll_once(wal::read(&disk, dir, LogPosition::ZERO)),
        Segments::Needed => poll_once(wal::read_newest(&disk, dir, newest_snap(machine))),
        Segments::Present => {
            let newest = poll_once(wal::snapshot_records(&disk, dir))?
                .last()
                .map_or(LogPosition::ZERO, |record| record.position);
            poll_once(wal::read(&disk, dir, newest))
        }
    };
    recovered.map(Some)
}

/// The log position in the name of the newest `.snap` file. This is usually the WAL's newest snapshot record.
fn newest_snap(machine: &Machine) -> LogPosition {
    let disk = MemoryDisk::new();
    let dir = Path::new(DATA_DIR).join("member/snap");
    let is_snap = |path: &Path| path.extension().is_some_and(|extension| extension == "snap");
    for (path, bytes) in machine.lock().image.files_in(&dir, is_snap) {
        disk.put(&path, bytes);
    }
    poll_once(snap::newest_position(&disk, &dir)).ok().flatten().unwrap_or(LogPosition::ZERO)
}

/// Runs a future that completes on its first poll.
pub(super) fn poll_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => unreachable!("in-memory I/O never blocks"),
    }
}

/// Checks after a crash that the surviving WAL reaches the store's applied index.
///
/// # Errors
/// The WAL is missing, unreadable, or behind the store.
pub fn check_wal_covers_store(machine: &Machine, dir: &Path) -> Result<(), Violation> {
    let applied = applied_index(machine);
    let violation = |message: String| Err(Violation::new(Invariant::Replay, message));
    if applied == 0 || machine.lock().is_replacing_wal() {
        return Ok(());
    }
    match read_wal(machine, dir, Segments::Needed) {
        Ok(Some(recovered)) => {
            let last = recovered.entries.last().map(|entry| entry.index.0);
            if last.is_some_and(|last| last < applied) {
                return violation(format!("the store has applied {applied}, but the WAL ends at {last:?}"));
            }
            Ok(())
        }
        Ok(None) => violation(format!("the store has applied {applied}, but there is no WAL")),
        Err(error) => violation(format!("failed to read the WAL: {error}")),
    }
}

/// Whether the machine has a WAL.
#[must_use]
pub fn has_wal(machine: &Machine, dir: &Path) -> bool {
    !matches!(read_wal(machine, dir, Segments::Needed), Ok(None))
}

/// The applied index of a machine's store.
#[must_use]
pub fn applied_index(machine: &Machine) -> u64 {
    meta_u64(machine.lock().tables(), buckets::APPLIED_INDEX)
}

/// The index of a machine's newest log snapshot, or zero.
#[must_use]
pub fn snapshot_index(machine: &Machine) -> u64 {
    let files = machine.lock().image.files_in(&Path::new(DATA_DIR).join("member/snap"), |_| true);
    let snapshots = files.into_values().filter_map(|bytes| snap::decode(bytes).ok());
    snapshots.map(|snapshot| snapshot.position.index.0).max().unwrap_or(0)
}

/// All entries that the WAL of a single-member cluster ever held.
///
/// # Errors
/// The WAL is missing or unreadable.
pub fn read_full_log(machine: &Machine, dir: &Path) -> Result<Vec<Entry>, Violation> {
    let violation = |message: String| Violation::new(Invariant::Replay, message);
    let recovered = read_wal(machine, dir, Segments::IncludingPurged)
        .map_err(|error| violation(format!("failed to read the WAL: {error}")))?;
    recovered.map(|recovered| recovered.entries).ok_or_else(|| violation("there is no WAL".to_owned()))
}

/// Replays the committed log at the end of a run, up to the most advanced store. Each store and snapshot is compared
/// with the replay at its applied index.
///
/// # Errors
/// An entry fails to apply, or a snapshot differs from the replay. A store mismatch is deferred to
/// [`Replay::store_check`], because the client-side oracles give more useful evidence.
pub fn replay(machines: &[&Machine], committed: &[Entry], snapshots: &[Snapshot]) -> Result<Replay, Violation> {
    let _mutant_guard = SuspendMutant::new();
    let mut stores: Vec<(u64, &Machine)> = machines.iter().map(|machine| (applied_index(machine), *machine)).collect();
    stores.sort_by_key(|store| store.0);
    let mut snapshots: Vec<(u64, &Snapshot)> =
        snapshots.iter().map(|snapshot| (meta_u64(&snapshot.tables, buckets::APPLIED_INDEX), snapshot)).collect();
    snapshots.sort_by_key(|snapshot| snapshot.0);
    let mut snapshots = snapshots.into_iter().peekable();
    let mut replay = Replay::new();
    for (applied, machine) in stores {
        while let Some((target_index, snapshot)) = snapshots.next_if(|(target_index, _)| *target_index <= applied) {
            replay.check_snapshot(committed, target_index, snapshot)?;
        }
        replay.advance(committed, applied)?;
        let result = check_tables(machine.lock().tables(), &replay);
        replay.store_check =
            replay.store_check.and_then(|()| result.map_err(|message| Violation::new(Invariant::Replay, message)));
    }
    // Snapshots of a store that was ahead of all remaining stores.
    snapshots.try_for_each(|(target_index, snapshot)| replay.check_snapshot(committed, target_index, snapshot))?;
    Ok(replay)
}

/// Checks that the applied entries remaining in a member's WAL match the committed log.
///
/// # Errors
/// An entry differs, or the WAL is missing or unreadable.
pub fn check_wal(machine: &Machine, dir: &Path, committed: &[Entry]) -> Result<(), Violation> {
    let violation = |message: String| Err(Violation::new(Invariant::Replay, message));
    let recovered = match read_wal(machine, dir, Segments::Present) {
        Ok(Some(recovered)) => recovered,
        Ok(None) => return violation("there is no WAL".to_owned()),
        Err(error) => return violation(format!("failed to read the WAL: {error}")),
    };
    let applied = applied_index(machine);
    for entry in recovered.entries.iter().filter(|entry| entry.index.0 <= applied) {
        if committed.get((entry.index.0 - 1) as usize) != Some(entry) {
            return violation(format!("applied WAL entry {entry:?} differs from the committed log"));
        }
    }
    Ok(())
}

/// Checks that the stored tables match the replay.
fn check_tables(stored: &Tables, replay: &Replay) -> Result<(), String> {
    let empty = Table::new();
    let mut meta = replay.tables.get(&Bucket::Meta).cloned().unwrap_or_default();
    let mut keys = replay.tables.get(&Bucket::Key).unwrap_or(&empty);
    let finished = stored.get(&Bucket::Meta).and_then(|meta| meta.get(buckets::FINISHED_COMPACTION));
    let finished = finished.and_then(|value| RevisionKey::parse(value)).map_or(-1, |(revision, _)| revision.main);
    if finished != replay.compacted() {
        // The run ended during a compaction. It must have removed only rows that it was allowed to remove.
        let is_known = finished == -1 || replay.compactions.contains(&finished);
        let rows = stored.get(&Bucket::Key).unwrap_or(&empty);
        let is_partly_compacted =
            rows.iter().all(|(revision_key, value)| replay.history.get(revision_key) == Some(value))
                && keys.keys().all(|revision_key| rows.contains_key(revision_key));
        if !is_known || !is_partly_compacted {
            return Err(format!(
                "compaction at {}: wrong rows or wrong finished revision {finished}",
                replay.compacted()
            ));
        }
        keys = rows;
    }
    if finished >= 0 {
        let encoded = RevisionKey::put(Revision::new(finished, 0)).as_slice().to_vec();
        meta.insert(Bytes::from_static(buckets::FINISHED_COMPACTION), encoded.into());
    }
    Bucket::ALL.into_iter().try_for_each(|bucket| {
        let expected = match bucket {
            Bucket::Meta => &meta,
            Bucket::Key => keys,
            _ => replay.tables.get(&bucket).unwrap_or(&empty),
        };
        compare(bucket, expected, stored.get(&bucket).unwrap_or(&empty))
    })
}

fn compare(bucket: Bucket, expected: &Table, stored: &Table) -> Result<(), String> {
    if expected == stored {
        return Ok(());
    }
    let mismatch = expected.iter().find(|(key, value)| stored.get(*key) != Some(value));
    let mismatch = mismatch.or_else(|| stored.iter().find(|(key, value)| expected.get(*key) != Some(value)));
    let key = mismatch.map(|(key, _)| key);
    let value_in = |table: &Table| key.and_then(|key| table.get(key)).cloned();
    Err(format!(
        "table {}, row {key:?}: replay has {:?}, store has {:?}",
        bucket.name(),
        value_in(expected),
        value_in(stored)
    ))
}

/// The result of applying one entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EntryResult {
    /// The current revision after the entry.
    pub revision: i64,
    /// Why the entry was rejected, if it was.
    pub rejection: Option<Rejected>,
}

/// A store made of plain maps, driven by the real apply code.
pub struct Replay {
    index: KeyIndex,
    rows: BTreeMap<Revision, KeyValue>,
    membership: Membership,
    alarms: Alarms,
    leases: LeaseTable,
    tables: Tables,
    auth: AuthStore,
    /// The revisions of all compactions, in order.
    compactions: Vec<i64>,
    /// The first mismatch between a store and the replay, if any.
    pub store_check: Result<(), Violation>,
    /// The periods in which a NOSPACE alarm was active.
    pub alarm_history: AlarmHistory,
    /// The `key` bucket as if nothing had been compacted.
    pub history: Table,
    /// The result of each entry, starting at index 1.
    pub results: Vec<EntryResult>,
}

impl Replay {
    /// The revisions of all compactions, in order.
    #[must_use]
    pub fn compactions(&self) -> &[i64] {
        &self.compactions
    }

    /// The index of the last applied entry.
    const fn applied(&self) -> Index {
        Index(self.results.len() as u64)
    }

    fn new() -> Self {
        Self {
            index: KeyIndex::default(),
            rows: BTreeMap::new(),
            membership: Membership::default(),
            alarms: Alarms::default(),
            leases: LeaseTable::default(),
            tables: Tables::new(),
            auth: AuthStore::default(),
            compactions: Vec::new(),
            store_check: Ok(()),
            alarm_history: AlarmHistory::default(),
            history: Table::new(),
            results: Vec::new(),
        }
    }

    /// Advances to a snapshot's applied index and checks that all of its tables match the replay.
    fn check_snapshot(&mut self, log: &[Entry], target_index: u64, snapshot: &Snapshot) -> Result<(), Violation> {
        self.advance(log, target_index)?;
        let violation = |message| Violation::new(Invariant::Snapshot, format!("at entry {target_index}: {message}"));
        check_tables(&snapshot.tables, self).map_err(violation)
    }

    /// Applies the remaining entries up to the given index.
    fn advance(&mut self, log: &[Entry], target_index: u64) -> Result<(), Violation> {
        let violation = |message: String| Violation::new(Invariant::Replay, message);
        let next = log.partition_point(|entry| entry.index <= self.applied());
        for entry in log[next..].iter().take_while(|entry| entry.index.0 <= target_index) {
            self.apply(entry.clone()).map_err(violation)?;
        }
        if self.applied() == Index(target_index) {
            return Ok(());
        }
        Err(violation(format!("the store has applied {target_index}, but the log ends at {}", self.applied())))
    }

    fn apply(&mut self, entry: Entry) -> Result<(), String> {
        let (index, term) = (entry.index, entry.term);
        if index != self.applied().next() {
            return Err(format!("entry {index} follows {}", self.applied()));
        }
        let apply_run = match entry.kind {
            EntryKind::Normal if entry.payload.is_empty() => None,
            EntryKind::Normal => {
                let request = entry::decode(entry.payload).map_err(|error| format!("entry {index}: {error}"))?;
                Some(ApplyRun::begin(request))
            }
            EntryKind::ConfChange => {
                let change =
                    entry::decode_conf_change(entry.payload).map_err(|error| format!("entry {index}: {error}"))?;
                Some(ApplyRun::begin_conf_change(change))
            }
            EntryKind::ConfChangeV2 => return Err(format!("entry {index} is a joint configuration change")),
        };
        let mut rejection = None;
        let mut revision = self.current();
        if let Some(mut apply_run) = apply_run {
            match apply_run.advance(self, usize::MAX) {
                Ok(Step::Done(outcome)) => {
                    let is_grant =
                        |write: &Write| matches!(write, Write::Lease(row) if self.leases.get(row.id).is_none());
                    self.alarm_history.on_entry(index.0, revision, &outcome.writes, is_grant)?;
                    outcome.writes.iter().for_each(|write| self.write(write));
                    revision = outcome.writes.iter().filter_map(revision_of).max().unwrap_or(revision);
                    rejection = outcome.reply.err();
                }
                other => return Err(format!("entry {index}: {other:?}")),
            }
        }
        self.results.push(EntryResult { revision, rejection });
        self.set(Bucket::Meta, buckets::APPLIED_INDEX, index.0.to_be_bytes().to_vec());
        self.set(Bucket::Meta, buckets::APPLIED_TERM, term.0.to_be_bytes().to_vec());
        Ok(())
    }

    fn write(&mut self, write: &Write) {
        self.membership.on_write(write);
        self.alarms.on_write(write);
        self.leases.on_write(write);
        self.auth.on_write(write);
        match write {
            Write::Row { revision, kv } => {
                self.index.put(&kv.key, *revision);
                self.rows.insert(*revision, kv.clone());
                let mut value = Vec::with_capacity(buckets::key_value_len(kv));
                buckets::encode_key_value(kv, &mut value);
                self.add_row(RevisionKey::put(*revision), value);
            }
            Write::Tombstone { revision, key } => {
                self.index.delete(key, *revision);
                let mut value = Vec::new();
                buckets::encode_tombstone(key, &mut value);
                self.add_row(RevisionKey::tombstone(*revision), value);
            }
            Write::Tombstones(run) => {
                for (revision, key) in run.iter_from(run.first()) {
                    self.write(&Write::Tombstone { revision, key });
                }
            }
            Write::Member(row) => {
                self.set(Bucket::Members, &buckets::member_key(row.id), member::encode(row));
            }
            Write::MemberRemoved(id) => {
                let key = buckets::member_key(*id);
                self.tables.entry(Bucket::Members).or_default().remove(&key);
                self.set(Bucket::MembersRemoved, &key, b"removed".to_vec());
            }
            Write::ClusterVersion(version) => {
                self.set(Bucket::Cluster, buckets::CLUSTER_VERSION, version.to_string().into_bytes());
                if let Some(layout) = storage_version_for(*version) {
                    self.set(Bucket::Meta, buckets::STORAGE_VERSION, layout.to_string().into_bytes());
                }
            }
            Write::Downgrade(info) => self.set(Bucket::Cluster, buckets::DOWNGRADE, downgrade::encode(info)),
            Write::AlarmRaised(alarm) => self.set(Bucket::Alarm, &buckets::alarm_key(*alarm), Vec::new()),
            Write::AlarmCleared(alarm) => {
                self.tables.entry(Bucket::Alarm).or_default().remove(&buckets::alarm_key(*alarm));
            }
            Write::Compacted(revision) => {
                self.compactions.push(*revision);
                let encoded = RevisionKey::put(Revision::new(*revision, 0)).as_slice().to_vec();
                self.set(Bucket::Meta, buckets::SCHEDULED_COMPACTION, encoded);
                let rows = self.tables.entry(Bucket::Key).or_default();
                *rows = after_compaction(rows, *revision);
            }
            Write::Lease(row) => {
                self.set(Bucket::Lease, &leases::lease_key(row.id), leases::encode_lease(row).to_vec());
            }
            Write::LeaseRemoved(id) => {
                self.tables.entry(Bucket::Lease).or_default().remove(&leases::lease_key(*id));
            }
            Write::Auth(write) => match auth::row(write) {
                Some((bucket, key, Some(value))) => self.set(bucket, &key, value.to_vec()),
                Some((bucket, key, None)) => drop(self.tables.entry(bucket).or_default().remove(&key)),
                None => {}
            },
        }
    }

    fn add_row(&mut self, revision_key: RevisionKey, value: Vec<u8>) {
        self.history.insert(Bytes::copy_from_slice(revision_key.as_slice()), value.clone().into());
        self.set(Bucket::Key, revision_key.as_slice(), value);
    }

    fn set(&mut self, bucket: Bucket, key: &[u8], value: Vec<u8>) {
        set(&mut self.tables, bucket, key, value);
    }
}

/// The main revision of a write, if it is a single put or tombstone.
const fn revision_of(write: &Write) -> Option<i64> {
    match write {
        Write::Row { revision, .. } | Write::Tombstone { revision, .. } => Some(revision.main),
        _ => None,
    }
}

fn set(tables: &mut Tables, bucket: Bucket, key: &[u8], value: Vec<u8>) {
    tables.entry(bucket).or_default().insert(Bytes::copy_from_slice(key), value.into());
}

/// No row exists at the requested revision.
#[derive(Debug)]
pub struct MissingRow;

impl View for Replay {
    type Fault = MissingRow;

    fn current(&self) -> i64 {
        self.results.last().map_or(1, |result| result.revision)
    }

    fn compacted(&self) -> i64 {
        self.compactions.last().copied().unwrap_or(-1)
    }

    fn physically_compacted(&self) -> i64 {
        self.compacted()
    }

    fn key_at(&self, key: &[u8], at: Revision) -> Option<KeyMetadata> {
        self.index.get(key, at)
    }

    fn keys(&self, scan: &Scan<'_>) -> KeyChunk {
        self.index.keys(scan)
    }

    fn count(&self, scan: &Scan<'_>) -> CountChunk {
        self.index.count(scan)
    }

    fn row(&self, at: Revision) -> Result<KeyValue, MissingRow> {
        self.rows.get(&at).cloned().ok_or(MissingRow)
    }

    fn lease(&self, id: LeaseId) -> Option<LeaseRow> {
        self.leases.get(id)
    }

    fn lease_keys(&self, id: LeaseId, after: Option<&[u8]>, max: usize) -> Vec<Bytes> {
        self.leases.keys(id, after, max)
    }

    fn lease_ttl_min(&self) -> i64 {
        crate::scenario::options::LEASE_TTL_MIN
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

#[cfg(test)]
mod tests {
    use super::*;

    /// One row at each of revisions 2 to 5, plus a lease. A compaction at 4 has removed the rows at 2 and 3.
    fn sample_replay() -> Replay {
        let mut replay = Replay { compactions: vec![3, 4], ..Replay::new() };
        for main in 2..=5 {
            let revision_key = RevisionKey::put(Revision::new(main, 0));
            replay.history.insert(Bytes::copy_from_slice(revision_key.as_slice()), Bytes::from(vec![main as u8]));
            if main >= 4 {
                replay.set(Bucket::Key, revision_key.as_slice(), vec![main as u8]);
            }
        }
        replay.set(Bucket::Meta, buckets::APPLIED_INDEX, vec![9]);
        replay.set(Bucket::Lease, b"lease", vec![1]);
        replay
    }

    /// The tables of a member that finished the compaction at `finished` and has `revisions` in its `key` bucket.
    fn stored_tables(finished: i64, revisions: &[i64]) -> Tables {
        let replay = sample_replay();
        let mut tables = replay.tables.clone();
        let revision_key = |main| RevisionKey::put(Revision::new(main, 0)).as_slice().to_vec();
        let rows = revisions.iter().map(|main| (revision_key(*main).into(), vec![*main as u8].into()));
        tables.insert(Bucket::Key, rows.collect());
        if finished > 0 {
            set(&mut tables, Bucket::Meta, buckets::FINISHED_COMPACTION, revision_key(finished));
        }
        tables
    }

    #[test]
    fn fully_or_partly_compacted_store_matches_replay() {
        for (finished, revisions) in [(4, &[4, 5][..]), (3, &[2, 3, 4, 5]), (3, &[3, 4, 5]), (-1, &[2, 4, 5])] {
            let result = check_tables(&stored_tables(finished, revisions), &sample_replay());
            assert_eq!(result, Ok(()), "compacted to {finished}, with {revisions:?}");
        }
    }

    #[test]
    fn extra_missing_or_changed_row_is_detected() {
        for (finished, revisions) in
            [(4, &[3, 4, 5][..]), (4, &[4]), (3, &[3, 4]), (2, &[4, 5]), (3, &[4, 5, 6]), (5, &[4, 5])]
        {
            check_tables(&stored_tables(finished, revisions), &sample_replay())
                .expect_err(&format!("compacted to {finished}, with {revisions:?}"));
        }
        for bucket in Bucket::ALL {
            for name in [b"lease", buckets::APPLIED_INDEX, b"new"] {
                let mut tables = stored_tables(4, &[4, 5]);
                set(&mut tables, bucket, name, vec![77]);
                let error = check_tables(&tables, &sample_replay()).unwrap_err();
                assert!(error.contains(bucket.name()), "{error}");
            }
        }
        let mut tables = stored_tables(4, &[4, 5]);
        tables.remove(&Bucket::Lease);
        check_tables(&tables, &sample_replay()).unwrap_err();
    }
}
