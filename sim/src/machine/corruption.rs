//! Injects silent WAL corruption: bit flips, misdirected writes, acknowledged syncs that never happened, and bad reads.
//!
//! The WAL is corrupted while the member is down. At the next start, the member replaces its WAL with the help of its
//! peers, or refuses to start with an error that names the WAL, or the corrupt bytes are never read or have no meaning.
//! When the process ends, the original bytes are restored, as if from a mirror, so that a run without a quorum of
//! intact members can continue. To the member, this looks like one bad read.
//!
//! Only records that were provably synced are corrupted. The loss of any other is a torn write.

use std::path::{Path, PathBuf};

use detcd_io::entropy::Entropy;
use detcd_io::store::buckets;
use detcd_io::wal::{SegmentName, WATERMARK_FILE, Watermark};
use detcd_proto::{raftpb, walpb};
use prost::Message as _;

use crate::machine::disk::image::{Inode, Node};
use crate::machine::store::meta_u64;
use crate::machine::{DATA_DIR, Machine, MachineState};
use crate::random::{chance, pick};

const FRAME_HEADER_BYTES: usize = 8;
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
    seq: u64,
    inode: Inode,
    bytes: Vec<u8>,
}

/// What can show the member that a record was synced.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CorruptionScope {
    WatermarkOrStore,
    /// The store may be corrupt too.
    Watermark,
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
    /// Zeroes the WAL in `dir` from entry `first_lost` on, so that it seems to end there. The member must be down.
    pub fn lose_wal_tail(&self, dir: &Path, first_lost: u64) {
        let mut inner = self.lock();
        let mut corruption = Corruption::default();
        for WalFile { inode, bytes, .. } in wal_files(&inner, dir) {
            if let Some(frame) = parse_frames(0, &bytes).iter().find(|frame| Some(first_lost) <= frame.entry) {
                let original = bytes[frame.start..].to_vec();
                inner.image.content(inode).overwrite_durably(frame.start as u64, &vec![0; original.len()]);
                corruption.0.push(CorruptRange { inode, offset: frame.start, original });
            }
        }
        inner.image.corruption = Some(corruption);
    }

    /// The watermark of the WAL in `dir`, if it is valid.
    #[must_use]
    pub fn watermark(&self, dir: &Path) -> Option<Watermark> {
        read_watermark(&self.lock(), dir)
    }

    /// Destroys the second copy of the term and vote.
    pub fn lose_watermark(&self, dir: &Path) {
        let image = &mut self.lock().image;
        let Ok(Node::File(inode)) = image.node(&dir.join(WATERMARK_FILE)) else { panic!("there is no watermark") };
        image.content(inode).overwrite_durably(0, b"garbage");
    }

    /// Corrupts the WAL in `dir`. The member must be down. Returns whether anything was overwritten.
    pub fn corrupt_wal(&self, dir: &Path, scope: CorruptionScope, rng: &mut Entropy) -> bool {
        let mut inner = self.lock();
        let files = wal_files(&inner, dir);
        let frames: Vec<Frame> =
            files.iter().enumerate().flat_map(|(file, log)| parse_frames(file, &log.bytes)).collect();
        let Some(watermark) = read_watermark(&inner, dir) else { return false };
        let applied = meta_u64(inner.tables(), buckets::APPLIED_INDEX);
        let trusts_store = scope == CorruptionScope::WatermarkOrStore && watermark.inherited.0 < applied;
        let is_synced = |frame: &Frame| (files[frame.file].seq, frame.end as u64) <= (watermark.seq, watermark.offset);
        let last_applied = frames.iter().position(|frame| trusts_store && frame.entry == Some(applied));
        let Some(last) = frames.iter().rposition(is_synced).max(last_applied) else { return false };
        let frames = &frames[..=last];
        let recent = frames.len().saturating_sub(RECENT_RECORDS);
        // Favor the last record: it is special, because no later record can reveal its corruption.
        let first = pick(rng, &[0, 0, recent, last]);
        let frame = frames[rng.draw(first as u64, last as u64) as usize];
        let kind = pick(
            rng,
            &[
                CorruptionKind::BitFlip,
                CorruptionKind::BitFlip,
                CorruptionKind::MisdirectedWrite,
                CorruptionKind::LostWrites,
            ],
        );
        let patches = match kind {
            CorruptionKind::BitFlip => vec![flip_bit(frame, &files[frame.file].bytes, rng)],
            CorruptionKind::MisdirectedWrite => misdirect_write(frame, frames, &files[frame.file].bytes, rng),
            CorruptionKind::LostWrites => {
                vec![(frame.start, vec![0; files[frame.file].bytes.len() - frame.start])]
            }
        };
        let WalFile { path, inode, bytes, .. } = &files[frame.file];
        let mut corruption = Corruption::default();
        for (offset, corrupt_bytes) in patches {
            let original = bytes[offset..offset + corrupt_bytes.len()].to_vec();
            inner.trace.log(|| format!("rot: {kind:?} in {} at {offset}, entry {:?}", path.display(), frame.entry));
            corruption.0.push(CorruptRange { inode: *inode, offset, original });
            inner.image.content(*inode).overwrite_durably(offset as u64, &corrupt_bytes);
        }
        inner.image.corruption = Some(corruption).filter(|corruption| !corruption.0.is_empty());
        inner.image.corruption.is_some()
    }
}

/// Number of trailing records that count as recent.
const RECENT_RECORDS: usize = 12;

impl MachineState {
    /// Whether a repair has started to replace the WAL. The member trusts none of its files until that is finished.
    #[must_use]
    pub fn is_replacing_wal(&self) -> bool {
        self.image.node(&Path::new(DATA_DIR).join("member/wal-corrupt")).is_ok()
    }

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

fn read_watermark(inner: &MachineState, dir: &Path) -> Option<Watermark> {
    Watermark::decode(&inner.image.files_in(dir, |path| path.ends_with(WATERMARK_FILE)).into_iter().next()?.1)
}

fn wal_files(inner: &MachineState, dir: &Path) -> Vec<WalFile> {
    let files = inner.image.files_in(dir, |path| path.extension().is_some_and(|extension| extension == "wal"));
    let with_inode = files.into_iter().filter_map(|(path, bytes)| match inner.image.node(&path) {
        Ok(Node::File(inode)) => {
            Some(WalFile { seq: SegmentName::parse(path.file_name()?.to_str()?)?.seq, path, inode, bytes })
        }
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

/// Flips one bit of the frame. Returns an `(offset, bytes)` patch.
fn flip_bit(frame: Frame, bytes: &[u8], rng: &mut Entropy) -> (usize, Vec<u8>) {
    let body = frame.start + FRAME_HEADER_BYTES;
    let from = if chance(rng, 300) { frame.start } else { body };
    let until = if from == frame.start { body } else { frame.end };
    // In a header, pick the top byte as often as all other bytes together: it holds everything except the length.
    let from = if from == frame.start && chance(rng, 500) { body - 1 } else { from };
    let offset = rng.draw(from as u64, until as u64 - 1) as usize;
    (offset, vec![bytes[offset] ^ 1 << rng.draw(0, 7)])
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
