//! Tests of a truncated segment that is not the last one. No crash leaves one, but an incomplete copy does.

use super::*;

/// Entry 1 ends the first segment, which keeps `kept_bytes` of its frame. Entry 2 is in the second one.
fn truncated_wal(kept_bytes: u64) -> (MemoryDisk, Wal<MemoryDisk>, DecodeError) {
    let (disk, mut wal) = new_wal(4096);
    let (file, offset) = (wal_path(FIRST_SEGMENT), wal.end.offset);
    wal.append(&write(vec![entry(1, "this one is cut off")], None));
    ready(wal.cut_early()).unwrap();
    wal.append(&write(vec![Entry { payload: vec![1; 1000].into(), ..entry(2, "") }], Some(state(3, 2))));
    ready(wal.sync()).unwrap();
    ready(wal.start_watermark(Index::ZERO)).unwrap();
    disk.put(&file, disk.bytes(&file).unwrap()[..(offset + kept_bytes) as usize].to_vec());
    (disk, wal, DecodeError { kind: DecodeErrorKind::Truncated, file, offset })
}

#[test]
fn readers_do_not_take_it_for_a_torn_write() {
    for kept_bytes in 1..48 {
        let (disk, wal, expected) = truncated_wal(kept_bytes);
        let scanned = ready(snapshot_records(&disk, wal.dir())).map(drop);
        for result in [scanned, ready(read(&disk, wal.dir(), LogPosition::ZERO)).map(drop)] {
            assert!(matches!(&result, Err(WalError::Corrupt(error)) if *error == expected), "{result:?}");
        }
    }
}

#[test]
fn it_is_the_end_only_if_the_later_segments_are_all_zeros() {
    let (disk, wal, error) = truncated_wal(20);
    let mut bytes = disk.bytes(&wal.tail().path).unwrap();
    for (zeroed, is_end) in [(0, false), (512, false), (bytes.len(), true)] {
        bytes[..zeroed].fill(0);
        disk.put(&wal.tail().path, bytes.clone());
        assert_eq!(ready(is_at_end(&disk, &error)), is_end, "{zeroed}");
    }
}

#[test]
fn next_segment_is_salvaged_only_if_the_store_has_the_lost_entries() {
    let (disk, wal, _) = truncated_wal(20);
    for (applied, count) in [(entry(1, "").mark(), 1), (LogPosition::ZERO, 0)] {
        assert_eq!(ready(read_intact(&disk, wal.dir(), METADATA, applied, u64::MAX)).unwrap().entries.len(), count);
    }
}
