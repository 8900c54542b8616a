//! Fuzz target that processes arbitrary bytes as the body of an incoming snapshot, up to a staged store. The regular
//! tests call it too.
//!
//! It checks these invariants for any input:
//!
//! - Processing terminates without a panic, in a store that holds the sent rows or in a typed error.
//! - A rejected or truncated snapshot, or one that hit a disk error, leaves no files behind.
//! - The result does not depend on how the body is split into chunks.
//! - No memory is allocated based on a declared length.
//!
//! The first byte selects an injected failure and the chunk size. A random header never matches its database, so the
//! database is tried a second time with valid meta pages and a matching header. [`receive_rows`] does the same for a
//! row stream.

mod rows;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::{MemberId, Term};
use detcd_core::raft::{Configuration, LogPosition, Message, Snapshot};
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};

pub use self::rows::{receive_rows, rows_of};
use super::snapshot_head::{HeadDecoder, SnapshotHead, SnapshotRejection, accept};
use super::snapshot_receiver::{ReceivingFile, SnapshotReceiverHandle, receiver};
use super::{Directory, SnapshotBody, codec};
use crate::bbolt;
use crate::boot::inspect::MemberPaths;
use crate::copier::Format;
use crate::disk::{Disk, MemoryDisk};
use crate::fault::Fault;
use crate::member_state::MemberState;
use crate::snapshots::SnapshotEvent;
use crate::snapshots::{InstallGuard, ReceivedSnapshot};
use crate::store::Store;
use crate::store::backend::{Backend, CommitOutcome, RawRow, ScanRange, Size, Visit};
use crate::store::batch::Batch;
use crate::store::buckets::Bucket;
use crate::store::leases::LeaseSettings;
use crate::store::memory::{MemoryBackend, MemoryFrozen, Tables};
use crate::wal::fuzz::ready;
use crate::workers::install_snapshot::{Installer, Job};

const LOCAL: MemberId = MemberId(1);
const REMOTE: MemberId = MemberId(2);
/// More polls than any input needs.
const POLLS_MAX: usize = 1 << 20;

/// The result of processing a body.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The header message was rejected.
    HeaderRejected(SnapshotRejection),
    /// The body was truncated, the disk failed, or the store does not match the header.
    Failed(String),
    /// The store was staged.
    Staged { rows: usize },
}

/// The failure to inject.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum InjectedFailure {
    None,
    /// The connection is lost before the end.
    Disconnect,
    /// The final fsync of the received file fails.
    FileSync,
    /// An fsync fails while the store is staged.
    StageSync,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    failure: InjectedFailure,
    /// The chunk size in bytes.
    step: usize,
}

/// Splits the input into the plan that its first byte encodes, and the body.
fn split_plan(input: &[u8]) -> (Plan, &[u8]) {
    let (first, rest) = input.split_first().unwrap_or((&0, &[]));
    let failure =
        [InjectedFailure::None, InjectedFailure::Disconnect, InjectedFailure::FileSync, InjectedFailure::StageSync]
            [usize::from(first % 4)];
    (Plan { failure, step: 16 + usize::from(first / 4) * 64 }, rest)
}

/// Processes the input as a snapshot body, and returns the outcome for the unmodified bytes.
///
/// # Panics
/// If one of the invariants above is violated.
#[must_use]
pub fn receive(input: &[u8]) -> Outcome {
    let (plan, body) = split_plan(input);
    let outcome = run_plan(body, plan);
    let _ = run_plan(&with_matching_header(body), plan);
    outcome
}

/// Builds a snapshot body: the bytes as a database with valid meta pages, after a matching header.
#[must_use]
pub fn body(database: &[u8]) -> Vec<u8> {
    let sealed = bbolt::fuzz::with_valid_metas(database, 4096);
    let snapshot = snapshot_of_database(&sealed).unwrap_or_default();
    let message =
        codec::to_proto(REMOTE, LOCAL, &Message::Snapshot { term: snapshot.mark.term.max(Term(1)), snapshot });
    let head = message.encode_to_vec();
    [&(head.len() as u64).to_be_bytes()[..], &head, &sealed].concat()
}

fn with_matching_header(bytes: &[u8]) -> Vec<u8> {
    let database =
        parse_header(bytes, bytes.len().max(1)).map_or_else(|_| Bytes::copy_from_slice(bytes), |(_, rest)| rest);
    body(&database)
}

/// A database's log position and configuration, determined by loading it as at startup.
pub(crate) fn snapshot_of_database(database: &[u8]) -> Option<Snapshot> {
    snapshot_of(tables(database)?)
}

fn snapshot_of(tables: Tables) -> Option<Snapshot> {
    let store = ready(Store::load(MemoryBackend::with_tables(tables), lease_settings())).ok()?;
    let applied = store.applied();
    let configuration = Configuration::of(&store.membership());
    Some(Snapshot { mark: LogPosition::new(applied.index, applied.term), configuration })
}

/// The rows that the bbolt reader finds in a database.
fn tables(database: &[u8]) -> Option<Tables> {
    let bucket_of = |name: &Bytes| Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == name.as_ref());
    let mut tables = Tables::new();
    for (name, rows) in bbolt::fuzz::read_contents(database.to_vec()).ok()? {
        let bucket = bucket_of(&name)?;
        tables.extend(rows.into_iter().map(|(key, value)| ((bucket, key), value)));
    }
    Some(tables)
}

fn lease_settings() -> LeaseSettings {
    LeaseSettings::new(Duration::from_millis(100), 10)
}

/// Parses the header of a body that arrives in chunks of `step` bytes. Returns it and the rest of the body.
fn parse_header(body: &[u8], step: usize) -> Result<(SnapshotHead, Bytes), SnapshotRejection> {
    let directory = Directory::new(1, LOCAL);
    let mut head = HeadDecoder::default();
    let mut chunks = body.chunks(step);
    loop {
        if let Some(message) = head.read()? {
            let rest = [&head.into_rest(), &chunks.flatten().copied().collect::<Vec<u8>>()[..]].concat();
            return Ok((accept(&directory, message)?, rest.into()));
        }
        head.feed(chunks.next().ok_or_else(|| head.eof_error())?);
        assert!(head.capacity() <= 1024 + 4 * body.len(), "no allocation based on a declared length");
    }
}

fn run_plan(body: &[u8], plan: Plan) -> Outcome {
    let unsplit = parse_header(body, body.len().max(1));
    assert_eq!(parse_header(body, plan.step), unsplit, "chunking must not change the result");
    let (header, database) = match unsplit {
        Ok(parsed) => parsed,
        Err(reason) => return Outcome::HeaderRejected(reason),
    };
    let position = header.snapshot.mark;
    let harness = Harness::new();
    let result = harness.receive(header, (&database, Format::Bbolt), plan);
    check_outcome(&harness, position, plan, result, || tables(&database))
}

/// Checks the files left in `harness` after a snapshot with the rows `sent` ended in `result`.
fn check_outcome(
    harness: &Harness,
    position: LogPosition,
    plan: Plan,
    result: Result<(), String>,
    sent: impl FnOnce() -> Option<Tables>,
) -> Outcome {
    assert!(plan.failure == InjectedFailure::None || result.is_err(), "{plan:?}");
    let (member, snap) = (harness.names(&harness.paths.member()), harness.names(&harness.paths.snap()));
    match result {
        Ok(()) => {
            let staged_name = format!("lmdb.received-{:016x}-{:016x}", position.index.0, position.term.0);
            assert_eq!((member, snap.len()), (vec![OsString::from(staged_name), "snap".into()], 1));
            let detached = harness.backend.detached.lock().expect("one thread");
            let without_meta = |tables: &Tables| {
                let rows = tables.iter().filter(|((bucket, _), _)| *bucket != Bucket::Meta);
                rows.map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>()
            };
            assert_eq!(Some(without_meta(&detached)), sent().map(|sent| without_meta(&sent)));
            Outcome::Staged { rows: detached.len() }
        }
        Err(reason) => {
            assert_eq!(member, ["snap"], "leftover files: {reason}");
            // After a disk failure, only temporary files may remain. The next start removes them.
            let is_temporary = |name: &OsString| {
                plan.failure == InjectedFailure::StageSync && name.as_encoded_bytes().starts_with(b"tmp.")
            };
            assert!(snap.iter().all(is_temporary), "leftover files {snap:?}: {reason}");
            Outcome::Failed(reason)
        }
    }
}

/// A member's data directory and store, in memory.
struct Harness {
    disk: MemoryDisk,
    paths: MemberPaths,
    backend: RecordingBackend,
}

impl Harness {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        let paths = MemberPaths::new(PathBuf::from("d"), None);
        ready(disk.create_dir_all(&paths.snap())).expect("a disk in memory");
        let copy = paths.member().join("lmdb.copy-0");
        let backend =
            RecordingBackend { memory: MemoryBackend::default(), disk: disk.clone(), copy, detached: Arc::default() };
        Self { disk, paths, backend }
    }

    fn names(&self, directory: &Path) -> Vec<OsString> {
        ready(self.disk.list(directory)).expect("a disk in memory")
    }

    /// Passes a body through the receiver and then the installer, each running as its own task.
    fn receive(&self, header: SnapshotHead, sent: (&Bytes, Format), plan: Plan) -> Result<(), String> {
        let (receiver, receiver_handle) = receiver(self.disk.clone(), &self.paths.snap());
        let (jobs, job_receiver) = mpsc::channel(1);
        let (event_sender, events) = mpsc::channel(1);
        let store = ready(Store::load(self.backend.clone(), lease_settings())).expect("an empty store");
        let installer = Installer::new(
            store,
            self.disk.clone(),
            self.paths.clone(),
            job_receiver,
            event_sender,
            crate::memory::MemoryBudget::default(),
        );
        let work = self.send_snapshot(header, (sent, plan), receiver_handle, jobs, events);
        run_with_tasks(work, vec![Box::pin(receiver.run()), Box::pin(installer.run())])
    }

    async fn send_snapshot(
        &self,
        header: SnapshotHead,
        ((bytes, format), plan): ((&Bytes, Format), Plan),
        receiver_handle: SnapshotReceiverHandle,
        jobs: mpsc::Sender<Job>,
        mut events: mpsc::Receiver<SnapshotEvent>,
    ) -> Result<(), String> {
        let SnapshotHead { from, message, snapshot } = header;
        let store = match format {
            Format::Bbolt => {
                self.save(
                    receiver_handle.begin(snapshot.mark.index).expect("no other snapshot is in progress"),
                    bytes,
                    plan,
                )
                .await?
            }
            Format::Rows => rows::queue_chunks(bytes, plan),
        };
        if matches!(plan.failure, InjectedFailure::FileSync | InjectedFailure::StageSync) {
            self.disk.fail_syncs(1);
        }
        let (responder, response) = oneshot::channel();
        let guard = InstallGuard::new(Arc::new(MemberState::default())).expect("no other install is in progress");
        let received = ReceivedSnapshot { from, message, snapshot, store, responder, guard };
        jobs.send(Job::Stage(received)).await.map_err(|_| "the installer exited".to_owned())?;
        tokio::select! {
            biased;
            _ = events.recv() => Ok(()),
            result = response => Err(format!("{result:?}")),
        }
    }

    async fn save(&self, mut incoming: ReceivingFile, database: &Bytes, plan: Plan) -> Result<SnapshotBody, String> {
        for chunk in database.chunks(plan.step) {
            incoming.write(Bytes::copy_from_slice(chunk)).await.map_err(|error| error.to_string())?;
        }
        match plan.failure {
            InjectedFailure::Disconnect => return Err("cut off".to_owned()),
            InjectedFailure::FileSync => self.disk.fail_syncs(1),
            InjectedFailure::None | InjectedFailure::StageSync => {}
        }
        let (path, _permit) = incoming.finish().await.map_err(|error| error.to_string())?;
        assert_eq!(self.disk.bytes(&path).as_deref(), Some(&database[..]));
        Ok(SnapshotBody::File(path))
    }
}

/// Polls `work` to completion together with the background tasks, then lets those finish.
fn run_with_tasks<T>(work: impl Future<Output = T>, mut tasks: Vec<Pin<Box<dyn Future<Output = ()> + '_>>>) -> T {
    let context = &mut Context::from_waker(Waker::noop());
    let mut result = None;
    {
        let mut work = pin!(work);
        for _ in 0..POLLS_MAX {
            if let std::task::Poll::Ready(output) = work.as_mut().poll(context) {
                result = Some(output);
                break;
            }
            tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
        }
    }
    for _ in 0..4 {
        tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
    }
    assert!(tasks.is_empty(), "a background task did not exit");
    result.expect("the work completes")
}

/// An in-memory backend whose copies have a placeholder file on the disk. `detach` renames the file and records the
/// rows.
#[derive(Clone)]
struct RecordingBackend {
    memory: MemoryBackend,
    disk: MemoryDisk,
    copy: PathBuf,
    detached: Arc<Mutex<Tables>>,
}

impl Backend for RecordingBackend {
    type Frozen = MemoryFrozen;

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.memory.get(bucket, key)
    }

    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        self.memory.scan(slice, visit)
    }

    async fn commit(&self, batch: &Batch) -> Result<CommitOutcome, Fault> {
        self.memory.commit(batch).await
    }

    async fn size(&self) -> Result<Size, Fault> {
        self.memory.size().await
    }

    fn freeze(&self) -> Result<MemoryFrozen, Fault> {
        self.memory.freeze()
    }

    async fn load(&self, rows: &[RawRow]) -> Result<CommitOutcome, Fault> {
        self.memory.load(rows).await
    }

    async fn create_sibling(&self) -> Result<Self, Fault> {
        self.disk.put(&self.copy, Vec::new());
        Ok(Self { memory: MemoryBackend::default(), ..self.clone() })
    }

    async fn replace(&self, copy: Self) -> Result<(), Fault> {
        self.memory.replace(copy.memory).await
    }

    fn switch_to(&self, copy: Self) {
        self.memory.switch_to(copy.memory);
    }

    async fn detach(&self, copy: &Self, to: &Path) -> Result<(), Fault> {
        *self.detached.lock().expect("one thread") = copy.memory.tables();
        self.disk.rename(&self.copy, to).await.map_err(Fault::disk("rename", to))
    }

    async fn discard(&self, _: Self) {
        let _ = self.disk.remove_file(&self.copy).await;
    }
}
