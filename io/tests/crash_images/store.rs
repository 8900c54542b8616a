//! Crash tests of the LMDB backend.
//!
//! After any crash, the store must open, contain the state after some batch no older than the last acknowledged one,
//! and accept the next batch.

use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::{Bound, RangeInclusive};
use std::path::Path;

use bytes::Bytes;
use detcd_core::ids::{Index, LeaseId, Revision, Term};
use detcd_core::mvcc::KeyValue;
use detcd_io::entropy::Entropy;
use detcd_io::store::backend::{Backend, CommitOutcome, Release, ScanRange, Visit};
use detcd_io::store::batch::{Applied, Batch, Change, Row};
use detcd_io::store::buckets::{Bucket, RevisionKey};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::store::memory::MemoryBackend;
use detcd_io::store::online_copy::{ChunkLimits, CopyProgress, OnlineCopy};
use detcd_io::wal::fuzz::ready;

use super::recorder::{Call, Recorder};
use super::{Effort, canonical, check_images, check_images_from, ensure, new_root};

/// The store's state after each batch, and the system calls that produced it.
struct Trace {
    calls: Vec<Call>,
    /// The batches, indexed by batch number.
    batches: Vec<Batch>,
    /// The hash of the store after each batch, indexed by batch number.
    states: Vec<u64>,
}

struct Workload {
    lmdb: Lmdb,
    reference: MemoryBackend,
    entropy: Entropy,
    recorder: Recorder,
    /// The newest revision.
    newest: i64,
    /// The revisions that have not been removed.
    present: Vec<RevisionKey>,
    batches: Vec<Batch>,
    states: Vec<u64>,
}

/// Hashes the entire content of a store.
fn hash_store(backend: &impl Backend) -> u64 {
    let mut hasher = DefaultHasher::new();
    for bucket in Bucket::ALL {
        bucket.name().hash(&mut hasher);
        let mut visit = |key: &[u8], value: &[u8]| {
            (key, value).hash(&mut hasher);
            Visit::Continue
        };
        backend.scan(ScanRange { bucket, start: Bound::Unbounded, end: Bound::Unbounded }, &mut visit).unwrap();
    }
    hasher.finish()
}

fn sync_directory(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

impl Workload {
    /// Creates the store as a member's startup does.
    fn begin(root: &Path, entropy: Entropy) -> Self {
        let recorder = Recorder::start(root);
        let store_dir = root.join("lmdb");
        std::fs::create_dir(&store_dir).unwrap();
        sync_directory(&store_dir);
        sync_directory(root);
        let lmdb = Lmdb::open(&store_dir).unwrap();
        sync_directory(&store_dir);
        let reference = MemoryBackend::default();
        let states = vec![hash_store(&reference)];
        recorder.acknowledge(0);
        let batches = vec![Batch::default()];
        Self { lmdb, reference, entropy, recorder, newest: 1, present: Vec::new(), batches, states }
    }

    /// Generates a batch with new rows of varied sizes, table changes, and rows removed by a compaction.
    fn random_batch(&mut self) -> Batch {
        let number = self.batches.len() as u64;
        let mut batch =
            Batch { applied: Applied { index: Index(number), term: Term(1 + number / 9) }, ..Batch::default() };
        for _ in 0..self.entropy.draw(0, 6) {
            self.newest += 1;
            let length = match self.entropy.draw(0, 19) {
                0 => self.entropy.draw(100_000, 900_000),
                1..=6 => self.entropy.draw(1_000, 9_000),
                _ => self.entropy.draw(0, 300),
            };
            let key = Bytes::from(format!("key {}", self.entropy.draw(0, 30)));
            let value =
                detcd_tests::incompressible(length as usize).bytes().map(|byte| byte ^ self.newest as u8).collect();
            let (created, lease) = (2, LeaseId(0));
            let kv = KeyValue { key: key.clone(), value, created, modified: self.newest, version: 1, lease };
            let change = if length % 7 == 0 { Change::Tombstone(key) } else { Change::Put(kv) };
            let row = Row { revision: Revision::new(self.newest, 0), change };
            self.present.push(row.key());
            batch.push_row(row);
        }
        for _ in 0..self.entropy.draw(0, 3) {
            let bucket = [Bucket::Cluster, Bucket::Members][self.entropy.draw(0, 1) as usize];
            let key = Bytes::from(format!("table key {}", self.entropy.draw(0, 9)));
            let value = Bytes::from(vec![b'v'; self.entropy.draw(0, 2_000) as usize]);
            batch.tables.insert((bucket, key), Some(value).filter(|value| value.len() % 5 != 0));
        }
        if self.entropy.draw(0, 3) == 0 {
            let rows = self.present.len() - batch.rows.len();
            let dead = rows * self.entropy.draw(0, 9) as usize / 10;
            batch.compacted_rows = self.present.drain(..dead).collect();
        }
        batch
    }

    fn commit(&mut self) -> Batch {
        let batch = self.random_batch();
        assert_eq!(ready(self.lmdb.commit(&batch)).unwrap(), CommitOutcome::Done);
        self.recorder.acknowledge(self.batches.len());
        assert_eq!(ready(self.reference.commit(&batch)).unwrap(), CommitOutcome::Done);
        self.batches.push(batch.clone());
        self.states.push(hash_store(&self.reference));
        batch
    }

    /// Replaces the store with a copy made in small chunks, committing batches in between.
    fn defragment(&mut self) {
        let mut copier = ready(OnlineCopy::begin(&self.lmdb)).unwrap();
        let mut batches = self.entropy.draw(0, 4);
        loop {
            let progress = ready(copier.advance(&self.lmdb, ChunkLimits { rows: 20, bytes: 50_000 })).unwrap();
            if batches > 0 {
                batches -= 1;
                let batch = self.commit();
                ready(copier.on_committed(&batch)).unwrap();
            } else if progress == CopyProgress::CaughtUp {
                break;
            }
        }
        ready(self.lmdb.replace(copier.into_copy())).unwrap();
        while ready(self.lmdb.release()) == Release::More {}
    }
}

fn record_trace(seed: u64, batches: usize) -> Trace {
    let root = new_root();
    let mut workload = Workload::begin(&canonical(&root), Entropy::seeded(seed));
    let mut frozen = None;
    while workload.batches.len() < batches {
        match workload.entropy.draw(0, 14) {
            0 => workload.defragment(),
            // A reader prevents its pages from being reused.
            1 => frozen = Some(workload.lmdb.freeze().unwrap()),
            2 => drop(frozen.take()),
            _ => drop(workload.commit()),
        }
    }
    workload.defragment();
    workload.commit();
    drop(frozen);
    let Workload { lmdb, recorder, batches, states, .. } = workload;
    drop(lmdb);
    Trace { calls: recorder.finish(), batches, states }
}

/// Opens a crash image. Returns the number of the batch whose state it contains, which must be in `allowed`.
fn open(trace: &Trace, root: &Path, allowed: RangeInclusive<usize>) -> Result<(Lmdb, usize), String> {
    let lmdb = Lmdb::open(&root.join("lmdb")).map_err(|fault| fault.to_string())?;
    let hash = hash_store(&lmdb);
    let state = trace.states.iter().position(|state| *state == hash);
    match state.filter(|state| allowed.contains(state)) {
        Some(state) => Ok((lmdb, state)),
        None => Err(format!("expected a batch in {allowed:?}, but found the state after batch {state:?}")),
    }
}

/// The image may contain the last acknowledged batch or the one after it.
fn allowed(acknowledged: Option<usize>) -> RangeInclusive<usize> {
    acknowledged.map_or(0..=0, |number| number..=number + 1)
}

/// Commits the batch that follows batch `state` and verifies the result.
fn commit_next(trace: &Trace, lmdb: &Lmdb, state: usize) -> Result<(), String> {
    let Some(next) = trace.batches.get(state + 1) else { return Ok(()) };
    let committed = ready(lmdb.commit(next)).map_err(|fault| format!("failed to commit the next batch: {fault}"))?;
    let is_complete = committed == CommitOutcome::Done && hash_store(lmdb) == trace.states[state + 1];
    ensure(is_complete, || format!("batch {} gave the wrong state after recovery", state + 1))
}

/// Whether the store exists. It may be missing only if its creation was never acknowledged.
fn store_exists(root: &Path, acknowledged: Option<usize>) -> Result<bool, String> {
    let exists = root.join("lmdb").is_dir();
    ensure(exists || acknowledged.is_none(), || "the store is missing".to_owned())?;
    Ok(exists)
}

/// Opens a crash image and commits the next batch.
fn check(trace: &Trace, root: &Path, acknowledged: Option<usize>) -> Result<(), String> {
    if !store_exists(root, acknowledged)? {
        return Ok(());
    }
    let (lmdb, state) = open(trace, root, allowed(acknowledged))?;
    commit_next(trace, &lmdb, state)
}

/// Like `check`, but simulates a second crash before and after each system call. Returns the number of images checked.
fn check_second_crash(
    trace: &Trace,
    root: &Path,
    acknowledged: Option<usize>,
    entropy: &mut Entropy,
) -> Result<usize, String> {
    let root = root.canonicalize().unwrap();
    if !store_exists(&root, acknowledged)? {
        return Ok(0);
    }
    let (recorder, setup_calls) = Recorder::start_existing(&root);
    let (lmdb, state) = open(trace, &root, allowed(acknowledged))?;
    sync_directory(&root.join("lmdb"));
    recorder.acknowledge(0);
    commit_next(trace, &lmdb, state)?;
    recorder.acknowledge(1);
    drop(lmdb);
    let calls = recorder.finish();
    let after = (state + 1).min(trace.states.len() - 1);
    let report = check_images_from(setup_calls, &calls, 1, entropy, |root, number| {
        let oldest = if number == Some(1) { after } else { state };
        let (lmdb, recovered) = open(trace, root, oldest..=after)?;
        commit_next(trace, &lmdb, recovered)
    });
    ensure(report.failures.is_empty(), || report.failures.join("; and "))?;
    Ok(report.images)
}

/// One in this many images of the first crash gets a second crash.
const SECOND_CRASH_INTERVAL: usize = 23;

/// Runs the second-crash checks for one trace. Returns the numbers of first and second images, and the failures.
fn crash_twice(trace: &Trace, seed: u64, power_losses: u64) -> (usize, usize, Vec<String>) {
    let (mut entropy, mut second_entropy) = (Entropy::seeded(seed), Entropy::seeded(!seed));
    let (mut first_images, mut second_images) = (0, 0);
    let report = check_images(&trace.calls, power_losses, &mut entropy, |root, number| {
        first_images += 1;
        if first_images % SECOND_CRASH_INTERVAL == 0 {
            second_images += check_second_crash(trace, root, number, &mut second_entropy)?;
        }
        Ok(())
    });
    (first_images, second_images, report.failures)
}

#[test]
fn store_survives_second_crash_during_recovery() {
    let effort = Effort::from_env(4);
    for seed in 0..effort.runs {
        let trace = record_trace(seed, if effort.runs == 1 { 12 } else { 60 });
        let (first_images, second_images, failures) = crash_twice(&trace, seed, effort.power_losses);
        println!("store run {seed}: {first_images} images, {second_images} second-crash images");
        assert_eq!(failures, Vec::<String>::new());
        assert!(second_images > first_images / SECOND_CRASH_INTERVAL, "only {second_images}");
    }
}

#[test]
fn store_recovers_all_acknowledged_batches() {
    let effort = Effort::from_env(4);
    for seed in 0..effort.runs {
        let trace = record_trace(seed, if effort.runs == 1 { 12 } else { 60 });
        let mut entropy = Entropy::seeded(seed);
        let report =
            check_images(&trace.calls, effort.power_losses, &mut entropy, |root, number| check(&trace, root, number));
        let (batches, calls) = (trace.batches.len() - 1, trace.calls.len());
        println!("store run {seed}: {batches} batches, {calls} calls, {} images", report.images);
        assert_eq!(report.failures, Vec::<String>::new());
        let writes = trace.calls.iter().filter(|call| matches!(call, Call::SyncRange { .. })).count();
        assert!(batches < writes, "LMDB's calls are not recorded");
    }
}

/// Checks that the crash images can reveal data loss at all. Only the syncs of LMDB's meta pages are dropped: given a
/// meta page without its data pages, LMDB would follow dangling pointers.
#[test]
fn missing_meta_page_syncs_are_detected() {
    let mut trace = record_trace(0, 12);
    trace.calls.retain(|call| !matches!(call, Call::SyncRange { .. }));
    let report = check_images(&trace.calls, 1, &mut Entropy::seeded(0), |root, number| check(&trace, root, number));
    assert!(report.failures.iter().any(|failure| failure.contains("expected a batch in")), "{:?}", report.failures);
}
