//! Tests of a power loss while a new term or vote is synced to the WAL and to the watermark at the same time.

use super::*;

fn hard_state(term: u64, vote: Option<u64>) -> HardState {
    HardState { term: Term(term), vote: vote.map(MemberId), commit: Index(1) }
}

/// Starts as a member does, and returns the hard state.
fn restart(disk: &MemoryDisk) -> HardState {
    let (mut wal, recovered) = ready(Wal::open(disk.clone(), options(4096), LogPosition::ZERO)).unwrap();
    ready(wal.recover_ballot(recovered.hard_state)).unwrap()
}

#[test]
fn member_starts_with_the_later_ballot_of_either_file() {
    let before = hard_state(2, None);
    for after in [hard_state(2, Some(9)), hard_state(3, None), hard_state(3, Some(9))] {
        for lagging_file in [FIRST_SEGMENT, WATERMARK_FILE].map(wal_path) {
            let (disk, mut wal) = new_wal(4096);
            wal.append(&write(vec![entry(1, "a")], Some(before)));
            ready(wal.sync()).unwrap();
            ready(wal.start_watermark(Index::ZERO)).unwrap();
            let old_bytes = disk.bytes(&lagging_file).unwrap();
            wal.append(&write(Vec::new(), Some(after)));
            // The files keep what was written before the failed sync.
            disk.fail_syncs(1);
            assert!(ready(wal.sync()).is_err());
            drop(wal);
            disk.put(&lagging_file, old_bytes);

            assert_eq!(restart(&disk), after, "{lagging_file:?}");
            ready(disk.remove_file(&wal_path(WATERMARK_FILE))).unwrap();
            assert_eq!(restart(&disk), after, "the WAL has the ballot by itself");
        }
    }
}
