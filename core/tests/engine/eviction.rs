//! Tests that evicting Raft entries changes only where payloads are read from, not what members agree on.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::raft::{
    Config, Configuration, Effect, Effects, Entry, EntryKind, EntryRange, EvictedEntries, HardState, Input, Limits,
    LogPosition, Message, Raft, Refusal, Restored, Timer,
};
use proptest::prelude::*;

const MEMBERS: [MemberId; 3] = [MemberId(1), MemberId(2), MemberId(3)];

/// A member whose writes complete immediately and that evicts every entry it can.
struct Member {
    raft: Raft,
    /// Every entry that was ever written, overwritten ones included.
    wal: BTreeMap<LogPosition, Entry>,
    applied: Vec<Entry>,
    refusals: Vec<Refusal>,
}

struct Cluster {
    members: Vec<Member>,
    network: VecDeque<(MemberId, MemberId, Message)>,
    isolated: Option<MemberId>,
    proposals: u64,
}

fn restored(entries: Vec<Entry>, hard_state: HardState) -> Restored {
    let configuration = Configuration::of_voters(MEMBERS);
    Restored { hard_state, base: LogPosition::ZERO, configuration, entries, applied: Index::ZERO }
}

impl Cluster {
    fn new(limits: Limits) -> Self {
        let member = |id| {
            let config = Config { limits, ..Config::new(id) };
            let raft = Raft::restore(config, restored(Vec::new(), HardState::default())).unwrap();
            Member { raft, wal: BTreeMap::new(), applied: Vec::new(), refusals: Vec::new() }
        };
        Self { members: MEMBERS.map(member).into(), network: VecDeque::new(), isolated: None, proposals: 0 }
    }

    fn step(&mut self, at: usize, input: Input) {
        let mut effects = Effects::new();
        self.members[at].raft.step(input, &mut effects);
        self.execute(at, effects);
    }

    fn execute(&mut self, at: usize, effects: Effects) {
        let mut inputs = Vec::new();
        let member = &mut self.members[at];
        for effect in effects {
            match effect {
                Effect::Append(write) => {
                    member.wal.extend(write.entries.into_iter().map(|entry| (entry.mark(), entry)));
                    inputs.push(Input::Persisted { writes: 1 });
                }
                Effect::Apply { entries } => {
                    inputs.push(Input::Applied { upto: entries.last().unwrap().index });
                    member.applied.extend(entries);
                }
                Effect::Send { to, message } => self.network.push_back((MEMBERS[at], to, message)),
                Effect::Refused { why: reason, .. } => member.refusals.push(reason),
                Effect::MakeSnapshot { .. } => panic!("an evicted entry needs no snapshot"),
                _ => {}
            }
        }
        for input in inputs {
            self.step(at, input);
        }
        self.members[at].raft.evict(0);
    }

    /// Reads back at most two entries for one member. Returns whether any were missing.
    fn reload(&mut self, at: usize) -> bool {
        let Member { raft, wal, .. } = &mut self.members[at];
        assert_eq!(raft.log().resident_bytes(), 0);
        let missing = raft.missing_for_apply().or_else(|| Some(raft.missing_for_followers().next()?.1));
        let Some(EntryRange { first, last, term }) = missing else { return false };
        let range = wal.range(LogPosition::new(first, term)..=LogPosition::new(last, term));
        let mut effects = Effects::new();
        raft.reload(range.take(2).map(|(_, entry)| entry.clone()).collect(), &mut effects);
        assert!(!effects.is_empty());
        self.execute(at, effects);
        true
    }

    fn settle(&mut self) {
        loop {
            if let Some((from, to, message)) = self.network.pop_front() {
                if self.isolated.is_none_or(|isolated| isolated != from && isolated != to) {
                    self.step(to.0 as usize - 1, Input::Received { from, message });
                }
            } else if !(0..3).any(|at| self.reload(at)) {
                return;
            }
        }
    }

    fn campaign(&mut self, at: usize) {
        // A leader steps down at its second check without a quorum.
        for member in [0, 1, 2, 0, 1, 2] {
            self.step(member, Input::Expired(Timer::LeaderAlive));
        }
        self.step(at, Input::Expired(Timer::Election));
        self.settle();
    }

    fn propose(&mut self, at: usize) {
        self.proposals += 1;
        let (ticket, payload) = (Ticket(self.proposals), format!("{:068}", self.proposals).into());
        self.step(at, Input::Proposed { ticket, kind: EntryKind::Normal, payload, only_in: None });
    }

    fn heartbeat(&mut self) {
        (0..3).for_each(|at| self.step(at, Input::Expired(Timer::Heartbeat)));
        self.settle();
    }
}

proptest! {
    #[test]
    fn members_apply_identical_entries_with_full_eviction(
        actions in proptest::collection::vec((0..8_u8, 0..3_usize), 1..60),
    ) {
        let mut cluster = Cluster::new(Limits { append_bytes_max: 100, in_flight_messages_max: 3, ..Limits::DEFAULT });
        cluster.campaign(0);
        for (action, at) in actions {
            match action {
                0 => cluster.isolated = Some(MEMBERS[at]),
                1 => cluster.campaign(at),
                2 => cluster.heartbeat(),
                3 => cluster.settle(),
                _ => cluster.propose(at),
            }
        }
        cluster.isolated = None;
        cluster.settle();
        for at in [0, 1, 2, 0, 1, 2] {
            cluster.campaign(at);
            cluster.heartbeat();
        }
        let applied = &cluster.members[0].applied;
        for member in &cluster.members {
            prop_assert_eq!(&member.applied, applied);
            prop_assert_eq!(member.raft.last(), applied.last().unwrap().mark());
        }
        for pair in applied.windows(2) {
            prop_assert_eq!(pair[1].index, pair[0].index.next());
            prop_assert_eq!(pair[1].payload.is_empty(), pair[0].term < pair[1].term, "only a term's first entry is empty");
        }
    }
}

#[test]
fn evicted_entries_count_as_uncommitted_until_they_commit() {
    let mut cluster = Cluster::new(Limits { uncommitted_bytes_max: 300, ..Limits::DEFAULT });
    cluster.campaign(0);
    for round in 1..=3 {
        (0..4).for_each(|_| cluster.propose(0));
        assert_eq!(cluster.members[0].refusals, vec![Refusal::TooMany; round]);
        cluster.settle();
    }
}

#[test]
fn restored_log_reloads_only_current_entries_and_keeps_conf_changes() {
    let entry = |index, term, kind| Entry { term: Term(term), index: Index(index), kind, payload: Bytes::from("x") };
    let log = [entry(1, 1, EntryKind::Normal), entry(2, 1, EntryKind::ConfChange), entry(3, 2, EntryKind::ConfChange)];
    let mut evicted = EvictedEntries::default();
    log.iter().for_each(|entry| evicted.push(entry));
    let hard_state = HardState { term: Term(2), vote: None, commit: Index::ZERO };
    let mut raft =
        Raft::restore_with_evicted(Config::new(MEMBERS[0]), restored(Vec::new(), hard_state), evicted).unwrap();
    assert_eq!((raft.commit(), raft.last()), (Index(2), log[2].mark()), "the first change must be committed");
    assert_eq!(raft.missing_for_apply(), Some(EntryRange { first: Index(1), last: Index(2), term: Term(1) }));

    raft.start(&mut Effects::new());
    let mut effects = Effects::new();
    raft.reload(vec![entry(1, 2, EntryKind::Normal)], &mut effects);
    raft.reload(vec![log[1].clone()], &mut effects);
    raft.reload(vec![log[0].clone(), entry(3, 1, EntryKind::Normal)], &mut effects);
    assert_eq!(effects, []);
    raft.reload(vec![log[0].clone(), entry(2, 1, EntryKind::Normal)], &mut effects);
    assert_eq!(effects, [Effect::Apply { entries: log[..2].to_vec() }]);
}

#[test]
fn restore_refuses_evicted_entries_that_do_not_follow_the_base() {
    let is_restored = [1, 2].map(|index| {
        let mut evicted = EvictedEntries::default();
        evicted.push(&Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, payload: Bytes::new() });
        Raft::restore_with_evicted(Config::new(MEMBERS[0]), Restored::bootstrap(MEMBERS), evicted).is_ok()
    });
    assert_eq!(is_restored, [false, true]);
}
