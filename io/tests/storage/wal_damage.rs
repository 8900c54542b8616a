//! Truncates or corrupts a small WAL at every offset.
//!
//! Reading must yield a prefix of what was written, or an error that names the file and an offset before the
//! corruption. It must never panic or wipe data without a backup.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::reference_wal::{Frame, frames, replay};
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::disk::{Disk, MemoryDisk};
use detcd_io::wal::fuzz::ready;
use detcd_io::wal::{
    AppliedFloor, DecodeError, EMPTY_WRITE, Metadata, Options, Recovered, Wal, WalError, list_segments,
};

const SEGMENT_BYTES: u64 = 4096;

fn dir() -> &'static Path {
    Path::new("wal")
}

fn options() -> Options {
    Options { segment_bytes: SEGMENT_BYTES, ..Options::new(dir()) }
}

fn file() -> PathBuf {
    dir().join("0000000000000000-0000000000000000.wal")
}

/// Returns a one-segment WAL with every type of record, some longer than a sector.
fn sample() -> Vec<u8> {
    let disk = MemoryDisk::new();
    let metadata = Metadata { member: MemberId(u64::MAX), cluster: 5 };
    let mut wal = ready(Wal::create(disk.clone(), options(), metadata, &EMPTY_WRITE)).unwrap();
    for (index, length) in [(1, 0), (2, 5), (3, 600), (4, 17), (3, 1100), (4, 1)] {
        let payload = Bytes::from((0..length).map(|byte| (byte % 251) as u8 + 1).collect::<Vec<_>>());
        let entry = Entry { term: Term(2), index: Index(index), kind: EntryKind::Normal, payload };
        let hard_state = HardState { term: Term(2), vote: Some(MemberId(9)), commit: Index(index / 2) };
        wal.append(&Write { snapshot: None, entries: vec![entry], hard_state: Some(hard_state), sync: Sync::Required });
    }
    ready(wal.close()).unwrap();
    disk.bytes(&file()).unwrap()
}

/// Returns a disk whose WAL has one segment with this content.
fn disk_with(bytes: &[u8]) -> MemoryDisk {
    let disk = MemoryDisk::new();
    disk.put(&file(), bytes.to_vec());
    disk
}

fn open(disk: &MemoryDisk) -> Result<Recovered, WalError> {
    ready(Wal::open_repairing(disk.clone(), options(), LogPosition::ZERO, None)).map(|(_, recovered)| recovered)
}

/// The largest number of records whose replay yields `recovered`, or `None` if no prefix does.
fn prefix_len(frames: &[Frame], recovered: &Recovered) -> Option<usize> {
    (0..=frames.len()).rev().find(|count| {
        let (hard_state, entries) = replay(&frames[..*count], 0);
        hard_state == recovered.hard_state && entries == recovered.entries
    })
}

/// Checks the invariant for a WAL whose first modified byte is at `corrupt_offset`.
fn check(original: &[Frame], corrupted: &[u8], corrupt_offset: usize) {
    let disk = disk_with(corrupted);
    let intact = original.iter().take_while(|frame| frame.end <= corrupt_offset).count();
    match open(&disk) {
        Ok(recovered) => {
            let count = prefix_len(original, &recovered);
            assert!(count.is_some_and(|count| intact <= count), "no prefix after corruption at {corrupt_offset}");
            // The tail may have been extended with zeros to complete its last frame header.
            let on_disk = disk.bytes(&file()).unwrap();
            let was_modified =
                !on_disk.starts_with(corrupted) || on_disk[corrupted.len()..].iter().any(|byte| *byte != 0);
            let backups = ready(disk.list(dir())).unwrap().len() - 1;
            assert_eq!(was_modified, backups == 1, "backup iff modified; offset {corrupt_offset}");
            assert_eq!(open(&disk).unwrap(), recovered, "reopening after corruption at {corrupt_offset}");
        }
        Err(WalError::Corrupt(DecodeError { file: reported_file, offset, kind })) => {
            assert_eq!(reported_file, file());
            // The checksum in the segment's CRC record is trusted, so its corruption is detected only at the next
            // record.
            assert!(offset <= original[intact].end as u64, "{kind} at {offset}, corrupted at {corrupt_offset}");
            assert!(
                intact == 0 || original[intact - 1].end as u64 <= offset,
                "{kind} at {offset} after corruption at {corrupt_offset}"
            );
            assert_eq!(disk.bytes(&file()).unwrap(), corrupted, "a corrupt WAL must be unchanged");
        }
        Err(WalError::NoMetadata { .. } | WalError::SnapshotNotFound { .. }) => {
            assert!(intact < 3, "the segment header is intact before {corrupt_offset}");
        }
        Err(other) => panic!("{other} after corruption at {corrupt_offset}"),
    }
}

#[test]
fn any_corrupt_byte_yields_a_prefix_or_an_error() {
    let bytes = sample();
    let original = frames(&bytes, &mut 0);
    let end = original.last().unwrap().end;
    for offset in 0..end {
        for change in [0x01, 0x80, 0xff, bytes[offset]] {
            if change == 0 {
                continue;
            }
            let mut corrupted = bytes.clone();
            corrupted[offset] ^= change;
            check(&original, &corrupted, offset);
        }
    }
}

/// Corruption below the store's applied index is never mistaken for a torn write.
#[test]
fn corruption_below_applied_index_is_rejected() {
    let bytes = sample();
    let original = frames(&bytes, &mut 0);
    let applied = Index(4);
    let floor = Some(AppliedFloor { member: MemberId(u64::MAX), applied });
    let mut refused = 0;
    for offset in 0..original.last().unwrap().end {
        for corrupted in [
            with_flipped_bits(&bytes, offset, 0x08),
            with_flipped_bits(&bytes, offset, bytes[offset]),
            bytes[..offset].to_vec(),
        ] {
            let disk = disk_with(&corrupted);
            match ready(Wal::open_repairing(disk.clone(), options(), LogPosition::ZERO, floor)) {
                Ok((_, recovered)) => {
                    let last = recovered.entries.last().map_or(Index::ZERO, |entry| entry.index);
                    assert!(applied <= last, "the WAL ends at {last} after corruption at {offset}");
                }
                Err(error) => {
                    refused += 1;
                    let names_file = matches!(&error, WalError::Corrupt(error) if error.file == file());
                    let lacks_header = matches!(error, WalError::NoMetadata { .. } | WalError::SnapshotNotFound { .. });
                    assert!(names_file || lacks_header, "{error} after corruption at {offset}");
                    assert_eq!(disk.bytes(&file()).unwrap(), corrupted, "modified after corruption at {offset}");
                    assert_eq!(ready(disk.list(dir())).unwrap().len(), 1, "extra file after corruption at {offset}");
                }
            }
        }
    }
    assert!(refused > bytes.len() / 2, "only {refused} were refused");
    // Another member's applied index does not constrain this WAL.
    let other = Some(AppliedFloor { member: MemberId(1), applied });
    assert!(ready(Wal::open_repairing(disk_with(&bytes[..300]), options(), LogPosition::ZERO, other)).is_ok());
}

fn with_flipped_bits(bytes: &[u8], offset: usize, change: u8) -> Vec<u8> {
    let mut changed = bytes.to_vec();
    changed[offset] ^= change;
    changed
}

#[test]
fn truncated_segment_yields_all_complete_records() {
    let bytes = sample();
    let original = frames(&bytes, &mut 0);
    for length in 0..=bytes.len() {
        let disk = disk_with(&bytes[..length]);
        let intact = original.iter().take_while(|frame| frame.end <= length).count();
        match open(&disk) {
            Ok(recovered) => {
                let (hard_state, entries) = replay(&original[..intact], 0);
                assert_eq!((recovered.hard_state, recovered.entries), (hard_state, entries), "length {length}");
            }
            Err(WalError::NoMetadata { .. } | WalError::SnapshotNotFound { .. }) => assert!(intact < 3),
            Err(other) => panic!("{other} at length {length}"),
        }
    }
}

#[test]
fn zeroed_sector_is_repaired_as_torn_write() {
    let bytes = sample();
    let original = frames(&bytes, &mut 0);
    let end = original.last().unwrap().end;
    for sector in 1..end.div_ceil(512) {
        let mut corrupted = bytes.clone();
        corrupted[sector * 512..(sector + 1) * 512].fill(0);
        let disk = disk_with(&corrupted);
        let recovered = open(&disk).unwrap_or_else(|error| panic!("{error} without sector {sector}"));
        assert!(
            prefix_len(&original, &recovered).is_some_and(|count| {
                original.iter().take_while(|frame| frame.end <= sector * 512).count() <= count
            })
        );
    }
}

#[test]
fn garbage_and_oversized_lengths_are_handled() {
    let mut state = 1_u64;
    for length in (0..2000).step_by(7) {
        let noise = (0..length).map(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        });
        let disk = disk_with(&noise.collect::<Vec<_>>());
        assert!(open(&disk).is_err(), "length {length}");
    }
    let mut giant = sample();
    let end = frames(&giant, &mut 0).last().unwrap().end;
    giant[end..end + 8].copy_from_slice(&(1_u64 << 20).to_le_bytes());
    assert!(open(&disk_with(&giant)).is_ok(), "truncated after the last record");
    for header in [[0xf8, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0], [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]] {
        giant[end..end + 8].copy_from_slice(&header);
        let result = open(&disk_with(&giant));
        assert!(matches!(result, Err(WalError::Corrupt(_))), "no writer produces this header: {result:?}");
    }
    assert_eq!(ready(list_segments(&disk_with(&giant), dir())).unwrap().len(), 1);
}
