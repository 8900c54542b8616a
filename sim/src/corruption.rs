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

use crate::disk::image::{Inode, Node};
use crate::machine::{Inner, Machine};
use crate::options::{chance, pick};
use crate::store::number;

const HEAD_BYTES: usize = 8;
const SECTOR_BYTES: usize = 512;
/// A record's leading tag and type bytes, which the checksum does not cover.
const UNCOVERED_BYTES: usize = 2;
/// A record encodes its own length within this many leading bytes.
const TOLD_BYTES_MAX: usize = 16;
const ENTRY: i64 = 2;

/// The corrupted byte ranges, with their original contents.
#[derive(Debug, Default)]
pub struct Corruption(Vec<Spot>);

#[derive(Debug)]
struct Spot {
    inode: Inode,
    offset: usize,
    sound: Vec<u8>,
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

struct LogFile {
    path: PathBuf,
    inode: Inode,
    bytes: Vec<u8>,
}

/// Limits corruption to what the member can detect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CorruptionScope {
    /// A member that has always been the only one.
    Alone,
    /// A member of a multi-member cluster.
    OfSeveral,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Bit,
    /// A record overwrote another one and is missing from its own offset.
    Elsewhere,
    /// Nothing was written from one record onward, although the syncs succeeded.
    Forgotten,
}

impl Machine {
    /// Corrupts the WAL in `dir`. The member must be down.
    pub fn rot(&self, dir: &Path, atlas: CorruptionScope, dice: &mut Entropy) {
        let mut inner = self.look();
        let files = log_files(&inner, dir);
        let frames: Vec<Frame> = files.iter().enumerate().flat_map(|(file, log)| frames(file, &log.bytes)).collect();
        let applied = number(inner.tables(), buckets::APPLIED_INDEX);
        // Stop at the last copy of the applied entry: a WAL truncated after it is indistinguishable from one that never
        // held the rest.
        let Some(last) = frames.iter().rposition(|frame| frame.entry == Some(applied)) else { return };
        let frames = &frames[..=last];
        let recent = frames.len().saturating_sub(RECENT);
        // Favor the last record: it is special, because no later record can reveal its corruption.
        let first = pick(dice, &[0, 0, recent, last]);
        let frame = frames[dice.draw(first as u64, last as u64) as usize];
        let kind = match atlas {
            CorruptionScope::Alone => pick(dice, &[Kind::Bit, Kind::Bit, Kind::Elsewhere, Kind::Forgotten]),
            CorruptionScope::OfSeveral => Kind::Bit,
        };
        let changed = match kind {
            Kind::Bit => turned(frame, &files[frame.file].bytes, (atlas, frame.file + 1 == files.len()), dice),
            Kind::Elsewhere => moved(frame, frames, &files[frame.file].bytes, dice),
            Kind::Forgotten if frame.file + 1 == files.len() => {
                vec![(frame.start, vec![0; files[frame.file].bytes.len() - frame.start])]
            }
            Kind::Forgotten => Vec::new(),
        };
        let LogFile { path, inode, bytes } = &files[frame.file];
        let mut rot = Corruption::default();
        for (offset, rotten) in changed {
            let sound = bytes[offset..offset + rotten.len()].to_vec();
            inner.trace.line(|| format!("rot: {kind:?} in {} at {offset}, entry {:?}", path.display(), frame.entry));
            rot.0.push(Spot { inode: *inode, offset, sound });
            inner.image.content(*inode).set(offset as u64, &rotten);
        }
        inner.image.rot = Some(rot).filter(|rot| !rot.0.is_empty());
    }
}

/// Number of trailing records that count as recent.
const RECENT: usize = 12;

impl Inner {
    /// Restores the original bytes. Returns whether anything was corrupted.
    pub fn mend(&mut self) -> bool {
        let Some(Corruption(spots)) = self.image.rot.take() else { return false };
        // Ranges may overlap, so restore them in reverse order.
        for Spot { inode, offset, sound } in spots.into_iter().rev() {
            if let Some(content) = self.image.content_of(inode)
                && offset + sound.len() <= content.bytes().len()
            {
                content.set(offset as u64, &sound);
            }
        }
        true
    }
}

fn log_files(inner: &Inner, dir: &Path) -> Vec<LogFile> {
    let found = inner.image.below(dir, |path| path.extension().is_some_and(|extension| extension == "wal"));
    let with_inode = found.into_iter().filter_map(|(path, bytes)| match inner.image.node(&path) {
        Ok(Node::File(inode)) => Some(LogFile { path, inode, bytes }),
        _ => None,
    });
    with_inode.collect()
}

/// Parses the records of a WAL file from the format alone, without the production reader.
fn frames(file: usize, bytes: &[u8]) -> Vec<Frame> {
    let (mut found, mut start) = (Vec::new(), 0);
    while let Some(head) = bytes.get(start..start + HEAD_BYTES) {
        let field = u64::from_le_bytes(head.try_into().unwrap_or_default());
        let padding = if field >> 63 == 1 { field >> 56 & 7 } else { 0 };
        let (length, padding) = ((field & 0x00ff_ffff_ffff_ffff) as usize, padding as usize);
        let body = bytes.get(start + HEAD_BYTES..start + HEAD_BYTES + length);
        let Some(record) = body.filter(|_| field != 0).and_then(|body| walpb::Record::decode(body).ok()) else { break };
        let entry = Some(record).filter(|record| record.r#type == Some(ENTRY)).and_then(|record| record.data);
        let entry = entry.and_then(|data| raftpb::Entry::decode(data).ok()).and_then(|entry| entry.index);
        let end = start + HEAD_BYTES + length + padding;
        found.push(Frame { file, start, end, entry });
        start = end;
    }
    found
}

/// Flips one bit of the record. Returns `(offset, bytes)` patches, or none if the record is out of scope.
fn turned(
    frame: Frame,
    bytes: &[u8],
    (atlas, is_last): (CorruptionScope, bool),
    dice: &mut Entropy,
) -> Vec<(usize, Vec<u8>)> {
    let body = frame.start + HEAD_BYTES;
    let from = match atlas {
        CorruptionScope::Alone if chance(dice, 300) => frame.start,
        CorruptionScope::Alone => body,
        CorruptionScope::OfSeveral if frame.entry.is_none() || is_last && has_empty_sector(bytes, body, frame.end) => {
            return Vec::new();
        }
        // The record also encodes its length within this sector, and the disk wrote both atomically.
        CorruptionScope::OfSeveral
            if (1..=SECTOR_BYTES - TOLD_BYTES_MAX).contains(&(body % SECTOR_BYTES)) && chance(dice, 300) =>
        {
            frame.start
        }
        CorruptionScope::OfSeveral => body + UNCOVERED_BYTES,
    };
    let until = if from == frame.start { body } else { frame.end };
    // In a header, pick the top byte as often as all other bytes together: it holds everything except the length.
    let from = if from == frame.start && chance(dice, 500) { body - 1 } else { from };
    let place = dice.draw(from as u64, until as u64 - 1) as usize;
    vec![(place, vec![bytes[place] ^ 1 << dice.draw(0, 7)])]
}

/// Returns patches that zero the record and, if it fits, write it over another one.
fn moved(frame: Frame, frames: &[Frame], bytes: &[u8], dice: &mut Entropy) -> Vec<(usize, Vec<u8>)> {
    let others: Vec<&Frame> =
        frames.iter().filter(|other| other.file == frame.file && other.start != frame.start).collect();
    let length = frame.end - frame.start;
    let mut changed = vec![(frame.start, vec![0; length])];
    if let Some(last) = others.len().checked_sub(1) {
        let over = others[dice.draw(0, last as u64) as usize].start;
        if over + length <= frame.start || frame.end <= over && over + length <= bytes.len() {
            changed.push((over, bytes[frame.start..frame.end].to_vec()));
        }
    }
    changed
}

/// Whether the record's part of any sector is all zeros, as after a torn write.
fn has_empty_sector(bytes: &[u8], start: usize, end: usize) -> bool {
    let mut at = start;
    while at < end {
        let next = ((at / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
        if bytes[at..next].iter().all(|byte| *byte == 0) {
            return true;
        }
        at = next;
    }
    false
}
