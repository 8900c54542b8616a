//! Tests of segments without a header, which etcd and earlier releases write after the last segment was emptied.

use super::*;

const SEGMENT: u64 = 4096;

/// Adds a last segment for entry `index`, whose contents `encode` derives from the running checksum.
fn add_segment(disk: &MemoryDisk, index: u64, encode: impl FnOnce(&mut Vec<u8>, &mut u32)) -> PathBuf {
    let (mut wal, _) = ready(Wal::open(disk.clone(), options(SEGMENT), LogPosition::ZERO)).unwrap();
    let path = wal_path(&SegmentName { seq: wal.tail().name.seq + 1, index: Index(index) }.to_string());
    let mut bytes = Vec::new();
    encode(&mut bytes, &mut wal.end.crc);
    disk.put(&path, bytes);
    path
}

fn wal_with_one_entry() -> MemoryDisk {
    let (disk, mut wal) = new_wal(SEGMENT);
    wal.append(&write(vec![entry(1, "a")], Some(state(3, 1))));
    ready(wal.sync()).unwrap();
    disk
}

/// Its zeros look like a torn write to a reader that starts with the wrong checksum.
fn zeros(index: u64) -> Entry {
    Entry { payload: vec![0; 1500].into(), ..entry(index, "") }
}

/// A WAL whose last two segments have no header. The last one has a snapshot record at 3, and entry 4.
fn headerless_wal(has_crc_record: bool) -> (MemoryDisk, PathBuf) {
    let disk = wal_with_one_entry();
    add_segment(&disk, 2, |bytes, crc| entry::put_entry(bytes, crc, &zeros(2)));
    let last = add_segment(&disk, 3, |bytes, crc| {
        if has_crc_record {
            record::encode_crc(bytes, *crc);
        }
        entry::put_entry(bytes, crc, &zeros(3));
        entry::put_state(bytes, crc, &state(3, 3));
        entry::put_snapshot(bytes, crc, &snapshot_at(3));
        entry::put_entry(bytes, crc, &entry(4, "d"));
    });
    (disk, last)
}

#[test]
fn empty_last_segment_regains_its_header_and_outlives_the_earlier_ones() {
    for (has_crc_record, size) in [(false, 0), (false, 512), (true, 512)] {
        let disk = wal_with_one_entry();
        add_segment(&disk, 2, |bytes, crc| {
            if has_crc_record {
                record::encode_crc(bytes, *crc);
            }
            bytes.resize(size, 0);
        });
        let (mut wal, _) = ready(Wal::open(disk.clone(), options(SEGMENT), LogPosition::ZERO)).unwrap();
        wal.append(&write(vec![entry(2, "b"), entry(3, "c")], None));
        ready(wal.save_snapshot(&snapshot_at(3))).unwrap();
        assert_eq!(ready(purge(&disk, wal.dir(), 1, Index(3))).unwrap(), 1);
        drop(wal);
        let recovered = reopen(&disk, SEGMENT, snapshot_at(3).position).unwrap();
        assert_eq!((recovered.metadata, recovered.hard_state), (METADATA, state(3, 1)));
    }
}

#[test]
fn snapshot_in_a_headerless_segment_is_replayed() {
    let (dir, start) = (options(SEGMENT).dir, snapshot_at(3).position);
    for (has_crc_record, hint) in [(false, start), (false, LogPosition::ZERO), (true, start)] {
        let (disk, _) = headerless_wal(has_crc_record);
        let Opened { mut wal, recovered, snapshot } =
            ready(Wal::open_newest(disk.clone(), options(SEGMENT), hint, None)).unwrap();
        assert_eq!((snapshot, recovered.metadata, recovered.hard_state), (start, METADATA, state(3, 3)));
        assert_eq!(recovered.entries, [entry(4, "d")]);
        ready(wal.start_watermark(Index::ZERO)).unwrap();
        ready(verify_synced(&disk, &dir, start.index)).unwrap();
        assert_eq!(ready(read(&disk, &dir, start)).unwrap(), recovered);
        assert_eq!(ready(read_intact(&disk, &dir, METADATA, start, u64::MAX)).unwrap(), recovered);
    }
}

#[test]
fn repair_of_a_headerless_segment_discards_only_the_torn_write() {
    let (disk, last) = headerless_wal(false);
    let intact = disk.bytes(&last).unwrap();
    disk.put(&last, [&intact[..], &intact[..100]].concat());
    ready(repair(&disk, &options(SEGMENT).dir)).unwrap();
    assert_eq!(disk.bytes(&last).unwrap().len(), intact.len());
}

#[test]
fn segments_before_a_headerless_one_are_kept_while_it_is_needed() {
    let (disk, _) = headerless_wal(false);
    let (mut wal, _) = ready(Wal::open(disk.clone(), options(SEGMENT), LogPosition::ZERO)).unwrap();
    ready(wal.cut_early()).unwrap();
    wal.append(&write(vec![entry(5, "e"), entry(6, "f")], Some(state(3, 6))));
    for (index, purged) in [(4, 0), (6, 3)] {
        ready(wal.save_snapshot(&snapshot_at(index))).unwrap();
        assert_eq!(ready(purge(&disk, wal.dir(), 1, Index(index))).unwrap(), purged);
        ready(read(&disk, wal.dir(), snapshot_at(index).position)).unwrap();
    }
}

#[test]
fn headerless_segment_is_not_repaired_for_damage_in_its_predecessor() {
    let (disk, last) = headerless_wal(false);
    let (first, intact) = (wal_path(FIRST_SEGMENT), disk.bytes(&last));
    disk.put(&first, disk.bytes(&first).unwrap()[..44].to_vec());
    let result = ready(repair(&disk, &options(SEGMENT).dir));
    assert!(matches!(&result, Err(WalError::Corrupt(error)) if error.file == first), "{result:?}");
    assert_eq!(disk.bytes(&last), intact);
}

#[test]
fn headerless_segment_is_never_left_as_the_oldest() {
    let (disk, _) = headerless_wal(false);
    let (mut wal, _) = ready(Wal::open(disk.clone(), options(SEGMENT), LogPosition::ZERO)).unwrap();
    ready(wal.cut_early()).unwrap();
    wal.append(&write(vec![entry(5, "e"), entry(6, "f")], Some(state(3, 6))));
    ready(wal.save_snapshot(&snapshot_at(6))).unwrap();
    assert_eq!(ready(purge(&disk, wal.dir(), 2, Index(6))).unwrap(), 0);
    ready(set_aside_up_to(&disk, wal.dir(), SegmentName::parse(FIRST_SEGMENT).unwrap(), Index(6))).unwrap();
    assert_eq!(ready(snapshot_records(&disk, wal.dir())).unwrap(), [snapshot_at(6)]);
}

#[test]
fn headerless_segment_is_salvaged_without_its_damaged_predecessors() {
    for (has_crc_record, size) in [(false, 44), (true, 44), (false, 0), (true, 0)] {
        let (disk, _) = headerless_wal(has_crc_record);
        let (mut wal, _) = ready(Wal::open(disk.clone(), options(SEGMENT), LogPosition::ZERO)).unwrap();
        ready(wal.start_watermark(Index::ZERO)).unwrap();
        let damaged = &wal.segments[1].path;
        disk.put(damaged, disk.bytes(damaged).unwrap()[..size].to_vec());
        let intact = ready(read_intact(&disk, wal.dir(), METADATA, snapshot_at(3).position, u64::MAX)).unwrap();
        assert_eq!(intact.entries, [entry(4, "d")]);
    }
}

#[test]
fn empty_last_segment_passes_verification_before_its_header_is_written() {
    let disk = wal_with_one_entry();
    add_segment(&disk, 2, |_, _| {});
    let (mut wal, _) = ready(Wal::open(disk.clone(), options(SEGMENT), LogPosition::ZERO)).unwrap();
    ready(wal.start_watermark(Index::ZERO)).unwrap();
    ready(verify_synced(&disk, wal.dir(), Index::ZERO)).unwrap();
}
