//! Finds damage in a WAL, reads what is left of it, and replaces it. `crate::repair` decides when that is safe.

use std::path::Path;

use bytes::Bytes;
use detcd_core::ids::Index;
use detcd_core::raft::{Entry, HardState, LogPosition};

use super::chain::{Chain, Mode, has_header, open_decoder};
use super::decoder::Decoder;
use super::record::{FRAME_HEADER_BYTES, FrameHeader, Record};
use super::recover::segment_metadata;
use super::replay::Replay;
use super::segment::{is_zero_from, remove_if_exists, select_segments, spare_path};
use super::{
    DecodeError, Metadata, Options, Recovered, Scanned, SegmentName, SnapshotRecord, WalError, Watermark, entry,
    list_segments, record, write_segment,
};
use crate::disk::{Access, Disk, File, read_all, unused_broken_path};
use crate::fault::Fault;

/// Bytes of records that a [`Verifier`] reads per step.
const STEP_BYTES: usize = 256 << 10;

/// Reads a WAL up to its watermark, in steps. The member may be appending to it meanwhile.
pub struct Verifier<F> {
    decoder: Decoder<F>,
    watermark: Watermark,
}

impl<F: File> Verifier<F> {
    /// Starts where a replay from `start` would. `None` if there is no watermark.
    pub async fn open(disk: &impl Disk<File = F>, dir: &Path, start: Index) -> Result<Option<Self>, WalError> {
        let Some(watermark) = Watermark::read(disk, dir).await? else { return Ok(None) };
        let names = list_segments(disk, dir).await?;
        Ok(Some(Self { decoder: open_decoder(disk, dir, select_segments(dir, &names, start)?).await?, watermark }))
    }

    /// Returns whether more records remain.
    pub async fn advance(&mut self) -> Result<bool, WalError> {
        let mut bytes = 0;
        while let Err(lost) = self.watermark.check_end(self.decoder.path(), self.decoder.offset()) {
            if STEP_BYTES <= bytes {
                return Ok(true);
            }
            match self.decoder.next().await {
                Ok(Some(record)) => bytes += record.data.len(),
                Err(error) if !error.is_repairable() => return Err(error),
                // The decoder may have reached the watermark without a record, in an empty last segment.
                _ if self.watermark.check_end(self.decoder.path(), self.decoder.offset()).is_ok() => break,
                Ok(None) | Err(_) => return Err(lost),
            }
        }
        Ok(false)
    }
}

/// Runs a [`Verifier`] to its end.
pub async fn verify_synced(disk: &impl Disk, dir: &Path, start: Index) -> Result<(), WalError> {
    if let Some(mut verifier) = Verifier::open(disk, dir, start).await? {
        while verifier.advance().await? {}
    }
    Ok(())
}

/// The member and cluster IDs. `None` if no file has them, or if files of different members were mixed.
pub async fn read_owner(disk: &impl Disk, dir: &Path) -> Result<Option<Metadata>, Fault> {
    let mut owners = Vec::from_iter(Watermark::read(disk, dir).await?.map(|watermark| watermark.metadata));
    for name in list_segments(disk, dir).await? {
        owners.extend(segment_metadata(disk, dir, name).await);
    }
    owners.dedup();
    Ok(owners.pop().filter(|_| owners.is_empty()))
}

/// Reads the entries that follow `applied`, up to the first damage among them. One damaged area before them is
/// skipped. The newest `resident_bytes_max` stay in memory.
///
/// # Errors
/// A read failed. That may pass, so it does not count as damage.
pub async fn read_intact(
    disk: &impl Disk,
    dir: &Path,
    owner: Metadata,
    applied: LogPosition,
    resident_bytes_max: u64,
) -> Result<Recovered, Fault> {
    Ok(scan_intact(disk, dir, owner, applied, resident_bytes_max).await?.log)
}

/// Like [`read_intact`], for a store that a received snapshot may follow.
pub async fn scan_intact(
    disk: &impl Disk,
    dir: &Path,
    owner: Metadata,
    applied: LogPosition,
    resident_bytes_max: u64,
) -> Result<Scanned, Fault> {
    let salvage =
        |replay: Replay| Scanned { received: replay.received, has_unread_data: true, log: replay.salvage(owner) };
    let names = list_segments(disk, dir).await?;
    let mut replay = Replay::new(applied, resident_bytes_max);
    let Some(first) = names.iter().rposition(|name| name.index <= applied.index) else {
        return Ok(salvage(replay));
    };
    let mut decoder = open_decoder(disk, dir, &names[first..]).await?;
    let is_headerless = SegmentName::of_path(decoder.path()) < Some(names[first]);
    let mut result = replay.run(&mut decoder).await;
    // Damage in the predecessors must not hide the segment that is needed.
    let is_unreached = (SegmentName::of_path(decoder.path()), decoder.offset()) <= (Some(names[first]), 0);
    if is_headerless && is_unreached && matches!(result, Err(WalError::Corrupt(_))) {
        decoder = Decoder::new(Chain::open_only(disk, dir, &names[first..], Mode::Read).await?.sources);
        replay = Replay::new(applied, resident_bytes_max);
        result = replay.run(&mut decoder).await;
    }
    if let Err(WalError::Fault(fault)) = result {
        return Err(fault);
    }
    let before = salvage(replay);
    let is_short = |watermark: &Watermark| watermark.check_end(decoder.path(), decoder.offset()).is_err();
    let Some(watermark) = Watermark::read(disk, dir).await?.filter(is_short) else { return Ok(before) };

    let segment = read_all(disk, decoder.path(), u64::MAX).await.map_err(Fault::disk("read", decoder.path()))?;
    let damaged = names.partition_point(|name| Some(*name) < SegmentName::of_path(decoder.path()));
    let (rest, offset, crc) = match find_chain(&segment.into(), decoder.offset() as usize) {
        Some((offset, crc)) => (&names[damaged..], offset, crc),
        None if damaged + 1 < names.len() => (&names[damaged + 1..], 0, 0),
        None => return Ok(before),
    };
    let chain = Chain::open_only(disk, dir, rest, Mode::Read).await?;
    let mut decoder = Decoder::new(chain.sources).starting_at(offset as u64, crc);
    let mut replay = Replay::new(applied, resident_bytes_max);
    replay.assume_start();
    // A value can imitate records, but their checksums do not lead on to the watermark.
    let is_complete = match replay.run(&mut decoder).await {
        Err(WalError::Fault(fault)) => return Err(fault),
        Err(error) if !error.is_repairable() => false,
        _ => watermark.check_end(decoder.path(), decoder.offset()).is_ok(),
    };
    let after = salvage(replay);
    Ok(if is_complete && before.log.last(applied).index < after.log.last(applied).index { after } else { before })
}

/// The offset of the first record after `from` that continues its predecessor's stored checksum, and that checksum.
fn find_chain(segment: &Bytes, from: usize) -> Option<(usize, u32)> {
    let record_at = |offset: usize| {
        let header = FrameHeader::parse(*segment.get(offset..)?.first_chunk()?)?;
        let body = offset + FRAME_HEADER_BYTES as usize;
        let end = body.checked_add(usize::try_from(header.body_bytes()).ok()?).filter(|end| *end <= segment.len())?;
        Some((Record::parse(segment.slice(body..body + header.record_bytes as usize)).ok()?, end))
    };
    (from..segment.len()).step_by(FRAME_HEADER_BYTES as usize).find_map(|offset| {
        let (previous, end) = record_at(offset)?;
        let (next, _) = record_at(end)?;
        (crc32c::crc32c_append(previous.crc, &next.data) == next.crc).then_some((end, previous.crc))
    })
}

/// The segments that [`replace`] keeps as `.broken` files.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Keep {
    All,
    /// The last one, and those that cannot be read to their end. The others would be purged anyway.
    Damaged,
}

/// Replaces all segments with one that starts at `base`.
///
/// This is not atomic, so the caller must repeat it after a crash. There is always a segment, so that the directory is
/// never taken for that of a new member.
pub async fn replace<D: Disk>(
    disk: &D,
    options: &Options,
    owner: Metadata,
    base: &SnapshotRecord,
    entries: &[Entry],
    hard_state: HardState,
    keep: Keep,
) -> Result<(), Fault> {
    let dir = &options.dir;
    let old_names = list_segments(disk, dir).await?;
    let synced_seq = Watermark::read(disk, dir).await?.map(|watermark| watermark.seq);
    let seq = old_names.last().map(|name| name.seq).max(synced_seq).map_or(0, |seq| seq.saturating_add(1));
    let mut records = Vec::new();
    let mut crc = 0;
    record::encode_crc(&mut records, crc);
    entry::put_metadata(&mut records, &mut crc, owner);
    entry::put_snapshot(&mut records, &mut crc, base);
    entries.iter().for_each(|intact| entry::put_entry(&mut records, &mut crc, intact));
    entry::put_state(&mut records, &mut crc, &hard_state);
    // The new segment takes the disk space of the spare one.
    remove_if_exists(disk, &spare_path(dir, 1)).await?;
    let staged = spare_path(dir, 0);
    write_segment(disk, &staged, options.segment_bytes, &records).await?;
    let path = dir.join(SegmentName { seq, index: base.position.index }.to_string());
    disk.rename(&staged, &path).await.map_err(Fault::disk("rename", &staged))?;
    disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))?;
    for name in &old_names {
        let path = dir.join(name.to_string());
        if keep == Keep::Damaged && Some(name) != old_names.last() && is_intact(disk, dir, *name).await {
            remove_if_exists(disk, &path).await?;
        } else {
            set_aside(disk, &path).await?;
        }
    }
    disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))
}

/// Whether valid records fill a segment that is no longer written.
async fn is_intact(disk: &impl Disk, dir: &Path, name: SegmentName) -> bool {
    let Ok(mut decoder) = open_decoder(disk, dir, &[name]).await else { return false };
    while let Ok(Some(_)) = decoder.next().await {}
    disk.stat(decoder.path()).await.is_ok_and(|stat| stat.size_bytes == decoder.offset())
}

/// Sets aside the segments up to `damaged` and those that depend on it, unless a replay from `start` reads them. etcd
/// and the tools read every segment, and accept no gap between two.
pub async fn set_aside_up_to(disk: &impl Disk, dir: &Path, damaged: SegmentName, start: Index) -> Result<(), Fault> {
    let names = list_segments(disk, dir).await?;
    let needed = names.iter().rposition(|name| name.index <= start).unwrap_or(0);
    for name in &names[..needed] {
        if damaged.seq < name.seq && has_header(disk, dir, *name).await {
            break;
        }
        set_aside(disk, &dir.join(name.to_string())).await?;
        disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))?;
    }
    Ok(())
}

async fn set_aside(disk: &impl Disk, path: &Path) -> Result<(), Fault> {
    let kept = unused_broken_path(disk, path).await.map_err(Fault::disk("find a backup name for", path))?;
    disk.rename(path, &kept).await.map_err(Fault::disk("rename", path))?;
    tracing::warn!(path = %kept.display(), "set a segment of the corrupt WAL aside");
    Ok(())
}

/// Whether only zeros follow the record at which `error` occurred, as in a WAL that merely ends early.
pub async fn is_at_end(disk: &impl Disk, error: &DecodeError) -> bool {
    let dir = super::parent(&error.file);
    let Ok(names) = list_segments(disk, dir).await else { return false };
    let check = async {
        for later in names.into_iter().filter(|name| SegmentName::of_path(&error.file) < Some(*name)) {
            if !is_zero_from(&disk.open(&dir.join(later.to_string()), Access::Read).await?, 0).await? {
                return Ok(false);
            }
        }
        let segment = disk.open(&error.file, Access::Read).await?;
        let mut header = [0; 8];
        segment.read_at(&mut header, error.offset).await?;
        let body_bytes = FrameHeader::parse(header).map_or(0, FrameHeader::body_bytes);
        is_zero_from(&segment, error.offset + FRAME_HEADER_BYTES + body_bytes).await
    };
    check.await.unwrap_or(false)
}
