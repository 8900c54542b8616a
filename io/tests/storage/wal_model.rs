//! Runs random histories against the WAL. Recovery must match both a reference reader of its files and an in-memory
//! model.

use std::path::Path;

use bytes::Bytes;
use proptest::prelude::*;

use detcd_core::ids::{Index, MemberId};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::disk::MemoryDisk;
use detcd_io::wal::fuzz::ready;
use detcd_io::wal::{EMPTY_WRITE, Metadata, Opened, Options, SnapshotRecord, Wal, read, snapshot_records};
use detcd_proto::raftpb;

#[derive(Clone, Debug)]
enum Op {
    /// Appends new entries, starting `back` entries before the end of the log.
    Append {
        back: u64,
        lengths: Vec<usize>,
        kind: EntryKind,
    },
    Vote {
        member: u64,
    },
    Commit,
    Snapshot,
    Reopen,
}

fn op() -> impl Strategy<Value = Op> {
    let kind = prop_oneof![8 => Just(EntryKind::Normal), 1 => Just(EntryKind::ConfChange)];
    prop_oneof![
        6 => (0_u64..3, prop::collection::vec(0_usize..400, 1..4), kind).prop_map(|(back, mut lengths, kind)| {
            if kind != EntryKind::Normal {
                // A membership change needs a payload. One without is never written and is rejected when read.
                lengths.iter_mut().for_each(|length| *length = (*length).max(1));
            }
            Op::Append { back, lengths, kind }
        }),
        1 => (0_u64..3).prop_map(|member| Op::Vote { member }),
        2 => Just(Op::Commit),
        1 => Just(Op::Snapshot),
        1 => Just(Op::Reopen),
    ]
}

/// The expected content of the WAL.
#[derive(Default)]
struct Model {
    entries: Vec<Entry>,
    state: HardState,
    snapshot: LogPosition,
}

impl Model {
    fn write(&mut self, op: &Op) -> Option<Write> {
        match op {
            Op::Append { back, lengths, kind } => {
                // Committed entries are never overwritten.
                let first = (self.entries.len() as u64).saturating_sub(*back).max(self.state.commit.0) + 1;
                self.state.term = self.state.term.next();
                self.entries.truncate(first as usize - 1);
                let term = self.state.term;
                let new = lengths.iter().enumerate().map(|(offset, length)| Entry {
                    term,
                    index: Index(first + offset as u64),
                    kind: *kind,
                    payload: Bytes::from(vec![*length as u8; *length]),
                });
                let new = new.collect::<Vec<_>>();
                self.entries.extend(new.iter().cloned());
                Some(Write { snapshot: None, entries: new, hard_state: Some(self.state), sync: Sync::Required })
            }
            Op::Vote { member } => {
                self.state.term = self.state.term.next();
                self.state.vote = Some(*member).filter(|id| *id != 0).map(MemberId);
                Some(Write { snapshot: None, entries: Vec::new(), hard_state: Some(self.state), sync: Sync::Required })
            }
            Op::Commit => {
                self.state.commit = Index(self.entries.len() as u64);
                let is_first = self.state == HardState::default();
                let hard_state = (!is_first).then_some(self.state);
                Some(Write { snapshot: None, entries: Vec::new(), hard_state, sync: Sync::NotNeeded })
            }
            Op::Snapshot | Op::Reopen => None,
        }
    }

    /// The snapshot record at the commit index, if that is newer than the last one.
    fn next_snapshot(&mut self) -> Option<SnapshotRecord> {
        let index = self.state.commit;
        if index <= self.snapshot.index {
            return None;
        }
        self.snapshot = self.entries[index.0 as usize - 1].mark();
        let conf_state = raftpb::ConfState { voters: vec![1], auto_leave: Some(false), ..Default::default() };
        Some(SnapshotRecord { position: self.snapshot, conf_state: Some(conf_state) })
    }
}

fn run_history(ops: &[Op], segment_bytes: u64) {
    let (disk, dir) = (MemoryDisk::new(), Path::new("wal"));
    let options = Options { segment_bytes, ..Options::new(dir) };
    let metadata = Metadata { member: MemberId(1), cluster: 2 };
    let mut wal = ready(Wal::create(disk.clone(), options.clone(), metadata, &EMPTY_WRITE)).unwrap();
    let mut model = Model::default();
    for op in ops {
        if let Some(write) = model.write(op) {
            wal.append(&write);
            ready(wal.cut_if_full()).unwrap();
        }
        match op {
            Op::Snapshot => {
                if let Some(snapshot) = model.next_snapshot() {
                    ready(wal.save_snapshot(&snapshot)).unwrap();
                }
            }
            Op::Reopen => {
                ready(wal.close()).unwrap();
                let (reopened, recovered) = ready(Wal::open(disk.clone(), options.clone(), model.snapshot)).unwrap();
                assert_eq!(recovered.hard_state, model.state);
                assert_eq!(recovered.entries, model.entries[model.snapshot.index.0 as usize..]);
                wal = reopened;
            }
            Op::Append { .. } | Op::Vote { .. } | Op::Commit => {}
        }
    }
    ready(wal.close()).unwrap();

    let snapshots = ready(snapshot_records(&disk, dir)).unwrap();
    let newest = snapshots.last().unwrap().position;
    assert_eq!(newest, model.snapshot);
    let beyond = LogPosition { index: newest.index.next(), ..newest };
    for hint in snapshots.iter().map(|snapshot| snapshot.position).chain([beyond]) {
        let opened = ready(Wal::open_newest(disk.clone(), options.clone(), hint, None)).unwrap();
        let Opened { wal, recovered, snapshot } = opened;
        assert_eq!((recovered.hard_state, snapshot), (model.state, newest), "{hint:?}");
        assert_eq!(recovered.entries, model.entries[newest.index.0 as usize..], "{hint:?}");
        drop(wal);
    }
    let frames = crate::reference_wal::all_frames(&disk, dir);
    for start in [LogPosition::ZERO, newest] {
        let expected = crate::reference_wal::replay(&frames, start.index.0);
        let actual = ready(read(&disk, dir, start)).unwrap();
        assert_eq!((actual.hard_state, &actual.entries[..]), (model.state, &model.entries[start.index.0 as usize..]));
        assert_eq!((actual.hard_state, actual.entries), expected);
    }
}

proptest! {
    #[test]
    fn wal_recovery_matches_reference(
        ops in prop::collection::vec(op(), 0..60),
        segment_bytes in 300_u64..3000,
    ) {
        run_history(&ops, segment_bytes);
    }
}
