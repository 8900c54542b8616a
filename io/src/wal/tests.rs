//! Tests of the WAL's invariants, one per test, on an in-memory disk.

use bytes::Bytes;

use detcd_core::ids::{MemberId, Term};
use detcd_core::raft::{Configuration, Entry, EntryKind, Snapshot};
use detcd_proto::raftpb;

use super::fuzz::{self, ready};
use super::*;
use crate::disk::{Access, MemoryDisk};

mod ballot;
mod headerless;
mod received;
mod truncated;

const METADATA: Metadata = Metadata { member: MemberId(7), cluster: 300 };

fn options(segment_bytes: u64) -> Options {
    Options { segment_bytes, ..Options::new("member/wal") }
}

fn new_wal(segment_bytes: u64) -> (MemoryDisk, Wal<MemoryDisk>) {
    let disk = MemoryDisk::new();
    ready(disk.create_dir_all(Path::new("member"))).unwrap();
    let wal = ready(Wal::create(disk.clone(), options(segment_bytes), METADATA, &EMPTY_WRITE)).unwrap();
    (disk, wal)
}

fn entry(index: u64, payload: &'static str) -> Entry {
    let payload = Bytes::from_static(payload.as_bytes());
    Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, payload }
}

fn state(term: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: Some(MemberId(7)), commit: Index(commit) }
}

fn write(entries: Vec<Entry>, hard_state: Option<HardState>) -> Write {
    Write { snapshot: None, entries, hard_state, sync: Sync::Required }
}

fn snapshot_at(index: u64) -> SnapshotRecord {
    let conf_state = raftpb::ConfState { voters: vec![7], auto_leave: Some(false), ..Default::default() };
    SnapshotRecord { position: LogPosition { index: Index(index), term: Term(1) }, conf_state: Some(conf_state) }
}

/// Appends single entries until the WAL has `files` segments. Returns the last index.
fn fill(wal: &mut Wal<MemoryDisk>, files: usize) -> u64 {
    let mut index = 0;
    while wal.segments.len() < files {
        index += 1;
        wal.append(&write(vec![entry(index, "some payload of some length")], Some(state(1, index))));
        ready(wal.cut_if_full()).unwrap();
    }
    ready(wal.sync()).unwrap();
    index
}

fn reopen(disk: &MemoryDisk, segment_bytes: u64, start: LogPosition) -> Result<Recovered, WalError> {
    ready(Wal::open(disk.clone(), options(segment_bytes), start)).map(|(_, recovered)| recovered)
}

fn wal_path(name: &str) -> PathBuf {
    Path::new("member/wal").join(name)
}

const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

#[test]
fn new_wal_matches_etcd_byte_for_byte() {
    let (disk, _wal) = new_wal(4096);
    let bytes = disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap();
    assert_eq!(bytes.len(), 4096);
    assert_eq!(bytes[..16], [0x04, 0, 0, 0, 0, 0, 0, 0x84, 0x08, 0x04, 0x10, 0, 0, 0, 0, 0]);

    let (mut expected, mut crc) = (Vec::new(), 0);
    for (kind, data) in [(1, &[0x08, 7, 0x10, 0xac, 0x02][..]), (5, &[0x08, 0, 0x10, 0])] {
        crc = crc32c::crc32c_append(crc, data);
        let mut body = vec![0x08, kind, 0x10];
        prost::encoding::encode_varint(u64::from(crc), &mut body);
        body.extend_from_slice(&[0x1a, data.len() as u8]);
        body.extend_from_slice(data);
        let pad = (8 - body.len() % 8) % 8;
        let top = if pad == 0 { 0 } else { 0x80 | pad as u8 };
        expected.extend_from_slice(&[body.len() as u8, 0, 0, 0, 0, 0, 0, top]);
        expected.extend_from_slice(&body);
        expected.resize(expected.len() + pad, 0);
    }
    assert_eq!(bytes[16..16 + expected.len()], expected[..]);
    assert!(bytes[16 + expected.len()..].iter().all(|byte| *byte == 0));
}

#[test]
fn create_fails_if_wal_exists() {
    let (disk, wal) = new_wal(4096);
    drop(wal);
    let result = ready(Wal::create(disk.clone(), options(4096), METADATA, &EMPTY_WRITE));
    assert!(matches!(result.err(), Some(WalError::Exists { .. })));
    assert!(reopen(&disk, 4096, LogPosition::ZERO).is_ok());
}

#[test]
fn only_synced_writes_are_recovered() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a"), entry(2, "")], Some(state(1, 1))));
    ready(wal.sync()).unwrap();
    wal.append(&write(vec![entry(3, "lost")], None));
    drop(wal);
    let recovered = reopen(&disk, 4096, LogPosition::ZERO).unwrap();
    let entries = vec![entry(1, "a"), entry(2, "")];
    let evicted = detcd_core::raft::EvictedEntries::default();
    assert_eq!(recovered, Recovered { metadata: METADATA, hard_state: state(1, 1), evicted, entries });
}

#[test]
fn writes_share_one_fsync_and_commit_updates_need_none() {
    let (disk, mut wal) = new_wal(1 << 20);
    let before = disk.syncs();
    for index in 1..=100 {
        wal.append(&write(vec![entry(index, "a")], None));
    }
    wal.append(&write(Vec::new(), Some(state(1, 50))));
    ready(wal.sync()).unwrap();
    assert_eq!(disk.syncs(), before + 1);
    wal.append(&Write { snapshot: None, entries: Vec::new(), hard_state: Some(state(1, 100)), sync: Sync::NotNeeded });
    ready(wal.sync()).unwrap();
    assert_eq!(disk.syncs(), before + 1);
    ready(wal.close()).unwrap();
    assert_eq!(reopen(&disk, 1 << 20, LogPosition::ZERO).unwrap().hard_state, state(1, 100));
}

#[test]
fn rewritten_entry_truncates_the_log() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write((1..=5).map(|index| entry(index, "old")).collect(), None));
    wal.append(&write(vec![entry(3, "new")], None));
    ready(wal.sync()).unwrap();
    drop(wal);
    let entries = reopen(&disk, 4096, LogPosition::ZERO).unwrap().entries;
    assert_eq!(entries, [entry(1, "old"), entry(2, "old"), entry(3, "new")]);
}

#[test]
fn index_gap_is_reported_with_file_and_offset() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a")], None));
    ready(wal.sync()).unwrap();
    let end = wal.end.offset;
    wal.append(&write(vec![entry(3, "c")], None));
    ready(wal.sync()).unwrap();
    drop(wal);
    let WalError::Corrupt(error) = reopen(&disk, 4096, LogPosition::ZERO).unwrap_err() else {
        panic!("expected corruption")
    };
    assert_eq!(error.kind, DecodeErrorKind::Gap { index: 3, last: 1 });
    assert_eq!((error.file, error.offset), (wal_path(FIRST_SEGMENT), end));
}

#[test]
fn full_segments_are_trimmed_and_next_starts_with_header() {
    let (disk, mut wal) = new_wal(512);
    let last = fill(&mut wal, 4);
    let segment_names = wal.segments.iter().map(|segment| segment.name).collect::<Vec<_>>();
    assert_eq!(segment_names.iter().map(|name| name.seq).collect::<Vec<_>>(), [0, 1, 2, 3]);
    ready(wal.close()).unwrap();
    for name in &segment_names[..3] {
        let length = disk.bytes(&wal_path(&name.to_string())).unwrap().len();
        assert!((512..700).contains(&length), "{length}");
    }
    let recovered = reopen(&disk, 512, LogPosition::ZERO).unwrap();
    assert_eq!(recovered.entries.len() as u64, last);
    assert_eq!(recovered.hard_state, state(1, last));
    // The last segment has only its header, which holds the metadata and the newest hard state.
    let names = ready(list_segments(&disk, Path::new("member/wal"))).unwrap();
    assert_eq!(names, segment_names);
    assert_eq!(segment_names[3].index, Index(last + 1));
}

#[test]
fn snapshot_releases_only_segments_before_its_index() {
    let (disk, mut wal) = new_wal(512);
    let last = fill(&mut wal, 4);
    let second = wal.segments[2].name.index;
    ready(wal.save_snapshot(&snapshot_at(second.0))).unwrap();
    assert_eq!(wal.segments.front().unwrap().name.seq, 1, "segment 2 starts at the snapshot; 1 precedes it");
    assert_eq!(
        ready(purge(&disk, Path::new("member/wal"), 1, Index(last))).unwrap(),
        1,
        "purge stops at a locked file"
    );
    ready(wal.save_snapshot(&snapshot_at(last))).unwrap();
    assert_eq!(wal.segments.len(), 2);
    ready(wal.close()).unwrap();
    let purged = |snapshot_index: Index| ready(purge(&disk, Path::new("member/wal"), 2, snapshot_index)).unwrap();
    assert_eq!(purged(second), 0, "the segment is unlocked, but the snapshot still needs it");
    assert_eq!(purged(Index(last)), 1);

    let snapshots = ready(snapshot_records(&disk, Path::new("member/wal"))).unwrap();
    assert_eq!(snapshots.last(), Some(&snapshot_at(last)));
    let start = snapshots.last().unwrap().position;
    assert!(reopen(&disk, 512, start).unwrap().entries.is_empty());
    let other_term = LogPosition { term: Term(9), ..start };
    let WalError::Corrupt(error) = reopen(&disk, 512, other_term).unwrap_err() else { panic!("expected corruption") };
    assert_eq!(error.kind, DecodeErrorKind::SnapshotMismatch);
    assert!(matches!(reopen(&disk, 512, LogPosition::ZERO), Err(WalError::FileNotFound { .. })));
}

/// Opens the WAL at its newest snapshot record, with `hint` as the hint.
fn open_newest(disk: &MemoryDisk, hint: LogPosition) -> Result<(Recovered, LogPosition), WalError> {
    // A read-only replay before any repair must yield the same state as opening for writing.
    let read_only = ready(read_newest(disk, &options(512).dir, hint)).ok();
    let Opened { recovered, snapshot, .. } = ready(Wal::open_newest(disk.clone(), options(512), hint, None))?;
    assert_eq!(read_only.as_ref(), Some(&recovered));
    Ok((recovered, snapshot))
}

#[test]
fn wrong_snapshot_hint_and_damage_in_an_unneeded_segment_are_harmless() {
    let (disk, mut wal) = new_wal(512);
    let last = fill(&mut wal, 4);
    let (first, newest) = (wal.segments[0].path.clone(), snapshot_at(last));
    ready(wal.save_snapshot(&snapshot_at(2))).unwrap();
    ready(wal.save_snapshot(&newest)).unwrap();
    ready(wal.close()).unwrap();
    let position = |index, term| LogPosition { index: Index(index), term: Term(term) };
    // Wrong hints: an older record, none, one with another term, and two that are not in the WAL.
    for wrong_hint in
        [position(2, 1), LogPosition::ZERO, position(last, 2), position(last - 1, 1), position(last + 9, 1)]
    {
        let (recovered, actual) = open_newest(&disk, wrong_hint).unwrap();
        assert_eq!((recovered.entries, actual), (Vec::new(), newest.position), "{wrong_hint:?}");
    }

    let mut bytes = disk.bytes(&first).unwrap();
    bytes[40] ^= 1;
    disk.put(&first, bytes);
    assert_eq!(open_newest(&disk, newest.position).unwrap().1, newest.position);
    assert_eq!(open_newest(&disk, position(last - 1, 1)).unwrap().1, newest.position);
}

#[test]
fn uncommitted_snapshot_hint_is_ignored() {
    let (disk, mut wal) = new_wal(512);
    wal.append(&write(vec![entry(1, "a"), entry(2, "b")], Some(state(1, 1))));
    ready(wal.save_snapshot(&snapshot_at(1))).unwrap();
    ready(wal.save_snapshot(&snapshot_at(2))).unwrap();
    ready(wal.close()).unwrap();
    for hint in [snapshot_at(1).position, snapshot_at(2).position, LogPosition::ZERO] {
        let (recovered, newest) = open_newest(&disk, hint).unwrap();
        assert_eq!((recovered.entries, newest), (vec![entry(2, "b")], snapshot_at(1).position));
    }
}

#[test]
fn torn_write_is_repaired_with_any_snapshot_hint() {
    for hint in [snapshot_at(1).position, LogPosition::ZERO] {
        let (disk, mut wal) = new_wal(4096);
        wal.append(&write(vec![entry(1, "a"), entry(2, "b")], Some(state(1, 1))));
        ready(wal.save_snapshot(&snapshot_at(1))).unwrap();
        let end = wal.end.offset;
        wal.append(&write(vec![entry(3, "this one is cut off")], None));
        ready(wal.sync()).unwrap();
        drop(wal);
        let mut bytes = disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap();
        bytes.truncate(end as usize + 20);
        disk.put(&wal_path(FIRST_SEGMENT), bytes.clone());
        assert_eq!(open_newest(&disk, hint).unwrap().0.entries, [entry(2, "b")]);
        assert_eq!(disk.bytes(&wal_path(&format!("{FIRST_SEGMENT}.broken"))), Some(bytes));
    }
}

#[test]
fn snapshot_record_beyond_commit_index_is_ignored() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a"), entry(2, "b")], Some(state(1, 1))));
    ready(wal.save_snapshot(&snapshot_at(2))).unwrap();
    drop(wal);
    let snapshots = ready(snapshot_records(&disk, Path::new("member/wal"))).unwrap();
    assert_eq!(snapshots, [SnapshotRecord { position: LogPosition::ZERO, conf_state: None }]);
}

#[test]
fn open_wal_is_locked_against_other_writers() {
    let (disk, wal) = new_wal(4096);
    let second = reopen(&disk, 4096, LogPosition::ZERO);
    assert!(matches!(second, Err(WalError::Fault(Fault::Locked { path })) if path == wal_path(FIRST_SEGMENT)));
    assert!(ready(read(&disk, Path::new("member/wal"), LogPosition::ZERO)).is_ok(), "reading needs no lock");
    drop(wal);
    assert!(reopen(&disk, 4096, LogPosition::ZERO).is_ok());
}

#[test]
fn torn_write_is_repaired_once_and_backed_up() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a")], Some(state(1, 0))));
    ready(wal.sync()).unwrap();
    let end = wal.end.offset;
    wal.append(&write(vec![entry(2, "this one is cut off")], None));
    ready(wal.sync()).unwrap();
    drop(wal);
    let mut bytes = disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap();
    bytes.truncate(end as usize + 20);
    disk.put(&wal_path(FIRST_SEGMENT), bytes.clone());

    assert!(reopen(&disk, 4096, LogPosition::ZERO).unwrap_err().is_repairable());
    assert_eq!(disk.bytes(&wal_path(FIRST_SEGMENT)), Some(bytes.clone()), "opening alone changes nothing");
    assert_eq!(ready(read(&disk, Path::new("member/wal"), LogPosition::ZERO)).unwrap().entries, [entry(1, "a")]);
    let (wal, recovered) = ready(Wal::open_repairing(disk.clone(), options(4096), LogPosition::ZERO, None)).unwrap();
    assert_eq!(recovered.entries, [entry(1, "a")]);
    assert_eq!(
        disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap().len() as u64,
        end,
        "a repaired file is not extended again"
    );
    assert_eq!(disk.bytes(&wal_path(&format!("{FIRST_SEGMENT}.broken"))), Some(bytes));
    drop(wal);
    assert_eq!(ready(repair(&disk, Path::new("member/wal"))).unwrap(), RepairOutcome::Intact);
}

#[test]
fn corrupt_length_is_not_mistaken_for_torn_write() {
    let (disk, mut wal) = new_wal(64 * 1024);
    wal.append(&write(vec![entry(1, "a")], Some(state(1, 0))));
    let start = wal.end.offset as usize;
    wal.append(&write(vec![entry(2, "the length before this one rots"), entry(3, "and this one is sound")], None));
    ready(wal.sync()).unwrap();
    drop(wal);
    let intact = disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap();
    for bit in 0..64 {
        let mut corrupted = intact.clone();
        corrupted[start + bit / 8] ^= 1 << (bit % 8);
        disk.put(&wal_path(FIRST_SEGMENT), corrupted.clone());
        let result = ready(Wal::open_repairing(disk.clone(), options(64 * 1024), LogPosition::ZERO, None));
        let error = result.err().unwrap_or_else(|| panic!("bit {bit}: the WAL was truncated and accepted"));
        assert!(matches!(error, WalError::Corrupt(DecodeError { offset, .. }) if offset == start as u64), "{error}");
        assert_eq!(disk.bytes(&wal_path(FIRST_SEGMENT)), Some(corrupted), "bit {bit}: the segment must be unchanged");
    }
}

#[test]
fn corruption_in_earlier_segment_is_not_repaired() {
    let (disk, mut wal) = new_wal(512);
    fill(&mut wal, 3);
    let second = wal.segments[1].path.clone();
    ready(wal.close()).unwrap();
    let mut bytes = disk.bytes(&second).unwrap();
    bytes.truncate(bytes.len() - 8);
    disk.put(&second, bytes.clone());
    let error = ready(Wal::open_repairing(disk.clone(), options(512), LogPosition::ZERO, None)).err().unwrap();
    assert!(matches!(error, WalError::Corrupt(DecodeError { file, .. }) if file == second));
    assert_eq!(disk.bytes(&second), Some(bytes));
}

#[test]
fn snapshot_beyond_last_entry_names_next_segment() {
    let (disk, mut wal) = new_wal(512);
    wal.append(&write(vec![entry(1, "a")], Some(state(1, 1))));
    ready(wal.save_snapshot(&snapshot_at(10))).unwrap();
    ready(wal.close()).unwrap();
    let (mut wal, recovered) = ready(Wal::open(disk, options(512), snapshot_at(10).position)).unwrap();
    assert_eq!(recovered.entries, [], "the entry precedes the snapshot");
    wal.append(&write(Vec::new(), Some(state(2, 10))));
    while wal.segments.len() < 2 {
        wal.append(&write(Vec::new(), Some(state(2, 10))));
        ready(wal.cut_if_full()).unwrap();
    }
    assert_eq!(wal.segments[1].name, SegmentName { seq: 1, index: Index(11) });
}

#[test]
fn new_segment_repeats_hard_state_from_before_restart() {
    let (disk, mut wal) = new_wal(512);
    wal.append(&write(vec![entry(1, "a")], Some(state(3, 1))));
    ready(wal.close()).unwrap();
    let (mut wal, _) = ready(Wal::open(disk.clone(), options(512), LogPosition::ZERO)).unwrap();
    let mut index = 1;
    while wal.segments.len() < 2 {
        index += 1;
        wal.append(&write(vec![entry(index, "some payload of some length")], None));
        ready(wal.cut_if_full()).unwrap();
    }
    wal.append(&write(vec![entry(index + 1, "")], None));
    ready(wal.save_snapshot(&snapshot_at(index + 1))).unwrap();
    ready(wal.close()).unwrap();
    disk.put(&wal_path(FIRST_SEGMENT), Vec::new());
    let recovered = reopen(&disk, 512, snapshot_at(index + 1).position).unwrap();
    assert_eq!(recovered.hard_state, state(3, 1), "the first segment may have been purged");
}

#[test]
fn open_fails_without_matching_snapshot_record() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a"), entry(2, "b")], Some(state(1, 2))));
    ready(wal.save_snapshot(&snapshot_at(1))).unwrap();
    ready(wal.close()).unwrap();
    assert_eq!(reopen(&disk, 4096, snapshot_at(1).position).unwrap().entries, [entry(2, "b")]);
    let other_term = LogPosition { term: Term(2), ..snapshot_at(1).position };
    let error = reopen(&disk, 4096, other_term).unwrap_err();
    assert!(
        matches!(&error, WalError::Corrupt(corruption) if corruption.kind == DecodeErrorKind::SnapshotMismatch),
        "{error}"
    );
    assert!(matches!(reopen(&disk, 4096, snapshot_at(2).position), Err(WalError::SnapshotNotFound { index: 2, .. })));
}

#[test]
fn repair_does_not_truncate_corrupt_records() {
    let (disk, mut wal) = new_wal(512);
    fill(&mut wal, 3);
    let (second, last) = (wal.segments[1].path.clone(), wal.segments[2].path.clone());
    ready(wal.close()).unwrap();
    let mut torn = disk.bytes(&second).unwrap();
    torn.truncate(torn.len() - 8);
    disk.put(&second, torn);
    let mut corrupted = disk.bytes(&last).unwrap();
    // Flip a bit in the data of the metadata record, which follows the CRC frame.
    corrupted[16 + 8 + 10] ^= 1;
    disk.put(&last, corrupted.clone());
    let error = ready(Wal::open_repairing(disk.clone(), options(512), LogPosition::ZERO, None)).err().unwrap();
    assert!(matches!(&error, WalError::Corrupt(DecodeError { file, .. }) if *file == second), "{error}");
    let error = ready(repair(&disk, &options(512).dir)).unwrap_err();
    assert!(matches!(&error, WalError::Corrupt(DecodeError { file, .. }) if *file == last), "{error}");
    assert!(!error.is_repairable());
    assert_eq!(disk.bytes(&last), Some(corrupted));
    assert_eq!(ready(disk.list(Path::new("member/wal"))).unwrap().len(), 3, "no backup is made without truncation");
}

#[test]
fn listing_snapshots_fails_without_segments() {
    let disk = MemoryDisk::new();
    ready(disk.create_dir_all(Path::new("member/wal"))).unwrap();
    let result = ready(snapshot_records(&disk, Path::new("member/wal")));
    assert!(matches!(result, Err(WalError::FileNotFound { index: 0, .. })));
}

#[test]
fn term_or_vote_change_and_required_writes_are_synced() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(Vec::new(), Some(state(1, 0))));
    ready(wal.sync()).unwrap();
    let new_vote = HardState { vote: Some(MemberId(8)), ..state(1, 0) };
    let cases = [
        (Sync::NotNeeded, state(1, 1), 0),
        (Sync::NotNeeded, state(2, 1), 1),
        (Sync::NotNeeded, new_vote, 1),
        (Sync::NotNeeded, new_vote, 0),
        (Sync::Required, new_vote, 1),
    ];
    for (sync, changed, syncs) in cases {
        let before = disk.syncs();
        wal.append(&Write { sync, ..write(Vec::new(), Some(changed)) });
        ready(wal.sync()).unwrap();
        assert_eq!(disk.syncs() - before, syncs, "{changed:?}");
    }
}

#[test]
fn unsynced_buffer_is_bounded() {
    let (disk, mut wal) = new_wal(1 << 20);
    wal.append(&write(Vec::new(), Some(state(1, 1))));
    ready(wal.sync()).unwrap();
    let syncs = disk.syncs();
    for commit in 2..20_000 {
        wal.append(&Write { sync: Sync::NotNeeded, ..write(Vec::new(), Some(state(1, commit))) });
        ready(wal.sync()).unwrap();
        assert!(wal.end.pending.len() < LAZY_BYTES_MAX);
    }
    assert_eq!(disk.syncs(), syncs);
}

#[test]
fn only_last_segment_can_have_torn_write() {
    let (disk, mut wal) = new_wal(1024);
    let long = Entry { payload: Bytes::from(vec![7; 1500]), ..entry(1, "") };
    wal.append(&write(vec![long], None));
    ready(wal.cut_if_full()).unwrap();
    wal.append(&write(vec![entry(2, "a")], Some(state(1, 2))));
    ready(wal.close()).unwrap();
    let mut bytes = disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap();
    bytes[512..1024].fill(0);
    disk.put(&wal_path(FIRST_SEGMENT), bytes.clone());
    let error = ready(Wal::open_repairing(disk.clone(), options(1024), LogPosition::ZERO, None)).err().unwrap();
    let WalError::Corrupt(DecodeError { kind, .. }) = &error else { panic!("{error}") };
    assert!(matches!(kind, DecodeErrorKind::Crc { .. }) && !error.is_repairable());
    assert_eq!(disk.bytes(&wal_path(FIRST_SEGMENT)), Some(bytes));
}

#[test]
fn zeroed_header_is_corrupt_unless_its_sector_was_lost() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a")], None));
    ready(wal.sync()).unwrap();
    let end = wal.end.offset as usize;
    wal.append(&write(vec![Entry { payload: Bytes::from(vec![7; 600]), ..entry(2, "") }], None));
    ready(wal.sync()).unwrap();
    drop(wal);
    let mut bytes = disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap();
    bytes[end..end + 8].fill(0);
    disk.put(&wal_path(FIRST_SEGMENT), bytes.clone());
    let error = ready(Wal::open_repairing(disk.clone(), options(4096), LogPosition::ZERO, None)).err().unwrap();
    assert!(matches!(error, WalError::Corrupt(DecodeError { offset, .. }) if offset == end as u64), "{error}");
    assert_eq!(disk.bytes(&wal_path(FIRST_SEGMENT)).as_ref(), Some(&bytes));

    // A torn write: the data in the next sector is backed up, and then wiped.
    bytes[end..512].fill(0);
    disk.put(&wal_path(FIRST_SEGMENT), bytes.clone());
    assert_eq!(reopen(&disk, 4096, LogPosition::ZERO).unwrap().entries, [entry(1, "a")]);
    assert_eq!(disk.bytes(&wal_path(&format!("{FIRST_SEGMENT}.broken"))), Some(bytes));
    assert!(disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap()[end..].iter().all(|byte| *byte == 0));
}

#[test]
fn no_io_after_failed_fsync() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a")], None));
    disk.fail_syncs(1);
    assert!(matches!(ready(wal.sync()), Err(Fault::Disk { op: "sync", .. })));
    let (bytes, syncs) = (disk.bytes(&wal_path(FIRST_SEGMENT)), disk.syncs());
    wal.append(&write(vec![entry(2, "b")], None));
    assert!(matches!(ready(wal.sync()), Err(Fault::Poisoned { .. })));
    assert!(matches!(ready(wal.save_snapshot(&snapshot_at(1))), Err(Fault::Poisoned { .. })));
    assert!(matches!(ready(wal.prepare()), Err(Fault::Poisoned { .. })));
    assert!(matches!(ready(wal.close()), Err(Fault::Poisoned { .. })));
    assert_eq!((disk.bytes(&wal_path(FIRST_SEGMENT)), disk.syncs()), (bytes, syncs));
}

#[test]
fn active_segment_grows_until_next_can_be_allocated() {
    let (disk, mut wal) = new_wal(512);
    disk.limit_allocation(Some(100));
    assert_eq!(ready(wal.prepare()).unwrap(), DiskSpace::Low);
    for index in 1..=30 {
        wal.append(&write(vec![entry(index, "some payload of some length")], None));
        ready(wal.cut_if_full()).unwrap();
        ready(wal.sync()).unwrap();
    }
    assert_eq!(wal.segments.len(), 1);
    disk.limit_allocation(None);
    assert_eq!(ready(wal.prepare()).unwrap(), DiskSpace::Enough);
    ready(wal.cut_if_full()).unwrap();
    assert_eq!(wal.segments.len(), 2);
    ready(wal.close()).unwrap();
    assert_eq!(reopen(&disk, 512, LogPosition::ZERO).unwrap().entries.len(), 30);
}

#[test]
fn prepare_creates_only_one_spare_segment() {
    let (disk, mut wal) = new_wal(512);
    for _ in 0..2 {
        assert_eq!(ready(wal.prepare()).unwrap(), DiskSpace::Enough);
        assert_eq!(ready(disk.list(Path::new("member/wal"))).unwrap(), ["0.tmp", FIRST_SEGMENT]);
    }
}

#[test]
fn stale_data_in_spare_segment_is_wiped() {
    let (disk, mut wal) = new_wal(512);
    disk.put(&wal_path("0.tmp"), vec![0xff; 2000]);
    fill(&mut wal, 2);
    drop(wal);
    assert!(reopen(&disk, 512, LogPosition::ZERO).is_ok());
}

#[test]
fn unrelated_files_are_ignored() {
    let (disk, wal) = new_wal(4096);
    drop(wal);
    disk.put(&wal_path("notes.txt"), b"x".to_vec());
    disk.put(&wal_path("0000000000000000-0000000000000000.wal.broken"), b"x".to_vec());
    assert_eq!(ready(list_segments(&disk, Path::new("member/wal"))).unwrap().len(), 1);
    assert!(ready(disk.open(&wal_path("notes.txt"), Access::Read)).is_ok());
}

#[test]
fn fuzz_target_distinguishes_wal_from_garbage() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write(vec![entry(1, "a")], Some(state(1, 0))));
    ready(wal.sync()).unwrap();
    let end = wal.end.offset as usize;
    let bytes = disk.bytes(&wal_path(FIRST_SEGMENT)).unwrap();
    assert_eq!(fuzz::decode_and_repair(&bytes), fuzz::Outcome::Opened { entries: 1, was_repaired: false });
    let truncated = fuzz::decode_and_repair(&bytes[..end - 1]);
    assert_eq!(truncated, fuzz::Outcome::Opened { entries: 1, was_repaired: true });
    assert!(matches!(fuzz::decode_and_repair(b"no log at all, nothing like it"), fuzz::Outcome::Refused(_)));
}
