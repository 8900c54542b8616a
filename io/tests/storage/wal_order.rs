//! Tests the order of the WAL's disk operations, which makes a power loss between any two calls safe.
//!
//! A file's content is synced before it is renamed into place, a name before anything relies on it, and a backup before
//! a truncation.

use std::path::Path;

use crate::recording::RecordingDisk;
use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::disk::Disk as _;
use detcd_io::wal::fuzz::ready;
use detcd_io::wal::{DiskSpace, EMPTY_WRITE, Metadata, Options, Wal, purge, repair};

const FIRST_SEGMENT: &str = "m/wal/0000000000000000-0000000000000000.wal";
const SECOND_SEGMENT: &str = "m/wal/0000000000000001-0000000000000002.wal";

fn options() -> Options {
    Options { dir: "m/wal".into(), segment_bytes: 4096 }
}

fn write(index: u64, length: usize) -> Write {
    let payload = Bytes::from(vec![7; length]);
    let entry = Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, payload };
    let hard_state = HardState { term: Term(1), vote: None, commit: Index(index) };
    Write { snapshot: None, entries: vec![entry], hard_state: Some(hard_state), sync: Sync::Required }
}

fn new_wal() -> (RecordingDisk, Wal<RecordingDisk>) {
    let disk = RecordingDisk::default();
    ready(disk.create_dir_all(Path::new("m"))).unwrap();
    disk.memory.put(Path::new("m/wal.tmp/left-over"), Vec::new());
    disk.take_calls();
    let wal = ready(Wal::create(disk.clone(), options(), Metadata { member: MemberId(1), cluster: 2 }, &EMPTY_WRITE));
    (disk, wal.unwrap())
}

#[test]
fn wal_is_created_atomically_inside_an_existing_directory() {
    let disk = RecordingDisk::default();
    ready(disk.create_dir_all(Path::new("m/wal/lost+found"))).unwrap();
    disk.take_calls();
    ready(Wal::create(disk.clone(), options(), Metadata { member: MemberId(1), cluster: 2 }, &EMPTY_WRITE)).unwrap();
    let calls = disk.take_calls();
    assert_eq!(calls[..5], ["create", "empty", "allocate", "write", "sync"].map(|call| format!("{call} m/wal/0.tmp")));
    let rename = "rename m/wal/0.tmp to m/wal/0000000000000000-0000000000000000.wal";
    assert_eq!(calls[5..], ["remove m/wal/watermark.tmp", rename, "sync m/wal", "sync m"]);
}

#[test]
fn wal_is_created_atomically() {
    let (disk, _wal) = new_wal();
    let staged = "m/wal.tmp/0000000000000000-0000000000000000.wal";
    assert_eq!(
        disk.take_calls(),
        [
            "remove all m/wal.tmp".to_owned(),
            "mkdir m/wal.tmp".to_owned(),
            format!("create {staged}"),
            format!("empty {staged}"),
            format!("allocate {staged}"),
            format!("write {staged}"),
            format!("sync {staged}"),
            "sync m/wal.tmp".to_owned(),
            "rename m/wal.tmp to m/wal".to_owned(),
            "sync m".to_owned(),
        ]
    );
}

#[test]
fn next_segment_is_durable_before_first_append() {
    let (disk, mut wal) = new_wal();
    wal.append(&write(1, 5000));
    disk.take_calls();
    ready(wal.cut_if_full()).unwrap();
    wal.append(&write(2, 5));
    ready(wal.sync()).unwrap();
    // The recorder reports the name under which a file was opened, so the renamed segment is still called 0.tmp.
    assert_eq!(
        disk.take_calls(),
        [
            "create m/wal/0.tmp".to_owned(),
            "empty m/wal/0.tmp".to_owned(),
            "allocate m/wal/0.tmp".to_owned(),
            "write m/wal.tmp/0000000000000000-0000000000000000.wal".to_owned(),
            "sync data m/wal.tmp/0000000000000000-0000000000000000.wal".to_owned(),
            "cut m/wal.tmp/0000000000000000-0000000000000000.wal".to_owned(),
            "sync m/wal.tmp/0000000000000000-0000000000000000.wal".to_owned(),
            "write m/wal/0.tmp".to_owned(),
            "sync m/wal/0.tmp".to_owned(),
            format!("rename m/wal/0.tmp to {SECOND_SEGMENT}"),
            "sync m/wal".to_owned(),
            "write m/wal/0.tmp".to_owned(),
            "sync data m/wal/0.tmp".to_owned(),
        ]
    );
    ready(wal.prepare()).unwrap();
    assert_eq!(disk.take_calls()[0], "create m/wal/1.tmp", "the two names alternate");
    ready(wal.close()).unwrap();
    assert_eq!(disk.take_calls(), ["sync data m/wal/0.tmp"], "the next segment stays as a reserve");
}

#[test]
fn vote_is_written_to_both_files_before_either_is_synced() {
    let (disk, mut wal) = new_wal();
    ready(wal.start_watermark(Index::ZERO)).unwrap();
    disk.take_calls();
    wal.append(&write(1, 5));
    ready(wal.sync()).unwrap();
    let (segment, watermark) = ("m/wal.tmp/0000000000000000-0000000000000000.wal", "m/wal/watermark.tmp");
    let expected = [
        ("write", segment),
        ("write", watermark),
        ("sync data", segment),
        ("sync data", watermark),
        ("write", watermark),
    ];
    assert_eq!(disk.take_calls(), expected.map(|(call, file)| format!("{call} {file}")));
}

#[test]
fn failed_preallocation_releases_its_space() {
    let (disk, mut wal) = new_wal();
    disk.memory.limit_allocation(Some(0));
    disk.take_calls();
    assert_eq!(ready(wal.prepare()).unwrap(), DiskSpace::Low);
    let calls = ["create", "empty", "allocate", "empty"].map(|call| format!("{call} m/wal/0.tmp"));
    assert_eq!(disk.take_calls(), calls);
}

#[test]
fn backup_is_durable_before_truncation() {
    let (disk, mut wal) = new_wal();
    wal.append(&write(1, 5));
    ready(wal.close()).unwrap();
    let bytes = disk.memory.bytes(Path::new(FIRST_SEGMENT)).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    let torn = bytes[..end - 20].to_vec();
    disk.memory.put(Path::new(FIRST_SEGMENT), torn.clone());
    disk.take_calls();
    ready(repair(&disk, Path::new("m/wal"))).unwrap();
    let backup_calls = |copy: &str, last: &[&str]| {
        let first =
            [format!("create {copy}"), format!("write {copy}"), format!("sync {copy}"), "sync m/wal".to_owned()];
        let last = last.iter().map(|call| format!("{call} {FIRST_SEGMENT}"));
        first.into_iter().chain(last).collect::<Vec<_>>()
    };
    assert_eq!(disk.take_calls(), backup_calls(&format!("{FIRST_SEGMENT}.broken"), &["cut", "sync"]));
    assert_eq!(disk.memory.bytes(Path::new(&format!("{FIRST_SEGMENT}.broken"))), Some(torn));

    // Data after the end of the WAL is wiped in the same order.
    let mut garbage = bytes;
    garbage[end + 100] = 1;
    disk.memory.put(Path::new(FIRST_SEGMENT), garbage);
    drop(ready(Wal::open(disk.clone(), options(), LogPosition::ZERO)).unwrap());
    let mut calls = disk.take_calls();
    let rest = calls.split_off(2);
    assert_eq!(calls, ["sync m/wal", "sync m"], "a previous process may not have synced the names");
    assert_eq!(rest, backup_calls(&format!("{FIRST_SEGMENT}.1.broken"), &["cut", "allocate", "sync"]));
}

#[test]
fn failed_backup_is_removed_and_segment_is_unchanged() {
    let (disk, wal) = new_wal();
    ready(wal.close()).unwrap();
    let mut torn = disk.memory.bytes(Path::new(FIRST_SEGMENT)).unwrap();
    torn[2000] = 1;
    disk.memory.put(Path::new(FIRST_SEGMENT), torn.clone());
    disk.memory.fail_syncs(1);
    disk.take_calls();
    assert!(ready(Wal::open(disk.clone(), options(), LogPosition::ZERO)).is_err());
    assert_eq!(
        disk.take_calls().last().unwrap(),
        &format!("remove {FIRST_SEGMENT}.broken"),
        "partial backup is removed"
    );
    assert_eq!(disk.memory.bytes(Path::new(FIRST_SEGMENT)), Some(torn));
}

#[test]
fn purge_removes_and_syncs_one_segment_at_a_time() {
    let (disk, mut wal) = new_wal();
    for index in 1..=4 {
        wal.append(&write(index, 5000));
        ready(wal.cut_if_full()).unwrap();
    }
    ready(wal.close()).unwrap();
    disk.take_calls();
    let third = "m/wal/0000000000000002-0000000000000003.wal";
    assert_eq!(ready(purge(&disk, Path::new("m/wal"), 2, Index(u64::MAX))).unwrap(), 3);
    let expected =
        [FIRST_SEGMENT, SECOND_SEGMENT, third].map(|name| [format!("remove {name}"), "sync m/wal".to_owned()]);
    assert_eq!(disk.take_calls(), expected.concat());
    assert_eq!(ready(purge(&disk, Path::new("m/wal"), 2, Index(u64::MAX))).unwrap(), 0);

    let other = Options { dir: "m/other".into(), ..options() };
    let metadata = Metadata { member: MemberId(1), cluster: 2 };
    let mut wal = ready(Wal::create(disk.clone(), other, metadata, &EMPTY_WRITE)).unwrap();
    wal.append(&write(1, 5000));
    ready(wal.cut_if_full()).unwrap();
    assert_eq!(ready(purge(&disk, Path::new("m/other"), 0, Index(u64::MAX))).unwrap(), 0, "locked segments stay");
    drop(wal);
}
