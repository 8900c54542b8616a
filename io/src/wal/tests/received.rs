//! Tests of the WAL's invariants when a snapshot is received from the leader.

use std::slice;

use super::*;

/// The write that records a leader's snapshot at `index` in term 2.
fn leader_snapshot(index: u64) -> Write {
    let position = LogPosition { index: Index(index), term: Term(2) };
    let snapshot =
        Some(Snapshot { mark: position, configuration: Configuration::of_voters([MemberId(7), MemberId(8)]) });
    Write { snapshot, entries: Vec::new(), hard_state: Some(state(2, index)), sync: Sync::Required }
}

#[test]
fn leader_snapshot_discards_earlier_entries() {
    let new_entry = |index| Entry { term: Term(2), ..entry(index, "new") };
    // One log ends before the snapshot; the other has conflicting entries at and after it.
    for old in [4, 12] {
        let (disk, mut wal) = new_wal(4096);
        wal.append(&write((1..=old).map(|index| entry(index, "old")).collect(), Some(state(1, 3))));
        wal.append(&leader_snapshot(10));
        wal.append(&write(vec![new_entry(11)], None));
        ready(wal.sync()).unwrap();
        drop(wal);
        let (recovered, base) = open_newest(&disk, LogPosition::ZERO).unwrap();
        assert_eq!(base, LogPosition { index: Index(10), term: Term(2) });
        assert_eq!((recovered.entries, recovered.hard_state), (vec![new_entry(11)], state(2, 10)), "{old} old entries");
    }
}

#[test]
fn log_continues_after_leader_snapshot() {
    let (disk, mut wal) = new_wal(4096);
    wal.append(&write((1..=12).map(|index| entry(index, "old")).collect(), Some(state(1, 3))));
    wal.append(&leader_snapshot(10));
    ready(wal.sync()).unwrap();
    drop(wal);
    let (recovered, base) = open_newest(&disk, LogPosition::ZERO).unwrap();
    assert_eq!((recovered.entries, base.index), (Vec::new(), Index(10)), "no old entries remain");
    // A later local snapshot record discards nothing.
    let (mut wal, _) = ready(Wal::open(disk.clone(), options(4096), base)).unwrap();
    let local_entry = Entry { term: Term(2), ..entry(11, "new") };
    wal.append(&write(vec![local_entry.clone(), Entry { term: Term(2), ..entry(12, "new") }], Some(state(2, 12))));
    ready(wal.save_snapshot(&SnapshotRecord { position: local_entry.mark(), conf_state: None })).unwrap();
    drop(wal);
    let (recovered, base) = open_newest(&disk, LogPosition::ZERO).unwrap();
    assert_eq!((recovered.entries.len(), base), (1, local_entry.mark()));
}

/// The current store keeps taking snapshots while the leader's waits to be installed, so its records arrive late.
#[test]
fn late_local_snapshot_does_not_hide_leader_snapshot() {
    let new_entry = Entry { term: Term(2), ..entry(11, "new") };
    let late_writers: [fn(&mut Wal<MemoryDisk>); 2] = [save_stale_snapshot, force_stale_snapshot_record];
    let suffixes: [&[Entry]; 2] = [slice::from_ref(&new_entry), &[]];
    for (write_late, suffix) in
        late_writers.into_iter().flat_map(|write_late| suffixes.map(|suffix| (write_late, suffix)))
    {
        let (disk, mut wal) = new_wal(4096);
        wal.append(&write((1..=6).map(|index| entry(index, "old")).collect(), Some(state(1, 6))));
        wal.append(&leader_snapshot(10));
        wal.append(&write(suffix.to_vec(), None));
        write_late(&mut wal);
        drop(wal);
        for hint in [LogPosition::ZERO, snapshot_at(4).position] {
            let (recovered, base) = open_newest(&disk, hint).unwrap();
            assert_eq!((recovered.entries, base.index), (suffix.to_vec(), Index(10)));
        }
        let snapshots = ready(snapshot_records(&disk, Path::new("member/wal"))).unwrap();
        assert_eq!(snapshots.last().map(|snapshot| snapshot.position.index), Some(Index(10)));
    }
}

fn save_stale_snapshot(wal: &mut Wal<MemoryDisk>) {
    let pending = wal.pending_bytes();
    let expected_offset = wal.end.offset + pending as u64;
    ready(wal.save_snapshot(&snapshot_at(4))).unwrap();
    assert_eq!((wal.pending_bytes(), wal.end.offset), (0, expected_offset), "only earlier records are synced");
}

fn force_stale_snapshot_record(wal: &mut Wal<MemoryDisk>) {
    entry::put_snapshot(&mut wal.end.pending, &mut wal.end.crc, &snapshot_at(4));
    ready(wal.sync()).unwrap();
}
