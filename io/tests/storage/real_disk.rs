//! Tests `RealDisk`: the same operations as the in-memory disk, plus locks that other processes can see.

use std::path::Path;

use bytes::Bytes;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::Fault;
use detcd_io::disk::shrink::ShrinkingFile;
use detcd_io::disk::{Access, Disk, File, Kind, Lock, RealDisk, exists, read_all, write_atomically};
use detcd_io::wal::fuzz::ready;
use detcd_io::wal::{EMPTY_WRITE, Metadata, Options, Wal, WalError, list_segments, purge};

#[test]
fn wal_works_on_real_disk() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("member").join("wal");
    ready(RealDisk::default().create_dir_all(dir.parent().unwrap())).unwrap();
    let options = Options { segment_bytes: 4096, ..Options::new(&dir) };
    let mut wal = ready(Wal::create(
        RealDisk::default(),
        options.clone(),
        Metadata { member: MemberId(1), cluster: 2 },
        &EMPTY_WRITE,
    ))
    .unwrap();
    for index in 1..=200 {
        let payload = Bytes::from(vec![index as u8; 100]);
        let entry = Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, payload };
        let hard_state = HardState { term: Term(1), vote: None, commit: Index(index) };
        wal.append(&Write { snapshot: None, entries: vec![entry], hard_state: Some(hard_state), sync: Sync::Required });
        ready(wal.cut_if_full()).unwrap();
    }
    ready(wal.sync()).unwrap();
    let second = ready(Wal::open(RealDisk::default(), options.clone(), LogPosition::ZERO));
    assert!(matches!(second.err(), Some(WalError::Fault(Fault::Locked { .. }))));
    assert_eq!(ready(purge(&RealDisk::default(), &dir, 1, Index(u64::MAX))).unwrap(), 0, "all files are in use");
    ready(wal.close()).unwrap();
    let (wal, recovered) = ready(Wal::open(RealDisk::default(), options, LogPosition::ZERO)).unwrap();
    assert_eq!(recovered.entries.len(), 200);
    drop(wal);
    let before = ready(list_segments(&RealDisk::default(), &dir)).unwrap().len();
    assert!(before > 5);
    assert_eq!(ready(purge(&RealDisk::default(), &dir, 2, Index(u64::MAX))).unwrap(), before - 2);
    assert!(
        !ready(RealDisk::default().list(&dir)).unwrap().iter().any(|name| name.to_string_lossy().ends_with(".tmp"))
    );
}

#[test]
fn new_wal_preallocates_only_part_of_a_segment() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("wal");
    let wal = ready(Wal::create(
        RealDisk::default(),
        Options::new(&dir),
        Metadata { member: MemberId(1), cluster: 2 },
        &EMPTY_WRITE,
    ))
    .unwrap();
    let stat = ready(RealDisk::default().stat(&dir.join("0000000000000000-0000000000000000.wal"))).unwrap();
    assert_eq!((stat.kind, stat.size_bytes, stat.mode), (Kind::File, 20_000_000, 0o600));
    let stat = ready(RealDisk::default().stat(&dir)).unwrap();
    assert_eq!((stat.kind, stat.mode), (Kind::Directory, 0o700));
    drop(wal);
}

#[test]
fn unwritten_space_is_not_reported_as_data() {
    const ALLOCATED_BYTES: u64 = 8 << 20;
    let temp_dir = tempfile::tempdir().unwrap();
    let file = ready(RealDisk::default().open(&temp_dir.path().join("file"), Access::CreateNew)).unwrap();
    ready(file.allocate(ALLOCATED_BYTES)).unwrap();
    ready(file.write_all_at(b"x", 5)).unwrap();
    ready(file.write_all_at(b"y", ALLOCATED_BYTES / 2)).unwrap();
    ready(file.sync_all()).unwrap();
    let mut bytes = vec![0; 128 << 10];
    for part in 0..4 {
        // Read sequentially to trigger the kernel's readahead.
        ready(file.read_at(&mut bytes, part * (128 << 10))).unwrap();
    }
    let (mut offset, mut nonzero, mut read_bytes) = (1, Vec::new(), 0);
    while let Some(data) = ready(file.data_from(offset)).unwrap() {
        assert!(offset <= data.start && data.start < data.end);
        offset = data.start;
        while offset < data.end.min(ALLOCATED_BYTES) {
            let length = usize::try_from(data.end - offset).unwrap_or(usize::MAX).min(bytes.len());
            let read = ready(file.read_at(&mut bytes[..length], offset)).unwrap();
            nonzero.extend(bytes[..read].iter().copied().filter(|byte| *byte != 0));
            offset += read as u64;
            read_bytes += read as u64;
        }
        // A file system that cannot report holes treats the whole file as data.
        assert!(data.end == u64::MAX || read_bytes < ALLOCATED_BYTES / 4, "unwritten space was reported as data");
        if data.end == u64::MAX {
            break;
        }
    }
    assert_eq!(nonzero, b"xy", "written data must not be skipped");
}

#[test]
fn lock_excludes_other_open_files() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("lock");
    let first = ready(RealDisk::default().open(&path, Access::CreateNew)).unwrap();
    let second = ready(RealDisk::default().open(&path, Access::Write)).unwrap();
    assert_eq!(ready(first.lock()).unwrap(), Lock::Acquired);
    assert_eq!(ready(second.lock()).unwrap(), Lock::Contended);
    drop(first);
    assert_eq!(ready(second.lock()).unwrap(), Lock::Acquired);
}

#[test]
fn files_are_replaced_atomically_and_reads_are_bounded() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    ready(write_atomically(&RealDisk::default(), dir, "a", b"first, and longer")).unwrap();
    ready(write_atomically(&RealDisk::default(), dir, "a", b"second")).unwrap();
    assert_eq!(ready(read_all(&RealDisk::default(), &dir.join("a"), 6)).unwrap(), b"second");
    let error = ready(read_all(&RealDisk::default(), &dir.join("a"), 5)).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::FileTooLarge);
    assert_eq!(ready(RealDisk::default().list(dir)).unwrap(), ["a"]);
    assert!(!ready(exists(&RealDisk::default(), Path::new("/no/such/file"))).unwrap());
}

/// Syncing a device or a missing directory fails, so success shows that the fsync was skipped.
#[test]
fn skips_fsync_disables_all_syncs() {
    for skips_fsync in [false, true] {
        let disk = RealDisk { skips_fsync };
        let device = ready(disk.open(Path::new("/dev/null"), Access::Write)).unwrap();
        assert_eq!(ready(device.sync_data()).is_ok(), skips_fsync);
        assert_eq!(ready(device.sync_all()).is_ok(), skips_fsync);
        assert_eq!(ready(disk.sync_dir(Path::new("/no/such/directory"))).is_ok(), skips_fsync);
    }
}

#[test]
fn purged_segment_shrinks_in_steps_unless_hard_linked() {
    let (temp_dir, disk) = (tempfile::tempdir().unwrap(), RealDisk::default());
    let (path, backup) = (temp_dir.path().join("file"), temp_dir.path().join("backup"));
    for (is_linked, expected_length) in [(false, 2 << 20), (true, 3 << 20)] {
        let file = ready(disk.open(&path, Access::CreateNew)).unwrap();
        ready(file.set_size(3 << 20)).unwrap();
        let observer = std::fs::File::open(&path).unwrap();
        if is_linked {
            std::fs::hard_link(&path, &backup).unwrap();
        }
        std::fs::remove_file(&path).unwrap();
        if let Some(mut shrinking) = ready(ShrinkingFile::begin_wal_segment(file)).unwrap() {
            ready(shrinking.advance()).unwrap();
        }
        assert_eq!(observer.metadata().unwrap().len(), expected_length);
    }
}
