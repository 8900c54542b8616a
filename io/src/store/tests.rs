//! Runs random histories against the store and a reference model, a plain list of rows. Reads, hashes and reloads must
//! match the model whether the rows are in the overlay or in the backend.

use std::collections::BTreeMap;
use std::path::Path;

use detcd_core::apply::{ApplyRun, Step};
use detcd_core::command::{
    AlarmAction, AlarmKind, AlarmRequest, Command, CompactionRequest, DeleteRangeRequest, LeaseCheckpoint,
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, Op, PutRequest, TxnRequest,
};
use detcd_core::ids::MemberId;
use detcd_core::membership::Member;
use proptest::prelude::*;

use super::hash::{HashAll, HashKeys, HashProgress};
use super::index_file::SavedIndex;
use super::leases::LeaseSettings;
use super::memory::{MemoryBackend, Tables};
use super::*;
use crate::disk::{Disk as _, MemoryDisk};
use crate::wal::fuzz::ready;

fn lease_settings() -> LeaseSettings {
    LeaseSettings::new(Duration::from_millis(100), 10)
}

#[derive(Clone, Debug)]
enum Action {
    Put(u8, u8),
    Delete(u8, u8),
    /// A transaction with both puts and a delete.
    PutAndDelete(u8, u8),
    AddMember(u64),
    RemoveMember(u64),
    SetClusterVersion,
    Alarm(u64, bool),
    /// Compacts this many revisions behind the current one.
    Compact(i64),
    /// Runs every pending compaction, visiting this many keys per step.
    Sweep(usize),
    Grant(u8),
    Revoke(u8),
    Checkpoint(u8, u8),
    /// A put with a lease, which succeeds only if the lease exists.
    Attach(u8, u8),
    Seal,
    Commit,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        5 => (0_u8..6, any::<u8>()).prop_map(|(key, value)| Action::Put(key, value)),
        2 => (0_u8..6, 0_u8..7).prop_map(|(key, end)| Action::Delete(key, end)),
        2 => (0_u8..6, 0_u8..6).prop_map(|(put, delete)| Action::PutAndDelete(put, delete)),
        1 => (1_u64..5).prop_map(Action::AddMember),
        1 => (1_u64..5).prop_map(Action::RemoveMember),
        1 => Just(Action::SetClusterVersion),
        1 => (1_u64..4, any::<bool>()).prop_map(|(member, raise)| Action::Alarm(member, raise)),
        2 => (0_i64..4).prop_map(Action::Compact),
        2 => (1_usize..4).prop_map(Action::Sweep),
        2 => (1_u8..4).prop_map(Action::Grant),
        1 => (1_u8..4).prop_map(Action::Revoke),
        1 => (1_u8..4, 0_u8..9).prop_map(|(id, remaining_ttl)| Action::Checkpoint(id, remaining_ttl)),
        4 => (0_u8..6, 1_u8..4).prop_map(|(key, id)| Action::Attach(key, id)),
        3 => Just(Action::Seal),
        3 => Just(Action::Commit),
    ]
}

fn key(number: u8) -> Bytes {
    Bytes::from(vec![b'a' + number])
}

fn put(number: u8, value: u8) -> PutRequest {
    PutRequest { key: key(number), value: Bytes::from(vec![value; usize::from(value % 40)]), ..PutRequest::default() }
}

fn lease(number: u8) -> LeaseId {
    LeaseId(i64::from(number))
}

fn delete(number: u8, end: u8) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key(number), range_end: key(end), prev_kv: false }
}

/// A store together with its reference model.
struct Harness {
    store: Store<MemoryBackend>,
    index: u64,
    /// Every row that has not been swept, encoded as in the `key` bucket.
    rows: BTreeMap<Bytes, Bytes>,
    removed: Vec<u64>,
    sealed: Option<Arc<Batch>>,
    /// The events of the outcome being applied.
    events: Vec<Event>,
}

impl Harness {
    fn new() -> Self {
        let store = ready(Store::load_batched(1, MemoryBackend::default(), lease_settings(), None)).unwrap();
        Self { store, index: 0, rows: BTreeMap::new(), removed: Vec::new(), sealed: None, events: Vec::new() }
    }

    fn run(&mut self, action: &Action) {
        let writes = match action {
            Action::Put(number, value) => self.execute(Command::Put(put(*number, *value))),
            Action::Delete(number, end) => self.execute(Command::DeleteRange(delete(*number, *end))),
            Action::PutAndDelete(number, end) => {
                let delete = DeleteRangeRequest { range_end: Bytes::new(), ..delete(*end, 0) };
                let other = put(*number, 7);
                let mut success = vec![Op::DeleteRange(delete), Op::Put(put(6, *number))];
                if number != end {
                    success.push(Op::Put(other));
                }
                self.execute(Command::Txn(TxnRequest { success, ..TxnRequest::default() }))
            }
            Action::AddMember(id) if !self.removed.contains(id) => {
                vec![Write::Member(Member { id: MemberId(*id), name: format!("n{}", self.index), ..Member::default() })]
            }
            Action::RemoveMember(id) if self.store.membership().get(MemberId(*id)).is_some() => {
                self.removed.push(*id);
                vec![Write::MemberRemoved(MemberId(*id))]
            }
            Action::SetClusterVersion => vec![Write::ClusterVersion(Version::new(3, 7, self.index))],
            Action::Alarm(member, raise) => {
                let action = if *raise { AlarmAction::Activate } else { AlarmAction::Deactivate };
                // An alarm type that does not block any request.
                let (member, alarm) = (MemberId(*member), AlarmKind::Unknown(9));
                self.execute(Command::Alarm(AlarmRequest { action, member, alarm }))
            }
            Action::AddMember(_) | Action::RemoveMember(_) => Vec::new(),
            Action::Compact(revisions_back) => {
                let request = CompactionRequest { revision: self.store.current() - revisions_back, physical: false };
                self.execute(Command::Compaction(request))
            }
            Action::Sweep(visits) => return self.sweep(*visits),
            Action::Grant(id) => self.execute(Command::LeaseGrant(LeaseGrantRequest { ttl: 7, id: lease(*id) })),
            Action::Revoke(id) => self.execute(Command::LeaseRevoke(LeaseRevokeRequest { id: lease(*id) })),
            Action::Checkpoint(id, remaining_ttl) => {
                let checkpoints = vec![LeaseCheckpoint { id: lease(*id), remaining_ttl: i64::from(*remaining_ttl) }];
                self.execute(Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }))
            }
            Action::Attach(number, id) => {
                self.execute(Command::Put(PutRequest { lease: lease(*id), ..put(*number, *id) }))
            }
            Action::Seal => return self.seal(),
            Action::Commit => return self.commit(),
        };
        self.apply_writes(writes);
    }

    fn execute(&mut self, command: Command) -> Vec<Write> {
        match ApplyRun::begin(command).advance(&self.store.view(), usize::MAX).unwrap() {
            Step::Done(outcome) => {
                self.events = outcome.events;
                outcome.writes
            }
            step => panic!("command did not finish: {step:?}"),
        }
    }

    fn apply_writes(&mut self, writes: Vec<Write>) {
        for write in &writes {
            let row = match write {
                Write::Row { revision, kv } => Row { revision: *revision, change: Change::Put(kv.clone()) },
                Write::Tombstone { revision, key } => {
                    Row { revision: *revision, change: Change::Tombstone(key.clone()) }
                }
                _ => continue,
            };
            let mut value = Vec::new();
            row.encode_value(&mut value);
            self.rows.insert(Bytes::copy_from_slice(row.key().as_slice()), value.into());
        }
        self.index += 1;
        let events = std::mem::take(&mut self.events);
        self.store.apply_writes(writes, &events, Index(self.index), Term(1 + self.index / 7));
    }

    fn seal(&mut self) {
        if self.sealed.is_none() {
            self.sealed = Some(self.store.seal());
        }
    }

    fn commit(&mut self) {
        if let Some(batch) = self.sealed.take() {
            ready(self.store.backend().commit(&batch)).unwrap();
            self.store.retire(ready(self.store.backend().size()).unwrap());
        }
    }

    /// Runs all pending compactions and checks the results against the model.
    fn sweep(&mut self, visits: usize) {
        while let Some(due) = self.store.next_sweep() {
            let hash = due.hashed_from.map(|previous| {
                let hasher = HashKeys::of_compaction(&self.store, due.revision, previous).unwrap();
                let hash = finish_hash(hasher, visits);
                let keep = retained_rows(&self.rows, due.revision, Retain::BoundaryTombstones);
                assert_eq!(hash.hash, reference_hash(&self.rows, due.revision, previous, &keep));
                hash
            });
            self.store.begin_sweep(due.revision);
            let (mut from, mut removed_count) = (None::<Bytes>, 0);
            loop {
                let (rows, resume) = self.store.sweep(due.revision, from.as_deref(), visits);
                self.store.remove(&rows);
                removed_count += rows.len();
                from = resume;
                if from.is_none() {
                    break;
                }
            }
            drop(self.store.end_sweep(due.revision, hash));
            let rows_before = self.rows.len();
            self.rows = rows_after_compaction(&self.rows, due.revision);
            assert_eq!(rows_before - self.rows.len(), removed_count);
            assert_eq!(self.store.compaction_hash(due.revision), hash);
        }
    }

    /// etcd's hash at `revision` once every compaction has finished.
    fn reference_hash(&self, revision: i64) -> u32 {
        let compacted = self.store.compacted();
        let remaining = rows_after_compaction(&self.rows, compacted);
        let key_of = |row_key: &Bytes| buckets::decode_key_value(remaining[row_key].clone()).unwrap().key;
        // etcd treats these keys as deleted, even if the same revision puts them again.
        let tombstones_at_revision = remaining.keys().filter(|row_key| {
            let (at, kind) = RevisionKey::parse(row_key).unwrap();
            at.main == revision && compacted < revision && kind == buckets::RowKind::Tombstone
        });
        let (deleted_keys, mut keep) =
            (Vec::from_iter(tombstones_at_revision.map(key_of)), retained_rows(&remaining, revision, Retain::LiveOnly));
        keep.retain(|row_key| !deleted_keys.contains(&key_of(row_key)));
        reference_hash(&remaining, revision, compacted, &keep)
    }

    /// The current value of `key` according to the model.
    fn reference_get(&self, key: &Bytes) -> Option<KeyValue> {
        let newest = self.rows.iter().rev().find_map(|(row_key, value)| {
            let kv = buckets::decode_key_value(value.clone()).unwrap();
            (kv.key == *key).then(|| (RevisionKey::parse(row_key).unwrap().1, kv))
        });
        newest.filter(|(kind, _)| *kind == buckets::RowKind::Put).map(|(_, kv)| kv)
    }

    /// The changes that watchers should see: every row, with its key's value before that revision.
    fn reference_changes(&self) -> Vec<(detcd_core::watch::Change, Option<KeyValue>)> {
        let mut live_keys: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
        let mut before = live_keys.clone();
        let mut last = 0;
        let change = |(row_key, value): (&Bytes, &Bytes)| {
            let (revision, kind) = RevisionKey::parse(row_key).unwrap();
            if last < revision.main {
                (last, before) = (revision.main, live_keys.clone());
            }
            let kv = KeyValue { modified: revision.main, ..buckets::decode_key_value(value.clone()).unwrap() };
            let kind = match kind {
                buckets::RowKind::Put => detcd_core::apply::EventKind::Put,
                buckets::RowKind::Tombstone => detcd_core::apply::EventKind::Delete,
            };
            match kind {
                detcd_core::apply::EventKind::Put => drop(live_keys.insert(kv.key.clone(), kv.clone())),
                detcd_core::apply::EventKind::Delete => drop(live_keys.remove(&kv.key)),
            }
            let change = detcd_core::watch::Change { kind, kv, previous: detcd_core::watch::PreviousValue::LookUp };
            let prev = before.get(&change.kv.key).filter(|_| !change.is_creation()).cloned();
            (change, prev)
        };
        self.rows.iter().map(change).collect()
    }

    fn check(&self) {
        let view = self.store.view();
        for number in 0..7 {
            let current = view.key_at(&key(number), Revision::end_of(self.store.current()));
            assert_eq!(current.map(|metadata| view.row(metadata.modified).unwrap()), self.reference_get(&key(number)));
        }
    }
}

/// Whether the retained rows include tombstones at exactly the given revision.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Retain {
    LiveOnly,
    BoundaryTombstones,
}

type Rows = BTreeMap<Bytes, Bytes>;

fn parse_row_key(key: &Bytes) -> (Revision, buckets::RowKind) {
    RevisionKey::parse(key).unwrap()
}

/// The newest row of each key at `revision`, omitting tombstones unless they are to be retained.
fn retained_rows(rows: &Rows, revision: i64, retain: Retain) -> Vec<Bytes> {
    let mut newest = BTreeMap::new();
    for (key, value) in rows {
        if parse_row_key(key).0.main <= revision {
            newest.insert(buckets::decode_key_value(value.clone()).unwrap().key, key.clone());
        }
    }
    let is_retained = |key: &Bytes| {
        let (at, kind) = parse_row_key(key);
        kind == buckets::RowKind::Put || retain == Retain::BoundaryTombstones && at.main == revision
    };
    newest.into_values().filter(is_retained).collect()
}

/// The rows that survive a compaction. Assumes that no transaction deletes a key and then writes it again.
fn rows_after_compaction(rows: &Rows, compacted: i64) -> Rows {
    let keep = retained_rows(rows, compacted, Retain::BoundaryTombstones);
    let survives = |(key, _): &(&Bytes, &Bytes)| compacted < parse_row_key(key).0.main || keep.contains(key);
    rows.iter().filter(survives).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// A direct transcription of etcd's hash. Rows at or below `compacted` are filtered by the `keep` set.
fn reference_hash(rows: &Rows, revision: i64, compacted: i64, keep: &[Bytes]) -> u32 {
    let mut crc = crc32c::crc32c(b"key");
    for (key, value) in rows {
        let (at, kind) = parse_row_key(key);
        let is_dropped = at.main <= compacted && !keep.is_empty() && !keep.contains(key);
        let is_boundary = at.main == compacted && kind == buckets::RowKind::Tombstone;
        if at.main <= revision && !is_dropped && !is_boundary {
            crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value);
        }
    }
    crc
}

fn finish_hash(mut hasher: HashKeys<MemoryBackend>, budget: usize) -> hash::KeysHash {
    loop {
        match hasher.advance(budget).unwrap() {
            HashProgress::Done(hash) => return hash,
            HashProgress::More => {}
            HashProgress::Compacted => panic!("unexpected concurrent sweep"),
        }
    }
}

/// Computes a hash, calling `between` after the first step if more steps remain.
fn compute_hash(
    store: &Store<MemoryBackend>,
    hash_revision: i64,
    budget: usize,
    between: impl FnOnce(),
) -> hash::KeysHash {
    let mut hasher = HashKeys::new(store, hash_revision).unwrap();
    let mut between = Some(between);
    if hasher.advance(budget).unwrap() == HashProgress::More {
        between.take().expect("called once")();
    }
    finish_hash(hasher, budget)
}

fn observable_state(store: &Store<MemoryBackend>) -> impl PartialEq + std::fmt::Debug {
    let membership = (*store.membership()).clone();
    let keys = store.live_keys();
    let leases = store.read().leases.clone();
    let state = (store.current(), store.compacted(), membership, store.alarms());
    (state, store.storage_version(), store.applied(), keys, leases)
}

proptest! {
    #[test]
    fn watchers_read_each_row_once_in_whole_revisions(
        actions in prop::collection::vec(action(), 0..60),
        rows in 1_usize..6,
        bytes in 1_usize..600,
        from in 1_i64..6,
    ) {
        let mut harness = Harness::new();
        prop_assert_eq!(harness.store.enable_recent_revisions(1 << 20), 1);
        let compacts = |action: &&Action| matches!(action, Action::Compact(_) | Action::Sweep(_));
        actions.iter().filter(|action| !compacts(action)).for_each(|action| harness.run(action));
        let expected = harness.reference_changes();
        let plain = |change: &detcd_core::watch::Change| (change.kind, change.kv.clone());
        let recent_revisions::RevisionsSince::Next(recent) = harness.store.revisions_since(1, usize::MAX) else { panic!("all revisions should fit") };
        let live: Vec<_> = recent.iter().flat_map(|revision_events| &revision_events.changes).cloned().collect();
        prop_assert_eq!(live.iter().map(plain).collect::<Vec<_>>(), expected.iter().map(|(change, _)| plain(change)).collect::<Vec<_>>());
        for (change, (_, prev)) in live.iter().zip(&expected) {
            prop_assert_eq!(harness.store.previous_value(change).unwrap(), prev.clone());
        }
        // Rows move to the backend while they are read.
        let upto = harness.store.current();
        let (mut at, mut read) = (from, Vec::new());
        while at <= upto {
            let size = history::ChunkSize { rows, bytes };
            let mut reader = history::HistoryRead::new(&harness.store, at, upto, size);
            let chunk = loop {
                match reader.advance().unwrap() {
                    history::Step::Done(chunk) => break chunk,
                    history::Step::More => {}
                    other => panic!("unexpected compacted or oversized read: {other:?}"),
                }
                harness.seal();
                harness.commit();
            };
            prop_assert_eq!(chunk.from, at);
            prop_assert!(at <= chunk.upto && chunk.upto <= upto);
            prop_assert!(chunk.changes.iter().all(|change| at <= change.kv.modified && change.kv.modified <= chunk.upto));
            let before_last = chunk.changes.iter().filter(|change| change.kv.modified < chunk.upto);
            prop_assert!(before_last.count() < rows.max(1), "a full chunk must end with its current revision");
            at = chunk.upto + 1;
            read.extend(chunk.changes);
        }
        let expected = expected.into_iter().filter(|(change, _)| from <= change.kv.modified);
        for (actual, (change, prev)) in read.iter().zip(expected.clone()) {
            prop_assert_eq!(actual, &change);
            prop_assert_eq!(harness.store.previous_value(actual).unwrap(), prev);
        }
        prop_assert_eq!(read.len(), expected.count());
    }

    #[test]
    fn watchers_read_after_compacted_revision_or_get_compacted(
        actions in prop::collection::vec(action(), 0..60),
        rows in 1_usize..6,
        from in 1_i64..20,
    ) {
        let mut harness = Harness::new();
        let mut all_rows = BTreeMap::new();
        for action in &actions {
            harness.run(action);
            all_rows.extend(harness.rows.clone());
        }
        let (upto, size) = (harness.store.current(), history::ChunkSize { rows, bytes: usize::MAX });
        prop_assume!(from <= upto);
        let mut reader = history::HistoryRead::new(&harness.store, from, upto, size);
        let step = loop {
            match reader.advance().unwrap() {
                history::Step::More => {}
                done => break done,
            }
        };
        if from < harness.store.compacted() {
            prop_assert_eq!(step, history::Step::Compacted);
        } else if from > harness.store.compacted() {
            let history::Step::Done(chunk) = step else { panic!("{step:?}") };
            let revisions = |main: &i64| from <= *main && *main <= chunk.upto;
            let expected = all_rows.keys().map(|key| RevisionKey::parse(key).unwrap().0.main).filter(revisions);
            let actual = chunk.changes.iter().map(|change| change.kv.modified);
            prop_assert_eq!(actual.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn reads_hashes_and_reloads_match_reference(
        actions in prop::collection::vec(action(), 0..60),
        budget in 1_usize..6,
        revisions_back in 0_i64..4,
    ) {
        let mut harness = Harness::new();
        for action in &actions {
            harness.run(action);
            harness.check();
        }
        let revision = harness.store.current();
        let hash_revision = (revision - revisions_back).max(harness.store.compacted()).max(1);
        let hash = |harness: &Harness, hash_revision| compute_hash(&harness.store, hash_revision, budget, || {}).hash;
        prop_assert_eq!(hash(&harness, 0), harness.reference_hash(revision));
        prop_assert_eq!(hash(&harness, hash_revision), harness.reference_hash(hash_revision));
        // A batch that is committed in the middle of a hash is hashed exactly once.
        harness.seal();
        let (store, batch) = (harness.store.clone(), harness.sealed.take().unwrap());
        let during = compute_hash(&harness.store, 0, budget, || {
            ready(store.backend().commit(&batch)).unwrap();
            store.retire(Size::default());
        });
        prop_assert_eq!(during.hash, harness.reference_hash(revision));
        harness.seal();
        harness.commit();
        prop_assert_eq!(harness.store.pending(), (0, 0));

        let stored = harness.store.backend().tables();
        let stored: Rows = stored.into_iter().filter(|((bucket, _), _)| *bucket == Bucket::Key).map(|((_, key), value)| (key, value)).collect();
        prop_assert_eq!(&stored, &harness.rows);

        let loaded = ready(Store::load(harness.store.backend().clone(), lease_settings())).unwrap();
        prop_assert_eq!(observable_state(&loaded), observable_state(&harness.store));
        let original = std::mem::replace(&mut harness.store, loaded);
        harness.check();
        prop_assert_eq!(hash(&harness, 0), harness.reference_hash(revision));
        let hash_all = |store: &Store<MemoryBackend>| {
            let mut hasher = HashAll::new(store);
            loop {
                if let Some(hash) = hasher.advance(budget).unwrap() {
                    break hash;
                }
            }
        };
        prop_assert_eq!(hash_all(&harness.store), hash_all(&original));
        // An interrupted sweep is pending again after a reload, without a hash.
        if harness.store.next_sweep().is_some() {
            prop_assert_eq!(harness.store.next_sweep().and_then(|due| due.hashed_from), None);
            harness.sweep(budget);
            prop_assert_eq!(hash(&harness, 0), harness.reference_hash(revision));
        }
    }
}

type TableRow<'a> = (Bucket, &'a [u8], &'a [u8]);

fn load(rows: &[TableRow<'_>]) -> Result<Store<MemoryBackend>, Fault> {
    let tables =
        rows.iter().map(|(bucket, key, value)| ((*bucket, Bytes::copy_from_slice(key)), Bytes::copy_from_slice(value)));
    ready(Store::load(MemoryBackend::with_tables(tables.collect::<Tables>()), lease_settings()))
}

fn load_error(rows: &[TableRow<'_>]) -> String {
    load(rows).err().unwrap_or_else(|| panic!("loading should fail: {rows:?}")).to_string()
}

#[test]
fn load_errors_name_the_invalid_row() {
    let rows: [(Bucket, &[u8], &[u8], &str); 3] = [
        (Bucket::Auth, b"authRevision", &[1], "table auth, row authRevision: not eight bytes"),
        (Bucket::AuthUsers, b"u", b"\x0a\x01v", "table authUsers, row u: user name mismatch"),
        (Bucket::Meta, b"finishedCompactRev", b"no revision", "finishedCompactRev: not a revision"),
    ];
    for (bucket, key, value, cause) in rows {
        let message = load_error(&[(bucket, key, value)]);
        assert!(message.ends_with(cause), "{message}");
    }
    for (row, is_enabled) in [(&[0], false), (&[1], true)] {
        let revision: TableRow<'_> = (Bucket::Auth, b"authRevision", &[0, 0, 0, 0, 0, 0, 0, 3]);
        let auth = load(&[(Bucket::Auth, b"authEnabled", row), revision]).unwrap().auth();
        assert_eq!((auth.is_enabled(), auth.revision()), (is_enabled, 3));
    }
    for version in ["3.5.0", "3.8.0", "3.7.1"] {
        let message = load_error(&[(Bucket::Meta, b"storageVersion", version.as_bytes())]);
        assert!(message.contains(&format!("version {version:?} is not supported")), "{message}");
    }
    for version in [STORAGE_VERSION_MIN, STORAGE_VERSION] {
        let row = version.to_string();
        let loaded = load(&[(Bucket::Meta, b"storageVersion", row.as_bytes())]).unwrap();
        assert_eq!(loaded.storage_version(), Some(version));
    }
    assert!(load_error(&[(Bucket::Cluster, b"downgrade", b"{")]).contains("downgrade: "));
}

#[test]
fn storage_version_follows_cluster_version_from_3_6() {
    let store = load(&[]).unwrap();
    store.apply_writes(vec![Write::ClusterVersion(Version::new(3, 0, 0))], &[], Index(1), Term(1));
    assert_eq!(store.storage_version(), None);
    let steps = [((3, 6, 0), "3.6.0"), ((3, 7, 2), "3.7.0"), ((3, 6, 0), "3.6.0"), ((3, 8, 0), "3.7.0")];
    for (index, (cluster, storage_version)) in (2..).zip(steps) {
        store.apply_writes(
            vec![Write::ClusterVersion(Version::new(cluster.0, cluster.1, cluster.2))],
            &[],
            Index(index),
            Term(1),
        );
        assert_eq!(store.storage_version().unwrap().to_string(), storage_version);
    }
}

#[test]
fn corrupt_rows_yield_typed_errors() {
    let (at, next) = (RevisionKey::put(Revision::new(2, 0)), RevisionKey::put(Revision::new(-1, 0)));
    let kv = b"\x0a\x01k\x10\x02\x18\x02\x20\x01";
    let member = br#"{"id":10,"peerURLs":[]}"#;
    let cases: [(&str, &[TableRow<'_>]); 16] = [
        ("missing alarm type", &[(Bucket::Alarm, b"\x08\x01", b"")]),
        ("alarm \\xff: ", &[(Bucket::Alarm, b"\xff", b"")]),
        ("not a revision", &[(Bucket::Key, b"short", kv)]),
        ("not a revision", &[(Bucket::Key, &[at.as_slice(), b"x"].concat(), kv)]),
        ("table key of data.mdb, row ", &[(Bucket::Key, at.as_slice(), b"\xff\xff")]),
        ("not a revision", &[(Bucket::Key, next.as_slice(), kv)]),
        (
            "member a: ID does not match the key",
            &[(Bucket::Members, b"b", member), (Bucket::Members, b"a", br#"{"id":11}"#)],
        ),
        ("member a: ", &[(Bucket::Members, b"a", b"{")]),
        ("lease ", &[(Bucket::Lease, &[0; 8], b"\x08\x01")]),
        ("lease x: ", &[(Bucket::Lease, b"x", b"\xff")]),
        ("removed member x: not an ID", &[(Bucket::MembersRemoved, b"x", b"removed")]),
        ("both a member and removed", &[(Bucket::Members, b"a", member), (Bucket::MembersRemoved, b"a", b"removed")]),
        ("consistent_index: not eight bytes", &[(Bucket::Meta, b"consistent_index", b"123")]),
        ("term: not eight bytes", &[(Bucket::Meta, b"term", b"123456789")]),
        ("clusterVersion: not a version", &[(Bucket::Cluster, b"clusterVersion", b"3.7")]),
        ("storageVersion: not a version", &[(Bucket::Meta, b"storageVersion", b"\xff")]),
    ];
    for (cause, rows) in cases {
        let message = load_error(rows);
        assert!(message.starts_with("the store is corrupt: ") && message.contains(cause), "{cause}: {message}");
    }
    let good = load(&[
        (Bucket::Key, at.as_slice(), kv),
        (Bucket::Members, b"a", member),
        (Bucket::MembersRemoved, b"b", b"removed"),
        (Bucket::Meta, b"consistent_index", &[0, 0, 0, 0, 0, 0, 1, 2]),
        (Bucket::Meta, b"term", &[0, 0, 0, 0, 0, 0, 0, 3]),
        (Bucket::Cluster, b"clusterVersion", b"3.7.0"),
    ])
    .unwrap();
    assert_eq!(good.applied(), Applied { index: Index(258), term: Term(3) });
    assert_eq!((good.current(), good.compacted(), good.live_keys()), (2, -1, 1));
    assert!(good.membership().is_removed(MemberId(11)) && good.membership().get(MemberId(10)).is_some());
    assert_eq!(good.membership().cluster_version(), Some(Version::new(3, 7, 0)));
}

#[test]
fn overlay_returns_newest_value_across_both_batches() {
    let row = |main, value: &'static str| {
        let kv = KeyValue { key: "k".into(), value: value.into(), ..KeyValue::default() };
        Row { revision: Revision::new(main, 0), change: Change::Put(kv) }
    };
    let table_key = |key: &'static str| (Bucket::Cluster, Bytes::from_static(key.as_bytes()));
    let mut overlay = Overlay::default();
    overlay.open().push_row(row(2, "old"));
    overlay.open().tables.insert(table_key("x"), Some("1".into()));
    overlay.open().tables.insert(table_key("y"), Some("1".into()));
    overlay.open().tables.insert((Bucket::Meta, "x".into()), Some("other".into()));
    overlay.open().applied = Applied { index: Index(9), term: Term(2) };
    let sealed = overlay.seal();
    assert_eq!(overlay.open().applied, sealed.applied, "the applied position carries over");
    assert_eq!((overlay.open_operations(), overlay.is_committing()), (0, true));
    overlay.open().push_row(row(3, "new"));
    overlay.open().tables.insert(table_key("x"), None);
    assert_eq!(overlay.pending(), (6, 2 + "old".len() + "new".len()));
    assert_eq!(overlay.row(Revision::new(2, 0)), Some(&row(2, "old")));
    assert_eq!(overlay.row(Revision::new(3, 0)), Some(&row(3, "new")));
    assert_eq!(overlay.row(Revision::new(3, 1)), None);
    let main = |start, end| overlay.rows(start, end).map(|row| row.revision.main).collect::<Vec<_>>();
    assert_eq!(main(Revision::default(), Revision::new(9, 0)), [2, 3]);
    assert_eq!(main(Revision::new(3, 0), Revision::new(3, 0)), [3]);
    assert_eq!(main(Revision::new(2, 0), Revision::new(2, 9)), [2]);
    assert_eq!(overlay.table_row(Bucket::Cluster, &"x".into()), Some(None), "removed in the open batch");
    assert_eq!(overlay.table_row(Bucket::Cluster, &"y".into()), Some(Some("1".into())));
    assert_eq!(overlay.table_row(Bucket::Cluster, &"z".into()), None);
    let changes = overlay.table_changes(Bucket::Cluster);
    assert_eq!(changes, [("x".into(), Some("1".into())), ("y".into(), Some("1".into())), ("x".into(), None)]);
    overlay.retire();
    assert_eq!(overlay.row(Revision::new(2, 0)), None);
    assert_eq!(overlay.pending(), (2, 1 + "new".len()));
}

#[test]
fn one_large_delete_does_not_fill_the_overlay_but_a_second_does() {
    let (mut overlay, limits) = (Overlay::default(), overlay::OverlayLimits { operations: 2, bytes: 2 });
    let run = |main, sub| detcd_core::types::TombstoneRun::new(Revision::new(main, sub), &[key(0), key(1)]);
    overlay.open().push_run(run(2, 0));
    overlay.open().push_run(run(2, 2));
    overlay.seal();
    assert!(overlay.is_within(limits));
    overlay.open().push_run(run(3, 0));
    assert!(!overlay.is_within(limits));
}

const INDEX_FILE: &str = "/m/key-index";

impl Harness {
    /// Returns a disk with the index file that a shutdown would save, if any.
    fn save_index(&self) -> MemoryDisk {
        let disk = MemoryDisk::new();
        ready(disk.create_dir_all(Path::new("/m"))).unwrap();
        ready(self.store.save_index(&disk, Path::new(INDEX_FILE)));
        disk
    }

    fn commit_all(&mut self) {
        self.commit();
        self.seal();
        self.commit();
    }

    /// Asserts that startup yields the same state with and without `disk`. Returns whether the saved index was used.
    fn check_restart(&self, disk: &MemoryDisk) -> bool {
        let (backend, saved) = (self.store.backend(), ready(SavedIndex::read(disk, Path::new(INDEX_FILE))));
        let [from_file, from_rows] =
            [saved, None].map(|saved| ready(Store::load_batched(9, backend.clone(), lease_settings(), saved)).unwrap());
        assert_eq!(observable_state(&from_file), observable_state(&from_rows));
        assert_eq!(from_file.read().leases, from_rows.read().leases);
        // Both resume an interrupted sweep, and must remove the same rows.
        let dead_rows = |store: &Store<_>| {
            store.next_sweep().map(|due| store.remaining_rows(&store.sweep(due.revision, None, usize::MAX).0).unwrap())
        };
        assert_eq!(dead_rows(&from_file), dead_rows(&from_rows));
        assert_eq!(from_file.read().index, from_rows.read().index);
        from_file.checkpoint_policy().is_invalidated_by(i64::MAX)
    }
}

proptest! {
    #[test]
    fn saved_index_matches_rows_or_is_ignored(
        actions in prop::collection::vec(action(), 0..60),
        later in prop::collection::vec(action(), 0..12),
    ) {
        let mut harness = Harness::new();
        actions.iter().for_each(|action| harness.run(action));
        harness.check_restart(&harness.save_index());
        harness.commit_all();
        harness.check_restart(&harness.save_index());
        [Action::Put(0, 0), Action::Put(1, 1), Action::Sweep(3)].iter().for_each(|action| harness.run(action));
        harness.commit_all();
        let disk = harness.save_index();
        prop_assert!(harness.check_restart(&disk));
        later.iter().for_each(|action| harness.run(action));
        harness.commit_all();
        harness.check_restart(&disk);
    }

    #[test]
    fn checkpoint_written_during_apply_matches_rows(
        [before, during, after] in prop::array::uniform3(prop::collection::vec(action(), 0..20)),
    ) {
        let (harness, disk) = (std::cell::RefCell::new(harness_after(&before)), MemoryDisk::new());
        ready(disk.create_dir_all(Path::new("/m"))).unwrap();
        let store = harness.borrow().store.clone();
        let revision = store.current();
        let run = |actions: &[Action], may_sweep: bool| {
            for action in actions {
                match action {
                    Action::AddMember(_) | Action::RemoveMember(_) => {}
                    Action::Sweep(_) if !may_sweep => {}
                    action => harness.borrow_mut().run(action),
                }
            }
            harness.borrow_mut().commit_all();
        };
        let flush = || async {
            run(&during, false);
            Ok::<_, Fault>(())
        };
        ready(store.checkpoint_index(&disk, Path::new(INDEX_FILE), flush)).unwrap();
        run(&after, true);
        prop_assert_eq!(harness.borrow().check_restart(&disk), store.compacted() <= revision);
    }
}

fn harness_after(actions: &[Action]) -> Harness {
    let mut harness = Harness::new();
    actions.iter().for_each(|action| harness.run(action));
    harness.commit_all();
    harness
}

#[test]
fn checkpoint_survives_a_crash_in_the_middle_of_a_sweep() {
    let mut harness = harness_after(&[0, 0, 1, 1, 2].map(|key| Action::Put(key, 1)));
    let disk = harness.save_index();
    [Action::Compact(0), Action::Delete(2, 3)].iter().for_each(|action| harness.run(action));
    harness.store.remove(&[RevisionKey::put(Revision::new(2, 0))]);
    harness.commit_all();
    assert!(harness.check_restart(&disk));
}

#[test]
fn corrupt_or_truncated_saved_index_is_ignored() {
    let harness = harness_after(&[Action::Grant(1), Action::Attach(0, 1), Action::Put(1, 1), Action::Put(1, 2)]);
    let (disk, path) = (harness.save_index(), Path::new(INDEX_FILE));
    let original = disk.bytes(path).unwrap();
    assert!(harness.check_restart(&disk));
    for offset in 0..original.len() {
        let mut changed = original.clone();
        changed[offset] ^= 1;
        for bytes in [changed, original[..offset].to_vec()] {
            disk.put(path, bytes);
            assert!(!harness.check_restart(&disk), "byte {offset}");
        }
    }
}

#[test]
fn saved_index_of_another_store_at_same_log_position_is_ignored() {
    let disk = harness_after(&[Action::AddMember(1), Action::Put(0, 0), Action::Put(1, 1)]).save_index();
    assert!(!harness_after(&[Action::AddMember(2), Action::Put(2, 0), Action::Put(1, 1)]).check_restart(&disk));
    assert!(!harness_after(&[Action::AddMember(1), Action::Put(0, 0), Action::Put(2, 1)]).check_restart(&disk));
}

#[test]
fn index_is_not_saved_for_small_store_or_during_sweep() {
    let is_saved = |harness: &Harness| harness.save_index().bytes(Path::new(INDEX_FILE)).is_some();
    assert!(!is_saved(&harness_after(&[Action::Grant(1)])));
    let actions = [Action::Put(0, 0), Action::Put(0, 1), Action::Put(1, 1), Action::Compact(0)];
    let (interrupted, mut harness) = (harness_after(&actions), harness_after(&actions));
    interrupted.store.begin_sweep(4);
    assert!(!is_saved(&interrupted));
    harness.sweep(1);
    assert!(!is_saved(&harness), "the swept rows are still in the backend");
    harness.commit_all();
    assert!(is_saved(&harness));
}

#[test]
fn hash_fails_if_a_row_from_before_the_compaction_is_lost() {
    let (backend, at) = (MemoryBackend::default(), Revision::new(2, 0));
    let store = ready(Store::load(backend.clone(), lease_settings())).unwrap();
    let kv = KeyValue { key: "k".into(), created: 2, modified: 2, version: 1, ..KeyValue::default() };
    let event = Event { kind: detcd_core::apply::EventKind::Put, revision: at, prev: None };
    store.apply_writes(vec![Write::Row { revision: at, kv }, Write::Compacted(2)], &[event], Index(1), Term(1));
    ready(backend.commit(&store.seal())).unwrap();
    store.retire(Size::default());
    let hash = || {
        let mut hasher = HashKeys::new(&store, 0).unwrap();
        std::iter::repeat_with(|| hasher.advance(1)).find(|step| !matches!(step, Ok(HashProgress::More))).unwrap()
    };
    assert!(hash().is_ok());
    let key = Bytes::copy_from_slice(RevisionKey::put(at).as_slice());
    ready(backend.load(&[backend::RawRow { bucket: Bucket::Key, key, value: None }])).unwrap();
    assert!(hash().unwrap_err().is_store_corrupt());
}

#[test]
fn hashes_that_a_compaction_changes_are_not_comparable() {
    for second_key in [0, 1] {
        let mut harness =
            harness_after(&[Action::Put(0, 0), Action::Put(second_key, 1), Action::Compact(0), Action::Delete(0, 1)]);
        harness.sweep(1);
        let before = compute_hash(&harness.store, 4, 1, || ());
        let after = finish_hash(HashKeys::of_compaction(&harness.store, 4, 3).unwrap(), 1);
        let is_equal = before.hash == after.hash;
        assert_eq!([is_equal, before.is_comparable(4), after.is_comparable(4)], [second_key == 1; 3]);
        assert!(before.is_comparable(3));
    }
}
