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
//! a read transaction, for a time that depends on its size. After that, its unread part is spilled to a file, and the
//! peer continues from there at any speed. The transport drops a stream that makes no progress.
//!
//! A client also gets a stream if the disk has no space for the file. So every copy must be read once and in order.

mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::{mpsc, oneshot};

use self::stream::{Encoder, Stream};
use crate::bbolt::write::Finished;
use crate::clock::{Instant, sleep_until_deadline};
use crate::disk::shrink::ShrinkingFile;
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;
use crate::limits;
use crate::member_state::MemberState;
use crate::mutants::mutated;
use crate::pacing::Pace;
use crate::store::backend::{Backend, Frozen};
use crate::store::export::Export;
use crate::store::export_stream::ExportStream;
use crate::store::online_copy::{ChunkLimits, CopyPause};
use crate::store::row_stream::RowEncoder;
use crate::store::snapshot_metadata::read_metadata;

/// A stream is spilled after this base plus the time to transfer its bytes at the minimum rate.
const STREAM_BASE_TIMEOUT: Duration = Duration::from_secs(10);
const STREAM_BYTES_PER_SECOND_MIN: u64 = 10 << 20;

/// An error creating or reading a copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("the member is stopping")]
    Stopping,
    /// Too many requests are waiting for a copy.
    #[error("too many snapshot requests")]
    TooMany,
    /// Writing the file or reading the store failed.
    #[error(transparent)]
    Failed(#[from] Fault),
}

type CreateResponder = oneshot::Sender<Result<Slot, CopyError>>;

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
enum CopyMode {
    File,
    Stream(Format),
}

#[derive(Debug)]
enum CopyRequest {
    Create { mode: CopyMode, responder: CreateResponder },
    Read { id: u64, offset: u64, bytes: usize, responder: oneshot::Sender<Result<Bytes, CopyError>> },
}

/// Sends requests to the copier. Clones share the queue.
#[derive(Clone, Debug)]
pub struct CopierHandle {
    requests: mpsc::Sender<CopyRequest>,
}

/// A finished copy. Its disk space is reclaimed soon after it is dropped.
#[derive(Debug)]
pub struct StoreCopy {
    requests: mpsc::Sender<CopyRequest>,
    slot: Slot,
}

/// Occupies one of the limited slots for copies. Dropping it frees the slot, even if the request was cancelled or the
/// response was lost.
#[derive(Debug)]
struct Slot {
    released: mpsc::Sender<u64>,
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
    chunk: ChunkLimits,
    requests: mpsc::Receiver<CopyRequest>,
    released: (mpsc::Sender<u64>, mpsc::Receiver<u64>),
    copies: Copies<B::Frozen, D::File>,
    in_progress: Option<CopyInProgress<B::Frozen, D::File>>,
    waiting: VecDeque<(CopyMode, CreateResponder)>,
    /// The ID of the newest copy.
    newest_id: u64,
    state: Arc<MemberState>,
}

/// The finished copies.
struct Copies<R, F> {
    open: BTreeMap<u64, CopySource<R, F>>,
    /// Dropped files that are being truncated, each with the time of its next step. Only the first one is advanced.
    reclaiming: VecDeque<(Instant, ShrinkingFile<F>)>,
}

/// Where a finished copy is read from.
enum CopySource<R, F> {
    File(F),
    Stream(Box<Stream<R, F>>),
}

impl<R: Frozen, F: File> CopySource<R, F> {
    async fn read(
        &mut self,
        offset: u64,
        bytes: usize,
        chunk: ChunkLimits,
        directory: &Path,
    ) -> Result<Bytes, CopyError> {
        match self {
            Self::File(file) => Ok(read(file, offset, bytes).await.map_err(Fault::disk("read", directory))?),
            Self::Stream(stream) => Ok(stream.read(bytes, chunk, directory).await?),
        }
    }
}

impl<R: Frozen, F: File> Copies<R, F> {
    fn count(&self) -> usize {
        self.open.len() + self.reclaiming.len()
    }

    fn next_shrink_at(&self) -> Option<Instant> {
        self.reclaiming.front().map(|(due, _)| *due)
    }

    async fn on_released(&mut self, id: u64) {
        let file = match self.open.remove(&id) {
            Some(CopySource::File(file)) => Some(file),
            Some(CopySource::Stream(stream)) => stream.into_file(),
            None => None,
        };
        if let Some(file) = file {
            self.reclaim(file).await;
        }
    }

    /// Of the streams that hold a read transaction, the one that is due first, with its ID.
    fn next_to_spill(&mut self) -> Option<(u64, &mut Stream<R, F>)> {
        let streams = self.open.iter_mut().filter_map(|(id, source)| match source {
            CopySource::Stream(stream) if stream.is_reading() => Some((*id, &mut **stream)),
            CopySource::Stream(_) | CopySource::File(_) => None,
        });
        streams.min_by_key(|(_, stream)| stream.spill_at)
    }

    /// Queues a file for incremental truncation. Best effort: on failure, closing the file frees the space.
    async fn reclaim(&mut self, file: F) {
        match ShrinkingFile::begin(file).await {
            Ok(shrinking) => self.reclaiming.push_back((Instant::now(), shrinking)),
            Err(error) => tracing::warn!(%error, "failed to truncate a snapshot file incrementally"),
        }
    }

    async fn shrink(&mut self) {
        let Some((due, first)) = self.reclaiming.front_mut() else { return };
        match first.advance().await {
            Ok(Some(pause)) => *due = Instant::now() + pause,
            Ok(None) => drop(self.reclaiming.pop_front()),
            Err(error) => {
                tracing::warn!(%error, "failed to truncate a snapshot file incrementally");
                self.reclaiming.pop_front();
            }
        }
    }
}

struct CopyInProgress<R, F> {
    frozen: R,
    snapshot: Snapshot,
    export: Export,
    /// `None` for a stream, where this pass only computes the file's metas and size.
    file: Option<(F, PathBuf)>,
    due: Instant,
    pace: Pace,
    responder: CreateResponder,
}

/// Creates a copier and its handle. It copies one `chunk` at a time.
pub fn copier<B: Backend, D: Disk>(
    store: B,
    disk: D,
    directory: &Path,
    chunk: ChunkLimits,
    state: Arc<MemberState>,
) -> (Copier<B, D>, CopierHandle) {
    let (requests, receiver) = mpsc::channel(limits::COPY_REQUESTS_MAX);
    let copier = Copier {
        store,
        disk,
        directory: directory.to_owned(),
        chunk,
        requests: receiver,
        released: mpsc::channel(limits::COPIES_MAX),
        copies: Copies { open: BTreeMap::new(), reclaiming: VecDeque::new() },
        in_progress: None,
        waiting: VecDeque::new(),
        newest_id: 0,
        state,
    };
    (copier, CopierHandle { requests })
}

impl CopierHandle {
    /// Copies the store as of its last committed batch or a later one.
    ///
    /// # Errors
    /// The disk is full, or the member is stopping.
    pub async fn create(&self) -> Result<StoreCopy, CopyError> {
        match self.create_with_mode(CopyMode::File).await {
            // Compressed values can make the file larger than its estimate.
            Err(CopyError::Failed(fault)) if fault.is_no_space() => {
                self.create_with_mode(CopyMode::Stream(Format::Bbolt)).await
            }
            result => result,
        }
    }

    /// Creates a copy for a peer, which must read it once and in order.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub async fn stream(&self, format: Format) -> Result<StoreCopy, CopyError> {
        self.create_with_mode(CopyMode::Stream(format)).await
    }

    /// Like [`Self::stream`], but always as rows.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub async fn stream_rows(&self) -> Result<StoreCopy, CopyError> {
        self.create_with_mode(CopyMode::Stream(Format::Rows)).await
    }

    async fn create_with_mode(&self, mode: CopyMode) -> Result<StoreCopy, CopyError> {
        let (responder, response) = oneshot::channel();
        self.requests.send(CopyRequest::Create { mode, responder }).await.map_err(|_| CopyError::Stopping)?;
        let slot = response.await.map_err(|_| CopyError::Stopping)??;
        Ok(StoreCopy { requests: self.requests.clone(), slot })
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
        let (responder, response) = oneshot::channel();
        let request = CopyRequest::Read { id: self.slot.id, offset, bytes, responder };
        self.requests.send(request).await.map_err(|_| CopyError::Stopping)?;
        response.await.map_err(|_| CopyError::Stopping)?
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        // The channel has capacity for every copy. If the copier has exited, its files are already closed.
        let _ = self.released.try_send(self.id);
    }
}

impl<B: Backend, D: Disk> Copier<B, D> {
    /// Runs until all handles and copies are dropped.
    pub async fn run(mut self) {
        loop {
            let spill_at = self.copies.next_to_spill().map(|(_, stream)| stream.spill_at);
            tokio::select! {
                biased;
                Some(id) = self.released.1.recv() => self.copies.on_released(id).await,
                request = self.requests.recv() => match request {
                    Some(CopyRequest::Create { mode, responder }) => self.on_create(mode, responder),
                    Some(CopyRequest::Read { id, offset, bytes, responder }) => {
                        // The reader cancelled the read and dropped the copy, so it expects no response.
                        let Some(source) = self.copies.open.get_mut(&id) else { continue };
                        let result = source.read(offset, bytes, self.chunk, &self.directory).await;
                        let _ = responder.send(result.map_err(|error| self.report(error)));
                    }
                    None => return,
                },
                () = sleep_until_deadline(self.copies.next_shrink_at()) => self.copies.shrink().await,
                () = sleep_until_deadline(spill_at) => self.spill().await,
                () = sleep_until_deadline(self.in_progress.as_ref().map(|copy| copy.due)) => self.advance().await,
            }
            self.start_next().await;
        }
    }

    /// A copy reads every row, so it may be the first to find corruption.
    fn report(&self, error: CopyError) -> CopyError {
        if let CopyError::Failed(fault) = &error {
            self.state.store_health().on_read_error(fault);
        }
        error
    }

    fn on_create(&mut self, mode: CopyMode, responder: CreateResponder) {
        self.waiting.retain(|(_, waiting)| !waiting.is_closed());
        if self.waiting.len() == limits::COPY_REQUESTS_MAX {
            return drop(responder.send(Err(CopyError::TooMany)));
        }
        if self.copies.open.len() == limits::COPIES_MAX {
            tracing::warn!(copies = limits::COPIES_MAX, "too many open snapshots; waiting for one to finish");
        }
        self.waiting.push_back((mode, responder));
    }

    /// Moves one chunk of a slowly read stream to its file. Without disk space for that, the stream keeps its read
    /// transaction, as in etcd: the peer could otherwise never catch up.
    async fn spill(&mut self) {
        let Some((id, stream)) = self.copies.next_to_spill() else { return };
        let started = Instant::now();
        if !stream.has_file() && !self.store.has_space_for_copy() {
            stream.spill_at = started + STREAM_BASE_TIMEOUT;
            return;
        }
        stream.spill(&self.disk, self.directory.join(format!("tmp.snapshot-{id}")), self.chunk).await;
        let now = Instant::now();
        stream.spill_at = now + CopyPause::Long.after(now - started);
    }

    /// Starts the next requested copy if a slot is free.
    async fn start_next(&mut self) {
        while self.in_progress.is_none() && self.copies.count() < limits::COPIES_MAX {
            let Some((mode, responder)) = self.waiting.pop_front() else { return };
            // The request may have been cancelled.
            if responder.is_closed() {
                continue;
            }
            self.newest_id += 1;
            let file = match mode {
                CopyMode::File if self.store.has_space_for_copy() => {
                    create_unlinked(&self.disk, self.directory.join(format!("tmp.snapshot-{}", self.newest_id)))
                        .await
                        .map(Some)
                }
                CopyMode::File | CopyMode::Stream(Format::Bbolt) => Ok(None),
                CopyMode::Stream(Format::Rows) => {
                    let _ = responder.send(self.start_row_stream().await.map_err(|fault| self.report(fault.into())));
                    continue;
                }
            };
            let result = file.and_then(|file| {
                let frozen = self.store.freeze()?;
                Ok((read_metadata(&frozen)?, frozen, file))
            });
            match result {
                Ok((snapshot, frozen, file)) => {
                    let (export, due, pace) = (Export::default(), Instant::now(), Pace::start(Arc::clone(&self.state)));
                    self.in_progress = Some(CopyInProgress { frozen, snapshot, export, file, due, pace, responder });
                }
                Err(fault) => drop(responder.send(Err(self.report(fault.into())))),
            }
        }
    }

    /// A row stream needs no sizing pass, so it is ready immediately.
    async fn start_row_stream(&mut self) -> Result<Slot, Fault> {
        let size_bytes = self.store.size().await?.in_use + self.store.saved_bytes()?;
        let frozen = self.store.freeze()?;
        let snapshot = read_metadata(&frozen)?;
        let stream = Stream::new(Encoder::Rows(RowEncoder::new(frozen)), Instant::now() + stream_timeout(size_bytes));
        let source = CopySource::Stream(Box::new(stream));
        Ok(self.register(source, size_bytes, snapshot))
    }

    /// Registers the newest copy until its slot is dropped.
    fn register(&mut self, source: CopySource<B::Frozen, D::File>, size_bytes: u64, snapshot: Snapshot) -> Slot {
        let format = if let CopySource::Stream(stream) = &source { stream.format() } else { Format::Bbolt };
        self.copies.open.insert(self.newest_id, source);
        Slot { released: self.released.0.clone(), id: self.newest_id, format, size_bytes, snapshot }
    }

    /// Copies the next chunk.
    async fn advance(&mut self) {
        let Some(mut copy) = self.in_progress.take() else { return };
        if copy.responder.is_closed() {
            if let Some((file, _)) = copy.file {
                self.copies.reclaim(file).await;
            }
            return;
        }
        let started = Instant::now();
        if mutated!(CopyOfAMovingStore)
            && let Ok(frozen) = self.store.freeze()
        {
            copy.frozen = frozen;
        }
        match copy.advance(copy.pace.scale(self.chunk)).await {
            Ok(None) => {
                if copy.file.is_some() {
                    let now = Instant::now();
                    copy.due = now + copy.pace.pause_after(now - started);
                }
                self.in_progress = Some(copy);
            }
            Ok(Some(finished)) => {
                let size_bytes = finished.size_bytes;
                let source = match copy.file {
                    Some((file, _)) => CopySource::File(file),
                    None => {
                        let encoder = Encoder::Bbolt(Box::new(ExportStream::new(copy.frozen, finished)));
                        CopySource::Stream(Box::new(Stream::new(encoder, started + stream_timeout(size_bytes))))
                    }
                };
                let slot = self.register(source, size_bytes, copy.snapshot);
                // If the request was cancelled, the slot is dropped here, which releases the copy.
                let _ = copy.responder.send(Ok(slot));
            }
            Err(fault) => drop(copy.responder.send(Err(self.report(fault.into())))),
        }
    }
}

/// How long a stream of this size is read from the store before it is spilled.
fn stream_timeout(size_bytes: u64) -> Duration {
    STREAM_BASE_TIMEOUT + Duration::from_secs(size_bytes / STREAM_BYTES_PER_SECOND_MIN)
}

/// Creates an unlinked file, which disappears when the process exits.
async fn create_unlinked<D: Disk>(disk: &D, path: PathBuf) -> Result<(D::File, PathBuf), Fault> {
    let file = disk.open(&path, Access::WriteOrCreate).await.map_err(Fault::disk("create", &path))?;
    disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
    file.set_size(0).await.map_err(Fault::disk("truncate", &path))?;
    Ok((file, path))
}

async fn read<F: File>(file: &F, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; bytes];
    let mut filled = 0;
    while filled < bytes {
        match file.read_at(&mut buffer[filled..], offset + filled as u64).await? {
            0 => break,
            count => filled += count,
        }
    }
    buffer.truncate(filled);
    Ok(buffer.into())
}

impl<R: Frozen, F: File> CopyInProgress<R, F> {
    /// Copies the next chunk. After the last one, returns the file's meta pages and length.
    async fn advance(&mut self, chunk: ChunkLimits) -> Result<Option<Finished>, Fault> {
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
