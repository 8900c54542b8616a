//! Tests for the WAL writer: group commit, write counts, a full disk, and shutdown after a failure.

use std::path::Path;

use bytes::Bytes;
use tokio::sync::mpsc;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::Fault;
use detcd_io::disk::{Disk, MemoryDisk};
use detcd_io::wal::fuzz::ready;
use detcd_io::wal::{Batch, DiskSpace, EMPTY_WRITE, Metadata, Options, Report, SnapshotRecord, Wal, Writer, read};

fn dir() -> &'static Path {
    Path::new("wal")
}

fn new_wal(disk: &MemoryDisk) -> Wal<MemoryDisk> {
    let options = Options { segment_bytes: 4096, ..Options::new(dir()) };
    ready(Wal::create(disk.clone(), options, Metadata { member: MemberId(1), cluster: 2 }, &EMPTY_WRITE)).unwrap()
}

fn batch(indexes: std::ops::RangeInclusive<u64>) -> Batch {
    let write = |index| {
        let payload = Bytes::from_static(b"payload");
        let entry = Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, payload };
        let hard_state = HardState { term: Term(1), vote: None, commit: Index(index) };
        Write { snapshot: None, entries: vec![entry], hard_state: Some(hard_state), sync: Sync::Required }
    };
    Batch { writes: indexes.map(write).collect(), snapshot: None, cuts: false }
}

/// Queues all batches, runs the writer to completion, and returns its reports as text.
fn run(wal: Wal<MemoryDisk>, batches: Vec<Batch>) -> Vec<String> {
    let (batch_sender, batch_receiver) = mpsc::channel(100);
    let (report_sender, mut report_receiver) = mpsc::channel(100);
    for batch in batches {
        batch_sender.try_send(batch).unwrap();
    }
    drop(batch_sender);
    ready(Writer::new(wal, batch_receiver, report_sender).run());
    let mut reports = Vec::new();
    while let Ok(report) = report_receiver.try_recv() {
        reports.push(match report {
            Report::Persisted { writes } => format!("persisted {writes}"),
            Report::SnapshotSaved { index } => format!("marked {index}"),
            Report::Cut { index } => format!("cut {index}"),
            Report::Space(DiskSpace::Low) => "no space".to_owned(),
            Report::Space(DiskSpace::Exhausted) => "exhausted".to_owned(),
            Report::Space(DiskSpace::Enough) => "room".to_owned(),
            Report::Failed(Fault::Disk { op, .. }) => format!("failed {op}"),
            Report::Failed(other) => format!("failed: {other}"),
        });
    }
    reports
}

#[test]
fn queued_batches_are_synced_once_and_counted() {
    let disk = MemoryDisk::new();
    let wal = new_wal(&disk);
    let syncs_before = disk.syncs();
    assert_eq!(run(wal, vec![batch(1..=1), batch(2..=6), Batch::default(), batch(7..=7)]), ["persisted 7"]);
    assert_eq!(disk.syncs(), syncs_before + 2, "one sync for the group, one for the clean shutdown");
    assert_eq!(ready(read(&disk, dir(), LogPosition::ZERO)).unwrap().entries.len(), 7);
}

#[test]
fn snapshot_record_is_reported_after_preceding_writes() {
    let disk = MemoryDisk::new();
    let position = LogPosition { index: Index(2), term: Term(1) };
    let snapshot_batch = Batch { snapshot: Some(SnapshotRecord { position, conf_state: None }), ..batch(1..=2) };
    assert_eq!(run(new_wal(&disk), vec![snapshot_batch]), ["persisted 2", "marked 2"]);
    assert!(ready(read(&disk, dir(), position)).unwrap().entries.is_empty());
}

#[test]
fn writer_stops_after_failed_sync() {
    let disk = MemoryDisk::new();
    let wal = new_wal(&disk);
    disk.fail_syncs(1);
    let syncs_before = disk.syncs();
    assert_eq!(run(wal, vec![batch(1..=3), batch(4..=4)]), ["failed sync"]);
    assert_eq!(disk.syncs(), syncs_before + 1);
}

#[test]
fn writer_stops_after_failure_before_first_batch() {
    let disk = MemoryDisk::new();
    let wal = new_wal(&disk);
    // A directory at the path of the preallocated segment makes creating it fail.
    ready(disk.create_dir_all(&dir().join("0.tmp"))).unwrap();
    assert_eq!(run(wal, vec![batch(1..=3)]), ["failed create"]);
    assert!(ready(read(&disk, dir(), LogPosition::ZERO)).unwrap().entries.is_empty());
}

#[test]
fn writes_beyond_allocated_space_wait_in_order_and_resume() {
    let disk = MemoryDisk::new();
    let (batches, batch_receiver) = mpsc::channel(1);
    let (report_sender, mut reports) = mpsc::channel(10);
    let mut writer = Box::pin(Writer::new(new_wal(&disk), batch_receiver, report_sender).run());
    let mut send = |batch| {
        batches.try_send(batch).unwrap();
        assert!(writer.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_pending());
        let (mut persisted, mut space) = (0, None);
        while let Ok(report) = reports.try_recv() {
            match report {
                Report::Persisted { writes } => persisted += writes,
                Report::Space(reported_space) => space = Some(reported_space),
                other => panic!("{other:?}"),
            }
        }
        (persisted, space)
    };
    assert_eq!(send(batch(1..=1)), (1, None));
    disk.limit_allocation(Some(0));
    let (persisted, space) = send(batch(2..=300));
    assert_eq!(space, Some(DiskSpace::Exhausted));
    let segments = ready(detcd_io::wal::list_segments(&disk, dir())).unwrap();
    assert_eq!(segments.len(), 2, "the preallocated segment is used");
    for name in segments {
        assert!(disk.bytes(&dir().join(name.to_string())).unwrap().len() <= 4096, "{name} grew on a full disk");
    }
    assert_eq!(send(batch(301..=301)), (0, None), "a later write must not overtake a blocked one");
    disk.limit_allocation(None);
    assert_eq!(send(Batch::default()), (300 - persisted, Some(DiskSpace::Enough)));
    assert_eq!(ready(read(&disk, dir(), LogPosition::ZERO)).unwrap().entries.len(), 301);
}

#[test]
fn open_on_full_disk_keeps_preallocated_segment() {
    let disk = MemoryDisk::new();
    assert_eq!(run(new_wal(&disk), vec![batch(1..=80)]), ["persisted 80"]);
    disk.limit_allocation(Some(0));
    let options = Options { segment_bytes: 4096, ..Options::new(dir()) };
    let (wal, _) = ready(Wal::open(disk.clone(), options, LogPosition::ZERO)).unwrap();
    assert_eq!(run(wal, vec![batch(81..=81)]), ["persisted 1"]);
}

#[test]
fn writer_reports_full_disk_and_recovered_space() {
    let disk = MemoryDisk::new();
    let wal = new_wal(&disk);
    disk.limit_allocation(Some(0));
    assert_eq!(run(wal, vec![batch(1..=2)]), ["no space", "persisted 2"]);
    let options = Options { segment_bytes: 4096, ..Options::new(dir()) };
    let (wal, recovered) = ready(Wal::open(disk.clone(), options, LogPosition::ZERO)).unwrap();
    assert_eq!(recovered.entries.len(), 2);

    let (batch_sender, batch_receiver) = mpsc::channel(1);
    let (report_sender, mut report_receiver) = mpsc::channel(10);
    let mut writer = Box::pin(Writer::new(wal, batch_receiver, report_sender).run());
    let mut poll = || {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        writer.as_mut().poll(&mut context).is_ready()
    };
    assert!(!poll());
    assert!(matches!(report_receiver.try_recv(), Ok(Report::Space(DiskSpace::Low))));
    disk.limit_allocation(None);
    batch_sender.try_send(Batch::default()).unwrap();
    assert!(!poll());
    assert!(matches!(report_receiver.try_recv(), Ok(Report::Space(DiskSpace::Enough))));
    drop(batch_sender);
    assert!(poll());
    assert!(report_receiver.try_recv().is_err());
}
