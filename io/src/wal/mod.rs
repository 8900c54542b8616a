//! The write-ahead log (WAL), in etcd's file format.
//!
//! A WAL is a sequence of segments in one directory. Each segment starts with the previous segment's checksum, the
//! metadata and the newest hard state. Entries never span segments. The last segment is preallocated, so appends do not
//! change its length. Unless the WAL is new, the next segment already exists as `0.tmp` or `1.tmp`.
//!
//! Invariants:
//!
//! - Nothing is durable before `sync` returns. Appends only fill a buffer, so one write and one fsync cover many of
//!   them.
//! - After a failed write, fsync or rename, the WAL is never touched again. The state of the disk is unknown, and a
//!   second fsync may report success for pages that were lost (PostgreSQL's fsyncgate). The member stops and recovers
//!   from what is on disk.
//! - A segment is released only after the snapshot record that makes it obsolete is durable.
//!
//! Suggested reading order:
//!
//! - Format: record.rs (framing), entry.rs (payloads), segment.rs (files)
//! - Recovery: chain.rs, decoder.rs, replay.rs, recover.rs, repair.rs (torn writes), watermark.rs, damaged.rs
//! - Operation: space.rs, writer.rs (the writer task), reader.rs (evicted entries)

mod chain;
mod damaged;
mod decoder;
pub mod entry;
mod error;
pub mod fuzz;
pub(crate) mod fuzz_log;
mod reader;
pub mod record;
mod recover;
mod repair;
mod replay;
mod replayed;
mod segment;
mod space;
mod watermark;
mod writer;

use std::collections::VecDeque;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use detcd_core::ids::Index;
use detcd_core::raft::{HardState, LogPosition, Sync, Write};

pub use chain::has_header;
pub use damaged::{
    Keep, Verifier, is_at_end, read_intact, read_owner, replace, scan_intact, set_aside_up_to, verify_synced,
};
pub use entry::{Metadata, SnapshotRecord};
pub use error::{DecodeError, DecodeErrorKind, WalError};
pub use reader::{EntryReader, SCAN_BYTES};
pub use recover::{
    AppliedFloor, Opened, Scanned, newest_snapshot_record, read, read_newest, read_within, scan, snapshot_records,
    snapshot_records_from,
};
pub use repair::{RepairOutcome, repair};
pub use replay::{ReceivedSnapshot, Recovered};
pub use segment::{DiskSpace, SEGMENT_BYTES, SegmentName, list_segments, purge, purge_one};
pub use watermark::{WATERMARK_FILE, Watermark};
pub use writer::{Batch, Report, Writer};

use crate::clock::Instant;
use crate::disk::{Disk, File};
use crate::failpoints::Failpoint;
use crate::fault::Fault;
use crate::mutants::mutated;
use crate::stats::{WalStats, add};
use segment::Segment;
use space::Allocation;

/// Records that need no fsync stay buffered up to this size.
const LAZY_BYTES_MAX: usize = 128 * 1024;

/// The write buffer is shrunk to this capacity after each flush.
const BUFFER_CAPACITY_MAX: usize = 4 * 1024 * 1024;

/// An empty write, for creating a WAL without initial entries.
pub const EMPTY_WRITE: Write = Write { snapshot: None, entries: Vec::new(), hard_state: None, sync: Sync::NotNeeded };

/// The location and segment size of a WAL.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    pub dir: PathBuf,
    /// Size at which a new segment is started.
    pub segment_bytes: u64,
}

impl Options {
    /// Options for a WAL in `dir` with etcd's segment size.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), segment_bytes: SEGMENT_BYTES }
    }
}

/// A WAL that is open for writing.
pub struct Wal<D: Disk> {
    disk: D,
    options: Options,
    metadata: Metadata,
    /// The locked segments that are still needed, oldest first. The last one is active.
    segments: VecDeque<Segment<D::File>>,
    allocation: Allocation<D::File>,
    end: AppendPosition,
    /// The newest hard state, repeated at the start of the next segment.
    state: HardState,
    /// Index of the newest entry or snapshot record. The next segment is named after it.
    last_index: Index,
    /// Index of the newest snapshot record.
    snapshot_index: Index,
    /// Whether an I/O call failed or was cancelled midway.
    failed: bool,
    /// The open watermark file, and its contents.
    watermark: Option<(D::File, Watermark)>,
    stats: Arc<WalStats>,
}

/// The append position in the active segment.
struct AppendPosition {
    /// File offset at which `pending` will be written.
    offset: u64,
    /// The running checksum after `pending`.
    crc: u32,
    /// Frames that are not yet written to the file.
    pending: Vec<u8>,
    /// Whether any record in `pending` or in the file requires an fsync.
    needs_sync: bool,
}

impl<D: Disk> Wal<D> {
    /// Creates a WAL in one rename.
    ///
    /// Leftovers of an interrupted attempt are removed, but an existing WAL is never touched. The new member's initial
    /// state, `bootstrap`, is written before the rename, so no crash can leave a WAL without it.
    pub async fn create(disk: D, options: Options, metadata: Metadata, bootstrap: &Write) -> Result<Self, WalError> {
        let dir = options.dir.clone();
        let name = SegmentName { seq: 0, index: Index::ZERO };
        let mut pending = Vec::new();
        let mut crc = 0;
        record::encode_crc(&mut pending, crc);
        entry::put_metadata(&mut pending, &mut crc, metadata);
        entry::put_snapshot(
            &mut pending,
            &mut crc,
            &SnapshotRecord { position: LogPosition::default(), conf_state: None },
        );
        for bootstrap_entry in &bootstrap.entries {
            entry::put_entry(&mut pending, &mut crc, bootstrap_entry);
        }
        let state = bootstrap.hard_state.unwrap_or_default();
        if !entry::is_empty(&state) {
            entry::put_state(&mut pending, &mut crc, &state);
        }
        let file = if crate::disk::exists(&disk, &dir).await.map_err(Fault::disk("stat", &dir))? {
            create_in_directory(&disk, &options, name, &pending).await?
        } else {
            create_with_directory(&disk, &options, name, &pending).await?
        };
        let parent = parent(&dir);
        disk.sync_dir(parent).await.map_err(Fault::disk("sync", parent))?;

        let segment = Segment { name, path: dir.join(name.to_string()), file: Arc::new(file) };
        let end = AppendPosition { offset: pending.len() as u64, crc, pending: Vec::new(), needs_sync: false };
        let mut wal = Self::new(disk, options, metadata, VecDeque::from([segment]), end);
        wal.state = state;
        wal.last_index = bootstrap.entries.last().map_or(Index::ZERO, |entry| entry.index);
        Ok(wal)
    }

    fn new(
        disk: D,
        options: Options,
        metadata: Metadata,
        segments: VecDeque<Segment<D::File>>,
        end: AppendPosition,
    ) -> Self {
        assert!(!segments.is_empty());
        let state = HardState::default();
        let last_index = Index::ZERO;
        let (allocation, stats) = (Allocation::new(), Arc::default());
        Self {
            disk,
            options,
            metadata,
            segments,
            allocation,
            end,
            state,
            last_index,
            snapshot_index: last_index,
            failed: false,
            watermark: None,
            stats,
        }
    }

    pub const fn disk(&self) -> &D {
        &self.disk
    }

    pub const fn stats(&self) -> &Arc<WalStats> {
        &self.stats
    }

    pub fn dir(&self) -> &Path {
        &self.options.dir
    }

    #[must_use]
    pub const fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    pub const fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// Number of buffered bytes that are not yet written to the file.
    pub fn pending_bytes(&self) -> usize {
        self.end.pending.len()
    }

    /// Buffers one write for the next `sync`: first its snapshot record, which invalidates the preceding log, then its
    /// entries, then its hard state.
    pub fn append(&mut self, write: &Write) {
        if let Some(snapshot) = &write.snapshot {
            let conf_state = Some(entry::conf_state(&snapshot.configuration));
            let snapshot_record = SnapshotRecord { position: snapshot.mark, conf_state };
            entry::put_snapshot(&mut self.end.pending, &mut self.end.crc, &snapshot_record);
            (self.last_index, self.snapshot_index) = (snapshot.mark.index, snapshot.mark.index);
        }
        for entry in &write.entries {
            entry::put_entry(&mut self.end.pending, &mut self.end.crc, entry);
            self.last_index = entry.index;
        }
        let mut needs_sync = write.sync == Sync::Required || !write.entries.is_empty();
        let mut hard_state = write.hard_state.as_ref();
        if mutated!(HardStateNotWritten) {
            hard_state = None;
        }
        if let Some(state) = hard_state
            && !entry::is_empty(state)
        {
            needs_sync |= state.term != self.state.term || state.vote != self.state.vote;
            entry::put_state(&mut self.end.pending, &mut self.end.crc, state);
            self.state = *state;
        }
        self.end.needs_sync |= needs_sync;
    }

    /// Makes everything appended so far durable. If no record requires an fsync, the data may stay buffered.
    pub async fn sync(&mut self) -> Result<(), Fault> {
        if self.end.needs_sync {
            Failpoint::WalBeforeSync.hit();
            return self.sync_now().await.inspect(|()| Failpoint::WalAfterSync.hit());
        }
        if self.end.pending.len() >= LAZY_BYTES_MAX {
            return self.flush().await;
        }
        self.check_not_failed()
    }

    /// Appends a snapshot record, syncs the WAL, and only then releases the segments that are no longer needed. The
    /// caller must have made the store durable at or beyond the record's index.
    ///
    /// A record older than the newest one is not written. This happens while a leader's snapshot waits to be installed
    /// and the current store keeps taking snapshots. Such a record would be useless, and would mislead a reader that
    /// takes the last record for the newest.
    pub async fn save_snapshot(&mut self, snapshot: &SnapshotRecord) -> Result<(), Fault> {
        if self.snapshot_index <= snapshot.position.index {
            entry::put_snapshot(&mut self.end.pending, &mut self.end.crc, snapshot);
            self.snapshot_index = snapshot.position.index;
        }
        self.last_index = self.last_index.max(snapshot.position.index);
        self.sync_now().await?;
        self.release_to(snapshot.position.index);
        Ok(())
    }

    /// Starts the next segment if the active one is full. If there is no disk space for it, the active segment keeps
    /// growing.
    pub async fn cut_if_full(&mut self) -> Result<(), Fault> {
        if self.end.offset + (self.end.pending.len() as u64) < self.options.segment_bytes {
            return Ok(());
        }
        if self.prepare().await? != DiskSpace::Enough {
            return Ok(());
        }
        self.cut().await
    }

    /// Starts the next segment now, and returns its first index. `None` if the disk is full.
    async fn cut_early(&mut self) -> Result<Option<Index>, Fault> {
        let seq = self.tail().name.seq;
        if self.prepare().await? == DiskSpace::Enough {
            self.cut().await?;
        }
        Ok(Some(self.tail().name).filter(|name| seq < name.seq).map(|name| name.index))
    }

    /// Preallocates the next segment, if there is disk space.
    pub async fn prepare(&mut self) -> Result<DiskSpace, Fault> {
        self.check_not_failed()?;
        self.allocation.spare.prepare(&self.disk, &self.options.dir, self.options.segment_bytes).await
    }

    /// Flushes buffered records at a graceful shutdown; nothing acknowledged depends on it. The preallocated next
    /// segment stays on disk, so that it is available after a restart on a full disk.
    pub async fn close(mut self) -> Result<(), Fault> {
        self.sync_now().await
    }

    /// Switches to the preallocated next segment. If the rename fails for lack of space, the active segment stays
    /// active.
    async fn cut(&mut self) -> Result<(), Fault> {
        self.sync_now().await?;
        let (spare_path, file) = self.allocation.spare.take().expect("cut requires a preallocated segment");
        self.failed = true;
        let dir = self.options.dir.clone();
        let old = self.tail();
        old.file.set_size(self.end.offset).await.map_err(Fault::disk("truncate", &old.path))?;
        old.file.sync_all().await.map_err(Fault::disk("sync", &old.path))?;

        let name = SegmentName { seq: old.name.seq + 1, index: Index(self.last_index.0.saturating_add(1)) };
        let crc = self.end.crc;
        self.allocation.active_bytes = 0;
        let header = self.encode_segment_header();
        file.write_all_at(&header, 0).await.map_err(Fault::disk("write", &spare_path))?;
        file.sync_all().await.map_err(Fault::disk("sync", &spare_path))?;
        add(&self.stats.bytes, header.len() as u64);
        let path = dir.join(name.to_string());
        match self.disk.rename(&spare_path, &path).await.map_err(Fault::disk("rename", &spare_path)) {
            Err(fault) if fault.is_no_space() => {
                // Erase the header, because the next attempt may write a shorter one.
                file.write_all_at(&vec![0; header.len()], 0).await.map_err(Fault::disk("write", &spare_path))?;
                self.allocation.spare.put_back(spare_path, file);
                (self.end.crc, self.failed) = (crc, false);
                return Ok(());
            }
            result => result?,
        }
        Self::sync_segment_name(&self.disk, &dir).await?;

        tracing::info!(path = %path.display(), "created a new WAL segment");
        self.segments.push_back(Segment { name, path, file });
        self.end.offset = header.len() as u64;
        self.failed = false;
        Ok(())
    }

    /// Encodes the records that let a replay start at a segment, and advances the running checksum past them.
    fn encode_segment_header(&mut self) -> Vec<u8> {
        let mut header = Vec::new();
        record::encode_crc(&mut header, self.end.crc);
        entry::put_metadata(&mut header, &mut self.end.crc, self.metadata);
        if !entry::is_empty(&self.state) {
            entry::put_state(&mut header, &mut self.end.crc, &self.state);
        }
        header
    }

    /// Makes the rename of a new segment durable.
    async fn sync_segment_name(disk: &D, dir: &Path) -> Result<(), Fault> {
        if mutated!(CutWithoutDirSync) {
            return Ok(());
        }
        disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))
    }

    async fn sync_now(&mut self) -> Result<(), Fault> {
        self.flush().await?;
        self.failed = true;
        let has_new_ballot = self.write_new_ballot().await?;
        let started = Instant::now();
        let tail = self.tail();
        let mut result = if has_new_ballot { self.sync_with_watermark().await? } else { tail.file.sync_data().await };
        if mutated!(SyncErrorIgnored) {
            result = Ok(());
        }
        if mutated!(SyncErrorRetried) && result.is_err() {
            result = tail.file.sync_data().await;
        }
        result.map_err(Fault::disk("sync", &tail.path))?;
        self.stats.sync.observe(started.elapsed());
        self.advance_watermark().await?;
        self.failed = false;
        self.end.needs_sync = false;
        Ok(())
    }

    /// Writes the buffered frames to the file in one call.
    async fn flush(&mut self) -> Result<(), Fault> {
        self.check_not_failed()?;
        if self.end.pending.is_empty() {
            return Ok(());
        }
        // Stays set if the call fails or this future is dropped during it.
        self.failed = true;
        let started = Instant::now();
        let tail = self.tail();
        let result = tail.file.append_at(&self.end.pending, self.end.offset).await;
        result.map_err(Fault::disk("write", &tail.path))?;
        self.stats.write.observe(started.elapsed());
        add(&self.stats.bytes, self.end.pending.len() as u64);
        self.failed = false;
        self.end.offset += self.end.pending.len() as u64;
        self.end.pending.clear();
        self.end.pending.shrink_to(BUFFER_CAPACITY_MAX);
        Ok(())
    }

    /// Unlocks the segments that cannot contain an entry at or after `index`.
    fn release_to(&mut self, index: Index) {
        let first_at_or_after = self.segments.iter().position(|segment| segment.name.index >= index);
        let obsolete = first_at_or_after.unwrap_or(self.segments.len()).saturating_sub(1);
        self.segments.drain(..obsolete);
        assert!(!self.segments.is_empty());
    }

    fn check_not_failed(&self) -> Result<(), Fault> {
        if self.failed { Err(Fault::Poisoned { path: self.options.dir.clone() }) } else { Ok(()) }
    }

    fn tail(&self) -> &Segment<D::File> {
        self.segments.back().expect("a WAL has at least one segment")
    }
}

/// Builds the directory under another name, with its first segment, and renames it.
async fn create_with_directory<D: Disk>(
    disk: &D,
    options: &Options,
    name: SegmentName,
    records: &[u8],
) -> Result<D::File, Fault> {
    let staging_dir = with_suffix(&options.dir, ".tmp");
    if crate::disk::exists(disk, &staging_dir).await.map_err(Fault::disk("stat", &staging_dir))? {
        disk.remove_dir_all(&staging_dir).await.map_err(Fault::disk("remove", &staging_dir))?;
    }
    disk.create_dir_all(&staging_dir).await.map_err(Fault::disk("create", &staging_dir))?;
    let file =
        write_segment(disk, &staging_dir.join(name.to_string()), options.first_segment_bytes(0), records).await?;
    disk.sync_dir(&staging_dir).await.map_err(Fault::disk("sync", &staging_dir))?;
    disk.rename(&staging_dir, &options.dir).await.map_err(Fault::disk("rename", &staging_dir))?;
    Ok(file)
}

/// Renames only the first segment. An existing directory may be a mount point or a symlink, or have a read-only parent.
async fn create_in_directory<D: Disk>(
    disk: &D,
    options: &Options,
    name: SegmentName,
    records: &[u8],
) -> Result<D::File, WalError> {
    let dir = &options.dir;
    let staged = segment::spare_path(&options.dir, 0);
    check_no_segment(disk, dir).await?;
    let file = write_segment(disk, &staged, options.first_segment_bytes(0), records).await?;
    // The staged file is locked now, so no other process can create a WAL between this check and the rename.
    check_no_segment(disk, dir).await?;
    Watermark::remove(disk, dir).await?;
    disk.rename(&staged, &dir.join(name.to_string())).await.map_err(Fault::disk("rename", &staged))?;
    disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))?;
    Ok(file)
}

async fn check_no_segment<D: Disk>(disk: &D, dir: &Path) -> Result<(), WalError> {
    let names = disk.list(dir).await.map_err(Fault::disk("list", dir))?;
    // A `.wal.broken` file also shows that a member has run here.
    let has_segment = names.iter().any(|name| name.to_string_lossy().contains(".wal"));
    if has_segment { Err(WalError::Exists { dir: dir.to_owned() }) } else { Ok(()) }
}

async fn write_segment<D: Disk>(disk: &D, path: &Path, size_bytes: u64, records: &[u8]) -> Result<D::File, Fault> {
    let file = segment::create_preallocated(disk, path, size_bytes).await?;
    file.write_all_at(records, 0).await.map_err(Fault::disk("write", path))?;
    file.sync_all().await.map_err(Fault::disk("sync", path))?;
    Ok(file)
}

/// Returns `dir` with `suffix` appended to its name.
fn with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(dir);
    name.push(suffix);
    PathBuf::from(name)
}

/// The parent directory of `dir`, or `.` if it has none.
fn parent(dir: &Path) -> &Path {
    match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}

#[cfg(test)]
mod tests;
