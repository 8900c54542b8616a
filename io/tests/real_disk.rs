//! Tests `RealDisk`: the same operations as the in-memory disk, plus locks that other processes can see.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use bytes::Bytes;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::Fault;
use detcd_io::disk::shrink::Shrinking;
use detcd_io::disk::{Access, Disk, File, Kind, Lock, RealDisk, exists, read_all, write_whole};
use detcd_io::wal::fuzz::ready;
use detcd_io::wal::{Metadata, NOTHING, Options, SEGMENT_BYTES, Wal, WalError, names, purge};

#[test]
fn a_log_lives_in_real_files() {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("member").join("wal");
    ready(RealDisk::default().create_dir_all(dir.parent().unwrap())).unwrap();
    let options = Options { segment_bytes: 4096, ..Options::new(&dir) };
    let mut wal = ready(Wal::create(
        RealDisk::default(),
        options.clone(),
        Metadata { member: MemberId(1), cluster: 2 },
        &NOTHING,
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
    let before = ready(names(&RealDisk::default(), &dir)).unwrap().len();
    assert!(before > 5);
    assert_eq!(ready(purge(&RealDisk::default(), &dir, 2, Index(u64::MAX))).unwrap(), before - 2);
    assert!(
        !ready(RealDisk::default().list(&dir)).unwrap().iter().any(|name| name.to_string_lossy().ends_with(".tmp"))
    );
}

#[test]
fn a_new_log_takes_the_room_of_a_whole_file() {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("wal");
    let wal = ready(Wal::create(
        RealDisk::default(),
        Options::new(&dir),
        Metadata { member: MemberId(1), cluster: 2 },
        &NOTHING,
    ))
    .unwrap();
    let stat = ready(RealDisk::default().stat(&dir.join("0000000000000000-0000000000000000.wal"))).unwrap();
    assert_eq!((stat.kind, stat.size_bytes, stat.mode), (Kind::File, SEGMENT_BYTES, 0o600));
    let stat = ready(RealDisk::default().stat(&dir)).unwrap();
    assert_eq!((stat.kind, stat.mode), (Kind::Directory, 0o700));
    drop(wal);
}

#[test]
fn room_that_was_never_written_holds_no_data() {
    const ROOM_BYTES: u64 = 8 << 20;
    let place = tempfile::tempdir().unwrap();
    let file = ready(RealDisk::default().open(&place.path().join("file"), Access::CreateNew)).unwrap();
    ready(file.allocate(ROOM_BYTES)).unwrap();
    ready(file.write_all_at(b"x", 5)).unwrap();
    ready(file.write_all_at(b"y", ROOM_BYTES / 2)).unwrap();
    ready(file.sync_all()).unwrap();
    let mut bytes = vec![0; 128 << 10];
    for part in 0..4 {
        // Read sequentially to trigger the kernel's readahead.
        ready(file.read_at(&mut bytes, part * (128 << 10))).unwrap();
    }
    let (mut place, mut found, mut read_bytes) = (1, Vec::new(), 0);
    while let Some(data) = ready(file.data_from(place)).unwrap() {
        assert!(place <= data.start && data.start < data.end);
        place = data.start;
        while place < data.end.min(ROOM_BYTES) {
            let most = usize::try_from(data.end - place).unwrap_or(usize::MAX).min(bytes.len());
            let read = ready(file.read_at(&mut bytes[..most], place)).unwrap();
            found.extend(bytes[..read].iter().copied().filter(|byte| *byte != 0));
            place += read as u64;
            read_bytes += read as u64;
        }
        // A file system that cannot report holes treats the whole file as data.
        assert!(data.end == u64::MAX || read_bytes < ROOM_BYTES / 4, "room that was only read counts as data");
        if data.end == u64::MAX {
            break;
        }
    }
    assert_eq!(found, b"xy", "nothing that was written is passed over");
}

#[test]
fn a_lock_is_seen_by_every_other_open_file() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("lock");
    let first = ready(RealDisk::default().open(&path, Access::CreateNew)).unwrap();
    let second = ready(RealDisk::default().open(&path, Access::Write)).unwrap();
    assert_eq!(ready(first.lock()).unwrap(), Lock::Taken);
    assert_eq!(ready(second.lock()).unwrap(), Lock::Elsewhere);
    drop(first);
    assert_eq!(ready(second.lock()).unwrap(), Lock::Taken);
}

#[test]
fn files_are_written_whole_and_read_within_a_bound() {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path();
    ready(write_whole(&RealDisk::default(), dir, "a", b"first, and longer")).unwrap();
    ready(write_whole(&RealDisk::default(), dir, "a", b"second")).unwrap();
    assert_eq!(ready(read_all(&RealDisk::default(), &dir.join("a"), 6)).unwrap(), b"second");
    let error = ready(read_all(&RealDisk::default(), &dir.join("a"), 5)).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::FileTooLarge);
    assert_eq!(ready(RealDisk::default().list(dir)).unwrap(), ["a"]);
    assert!(!ready(exists(&RealDisk::default(), Path::new("/no/such/file"))).unwrap());
}

/// Syncing a device or a missing directory fails, so success shows that the fsync was skipped.
#[test]
fn nothing_is_synced_where_that_is_left_out() {
    for skips_fsync in [false, true] {
        let disk = RealDisk { skips_fsync };
        let device = ready(disk.open(Path::new("/dev/null"), Access::Write)).unwrap();
        assert_eq!(ready(device.sync_data()).is_ok(), skips_fsync);
        assert_eq!(ready(device.sync_all()).is_ok(), skips_fsync);
        assert_eq!(ready(disk.sync_dir(Path::new("/no/such/directory"))).is_ok(), skips_fsync);
    }
}

#[test]
fn a_removed_file_of_the_log_leaves_in_pieces_unless_it_has_another_name() {
    let (place, disk) = (tempfile::tempdir().unwrap(), RealDisk::default());
    let (path, backup) = (place.path().join("file"), place.path().join("backup"));
    for (is_linked, left) in [(false, 2 << 20), (true, 3 << 20)] {
        let file = ready(disk.open(&path, Access::CreateNew)).unwrap();
        ready(file.set_size(3 << 20)).unwrap();
        let seen = std::fs::File::open(&path).unwrap();
        if is_linked {
            std::fs::hard_link(&path, &backup).unwrap();
        }
        std::fs::remove_file(&path).unwrap();
        if let Some(mut shrinking) = ready(Shrinking::begin_of_log(file)).unwrap() {
            ready(shrinking.advance()).unwrap();
        }
        assert_eq!(seen.metadata().unwrap().len(), left);
    }
}
