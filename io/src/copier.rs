//! Produces snapshots of the store in etcd's database format.
//!
//! A snapshot for a client is first written in full to an unlinked file and then read from there. A slow client
//! therefore never holds a read transaction open, and memory use does not grow with the store.
//!
//! One copy is built at a time, in chunks with pauses in between. Each chunk is fsynced, so that a WAL fsync never
//! waits for many dirty pages. Reads of finished copies are served between chunks. In production the copier has its own
//! thread, because its calls block.
//!
//! A peer gets a *stream* of that file or of rows instead, which needs no disk space and no pauses. A stream does hold
//! a read transaction, with a timeout that depends on its size. After a timeout the stream is aborted, and the next
//! copy for a peer is a file.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::Index;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::{mpsc, oneshot};

use crate::bbolt::write::Finished;
use crate::clock::{Instant, due};
use crate::disk::shrink::Shrinking;
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;
use crate::gauges::Gauges;
use crate::limits;
use crate::mutants::mutated;
use crate::store::backend::{Backend, Frozen};
use crate::store::export::Export;
use crate::store::export_stream::ExportStream;
use crate::store::online_copy::{Chunk, CopyPause};
use crate::store::row_stream::RowEncoder;
use crate::store::snapshot_metadata::read_metadata;

/// A stream's timeout is this base plus the time to transfer its bytes at the minimum rate.
const STREAM_PATIENCE: Duration = Duration::from_secs(10);
const STREAM_BYTES_PER_SECOND_LEAST: u64 = 10 << 20;

/// An error creating or reading a copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("the member is stopping")]
    Stopping,
    /// Too many requests are waiting for a copy.
    #[error("too many copies are asked for")]
    TooMany,
    /// A stream was not read before its timeout.
    #[error("the copy was read too slowly; the next one is made on the disk first")]
    TooSlow,
    /// Writing the file or reading the store failed.
    #[error(transparent)]
    Failed(#[from] Fault),
}

type MadeAnswer = oneshot::Sender<Result<Slot, CopyError>>;

/// The wire format of a snapshot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Format {
    /// etcd's database file, which every member accepts.
    Bbolt,
    /// A row stream ([`crate::store::row_stream`]), for a member that advertises support for it.
    Rows,
}

/// Whether a copy is written to a file or streamed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Form {
    File,
    Stream(Format),
}

#[derive(Debug)]
enum Ask {
    Make { form: Form, answer: MadeAnswer },
    Read { id: u64, offset: u64, bytes: usize, answer: oneshot::Sender<Result<Bytes, CopyError>> },
}

/// Sends requests to the copier. Clones share the queue.
#[derive(Clone, Debug)]
pub struct CopierHandle {
    asks: mpsc::Sender<Ask>,
}

/// A finished copy. Its disk space is reclaimed soon after it is dropped.
#[derive(Debug)]
pub struct StoreCopy {
    asks: mpsc::Sender<Ask>,
    slot: Slot,
}

/// Occupies one of the limited slots for copies. Dropping it frees the slot, even if the request was cancelled or the
/// response was lost.
#[derive(Debug)]
struct Slot {
    ended: mpsc::Sender<u64>,
    id: u64,
    format: Format,
    size_bytes: u64,
    snapshot: Snapshot,
}

/// The task that builds copies and serves reads of them.
pub struct Copier<B: Backend, D: Disk> {
    store: B,
    disk: D,
    /// Where its temporary files are created before they are unlinked.
    directory: PathBuf,
    /// How much is copied between two polls of the request queue.
    chunk: Chunk,
    asks: mpsc::Receiver<Ask>,
    ended: (mpsc::Sender<u64>, mpsc::Receiver<u64>),
    copies: Copies<B::Frozen, D::File>,
    making: Option<Making<B::Frozen, D::File>>,
    waiting: VecDeque<(Form, MadeAnswer)>,
    /// The ID of the newest copy.
    newest: u64,
    writing: Writing,
}

/// The finished copies.
struct Copies<R, F> {
    made: BTreeMap<u64, Made<R, F>>,
    /// Dropped files that are being truncated, each with the time of its next step. Only the first one is advanced.
    leaving: VecDeque<(Instant, Shrinking<F>)>,
    /// Whether the last stream was read too slowly.
    was_too_slow: bool,
}

/// Where a finished copy is read from.
enum Made<R, F> {
    File(F),
    /// With the deadline at which it is aborted.
    Stream(Box<ExportStream<R>>, Instant),
    Rows(Box<RowEncoder<R>>, Instant),
    GivenUp,
}

impl<R: Frozen, F: File> Made<R, F> {
    async fn read(
        &mut self,
        offset: u64,
        bytes: usize,
        (chunk, directory): (Chunk, &Path),
    ) -> Result<Bytes, CopyError> {
        match self {
            Self::File(file) => Ok(read(file, offset, bytes).await.map_err(Fault::disk("read", directory))?),
            Self::Stream(stream, _) => Ok(stream.read(offset, bytes, chunk)?),
            Self::Rows(rows, _) => Ok(rows.read(bytes, chunk)?),
            Self::GivenUp => Err(CopyError::TooSlow),
        }
    }

    fn held_until(&self) -> Option<Instant> {
        match self {
            Self::Stream(stream, until) => stream.is_reading().then_some(*until),
            Self::Rows(rows, until) => rows.is_reading().then_some(*until),
            Self::File(_) | Self::GivenUp => None,
        }
    }
}

impl<R: Frozen, F: File> Copies<R, F> {
    fn count(&self) -> usize {
        self.made.len() + self.leaving.len()
    }

    fn due(&self) -> Option<Instant> {
        self.leaving.front().map(|(due, _)| *due)
    }

    async fn on_ended(&mut self, id: u64) {
        if let Some(Made::File(file)) = self.made.remove(&id) {
            self.leave(file).await;
        }
    }

    fn held_until(&self) -> Option<Instant> {
        self.made.values().filter_map(Made::held_until).min()
    }

    fn give_up_overdue(&mut self, now: Instant) {
        for made in self.made.values_mut().filter(|made| made.held_until().is_some_and(|until| until <= now)) {
            (*made, self.was_too_slow) = (Made::GivenUp, true);
        }
    }

    /// Queues a file for incremental truncation. Best effort: on failure, closing the file frees the space.
    async fn leave(&mut self, file: F) {
        match Shrinking::begin(file).await {
            Ok(shrinking) => self.leaving.push_back((Instant::now(), shrinking)),
            Err(error) => tracing::warn!(%error, "cannot give back the room of a copy bit by bit"),
        }
    }

    async fn shrink(&mut self) {
        let Some((due, first)) = self.leaving.front_mut() else { return };
        match first.advance().await {
            Ok(Some(rest)) => *due = Instant::now() + rest,
            Ok(None) => drop(self.leaving.pop_front()),
            Err(error) => {
                tracing::warn!(%error, "cannot give back the room of a copy bit by bit");
                self.leaving.pop_front();
            }
        }
    }
}

/// Tracks whether the member is applying writes, which determines the pause between chunks.
struct Writing {
    gauges: Arc<Gauges>,
    /// The applied index at the last check.
    applied: Index,
    /// When the applied index was last seen to change.
    since: Instant,
}

impl Writing {
    fn rest(&mut self, now: Instant) -> CopyPause {
        let applied = self.gauges.applied();
        if applied != self.applied {
            (self.applied, self.since) = (applied, now);
        }
        CopyPause::since(now - self.since)
    }
}

struct Making<R, F> {
    frozen: R,
    snapshot: Snapshot,
    export: Export,
    /// `None` for a stream, where this pass only computes the file's metas and size.
    file: Option<(F, PathBuf)>,
    due: Instant,
    answer: MadeAnswer,
}

/// Creates a copier and its handle. It copies one `chunk` at a time.
pub fn copier<B: Backend, D: Disk>(
    store: B,
    disk: D,
    directory: &Path,
    chunk: Chunk,
    gauges: Arc<Gauges>,
) -> (Copier<B, D>, CopierHandle) {
    let (asks, asked) = mpsc::channel(limits::COPY_ASKS_MAX);
    let copier = Copier {
        store,
        disk,
        directory: directory.to_owned(),
        chunk,
        asks: asked,
        ended: mpsc::channel(limits::COPIES_MAX),
        copies: Copies { made: BTreeMap::new(), leaving: VecDeque::new(), was_too_slow: false },
        making: None,
        waiting: VecDeque::new(),
        newest: 0,
        writing: Writing { applied: gauges.applied(), since: Instant::now(), gauges },
    };
    (copier, CopierHandle { asks })
}

impl CopierHandle {
    /// Copies the store as of its last committed batch or a later one.
    ///
    /// # Errors
    /// The disk is full, or the member is stopping.
    pub async fn make(&self) -> Result<StoreCopy, CopyError> {
        self.make_as(Form::File).await
    }

    /// Creates a copy for a peer, which must read it promptly, once, and in order. If the previous stream timed out,
    /// the copy is a bbolt file regardless of `format`.
    ///
    /// # Errors
    /// As [`Self::make`].
    pub async fn stream(&self, format: Format) -> Result<StoreCopy, CopyError> {
        self.make_as(Form::Stream(format)).await
    }

    async fn make_as(&self, form: Form) -> Result<StoreCopy, CopyError> {
        let (answer, made) = oneshot::channel();
        self.asks.send(Ask::Make { form, answer }).await.map_err(|_| CopyError::Stopping)?;
        let slot = made.await.map_err(|_| CopyError::Stopping)??;
        Ok(StoreCopy { asks: self.asks.clone(), slot })
    }
}

impl StoreCopy {
    #[must_use]
    pub const fn format(&self) -> Format {
        self.slot.format
    }

    /// The length of a bbolt file. For a row stream, only an estimate: the space that the rows use in the store.
    #[must_use]
    pub const fn size_bytes(&self) -> u64 {
        self.slot.size_bytes
    }

    /// The log position of the copy and the Raft configuration at that position.
    #[must_use]
    pub const fn snapshot(&self) -> &Snapshot {
        &self.slot.snapshot
    }

    /// Reads up to `bytes` bytes at `offset`. A stream may return fewer before its end, but an empty result means the
    /// end.
    ///
    /// # Errors
    /// The disk failed, or the member is stopping.
    pub async fn read(&self, offset: u64, bytes: usize) -> Result<Bytes, CopyError> {
        let (answer, read) = oneshot::channel();
        let ask = Ask::Read { id: self.slot.id, offset, bytes, answer };
        self.asks.send(ask).await.map_err(|_| CopyError::Stopping)?;
        read.await.map_err(|_| CopyError::Stopping)?
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        // The channel has capacity for every copy. If the copier has exited, its files are already closed.
        let _ = self.ended.try_send(self.id);
    }
}

impl<B: Backend, D: Disk> Copier<B, D> {
    /// Runs until all handles and copies are dropped.
    pub async fn run(mut self) {
        loop {
            tokio::select! {
                biased;
                Some(id) = self.ended.1.recv() => self.copies.on_ended(id).await,
                () = due(self.copies.held_until()) => self.copies.give_up_overdue(Instant::now()),
                ask = self.asks.recv() => match ask {
                    Some(Ask::Make { form, answer }) => self.on_make(form, answer),
                    Some(Ask::Read { id, offset, bytes, answer }) => {
                        // The reader cancelled the read and dropped the copy, so it expects no response.
                        let Some(made) = self.copies.made.get_mut(&id) else { continue };
                        let _ = answer.send(made.read(offset, bytes, (self.chunk, &self.directory)).await);
                    }
                    None => return,
                },
                () = due(self.copies.due()) => self.copies.shrink().await,
                () = due(self.making.as_ref().map(|making| making.due)) => self.advance().await,
            }
            self.begin_next().await;
        }
    }

    fn on_make(&mut self, form: Form, answer: MadeAnswer) {
        self.waiting.retain(|(_, waiting)| !waiting.is_closed());
        if self.waiting.len() == limits::COPY_ASKS_MAX {
            return drop(answer.send(Err(CopyError::TooMany)));
        }
        if self.copies.made.len() == limits::COPIES_MAX {
            tracing::warn!(copies = limits::COPIES_MAX, "a snapshot waits until a client has taken another one");
        }
        let is_stream = form != Form::File && !std::mem::take(&mut self.copies.was_too_slow);
        self.waiting.push_back((if is_stream { form } else { Form::File }, answer));
    }

    /// Starts the next requested copy if a slot is free.
    async fn begin_next(&mut self) {
        while self.making.is_none() && self.copies.count() < limits::COPIES_MAX {
            let Some((form, answer)) = self.waiting.pop_front() else { return };
            // The request may have been cancelled.
            if answer.is_closed() {
                continue;
            }
            self.newest += 1;
            let file = match form {
                Form::File => {
                    create(&self.disk, self.directory.join(format!("tmp.snapshot-{}", self.newest))).await.map(Some)
                }
                Form::Stream(Format::Bbolt) => Ok(None),
                Form::Stream(Format::Rows) => {
                    let _ = answer.send(self.begin_rows().await.map_err(CopyError::from));
                    continue;
                }
            };
            let begun = file.and_then(|file| {
                let frozen = self.store.freeze()?;
                Ok((read_metadata(&frozen)?, frozen, file))
            });
            match begun {
                Ok((snapshot, frozen, file)) => {
                    let (export, due) = (Export::default(), Instant::now());
                    self.making = Some(Making { frozen, snapshot, export, file, due, answer });
                }
                Err(fault) => drop(answer.send(Err(fault.into()))),
            }
        }
    }

    /// A row stream needs no sizing pass, so it is ready immediately.
    async fn begin_rows(&mut self) -> Result<Slot, Fault> {
        let size_bytes = self.store.size().await?.in_use;
        let frozen = self.store.freeze()?;
        let snapshot = read_metadata(&frozen)?;
        let made = Made::Rows(Box::new(RowEncoder::new(frozen)), Instant::now() + patience(size_bytes));
        Ok(self.keep(made, size_bytes, snapshot))
    }

    /// Registers the newest copy until its slot is dropped.
    fn keep(&mut self, made: Made<B::Frozen, D::File>, size_bytes: u64, snapshot: Snapshot) -> Slot {
        let format = if matches!(made, Made::Rows(..)) { Format::Rows } else { Format::Bbolt };
        self.copies.made.insert(self.newest, made);
        Slot { ended: self.ended.0.clone(), id: self.newest, format, size_bytes, snapshot }
    }

    /// Copies the next chunk.
    async fn advance(&mut self) {
        let Some(mut making) = self.making.take() else { return };
        if making.answer.is_closed() {
            if let Some((file, _)) = making.file {
                self.copies.leave(file).await;
            }
            return;
        }
        let began = Instant::now();
        if mutated!(CopyOfAMovingStore)
            && let Ok(frozen) = self.store.freeze()
        {
            making.frozen = frozen;
        }
        match making.advance(self.chunk).await {
            Ok(None) => {
                if making.file.is_some() {
                    let now = Instant::now();
                    making.due = now + self.writing.rest(now).after(now - began);
                }
                self.making = Some(making);
            }
            Ok(Some(finished)) => {
                let size_bytes = finished.size_bytes;
                let made = match making.file {
                    Some((file, _)) => Made::File(file),
                    None => {
                        Made::Stream(Box::new(ExportStream::new(making.frozen, finished)), began + patience(size_bytes))
                    }
                };
                let slot = self.keep(made, size_bytes, making.snapshot);
                // If the request was cancelled, the slot is dropped here, which releases the copy.
                let _ = making.answer.send(Ok(slot));
            }
            Err(fault) => drop(making.answer.send(Err(fault.into()))),
        }
    }
}

/// How long a stream of this size may hold its read transaction.
fn patience(size_bytes: u64) -> Duration {
    STREAM_PATIENCE + Duration::from_secs(size_bytes / STREAM_BYTES_PER_SECOND_LEAST)
}

/// Creates an unlinked file, which disappears when the process exits.
async fn create<D: Disk>(disk: &D, path: PathBuf) -> Result<(D::File, PathBuf), Fault> {
    let file = disk.open(&path, Access::WriteOrCreate).await.map_err(Fault::disk("create", &path))?;
    disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
    file.set_size(0).await.map_err(Fault::disk("empty", &path))?;
    Ok((file, path))
}

async fn read<F: File>(file: &F, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; bytes];
    let mut read = 0;
    while read < bytes {
        match file.read_at(&mut buffer[read..], offset + read as u64).await? {
            0 => break,
            count => read += count,
        }
    }
    buffer.truncate(read);
    Ok(buffer.into())
}

impl<R: Frozen, F: File> Making<R, F> {
    /// Copies the next chunk. After the last one, returns the file's meta pages and length.
    async fn advance(&mut self, chunk: Chunk) -> Result<Option<Finished>, Fault> {
        let finished = self.export.advance(&self.frozen, chunk)?;
        let (offset, pages) = self.export.take();
        let Some((file, path)) = &self.file else { return Ok(finished) };
        file.write_all_at(&pages, offset).await.map_err(Fault::disk("write", path))?;
        match &finished {
            Some(Finished { metas, .. }) => file.write_all_at(metas, 0).await.map_err(Fault::disk("write", path))?,
            None => file.sync_data().await.map_err(Fault::disk("sync", path))?,
        }
        Ok(finished)
    }
}
