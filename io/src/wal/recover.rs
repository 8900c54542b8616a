//! Recovers a member's durable Raft state from the WAL.
//!
//! Invariant: recovery yields either a prefix of the records that the writer appended, or an error with the file and
//! offset. The disk is not modified until the whole WAL has been read without error, and then only past the last
//! valid frame.

use std::path::Path;
use std::sync::Arc;

use detcd_core::ids::{Index, MemberId};
use detcd_core::raft::LogPosition;

use super::chain::{Chain, Mode, open_decoder};
use super::decoder::{Decoder, Source};
use super::entry::{self, Metadata, SnapshotRecord};
use super::error::{DecodeError, DecodeErrorKind, WalError};
use super::record::{CRC_FRAME_BYTES, FRAME_HEADER_BYTES, Kind};
use super::repair::{back_up_segment, repair};
use super::replay::{ReceivedSnapshot, Recovered, Replay, or_malformed};
use super::segment::{SegmentName, is_zero_from, list_segments, select_segments};
use super::{AppendPosition, Options, Wal, Watermark, is_at_end, parent};
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;
use crate::marks::Mark;
use crate::mutants::mutated;

/// How many segments are searched for a snapshot record before the whole WAL is.
const RECENT_SEGMENTS: usize = 4;

/// A WAL opened at its newest snapshot record.
pub struct Opened<D: Disk> {
    /// The WAL, ready for appends.
    pub wal: Wal<D>,
    /// The state after the snapshot record.
    pub recovered: Recovered,
    /// The position of the snapshot record.
    pub snapshot: LogPosition,
}

/// A lower bound on the last index in a WAL. detcd, and any sole voter, syncs an entry before its store commits it.
/// A WAL that ends earlier is corrupt, even if its tail looks like a torn write, and is never truncated or zeroed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AppliedFloor {
    /// The bound applies only to a WAL that this member owns.
    pub member: MemberId,
    /// The store's applied index.
    pub applied: Index,
}

impl AppliedFloor {
    /// Checks that the log recovered from `start` reaches the bound. `file` and `offset` locate the end of the readable
    /// WAL.
    fn check(self, recovered: &Recovered, start: LogPosition, (file, offset): (&Path, u64)) -> Result<(), WalError> {
        let last = recovered.last(start).index;
        if recovered.metadata.member != self.member || self.applied <= last {
            return Ok(());
        }
        let kind = DecodeErrorKind::BehindStore { last: last.0, applied: self.applied.0 };
        Err(DecodeError { kind, file: file.to_owned(), offset }.into())
    }
}

pub(super) async fn segment_metadata(disk: &impl Disk, dir: &Path, name: SegmentName) -> Option<Metadata> {
    let path = dir.join(name.to_string());
    let file = disk.open(&path, Access::Read).await.ok()?;
    let mut decoder = Decoder::resume(Source::new(Arc::new(file), path).await.ok()?, 0, 0);
    loop {
        let record = decoder.next().await.ok()??;
        if record.kind == Kind::Metadata {
            return entry::decode_metadata(record.data).ok();
        }
    }
}

/// Returns the snapshot records whose entries are known to be committed, sorted by index regardless of write order.
/// Replay should start from the last one.
///
/// A torn final write ends the scan without an error, because it does not affect earlier records.
pub async fn snapshot_records<D: Disk>(disk: &D, dir: &Path) -> Result<Vec<SnapshotRecord>, WalError> {
    let names = list_segments(disk, dir).await?;
    snapshot_records_in(disk, dir, &names).await
}

/// Like [`snapshot_records`], but skips segments that cannot contain a record at or after `index`, so corruption in
/// them is ignored.
pub async fn snapshot_records_from<D: Disk>(
    disk: &D,
    dir: &Path,
    index: Index,
) -> Result<Vec<SnapshotRecord>, WalError> {
    let names = list_segments(disk, dir).await?;
    let first = names.iter().rposition(|name| name.index <= index).unwrap_or(0);
    snapshot_records_in(disk, dir, names.get(first..).unwrap_or_default()).await
}

/// The last of the [`snapshot_records`]. Corruption in segments that a replay from there does not read is ignored.
pub async fn newest_snapshot_record<D: Disk>(disk: &D, dir: &Path) -> Result<Option<SnapshotRecord>, WalError> {
    let names = list_segments(disk, dir).await?;
    // Most replays start in one of the last segments. Each attempt reads to the end, so the others are read only once.
    for first in (1..names.len()).rev().take(RECENT_SEGMENTS) {
        let newest = snapshot_records_in(disk, dir, &names[first..]).await?.pop();
        if let Some(newest) = newest.filter(|record| names[first].index <= record.position.index) {
            return Ok(Some(newest));
        }
    }
    Ok(snapshot_records_in(disk, dir, &names).await?.pop())
}

async fn snapshot_records_in<D: Disk>(
    disk: &D,
    dir: &Path,
    names: &[SegmentName],
) -> Result<Vec<SnapshotRecord>, WalError> {
    if names.is_empty() {
        return Err(WalError::FileNotFound { dir: dir.to_owned(), index: 0 });
    }
    let mut decoder = open_decoder(disk, dir, names).await?;
    let mut snapshots = Vec::new();
    let mut commit = Index::ZERO;
    loop {
        let record = match decoder.next().await {
            Ok(Some(record)) => record,
            Ok(None) => break,
            Err(error) if error.is_repairable() => break,
            Err(error) => return Err(error),
        };
        match record.kind {
            Kind::Snapshot => snapshots.push(or_malformed(&decoder, entry::decode_snapshot(record.data))?),
            Kind::State => commit = or_malformed(&decoder, entry::decode_state(record.data))?.commit,
            Kind::Metadata | Kind::Entry | Kind::Crc | Kind::Unknown(_) => {}
        }
    }
    snapshots.retain(|snapshot| snapshot.position.index <= commit);
    snapshots.sort_by_key(|snapshot| snapshot.position.index);
    Ok(snapshots)
}

/// Reads a WAL from `start` without locking or modifying it. A torn final write is ignored.
pub async fn read<D: Disk>(disk: &D, dir: &Path, start: LogPosition) -> Result<Recovered, WalError> {
    read_within(disk, dir, start, u64::MAX).await
}

/// Like [`read`], but evicts all except the newest `resident_bytes_max` of entries.
pub async fn read_within<D: Disk>(
    disk: &D,
    dir: &Path,
    start: LogPosition,
    resident_bytes_max: u64,
) -> Result<Recovered, WalError> {
    read_from(disk, dir, start, resident_bytes_max).await.map(|(recovered, _)| recovered)
}

/// A log that was read from any position, not only from the newest snapshot record.
pub struct Scanned {
    pub log: Recovered,
    pub received: Option<ReceivedSnapshot>,
    /// Whether data follows the last readable record, as after a torn write or a lost sector.
    pub has_unread_data: bool,
}

/// Like [`read_within`], for a `start` that a received snapshot may follow.
pub async fn scan<D: Disk>(
    disk: &D,
    dir: &Path,
    start: LogPosition,
    resident_bytes_max: u64,
) -> Result<Scanned, WalError> {
    let names = list_segments(disk, dir).await?;
    let mut decoder = open_decoder(disk, dir, select_segments(dir, &names, start.index)?).await?;
    let mut replay = Replay::new(start, resident_bytes_max);
    match replay.run(&mut decoder).await {
        Err(WalError::Corrupt(_)) if replay.received.is_some() => {}
        Err(error) if !error.is_repairable() => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let end =
        DecodeError { kind: DecodeErrorKind::TornWrite, file: decoder.path().to_owned(), offset: decoder.offset() };
    Ok(Scanned { received: replay.received, has_unread_data: !is_at_end(disk, &end).await, log: replay.finish(dir)?.0 })
}

/// Like [`read`], starting at the newest snapshot record. If the hint `expected` is that record, the WAL is read only
/// once.
pub async fn read_newest<D: Disk>(disk: &D, dir: &Path, expected: LogPosition) -> Result<Recovered, WalError> {
    if let Ok((recovered, newest)) = read_from(disk, dir, expected, u64::MAX).await
        && newest == Some(expected)
    {
        return Ok(recovered);
    }
    let newest = newest_snapshot_record(disk, dir).await?.map_or(LogPosition::ZERO, |snapshot| snapshot.position);
    read(disk, dir, newest).await
}

/// Reads a WAL from `start`. Also returns the newest committed snapshot record that it saw.
async fn read_from<D: Disk>(
    disk: &D,
    dir: &Path,
    start: LogPosition,
    resident_bytes_max: u64,
) -> Result<(Recovered, Option<LogPosition>), WalError> {
    let names = list_segments(disk, dir).await?;
    let selected = select_segments(dir, &names, start.index)?;
    let mut decoder = open_decoder(disk, dir, selected).await?;
    let mut replay = Replay::new(start, resident_bytes_max);
    match replay.run(&mut decoder).await {
        Err(error) if !error.is_repairable() => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let newest = replay.newest_snapshot();
    Ok((replay.finish(dir)?.0, newest))
}

impl<D: Disk> Wal<D> {
    /// Opens a WAL for writing and replays it from `start`, locking every segment from there on. Any corruption is an
    /// error. Use [`Wal::open_repairing`] to recover a WAL that ends in a torn write.
    pub async fn open(disk: D, options: Options, start: LogPosition) -> Result<(Self, Recovered), WalError> {
        sync_directories(&disk, &options.dir).await?;
        Self::open_with_floor(disk, options, start, None, u64::MAX).await
    }

    /// Like [`Wal::open`], but fails if the WAL does not reach `floor`.
    async fn open_with_floor(
        disk: D,
        options: Options,
        start: LogPosition,
        floor: Option<AppliedFloor>,
        resident_bytes_max: u64,
    ) -> Result<(Self, Recovered), WalError> {
        let (mut wal, recovered, _) = Self::lock_and_replay(disk, options, start, resident_bytes_max).await?;
        wal.check_floor(&recovered, start, floor).await?;
        wal.clear_tail().await?;
        wal.restore_header();
        Ok((wal, recovered))
    }

    async fn check_floor(
        &self,
        recovered: &Recovered,
        start: LogPosition,
        floor: Option<AppliedFloor>,
    ) -> Result<(), WalError> {
        if mutated!(RottenEndCut) {
            return Ok(());
        }
        let end = (&*self.tail().path, self.end.offset);
        floor.map_or(Ok(()), |floor| floor.check(recovered, start, end))?;
        self.check_watermark().await
    }

    /// Opens a WAL at its newest snapshot record.
    ///
    /// If the hint `expected` is that record, the WAL is read once, starting at the segment that may contain it.
    /// Otherwise the WAL is scanned for the newest record, then replayed from there and repaired if it ends in a
    /// torn write. A WAL that does not reach `floor` is an error and is left unmodified.
    pub async fn open_newest(
        disk: D,
        options: Options,
        expected: LogPosition,
        floor: Option<AppliedFloor>,
    ) -> Result<Opened<D>, WalError> {
        Self::open_newest_within(disk, options, expected, floor, u64::MAX).await
    }

    /// Like [`Wal::open_newest`], but evicts all except the newest `resident_bytes_max` of entries.
    pub async fn open_newest_within(
        disk: D,
        options: Options,
        expected: LogPosition,
        floor: Option<AppliedFloor>,
        resident_bytes_max: u64,
    ) -> Result<Opened<D>, WalError> {
        sync_directories(&disk, &options.dir).await?;
        // Errors can be ignored here: nothing has been modified yet, so the slow path below hits and reports them.
        if let Ok((mut wal, recovered, newest)) =
            Self::lock_and_replay(disk.clone(), options.clone(), expected, resident_bytes_max).await
            && newest == Some(expected)
        {
            wal.check_floor(&recovered, expected, floor).await?;
            wal.clear_tail().await?;
            wal.restore_header();
            return Ok(Opened { wal, recovered, snapshot: expected });
        }
        let newest =
            newest_snapshot_record(&disk, &options.dir).await?.map_or(LogPosition::ZERO, |snapshot| snapshot.position);
        let (wal, recovered) = Self::open_repairing_within(disk, options, newest, floor, resident_bytes_max).await?;
        Ok(Opened { wal, recovered, snapshot: newest })
    }

    /// Replays a WAL from `start`, locking every segment from there on without modifying any. Also returns the newest
    /// committed snapshot record that it saw.
    async fn lock_and_replay(
        disk: D,
        options: Options,
        start: LogPosition,
        resident_bytes_max: u64,
    ) -> Result<(Self, Recovered, Option<LogPosition>), WalError> {
        let names = list_segments(&disk, &options.dir).await?;
        let selected = select_segments(&options.dir, &names, start.index)?;
        let Chain { segments, sources } = Chain::open(&disk, &options.dir, selected, Mode::Write).await?;
        let mut decoder = Decoder::new(sources);
        let mut replay = Replay::new(start, resident_bytes_max);
        replay.run(&mut decoder).await?;
        let (offset, crc) = (decoder.offset(), decoder.crc());
        let newest = replay.newest_snapshot();
        let (recovered, last) = replay.finish(&options.dir)?;
        // An empty segment is misnamed if a replay starts in it. With a header, it would hide the snapshot record.
        if offset <= CRC_FRAME_BYTES && selected.len() == 1 {
            return Err(WalError::SnapshotNotFound { dir: options.dir, index: start.index.0 });
        }

        let end = AppendPosition { offset, crc, pending: Vec::new(), needs_sync: false };
        let mut wal = Self::new(disk, options, recovered.metadata, segments, end);
        wal.state = recovered.hard_state;
        wal.last_index = last;
        wal.snapshot_index = newest.map_or(start.index, |newest| newest.index.max(start.index));
        Ok((wal, recovered, newest))
    }

    /// Buffers the header of a last segment that has no records, so that it does not depend on the earlier ones.
    fn restore_header(&mut self) {
        if self.end.offset <= CRC_FRAME_BYTES {
            tracing::warn!(path = %self.tail().path.display(), "the last WAL segment is empty; restoring its header");
            self.end.pending = self.encode_segment_header();
        }
    }

    /// Opens a WAL. If it ends in a torn write, repairs it once and opens it again, unless the repaired WAL would not
    /// reach `floor`.
    pub async fn open_repairing(
        disk: D,
        options: Options,
        start: LogPosition,
        floor: Option<AppliedFloor>,
    ) -> Result<(Self, Recovered), WalError> {
        Self::open_repairing_within(disk, options, start, floor, u64::MAX).await
    }

    async fn open_repairing_within(
        disk: D,
        options: Options,
        start: LogPosition,
        floor: Option<AppliedFloor>,
        resident_bytes_max: u64,
    ) -> Result<(Self, Recovered), WalError> {
        match Self::open_with_floor(disk.clone(), options.clone(), start, floor, resident_bytes_max).await {
            Err(WalError::Corrupt(error)) if error.kind.is_repairable() => {
                check_unsynced(&disk, &options.dir, start, floor, &error).await?;
                Mark::WalTailTorn.hit();
                tracing::warn!(%error, "the WAL ends in an unfinished write");
                repair(&disk, &options.dir).await?;
                Self::open_with_floor(disk, options, start, floor, resident_bytes_max).await
            }
            result => result,
        }
    }

    /// Zeroes everything after the last valid frame, so that no later reader mistakes it for records, and preallocates
    /// the segment again.
    ///
    /// Data there can be legitimate: sectors reach the disk out of order, so a crash may leave some after an unwritten
    /// frame header. But a header corrupted to zero and followed by valid records looks the same, so non-zero data is
    /// backed up first.
    async fn clear_tail(&self) -> Result<(), Fault> {
        let offset = self.end.offset;
        let tail = self.tail();
        let size = tail.file.size().await.map_err(Fault::disk("read the length of", &tail.path))?;
        assert!(offset <= size, "the last valid frame must be within the file");
        if offset == size {
            // The data just read may exist only in the page cache. It is relied on from now on, so sync it.
            return tail.file.sync_all().await.map_err(Fault::disk("sync", &tail.path));
        }
        let is_zero = is_zero_from(&*tail.file, offset).await.map_err(Fault::disk("read", &tail.path))?;
        if !is_zero {
            let copy = back_up_segment(&self.disk, &self.options.dir, &tail.file, &tail.path).await?;
            tracing::warn!(path = %tail.path.display(), copy = %copy.display(), offset, "zeroed data after the end of the WAL");
        }
        if !is_zero || !(size - offset).is_multiple_of(FRAME_HEADER_BYTES) {
            tail.file.set_size(offset).await.map_err(Fault::disk("truncate", &tail.path))?;
        }
        // Round up to whole frame headers: a shorter run of zeros would look like a torn header.
        let size = offset + (size - offset).next_multiple_of(FRAME_HEADER_BYTES);
        match tail.file.allocate(size).await.map_err(Fault::disk("preallocate", &tail.path)) {
            // No record needs this space yet. Allocating the next segment will fail too, which stops proposals.
            Err(fault) if fault.is_no_space() => {
                tracing::warn!(%fault, "failed to preallocate the rest of the WAL segment")
            }
            result => result?,
        }
        tail.file.sync_all().await.map_err(Fault::disk("sync", &tail.path))
    }
}

/// Syncs the WAL directory and its parent. The process that created their entries may have been killed before syncing
/// them, and what is read here is relied on from now on.
async fn sync_directories<D: Disk>(disk: &D, dir: &Path) -> Result<(), Fault> {
    if mutated!(NamesNotSettled) {
        return Ok(());
    }
    for dir in [dir, parent(dir)] {
        disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))?;
    }
    Ok(())
}

/// Checks that the apparent torn write at `error` was never synced.
async fn check_unsynced<D: Disk>(
    disk: &D,
    dir: &Path,
    start: LogPosition,
    floor: Option<AppliedFloor>,
    error: &DecodeError,
) -> Result<(), WalError> {
    if mutated!(RottenEndCut) {
        return Ok(());
    }
    let recovered = read_within(disk, dir, start, 0).await?;
    floor.map_or(Ok(()), |floor| floor.check(&recovered, start, (&error.file, error.offset)))?;
    let watermark = Watermark::read(disk, dir).await?.filter(|watermark| watermark.metadata == recovered.metadata);
    watermark.map_or(Ok(()), |watermark| watermark.check_end(&error.file, error.offset))
}
