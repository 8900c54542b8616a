//! Reads and writes etcd's `.snap` files: Raft log snapshots without the store, kept for an older etcd that may take
//! over the data directory.
//!
//! Invariant: a `.snap` file is complete. It is written under a temporary name, synced and renamed, and its directory
//! is synced, before the WAL's snapshot record refers to it. A corrupt file is renamed, never deleted and never used.

pub mod fuzz;
pub mod membership;

use std::io;
use std::path::Path;

use bytes::Bytes;
use crc32c::crc32c;
use prost::Message;

use detcd_core::ids::{Index, Term};
use detcd_core::raft::LogPosition;
use detcd_proto::{raftpb, snappb};

use crate::clock::Instant;
use crate::disk::{Disk, read_all, unused_broken_path, write_atomically};
use crate::fault::Fault;
use crate::stats::CommitStats;

/// The membership takes a few kilobytes. A file larger than this is not read.
const BYTES_MAX: u64 = 64 * 1024 * 1024;

const SUFFIX: &str = ".snap";

/// The contents of a `.snap` file.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// The last entry that it covers.
    pub position: LogPosition,
    /// The members at that entry.
    pub conf_state: raftpb::ConfState,
    /// The membership in the format of etcd's v2 store (see [`membership`]).
    pub data: Bytes,
}

/// Why a `.snap` file is corrupt.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SnapFileError {
    /// The data or the checksum is missing.
    #[error("snap: empty snapshot")]
    Empty,
    /// The checksum does not match.
    #[error("snap: crc mismatch")]
    Crc,
    /// The protobuf encoding is invalid.
    #[error("snap: {0}")]
    Malformed(String),
}

/// The file name: term, then index.
#[must_use]
pub fn file_name(position: LogPosition) -> String {
    format!("{:016x}-{:016x}{SUFFIX}", position.term.0, position.index.0)
}

/// Encodes a `.snap` file.
#[must_use]
pub fn encode(snapshot: &Snapshot) -> Vec<u8> {
    let metadata = raftpb::SnapshotMetadata {
        conf_state: Some(snapshot.conf_state.clone()),
        index: Some(snapshot.position.index.0),
        term: Some(snapshot.position.term.0),
    };
    let inner = raftpb::Snapshot { data: Some(snapshot.data.clone()), metadata: Some(metadata) };
    let data = inner.encode_to_vec();
    snappb::Snapshot { crc: Some(crc32c(&data)), data: Some(data.into()) }.encode_to_vec()
}

/// Decodes a `.snap` file and verifies its checksum.
pub fn decode(bytes: Vec<u8>) -> Result<Snapshot, SnapFileError> {
    let malformed = |error: prost::DecodeError| SnapFileError::Malformed(error.to_string());
    let outer = snappb::Snapshot::decode(Bytes::from(bytes)).map_err(malformed)?;
    let (crc, data) = (outer.crc.unwrap_or_default(), outer.data.unwrap_or_default());
    if crc == 0 || data.is_empty() {
        return Err(SnapFileError::Empty);
    }
    if crc32c(&data) != crc {
        return Err(SnapFileError::Crc);
    }
    let inner = raftpb::Snapshot::decode(data).map_err(malformed)?;
    let metadata = inner.metadata.unwrap_or_default();
    Ok(Snapshot {
        position: LogPosition {
            term: Term(metadata.term.unwrap_or_default()),
            index: Index(metadata.index.unwrap_or_default()),
        },
        conf_state: metadata.conf_state.unwrap_or_default(),
        data: inner.data.unwrap_or_default(),
    })
}

/// Writes a snapshot durably, including its directory entry. The WAL's snapshot record may be written only afterwards.
pub async fn save<D: Disk>(disk: &D, dir: &Path, snapshot: &Snapshot) -> Result<(), Fault> {
    write_atomically(disk, dir, &file_name(snapshot.position), &encode(snapshot)).await
}

/// As [`save`], and records how long the encoding and the durable write took.
pub(crate) async fn save_timed<D: Disk>(
    disk: &D,
    dir: &Path,
    snapshot: &Snapshot,
    stats: &CommitStats,
) -> Result<(), Fault> {
    let started = Instant::now();
    let bytes = encode(snapshot);
    let encode_time = started.elapsed();
    write_atomically(disk, dir, &file_name(snapshot.position), &bytes).await?;
    let total = started.elapsed();
    stats.snap_encode.observe(encode_time);
    stats.snap_sync.observe(total - encode_time);
    stats.snap.observe(total);
    Ok(())
}

/// Removes all but the newest `keep_max` snapshots. If a power failure restores a file, the next call removes it.
pub async fn purge<D: Disk>(disk: &D, dir: &Path, keep_max: usize) -> Result<(), Fault> {
    let names = disk.list(dir).await.map_err(Fault::disk("list", dir))?;
    // Names sort by term, then index.
    let snaps = names.iter().rev().filter(|name| name.to_str().and_then(parse_name).is_some());
    for name in snaps.skip(keep_max) {
        let path = dir.join(name);
        disk.remove_file(&path).await.map_err(Fault::disk("remove", &path))?;
    }
    Ok(())
}

/// Returns the newest valid snapshot, if any. Corrupt files are renamed, with a warning.
pub async fn newest<D: Disk>(disk: &D, dir: &Path) -> Result<Option<Snapshot>, Fault> {
    let names = disk.list(dir).await.map_err(Fault::disk("list", dir))?;
    for name in names.iter().rev().filter_map(|name| name.to_str()).filter(|name| parse_name(name).is_some()) {
        let path = dir.join(name);
        let result = match read_all(disk, &path, BYTES_MAX).await {
            Ok(bytes) => decode(bytes),
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                Err(SnapFileError::Malformed(error.to_string()))
            }
            Err(error) => return Err(Fault::disk("read", &path)(error)),
        };
        match result {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(error) => quarantine(disk, dir, &path, &error).await?,
        }
    }
    Ok(None)
}

/// The log position in the newest file's name. The WAL may lack its snapshot record, which is written afterwards.
pub async fn newest_position<D: Disk>(disk: &D, dir: &Path) -> Result<Option<LogPosition>, Fault> {
    let names = disk.list(dir).await.map_err(Fault::disk("list", dir))?;
    Ok(names.iter().rev().find_map(|name| parse_name(name.to_str()?)))
}

/// Parses the log position from a file name. Temporary and `.broken` files do not match.
fn parse_name(name: &str) -> Option<LogPosition> {
    let (term, index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let is_number = |part: &str| part.len() == 16 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = |part: &str| if is_number(part) { u64::from_str_radix(part, 16).ok() } else { None };
    Some(LogPosition { term: Term(number(term)?), index: Index(number(index)?) })
}

async fn quarantine<D: Disk>(disk: &D, dir: &Path, path: &Path, error: &SnapFileError) -> Result<(), Fault> {
    let target = unused_broken_path(disk, path).await.map_err(Fault::disk("find an unused name for", path))?;
    tracing::warn!(path = %path.display(), target = %target.display(), %error, "renaming a corrupt snapshot file");
    disk.rename(path, &target).await.map_err(Fault::disk("rename", path))?;
    disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;
    use crate::wal::fuzz::ready;

    fn sample(index: u64) -> Snapshot {
        let conf_state = raftpb::ConfState { voters: vec![1], auto_leave: Some(false), ..Default::default() };
        Snapshot {
            position: LogPosition { term: Term(2), index: Index(index) },
            conf_state,
            data: Bytes::from_static(b"{}"),
        }
    }

    #[test]
    fn snap_file_encoding_matches_etcd() {
        let inner = [0x0a, 2, b'{', b'}', 0x12, 10, 0x0a, 4, 0x08, 1, 0x28, 0, 0x10, 10, 0x18, 2];
        let mut crc = Vec::new();
        prost::encoding::encode_varint(u64::from(crc32c(&inner)), &mut crc);
        let expected = [&[0x08][..], &crc, &[0x12, inner.len() as u8], &inner].concat();
        assert_eq!(encode(&sample(10)), expected);
        assert_eq!(file_name(sample(10).position), "0000000000000002-000000000000000a.snap");
        assert_eq!(decode(expected), Ok(sample(10)));
    }

    #[test]
    fn bit_flips_and_truncation_never_yield_a_different_snapshot() {
        let bytes = encode(&sample(10));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            // Some bits are ignored, such as those of a varint beyond its type's width.
            if let Ok(decoded) = decode(flipped) {
                assert_eq!(decoded, sample(10), "bit {bit}");
            }
        }
        assert_eq!(decode(Vec::new()), Err(SnapFileError::Empty));
        for length in 1..bytes.len() {
            assert!(decode(bytes[..length].to_vec()).is_err(), "length {length}");
        }
    }

    #[test]
    fn temporary_files_do_not_count_as_snapshots_in_a_purge() {
        let (disk, dir) = (MemoryDisk::new(), Path::new("snap"));
        ready(disk.create_dir_all(dir)).unwrap();
        let names = [10, 11, 12].map(|index| file_name(sample(index).position));
        let temporary = format!("tmp.{}", file_name(sample(13).position));
        for name in names.iter().chain([&temporary]) {
            disk.put(&dir.join(name), Vec::new());
        }
        ready(purge(&disk, dir, 2)).unwrap();
        assert_eq!(ready(disk.list(dir)).unwrap(), [&*names[1], &*names[2], &*temporary]);
    }

    #[test]
    fn corrupt_snap_file_is_renamed_and_previous_one_is_used() {
        let (disk, dir) = (MemoryDisk::new(), Path::new("snap"));
        ready(disk.create_dir_all(dir)).unwrap();
        for index in [10, 11] {
            ready(save(&disk, dir, &sample(index))).unwrap();
        }
        disk.put(&dir.join("tmp.0000000000000002-000000000000000c.snap"), encode(&sample(12)));
        for foreign in
            ["2-c.snap", "0000000000000002-000000000000000c.snap.broken", "0000000000000002-00000000000000zz.snap"]
        {
            disk.put(&dir.join(foreign), encode(&sample(12)));
        }
        assert_eq!(ready(newest_position(&disk, dir)).unwrap(), Some(sample(11).position));
        assert_eq!(ready(newest(&disk, dir)).unwrap(), Some(sample(11)), "a temporary file is ignored");
        let path = dir.join(file_name(sample(11).position));
        let mut broken = disk.bytes(&path).unwrap();
        *broken.last_mut().unwrap() ^= 1;
        disk.put(&path, broken.clone());
        assert_eq!(ready(newest(&disk, dir)).unwrap(), Some(sample(10)));
        assert_eq!(disk.bytes(&path), None);
        let broken_path = dir.join("0000000000000002-000000000000000b.snap.broken");
        assert_eq!(disk.bytes(&broken_path), Some(broken.clone()));

        disk.put(&path, b"again".to_vec());
        assert_eq!(ready(newest(&disk, dir)).unwrap(), Some(sample(10)));
        assert_eq!(disk.bytes(&broken_path), Some(broken), "an earlier copy is kept");
    }
}
