//! Crash tests of the WAL on a real file system.
//!
//! After any crash, the WAL must open, yield a prefix of its records that includes everything synced, and accept the
//! next entry.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::disk::RealDisk;
use detcd_io::entropy::Entropy;
use detcd_io::wal::fuzz::ready;
use detcd_io::wal::{Metadata, Opened, Options, Recovered, SnapshotRecord, Wal, purge, read};

use super::recorder::{Call, Recorder};
use super::{Effort, canonical, check_images, check_images_from, ensure, new_root};

const METADATA: Metadata = Metadata { member: MemberId(1), cluster: 2 };

#[derive(Clone, Debug)]
enum Record {
    Entry(Entry),
    State(HardState),
    Snapshot(LogPosition),
}

/// Reference model of the state that a sequence of records yields.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct WalState {
    entries: Vec<Entry>,
    state: HardState,
    /// The newest snapshot position from which replay can start.
    snapshot: LogPosition,
}

struct Trace {
    calls: Vec<Call>,
    records: Vec<Record>,
    /// The number of durable records, indexed by acknowledgement number.
    synced: Vec<usize>,
}

struct Workload {
    wal: Wal<RealDisk>,
    directory: PathBuf,
    entropy: Entropy,
    recorder: Recorder,
    model: WalState,
    records: Vec<Record>,
    synced: Vec<usize>,
}

impl WalState {
    fn apply(&mut self, record: &Record) {
        match record {
            Record::Entry(entry) => {
                self.entries.retain(|earlier| earlier.index < entry.index);
                self.entries.push(entry.clone());
            }
            Record::State(state) => self.state = *state,
            Record::Snapshot(position) => self.snapshot = *position,
        }
    }

    /// The state that recovery should find: the snapshot position and the entries after it.
    fn after_recovery(&self) -> Self {
        let suffix = self.entries.iter().filter(|entry| self.snapshot.index < entry.index);
        Self { entries: suffix.cloned().collect(), ..self.clone() }
    }

    fn last(&self) -> Index {
        self.entries.last().map_or(Index::ZERO, |entry| entry.index)
    }
}

fn options(directory: &Path) -> Options {
    Options { segment_bytes: 8 << 10, ..Options::new(directory) }
}

fn entry(term: u64, index: u64, payload: Vec<u8>) -> Entry {
    Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, payload: Bytes::from(payload) }
}

impl Workload {
    fn begin(root: &Path, entropy: Entropy) -> Self {
        let recorder = Recorder::start(root);
        let directory = root.join("wal");
        let state = HardState { term: Term(1), vote: None, commit: Index(2) };
        let entries = vec![entry(1, 1, vec![1; 30]), entry(1, 2, vec![2; 30])];
        let records: Vec<Record> = entries.iter().cloned().map(Record::Entry).chain([Record::State(state)]).collect();
        let bootstrap = Write { snapshot: None, entries, hard_state: Some(state), sync: Sync::Required };
        let wal = ready(Wal::create(RealDisk::default(), options(&directory), METADATA, &bootstrap)).unwrap();
        recorder.acknowledge(0);
        let mut model = WalState::default();
        records.iter().for_each(|record| model.apply(record));
        let synced = vec![records.len()];
        Self { wal, directory, entropy, recorder, model, records, synced }
    }

    fn add_record(&mut self, record: Record) {
        self.model.apply(&record);
        self.records.push(record);
    }

    fn acknowledge(&mut self) {
        self.recorder.acknowledge(self.synced.len());
        self.synced.push(self.records.len());
    }

    /// Appends entries, sometimes overwriting uncommitted ones, and a hard state.
    fn append(&mut self) {
        let WalState { state: HardState { term: Term(term), commit, .. }, .. } = self.model;
        let is_new_term = self.entropy.draw(0, 7) == 0;
        let term = term + u64::from(is_new_term);
        let last = self.model.last().0;
        let after = if is_new_term { self.entropy.draw(commit.0, last) } else { last };
        let count = self.entropy.draw(0, 3);
        let entries: Vec<Entry> = (after + 1..=after + count)
            .map(|index| {
                let length = self.entropy.draw(0, if index % 5 == 0 { 6_000 } else { 400 });
                entry(term, index, vec![index as u8; length as usize])
            })
            .collect();
        entries.iter().for_each(|entry| self.add_record(Record::Entry(entry.clone())));
        // A vote must be durable before it takes effect. A commit index alone may stay buffered.
        let vote = Some(MemberId(term % 3 + 1));
        let commit = Index(self.entropy.draw(commit.0, self.model.last().0));
        let state = HardState { term: Term(term), vote, commit };
        self.add_record(Record::State(state));
        let sync = if count == 0 { Sync::NotNeeded } else { Sync::Required };
        self.wal.append(&Write { snapshot: None, entries, hard_state: Some(state), sync });
        ready(self.wal.sync()).unwrap();
        if self.wal.pending_bytes() == 0 {
            self.acknowledge();
        }
        ready(self.wal.cut_if_full()).unwrap();
    }

    fn save_snapshot(&mut self) {
        let index = self.model.state.commit;
        let Some(entry) = self.model.entries.iter().find(|entry| entry.index == index) else { return };
        let position = LogPosition { index, term: entry.term };
        if self.model.snapshot == position {
            return;
        }
        self.add_record(Record::Snapshot(position));
        ready(self.wal.save_snapshot(&SnapshotRecord { position, conf_state: None })).unwrap();
        self.acknowledge();
        ready(purge(&RealDisk::default(), &self.directory, 1, index)).unwrap();
    }
}

fn record_trace(seed: u64, steps: usize) -> Trace {
    let root = new_root();
    let mut workload = Workload::begin(&canonical(&root), Entropy::seeded(seed));
    for _ in 0..steps {
        if workload.entropy.draw(0, 11) == 0 { workload.save_snapshot() } else { workload.append() }
    }
    let Workload { wal, recorder, records, synced, .. } = workload;
    ready(wal.close()).unwrap();
    Trace { calls: recorder.finish(), records, synced }
}

fn valid_states(trace: &Trace, acknowledged: Option<usize>) -> Vec<WalState> {
    let (first, last) = match acknowledged {
        None => (trace.synced[0], trace.synced[0]),
        Some(number) => (trace.synced[number], trace.synced.get(number + 1).copied().unwrap_or(trace.records.len())),
    };
    let mut model = WalState::default();
    let mut states = vec![model.clone()];
    for record in &trace.records[..last] {
        model.apply(record);
        states.push(model.clone());
    }
    states.split_off(first)
}

/// Opens a crash image. It must contain everything acknowledged, and may contain part of the write in flight.
fn check(trace: &Trace, root: &Path, acknowledged: Option<usize>, use_hint: bool) -> Result<(), String> {
    let directory = root.join("wal");
    if !directory.is_dir() {
        return ensure(acknowledged.is_none(), || "the WAL is missing".to_owned());
    }
    let states = valid_states(trace, acknowledged);
    // Startup takes its hint from the newest `.snap` file, which may precede the WAL's snapshot record or be lost.
    let hint = if use_hint { states[states.len() - 1].snapshot } else { LogPosition::ZERO };
    let opened = ready(Wal::open_newest(RealDisk::default(), options(&directory), hint, None));
    let Opened { mut wal, recovered, snapshot } = opened.map_err(|error| error.to_string())?;
    let actual = WalState { entries: recovered.entries, state: recovered.hard_state, snapshot };
    let is_valid = states.iter().any(|candidate| candidate.after_recovery() == actual);
    ensure(is_valid, || format!("acknowledged {:?}, but recovered {actual:?}", states[0].after_recovery()))?;
    let last = actual.entries.last().map_or(snapshot.index, |entry| entry.index);
    let next = entry(actual.state.term.0, last.0 + 1, vec![9; 700]);
    wal.append(&Write { snapshot: None, entries: vec![next.clone()], hard_state: None, sync: Sync::Required });
    ready(wal.sync()).map_err(|fault| fault.to_string())?;
    drop(wal);
    let reread = ready(read(&RealDisk::default(), &directory, snapshot))
        .map_err(|error| format!("after the next write: {error}"))?;
    let is_complete = reread.entries.last() == Some(&next) && reread.entries.len() == actual.entries.len() + 1;
    ensure(is_complete, || "the next entry is missing".to_owned())
}

/// Opens a crash image and appends an entry, simulating a second crash before and after each system call. State that
/// was recovered once must not change. Returns the number of images checked.
fn check_second_crash(
    trace: &Trace,
    root: &Path,
    acknowledged: Option<usize>,
    entropy: &mut Entropy,
) -> Result<usize, String> {
    let directory = root.canonicalize().unwrap().join("wal");
    if !directory.is_dir() {
        return Ok(0);
    }
    let valid: Vec<WalState> = valid_states(trace, acknowledged).iter().map(WalState::after_recovery).collect();
    let (recorder, setup_calls) = Recorder::start_existing(root);
    let open = |directory: &Path| {
        let opened = ready(Wal::open_newest(RealDisk::default(), options(directory), LogPosition::ZERO, None));
        let Opened { wal, recovered, snapshot } = opened.map_err(|error| error.to_string())?;
        let Recovered { entries, hard_state: state, .. } = recovered;
        Ok::<_, String>((wal, WalState { entries, state, snapshot }))
    };
    let (mut wal, actual) = open(&directory)?;
    recorder.acknowledge(0);
    let last = actual.entries.last().map_or(actual.snapshot.index, |entry| entry.index);
    let next = entry(actual.state.term.0, last.0 + 1, vec![9; 700]);
    wal.append(&Write { snapshot: None, entries: vec![next.clone()], hard_state: None, sync: Sync::Required });
    ready(wal.sync()).map_err(|fault| fault.to_string())?;
    recorder.acknowledge(1);
    drop(wal);
    let calls = recorder.finish();
    let mut extended = actual.clone();
    extended.entries.push(next);
    let report = check_images_from(setup_calls, &calls, 1, entropy, |root, number| {
        let (_, reopened) = open(&root.join("wal"))?;
        let is_valid = match number {
            None => valid.contains(&reopened),
            Some(0) => reopened == actual || reopened == extended,
            Some(_) => reopened == extended,
        };
        ensure(is_valid, || format!("recovered {actual:?} first, but then {reopened:?}"))
    });
    ensure(report.failures.is_empty(), || report.failures.join("; and "))?;
    Ok(report.images)
}

/// One in this many images of the first crash gets a second crash.
const SECOND_CRASH_INTERVAL: usize = 37;

#[test]
fn wal_survives_second_crash_during_recovery() {
    let effort = Effort::from_env(4);
    for seed in 0..effort.runs {
        let trace = record_trace(seed, if effort.runs == 1 { 60 } else { 300 });
        let (mut entropy, mut second_entropy) = (Entropy::seeded(seed), Entropy::seeded(!seed));
        let (mut first_images, mut second_images) = (0, 0);
        let report = check_images(&trace.calls, effort.power_losses, &mut entropy, |root, number| {
            first_images += 1;
            if first_images % SECOND_CRASH_INTERVAL == 0 {
                second_images += check_second_crash(&trace, root, number, &mut second_entropy)?;
            }
            Ok(())
        });
        println!("WAL run {seed}: {first_images} images, {second_images} second-crash images");
        assert_eq!(report.failures, Vec::<String>::new());
        assert!(second_images > first_images, "only {second_images}");
    }
}

#[test]
fn wal_recovers_a_prefix_with_all_synced_records() {
    let effort = Effort::from_env(4);
    for seed in 0..effort.runs {
        let trace = record_trace(seed, if effort.runs == 1 { 60 } else { 300 });
        let mut entropy = Entropy::seeded(seed);
        let use_hint = Cell::new(false);
        let report = check_images(&trace.calls, effort.power_losses, &mut entropy, |root, number| {
            use_hint.set(!use_hint.get());
            check(&trace, root, number, use_hint.get())
        });
        let (records, calls) = (trace.records.len(), trace.calls.len());
        println!("WAL run {seed}: {records} records, {calls} calls, {} images", report.images);
        assert_eq!(report.failures, Vec::<String>::new());
        for kind in ["Write", "Sync", "Rename", "Remove", "SyncDirectory", "Resize", "Allocate"] {
            let is_recorded = trace.calls.iter().any(|call| call.to_string().starts_with(&format!("{kind} ")));
            assert!(is_recorded, "no {kind} among the calls");
        }
    }
}

/// Checks that the crash images can reveal data loss at all.
#[test]
fn missing_wal_fsyncs_are_detected() {
    let original = record_trace(0, 60);
    let is_file_sync = |call: &Call| matches!(call, Call::Sync { .. });
    let is_directory_sync = |call: &Call| matches!(call, Call::SyncDirectory { .. });
    for is_dropped in [is_file_sync, is_directory_sync] {
        let calls = original.calls.iter().filter(|call| !is_dropped(call)).cloned().collect();
        let (records, synced) = (original.records.clone(), original.synced.clone());
        let trace = Trace { calls, records, synced };
        let report =
            check_images(&trace.calls, 1, &mut Entropy::seeded(0), |root, number| check(&trace, root, number, true));
        assert!(report.failures.len() > 10, "{:?}", report.failures);
    }
}
