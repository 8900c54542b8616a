//! Produces snapshots of the store, in etcd's database format or as rows.
//!
//! A copy is encoded while its client or peer reads it, so it needs no disk space and no syncs, and its memory does not
//! grow with the store. It must be read once and in order. etcd's format starts with the file's size, so a first pass
//! computes that, in paced chunks. Only one such pass runs at a time, and reads are served between its chunks.
//!
//! A copy holds a read transaction, which keeps the store from reusing pages. After a while, its unread part is
//! therefore *spilled* to an unlinked file, and the reader continues from there at any speed. Each spilled chunk is
//! fsynced, so that a WAL fsync never waits for many dirty pages.
//!
//! In production the copier has its own thread, because its calls block.

mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::{mpsc, oneshot};

use self::stream::{Encoder, Stream};
use crate::clock::{Instant, sleep_until_deadline};
use crate::disk::shrink::ShrinkingFile;
use crate::disk::{Disk, File};
use crate::fault::Fault;
use crate::limits;
use crate::member_state::MemberState;
#[cfg(mutants)]
use crate::mutants::mutated;
use crate::pacing::Pace;
use crate::store::backend::{Backend, Frozen};
use crate::store::export::Export;
use crate::store::export_stream::ExportStream;
use crate::store::online_copy::ChunkLimits;
use crate::store::row_stream::RowEncoder;
use crate::store::snapshot_metadata::read_metadata;

/// A client's copy is spilled after this time. A peer also gets the time to transfer its bytes at the minimum rate.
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

/// The reader of a copy.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Reader {
    Client,
    Peer(Format),
}

#[derive(Debug)]
enum CopyRequest {
    Create { reader: Reader, responder: CreateResponder },
    Read { id: u64, bytes: usize, responder: oneshot::Sender<Result<Bytes, CopyError>> },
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
    in_progress: Option<SizingPass<B::Frozen>>,
    waiting: VecDeque<(Reader, CreateResponder)>,
    /// The ID of the newest copy.
    newest_id: u64,
    state: Arc<MemberState>,
}

/// The finished copies.
struct Copies<R, F> {
    open: BTreeMap<u64, Stream<R, F>>,
    /// Dropped files that are being truncated, each with the time of its next step. Only the first one is advanced.
    reclaiming: VecDeque<(Instant, ShrinkingFile<F>)>,
}

impl<R: Frozen, F: File> Copies<R, F> {
    fn count(&self) -> usize {
        self.open.len() + self.reclaiming.len()
    }

    fn next_shrink_at(&self) -> Option<Instant> {
        self.reclaiming.front().map(|(due, _)| *due)
    }

    async fn on_released(&mut self, id: u64) {
        if let Some(file) = self.open.remove(&id).and_then(Stream::into_file) {
            self.reclaim(file).await;
        }
    }

    /// Of the streams that hold a read transaction, the one that is due first, with its ID.
    fn next_to_spill(&mut self) -> Option<(u64, &mut Stream<R, F>)> {
        let streams = self.open.iter_mut().filter(|(_, stream)| stream.is_reading()).map(|(id, stream)| (*id, stream));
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

/// Computes the metas and the size of etcd's database file.
struct SizingPass<R> {
    frozen: R,
    snapshot: Snapshot,
    export: Export,
    reader: Reader,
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
    /// Copies the store for a client, as of its last committed batch or a later one.
    ///
    /// # Errors
    /// The store cannot be read, too many requests wait, or the member is stopping.
    pub async fn create(&self) -> Result<StoreCopy, CopyError> {
        self.create_for(Reader::Client).await
    }

    /// Creates a copy for a peer.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub async fn stream(&self, format: Format) -> Result<StoreCopy, CopyError> {
        self.create_for(Reader::Peer(format)).await
    }

    /// Like [`Self::stream`], but always as rows.
    ///
    /// # Errors
    /// As [`Self::create`].
    pub async fn stream_rows(&self) -> Result<StoreCopy, CopyError> {
        self.stream(Format::Rows).await
    }

    async fn create_for(&self, reader: Reader) -> Result<StoreCopy, CopyError> {
        let (responder, response) = oneshot::channel();
        self.requests.send(CopyRequest::Create { reader, responder }).await.map_err(|_| CopyError::Stopping)?;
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

    /// Reads up to `bytes` more bytes. An empty result means the end.
    ///
    /// # Errors
    /// The disk failed, or the member is stopping.
    pub async fn read(&self, bytes: usize) -> Result<Bytes, CopyError> {
        let (responder, response) = oneshot::channel();
        let request = CopyRequest::Read { id: self.slot.id, bytes, responder };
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
                    Some(CopyRequest::Create { reader, responder }) => self.on_create(reader, responder),
                    Some(CopyRequest::Read { id, bytes, responder }) => {
                        // The reader cancelled the read and dropped the copy, so it expects no response.
                        let Some(stream) = self.copies.open.get_mut(&id) else { continue };
                        #[cfg(mutants)]
                        if mutated!(CopyOfAMovingStore) && let Ok(frozen) = self.store.freeze() {
                            stream.replace_view(frozen);
                        }
                        let result = stream.read(bytes, self.chunk, &self.directory).await;
                        let _ = responder.send(result.map_err(|fault| self.report(fault)));
                    }
                    None => return,
                },
                () = sleep_until_deadline(self.copies.next_shrink_at()) => self.copies.shrink().await,
                () = sleep_until_deadline(spill_at) => self.spill().await,
                () = sleep_until_deadline(self.in_progress.as_ref().map(|copy| copy.due)) => self.advance(),
            }
            self.start_next().await;
        }
    }

    /// A copy reads every row, so it may be the first to find corruption.
    fn report(&self, fault: Fault) -> CopyError {
        self.state.store_health().on_read_error(&fault);
        fault.into()
    }

    fn on_create(&mut self, reader: Reader, responder: CreateResponder) {
        self.waiting.retain(|(_, waiting)| !waiting.is_closed());
        if self.waiting.len() == limits::COPY_REQUESTS_MAX {
            return drop(responder.send(Err(CopyError::TooMany)));
        }
        if self.copies.open.len() == limits::COPIES_MAX {
            tracing::warn!(copies = limits::COPIES_MAX, "too many open snapshots; waiting for one to finish");
        }
        self.waiting.push_back((reader, responder));
    }

    /// Moves one chunk of a slowly read stream to its file. Without disk space for that, the stream keeps its read
    /// transaction, as in etcd: the reader could otherwise never finish.
    async fn spill(&mut self) {
        let Some((id, stream)) = self.copies.next_to_spill() else { return };
        let started = Instant::now();
        if !stream.has_file() && !self.store.has_space_for_copy() {
            stream.spill_at = started + STREAM_BASE_TIMEOUT;
            return;
        }
        let mut pace = stream.spill_pace.take().unwrap_or_else(|| Pace::start(Arc::clone(&self.state)));
        stream.spill(&self.disk, self.directory.join(format!("tmp.snapshot-{id}")), pace.scale(self.chunk)).await;
        let now = Instant::now();
        stream.spill_at = now + pace.pause_after(now - started);
        stream.spill_pace = Some(pace);
    }

    /// Starts the next requested copy if a slot is free.
    async fn start_next(&mut self) {
        while self.in_progress.is_none() && self.copies.count() < limits::COPIES_MAX {
            let Some((reader, responder)) = self.waiting.pop_front() else { return };
            // The request may have been cancelled.
            if responder.is_closed() {
                continue;
            }
            self.newest_id += 1;
            if reader == Reader::Peer(Format::Rows) {
                let _ = responder.send(self.start_row_stream().await.map_err(|fault| self.report(fault)));
                continue;
            }
            match self.store.freeze().and_then(|frozen| Ok((read_metadata(&frozen)?, frozen))) {
                Ok((snapshot, frozen)) => {
                    let pace = Pace::start(Arc::clone(&self.state));
                    let (export, due) = (Export::default(), Instant::now());
                    self.in_progress = Some(SizingPass { frozen, snapshot, export, reader, due, pace, responder });
                }
                Err(fault) => drop(responder.send(Err(self.report(fault)))),
            }
        }
    }

    /// A row stream needs no sizing pass, so it is ready immediately.
    async fn start_row_stream(&mut self) -> Result<Slot, Fault> {
        let size_bytes = self.store.size().await?.in_use + self.store.saved_bytes()?;
        let frozen = self.store.freeze()?;
        let snapshot = read_metadata(&frozen)?;
        let stream = Stream::new(Encoder::Rows(RowEncoder::new(frozen)), Instant::now() + stream_timeout(size_bytes));
        Ok(self.register(stream, size_bytes, snapshot))
    }

    /// Registers the newest copy until its slot is dropped.
    fn register(&mut self, stream: Stream<B::Frozen, D::File>, size_bytes: u64, snapshot: Snapshot) -> Slot {
        let format = stream.format();
        self.copies.open.insert(self.newest_id, stream);
        Slot { released: self.released.0.clone(), id: self.newest_id, format, size_bytes, snapshot }
    }

    /// Continues the sizing pass by one chunk.
    fn advance(&mut self) {
        let Some(mut pass) = self.in_progress.take().filter(|pass| !pass.responder.is_closed()) else { return };
        let started = Instant::now();
        let result = pass.export.advance(&pass.frozen, pass.pace.scale(self.chunk));
        drop(pass.export.take());
        match result {
            Ok(None) => {
                let now = Instant::now();
                pass.due = now + pass.pace.pause_after(now - started);
                self.in_progress = Some(pass);
            }
            Ok(Some(finished)) => {
                let size_bytes = finished.size_bytes;
                let timeout = match pass.reader {
                    Reader::Client => STREAM_BASE_TIMEOUT,
                    Reader::Peer(_) => stream_timeout(size_bytes),
                };
                let encoder = Encoder::Bbolt(Box::new(ExportStream::new(pass.frozen, finished)));
                let slot = self.register(Stream::new(encoder, started + timeout), size_bytes, pass.snapshot);
                // If the request was cancelled, the slot is dropped here, which releases the copy.
                let _ = pass.responder.send(Ok(slot));
            }
            Err(fault) => drop(pass.responder.send(Err(self.report(fault)))),
        }
    }
}

/// How long a peer reads a copy of this size from the store before it is spilled.
fn stream_timeout(size_bytes: u64) -> Duration {
    STREAM_BASE_TIMEOUT + Duration::from_secs(size_bytes / STREAM_BYTES_PER_SECOND_MIN)
}
