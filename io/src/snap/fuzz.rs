//! Fuzz target that reads arbitrary bytes as a `.snap` file. The regular tests call it too.
//!
//! It checks these invariants for any input:
//!
//! - Decoding terminates without a panic, in a snapshot or a typed error.
//! - A decoded snapshot round-trips.
//! - Startup uses the newest valid file, renames a corrupt one without changing its bytes, and is idempotent.
//!
//! The input is tried as is, and then as the payload of a file with a valid checksum.

use std::path::Path;

use bytes::Bytes;
use crc32c::crc32c;
use detcd_core::ids::{Index, Term};
use detcd_core::raft::LogPosition;
use detcd_proto::{raftpb, snappb};
use prost::Message as _;

use super::{SnapFileError, Snapshot, decode, encode, file_name, newest, save};
use crate::disk::{Disk, MemoryDisk};
use crate::wal::fuzz::ready;

/// Reads the input as a `.snap` file, and returns the result for the unmodified bytes.
///
/// # Panics
/// If one of the invariants above is violated.
pub fn read(bytes: &[u8]) -> Result<Snapshot, SnapFileError> {
    let outcome = check(bytes.to_vec());
    let checksummed = snappb::Snapshot { crc: Some(crc32c(bytes)), data: Some(Bytes::copy_from_slice(bytes)) };
    let _ = check(checksummed.encode_to_vec());
    outcome
}

fn check(bytes: Vec<u8>) -> Result<Snapshot, SnapFileError> {
    let outcome = decode(bytes.clone());
    if let Ok(snapshot) = &outcome {
        assert_eq!(decode(encode(snapshot)).as_ref(), Ok(snapshot), "round trip");
    }
    let disk = MemoryDisk::new();
    let dir = Path::new("snap");
    let position = |index| LogPosition { term: Term(1), index: Index(index) };
    let older =
        Snapshot { position: position(1), conf_state: raftpb::ConfState::default(), data: Bytes::from_static(b"{}") };
    ready(disk.create_dir_all(dir)).expect("the disk is empty");
    ready(save(&disk, dir, &older)).expect("an in-memory disk never fails");
    let path = dir.join(file_name(position(2)));
    disk.put(&path, bytes.clone());
    let loaded = ready(newest(&disk, dir)).expect("an in-memory disk never fails");
    assert_eq!(loaded.as_ref(), Some(outcome.as_ref().unwrap_or(&older)));
    let quarantined = disk.bytes(&path.with_extension("snap.broken"));
    match &outcome {
        Ok(_) => assert_eq!((disk.bytes(&path), quarantined), (Some(bytes), None)),
        Err(_) => assert_eq!((disk.bytes(&path), quarantined), (None, Some(bytes)), "the bytes are preserved"),
    }
    assert_eq!(ready(newest(&disk, dir)).expect("an in-memory disk never fails"), loaded, "a restart is idempotent");
    outcome
}
