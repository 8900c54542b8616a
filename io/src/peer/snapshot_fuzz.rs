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
use super::snapshot_head::{Head, SnapshotHead, SnapshotRejection, accept};
use super::snapshot_receiver::{ReceivingFile, SnapshotReceiverHandle, receiver};
use super::{Directory, SentStore, codec};
use crate::bbolt;
use crate::boot::inspect::MemberPaths;
use crate::copier::Format;
use crate::disk::{Disk, MemoryDisk};
use crate::fault::Fault;
use crate::gauges::Gauges;
use crate::snapshots::SnapshotEvent;
use crate::snapshots::{InstallGuard, ReceivedSnapshot};
use crate::store::Store;
use crate::store::backend::{Backend, Committed, RawRow, Size, Slice, Visit};
use crate::store::batch::Batch;
use crate::store::buckets::Bucket;
use crate::store::leases::LeaseSettings;
use crate::store::memory::{MemoryBackend, MemoryFrozen, Tables};
use crate::wal::fuzz::ready;
use crate::workers::install_snapshot::{Installer, Job};

const LOCAL: MemberId = MemberId(1);
const REMOTE: MemberId = MemberId(2);
/// More polls than any input needs.
const TURNS_MAX: usize = 1 << 20;

/// The result of processing a body.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The header message was rejected.
    NotTaken(SnapshotRejection),
    /// The body was truncated, the disk failed, or the store does not match the header.
    Refused(String),
    /// The store was staged.
    Staged {
        rows: usize,
    },
}

/// The failure to inject.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Trouble {
    Nothing,
    /// The connection is lost before the end.
    Cut,
    /// The final fsync of the received file fails.
    Spool,
    /// An fsync fails while the store is staged.
    Stage,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    trouble: Trouble,
    /// The chunk size in bytes.
    step: usize,
}

/// Splits the input into the plan that its first byte encodes, and the body.
fn planned(input: &[u8]) -> (Plan, &[u8]) {
    let (first, rest) = input.split_first().unwrap_or((&0, &[]));
    let trouble = [Trouble::Nothing, Trouble::Cut, Trouble::Spool, Trouble::Stage][usize::from(first % 4)];
    (Plan { trouble, step: 16 + usize::from(first / 4) * 64 }, rest)
}

/// Processes the input as a snapshot body, and returns the outcome for the unmodified bytes.
///
/// # Panics
/// If one of the invariants above is violated.
#[must_use]
pub fn receive(input: &[u8]) -> Outcome {
    let (plan, body) = planned(input);
    let outcome = take(body, plan);
    let _ = take(&fitting(body), plan);
    outcome
}

/// Builds a snapshot body: the bytes as a database with valid meta pages, after a matching header.
#[must_use]
pub fn body(database: &[u8]) -> Vec<u8> {
    let sealed = bbolt::fuzz::sealed(database, 4096);
    let snapshot = described(&sealed).unwrap_or_default();
    let message = codec::wire(REMOTE, LOCAL, &Message::Snapshot { term: snapshot.mark.term.max(Term(1)), snapshot });
    let head = message.encode_to_vec();
    [&(head.len() as u64).to_be_bytes()[..], &head, &sealed].concat()
}

fn fitting(bytes: &[u8]) -> Vec<u8> {
    let database = opened(bytes, bytes.len().max(1)).map_or_else(|_| Bytes::copy_from_slice(bytes), |(_, rest)| rest);
    body(&database)
}

/// A database's log position and configuration, determined by loading it as at startup.
pub(crate) fn described(database: &[u8]) -> Option<Snapshot> {
    snapshot_of(tables(database)?)
}

fn snapshot_of(tables: Tables) -> Option<Snapshot> {
    let store = ready(Store::load(MemoryBackend::holding(tables), rules())).ok()?;
    let (applied, configuration) = (store.applied(), Configuration::of(&store.membership()));
    Some(Snapshot { mark: LogPosition::new(applied.index, applied.term), configuration })
}

/// The rows that the bbolt reader finds in a database.
fn tables(database: &[u8]) -> Option<Tables> {
    let bucket_of = |name: &Bytes| Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == name.as_ref());
    let mut tables = Tables::new();
    for (name, rows) in bbolt::fuzz::found(database.to_vec()).ok()? {
        let bucket = bucket_of(&name)?;
        tables.extend(rows.into_iter().map(|(key, value)| ((bucket, key), value)));
    }
    Some(tables)
}

fn rules() -> LeaseSettings {
    LeaseSettings::new(Duration::from_millis(100), 10)
}

/// Parses the header of a body that arrives in chunks of `step` bytes. Returns it and the rest of the body.
fn opened(body: &[u8], step: usize) -> Result<(SnapshotHead, Bytes), SnapshotRejection> {
    let directory = Directory::new(1, LOCAL);
    let mut head = Head::default();
    let mut chunks = body.chunks(step);
    loop {
        if let Some(message) = head.read()? {
            let rest = [&head.into_rest(), &chunks.flatten().copied().collect::<Vec<u8>>()[..]].concat();
            return Ok((accept(&directory, message)?, rest.into()));
        }
        head.feed(chunks.next().ok_or_else(|| head.ended())?);
        assert!(head.capacity() <= 1024 + 4 * body.len(), "nothing is set aside for what was only announced");
    }
}

fn take(body: &[u8], plan: Plan) -> Outcome {
    let whole = opened(body, body.len().max(1));
    assert_eq!(opened(body, plan.step), whole, "however it is cut");
    let (announced, database) = match whole {
        Ok(opened) => opened,
        Err(why) => return Outcome::NotTaken(why),
    };
    let mark = announced.snapshot.mark;
    let world = World::new();
    let result = world.receive(announced, (&database, Format::Bbolt), plan);
    judge(&world, (mark, plan), result, || tables(&database))
}

/// Checks the files left in `world` after a snapshot with the rows `sent` ended in `result`.
fn judge(
    world: &World,
    (mark, plan): (LogPosition, Plan),
    result: Result<(), String>,
    sent: impl FnOnce() -> Option<Tables>,
) -> Outcome {
    assert!(plan.trouble == Trouble::Nothing || result.is_err(), "{plan:?}");
    let (member, snap) = (world.names(&world.places.member()), world.names(&world.places.snap()));
    match result {
        Ok(()) => {
            let waits = format!("lmdb.received-{:016x}-{:016x}", mark.index.0, mark.term.0);
            assert_eq!((member, snap.len()), (vec![OsString::from(waits), "snap".into()], 1));
            let shelved = world.shelf.shelved.lock().expect("one thread");
            let but_meta = |tables: &Tables| {
                let rows = tables.iter().filter(|((bucket, _), _)| *bucket != Bucket::Meta);
                rows.map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>()
            };
            assert_eq!(Some(but_meta(&shelved)), sent().map(|sent| but_meta(&sent)));
            Outcome::Staged { rows: shelved.len() }
        }
        Err(why) => {
            assert_eq!(member, ["snap"], "nothing is left of it: {why}");
            // After a disk failure, only temporary files may remain. The next start removes them.
            let is_passing =
                |name: &OsString| plan.trouble == Trouble::Stage && name.as_encoded_bytes().starts_with(b"tmp.");
            assert!(snap.iter().all(is_passing), "{snap:?} is left of it: {why}");
            Outcome::Refused(why)
        }
    }
}

/// A member's data directory and store, in memory.
struct World {
    disk: MemoryDisk,
    places: MemberPaths,
    shelf: Shelf,
}

impl World {
    fn new() -> Self {
        let (disk, places) = (MemoryDisk::new(), MemberPaths::new(PathBuf::from("d"), None));
        ready(disk.create_dir_all(&places.snap())).expect("a disk in memory");
        let copy = places.member().join("lmdb.copy-0");
        let shelf = Shelf { memory: MemoryBackend::default(), disk: disk.clone(), copy, shelved: Arc::default() };
        Self { disk, places, shelf }
    }

    fn names(&self, directory: &Path) -> Vec<OsString> {
        ready(self.disk.list(directory)).expect("a disk in memory")
    }

    /// Passes a body through the receiver and then the installer, each running as its own task.
    fn receive(&self, announced: SnapshotHead, sent: (&Bytes, Format), plan: Plan) -> Result<(), String> {
        let (receiver, receiver_handle) = receiver(self.disk.clone(), &self.places.snap());
        let (jobs, todo) = mpsc::channel(1);
        let (done, staged) = mpsc::channel(1);
        let store = ready(Store::load(self.shelf.clone(), rules())).expect("an empty store");
        let installer = Installer::new(
            store,
            self.disk.clone(),
            self.places.clone(),
            (todo, done),
            crate::memory::MemoryBudget::default(),
        );
        let work = self.take_in(announced, (sent, plan), receiver_handle, (jobs, staged));
        alongside(work, vec![Box::pin(receiver.run()), Box::pin(installer.run())])
    }

    async fn take_in(
        &self,
        announced: SnapshotHead,
        ((bytes, format), plan): ((&Bytes, Format), Plan),
        receiver_handle: SnapshotReceiverHandle,
        (jobs, mut staged): (mpsc::Sender<Job>, mpsc::Receiver<SnapshotEvent>),
    ) -> Result<(), String> {
        let SnapshotHead { from, message, snapshot } = announced;
        let store = match format {
            Format::Bbolt => {
                self.save(receiver_handle.begin(snapshot.mark.index).expect("nobody else is served"), bytes, plan)
                    .await?
            }
            Format::Rows => rows::arriving(bytes, plan),
        };
        if matches!(plan.trouble, Trouble::Spool | Trouble::Stage) {
            self.disk.fail_syncs(1);
        }
        let (answer, answered) = oneshot::channel();
        let under_way = InstallGuard::new(Arc::new(Gauges::default())).expect("the first one");
        let received = ReceivedSnapshot { from, message, snapshot, store, answer, under_way };
        jobs.send(Job::Stage(received)).await.map_err(|_| "nobody takes it".to_owned())?;
        tokio::select! {
            biased;
            _ = staged.recv() => Ok(()),
            told = answered => Err(format!("{told:?}")),
        }
    }

    async fn save(&self, mut incoming: ReceivingFile, database: &Bytes, plan: Plan) -> Result<SentStore, String> {
        for chunk in database.chunks(plan.step) {
            incoming.write(Bytes::copy_from_slice(chunk)).await.map_err(|error| error.to_string())?;
        }
        match plan.trouble {
            Trouble::Cut => return Err("cut off".to_owned()),
            Trouble::Spool => self.disk.fail_syncs(1),
            Trouble::Nothing | Trouble::Stage => {}
        }
        let (path, _turn) = incoming.finish().await.map_err(|error| error.to_string())?;
        assert_eq!(self.disk.bytes(&path).as_deref(), Some(&database[..]));
        Ok(SentStore::File(path))
    }
}

/// Polls `work` to completion together with the background tasks, then lets those finish.
fn alongside<T>(work: impl Future<Output = T>, mut others: Vec<Pin<Box<dyn Future<Output = ()> + '_>>>) -> T {
    let context = &mut Context::from_waker(Waker::noop());
    let mut result = None;
    {
        let mut work = pin!(work);
        for _ in 0..TURNS_MAX {
            if let std::task::Poll::Ready(done) = work.as_mut().poll(context) {
                result = Some(done);
                break;
            }
            others.retain_mut(|other| other.as_mut().poll(context).is_pending());
        }
    }
    for _ in 0..4 {
        others.retain_mut(|other| other.as_mut().poll(context).is_pending());
    }
    assert!(others.is_empty(), "somebody waits for nobody");
    result.expect("it comes to an end")
}

/// An in-memory backend whose copies have a placeholder file on the disk. `detach` renames the file and records the
/// rows.
#[derive(Clone)]
struct Shelf {
    memory: MemoryBackend,
    disk: MemoryDisk,
    copy: PathBuf,
    shelved: Arc<Mutex<Tables>>,
}

impl Backend for Shelf {
    type Frozen = MemoryFrozen;

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.memory.get(bucket, key)
    }

    fn scan(&self, slice: Slice<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        self.memory.scan(slice, visit)
    }

    async fn commit(&self, batch: &Batch) -> Result<Committed, Fault> {
        self.memory.commit(batch).await
    }

    async fn size(&self) -> Result<Size, Fault> {
        self.memory.size().await
    }

    fn freeze(&self) -> Result<MemoryFrozen, Fault> {
        self.memory.freeze()
    }

    async fn load(&self, rows: &[RawRow]) -> Result<Committed, Fault> {
        self.memory.load(rows).await
    }

    async fn beside(&self) -> Result<Self, Fault> {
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
        *self.shelved.lock().expect("one thread") = copy.memory.tables();
        self.disk.rename(&self.copy, to).await.map_err(Fault::disk("rename", to))
    }

    async fn discard(&self, _: Self) {
        let _ = self.disk.remove_file(&self.copy).await;
    }
}
