//! Injects silent WAL corruption: bit flips, misdirected writes, acknowledged syncs that never happened, and bad reads.
//!
//! The WAL is corrupted while the member is down. At the next start, either the member refuses to start with an error
//! that names the WAL, or the corrupt bytes are never read or have no meaning. The original bytes are then restored, as
//! if from a mirror, so that the run can continue. To the member, this looks like one bad read.
//!
//! No WAL can detect every corruption, so [`CorruptionScope`] limits where it is injected:
//!
//! - Single voter: anywhere up to the store's applied index. Whatever is lost there, the WAL ends too early.
//! - Member of a larger cluster, whose store may be ahead of its WAL: inside an entry record, where the checksum covers
//!   it, unless the record would pass for a torn write. Also in the frame header, if it shares a sector with the
//!   record.

use std::path::{Path, PathBuf};

use detcd_io::entropy::Entropy;
use detcd_io::store::buckets;
use detcd_proto::{raftpb, walpb};
use prost::Message as _;

use crate::machine::disk::image::{Inode, Node};
use crate::machine::store::meta_u64;
use crate::machine::{Machine, MachineState};
use crate::random::{chance, pick};

const FRAME_HEADER_BYTES: usize = 8;
const SECTOR_BYTES: usize = 512;
/// A record's leading tag and type bytes, which the checksum does not cover.
const UNCHECKSUMMED_BYTES: usize = 2;
/// A record encodes its own length within this many leading bytes.
const LENGTH_PREFIX_BYTES_MAX: usize = 16;
const ENTRY_RECORD_TYPE: i64 = 2;

/// The corrupted byte ranges, with their original contents.
#[derive(Debug, Default)]
pub struct Corruption(Vec<CorruptRange>);

#[derive(Debug)]
struct CorruptRange {
    inode: Inode,
    offset: usize,
    original: Vec<u8>,
}

/// The location of one WAL record.
#[derive(Clone, Copy, Debug)]
struct Frame {
    file: usize,
    start: usize,
    end: usize,
    /// The Raft index, if this is an entry record.
    entry: Option<u64>,
}

struct WalFile {
    path: PathBuf,
    inode: Inode,
    bytes: Vec<u8>,
}

/// Limits corruption to what the member can detect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CorruptionScope {
    /// A member that has always been the only one.
    SingleMember,
    /// A member of a multi-member cluster.
    MultiMember,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum CorruptionKind {
    BitFlip,
    /// A record overwrote another one and is missing from its own offset.
    MisdirectedWrite,
    /// Nothing was written from one record onward, although the syncs succeeded.
    LostWrites,
}

impl Machine {
    /// Corrupts the WAL in `dir`. The member must be down.
    pub fn corrupt_wal(&self, dir: &Path, scope: CorruptionScope, rng: &mut Entropy) {
        let mut inner = self.lock();
        let files = wal_files(&inner, dir);
        let frames: Vec<Frame> =
            files.iter().enumerate().flat_map(|(file, log)| parse_frames(file, &log.bytes)).collect();
        let applied = meta_u64(inner.tables(), buckets::APPLIED_INDEX);
        // Stop at the last copy of the applied entry: a WAL truncated after it is indistinguishable from one that never
        // held the rest.
        let Some(last) = frames.iter().rposition(|frame| frame.entry == Some(applied)) else { return };
        let frames = &frames[..=last];
        let recent = frames.len().saturating_sub(RECENT_RECORDS);
        // Favor the last record: it is special, because no later record can reveal its corruption.
        let first = pick(rng, &[0, 0, recent, last]);
        let frame = frames[rng.draw(first as u64, last as u64) as usize];
        let kind = match scope {
            CorruptionScope::SingleMember => pick(
                rng,
                &[
                    CorruptionKind::BitFlip,
                    CorruptionKind::BitFlip,
                    CorruptionKind::MisdirectedWrite,
                    CorruptionKind::LostWrites,
                ],
            ),
            CorruptionScope::MultiMember => CorruptionKind::BitFlip,
        };
        let patches = match kind {
            CorruptionKind::BitFlip => {
                flip_bit(frame, &files[frame.file].bytes, scope, frame.file + 1 == files.len(), rng)
            }
            CorruptionKind::MisdirectedWrite => misdirect_write(frame, frames, &files[frame.file].bytes, rng),
            CorruptionKind::LostWrites if frame.file + 1 == files.len() => {
                vec![(frame.start, vec![0; files[frame.file].bytes.len() - frame.start])]
            }
            CorruptionKind::LostWrites => Vec::new(),
        };
        let WalFile { path, inode, bytes } = &files[frame.file];
        let mut corruption = Corruption::default();
        for (offset, corrupt_bytes) in patches {
            let original = bytes[offset..offset + corrupt_bytes.len()].to_vec();
            inner.trace.log(|| format!("rot: {kind:?} in {} at {offset}, entry {:?}", path.display(), frame.entry));
            corruption.0.push(CorruptRange { inode: *inode, offset, original });
            inner.image.content(*inode).overwrite_durably(offset as u64, &corrupt_bytes);
        }
        inner.image.corruption = Some(corruption).filter(|corruption| !corruption.0.is_empty());
    }
}

/// Number of trailing records that count as recent.
const RECENT_RECORDS: usize = 12;

impl MachineState {
    /// Restores the original bytes. Returns whether anything was corrupted.
    pub fn undo_corruption(&mut self) -> bool {
        let Some(Corruption(ranges)) = self.image.corruption.take() else { return false };
        // Ranges may overlap, so restore them in reverse order.
        for CorruptRange { inode, offset, original } in ranges.into_iter().rev() {
            if let Some(content) = self.image.try_content(inode)
                && offset + original.len() <= content.bytes().len()
            {
                content.overwrite_durably(offset as u64, &original);
            }
        }
        true
    }
}

fn wal_files(inner: &MachineState, dir: &Path) -> Vec<WalFile> {
    let files = inner.image.files_in(dir, |path| path.extension().is_some_and(|extension| extension == "wal"));
    let with_inode = files.into_iter().filter_map(|(path, bytes)| match inner.image.node(&path) {
        Ok(Node::File(inode)) => Some(WalFile { path, inode, bytes }),
        _ => None,
    });
    with_inode.collect()
}

/// Parses the records of a WAL file from the format alone, without the production reader.
fn parse_frames(file: usize, bytes: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut start = 0;
    while let Some(header) = bytes.get(start..start + FRAME_HEADER_BYTES) {
        let field = u64::from_le_bytes(header.try_into().unwrap_or_default());
        let padding = if field >> 63 == 1 { field >> 56 & 7 } else { 0 };
        let length = (field & 0x00ff_ffff_ffff_ffff) as usize;
        let padding = padding as usize;
        let body = bytes.get(start + FRAME_HEADER_BYTES..start + FRAME_HEADER_BYTES + length);
        let Some(record) = body.filter(|_| field != 0).and_then(|body| walpb::Record::decode(body).ok()) else { break };
        let entry =
            Some(record).filter(|record| record.r#type == Some(ENTRY_RECORD_TYPE)).and_then(|record| record.data);
        let entry = entry.and_then(|data| raftpb::Entry::decode(data).ok()).and_then(|entry| entry.index);
        let end = start + FRAME_HEADER_BYTES + length + padding;
        frames.push(Frame { file, start, end, entry });
        start = end;
    }
    frames
}

/// Flips one bit of the record. Returns `(offset, bytes)` patches, or none if the record is out of scope.
fn flip_bit(
    frame: Frame,
    bytes: &[u8],
    scope: CorruptionScope,
    is_last_file: bool,
    rng: &mut Entropy,
) -> Vec<(usize, Vec<u8>)> {
    let body = frame.start + FRAME_HEADER_BYTES;
    let from = match scope {
        CorruptionScope::SingleMember if chance(rng, 300) => frame.start,
        CorruptionScope::SingleMember => body,
        CorruptionScope::MultiMember
            if frame.entry.is_none() || is_last_file && has_empty_sector(bytes, body, frame.end) =>
        {
            return Vec::new();
        }
        // The record also encodes its length within this sector, and the disk wrote both atomically.
        CorruptionScope::MultiMember
            if (1..=SECTOR_BYTES - LENGTH_PREFIX_BYTES_MAX).contains(&(body % SECTOR_BYTES)) && chance(rng, 300) =>
        {
            frame.start
        }
        CorruptionScope::MultiMember => body + UNCHECKSUMMED_BYTES,
    };
    let until = if from == frame.start { body } else { frame.end };
    // In a header, pick the top byte as often as all other bytes together: it holds everything except the length.
    let from = if from == frame.start && chance(rng, 500) { body - 1 } else { from };
    let offset = rng.draw(from as u64, until as u64 - 1) as usize;
    vec![(offset, vec![bytes[offset] ^ 1 << rng.draw(0, 7)])]
}

/// Returns patches that zero the record and, if it fits, write it over another one.
fn misdirect_write(frame: Frame, frames: &[Frame], bytes: &[u8], rng: &mut Entropy) -> Vec<(usize, Vec<u8>)> {
    let others: Vec<&Frame> =
        frames.iter().filter(|other| other.file == frame.file && other.start != frame.start).collect();
    let length = frame.end - frame.start;
    let mut patches = vec![(frame.start, vec![0; length])];
    if let Some(last) = others.len().checked_sub(1) {
        let target = others[rng.draw(0, last as u64) as usize].start;
        if target + length <= frame.start || frame.end <= target && target + length <= bytes.len() {
            patches.push((target, bytes[frame.start..frame.end].to_vec()));
        }
    }
    patches
}

/// Whether the record's part of any sector is all zeros, as after a torn write.
fn has_empty_sector(bytes: &[u8], start: usize, end: usize) -> bool {
    let mut offset = start;
    while offset < end {
        let next = ((offset / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
        if bytes[offset..next].iter().all(|byte| *byte == 0) {
            return true;
        }
        offset = next;
    }
    false
}
