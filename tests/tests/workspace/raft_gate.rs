//! Property test: for arbitrary peer messages in any order, a member never panics, its commit index never decreases,
//! and the entries it applies have no gaps.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::raft::{
    Cause, Change, Config, Configuration, Effect, Effects, Entry, EntryKind, Ignored, Input, LogLost, LogPosition,
    Message, Proposal, Raft, Received, Refusal, Snapshot, Timer,
};
use detcd_tests::disk::initial_state;
use proptest::prelude::*;

/// Mostly small numbers, sometimes boundary values.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![12 => 0..8_u64, 1 => Just(u64::MAX), 1 => Just(u64::MAX - 1), 1 => u64::MAX / 2 - 1..=u64::MAX / 2 + 1]
}

fn bytes() -> impl Strategy<Value = Bytes> {
    let token = number().prop_map(|token| Bytes::copy_from_slice(&token.to_le_bytes()));
    prop_oneof![Just(Bytes::new()), token, prop::collection::vec(any::<u8>(), 0..12).prop_map(Bytes::from)]
}

fn position() -> impl Strategy<Value = LogPosition> {
    (number(), number()).prop_map(|(index, term)| LogPosition::new(Index(index), Term(term)))
}

fn kind() -> impl Strategy<Value = EntryKind> {
    prop_oneof![4 => Just(EntryKind::Normal), 1 => Just(EntryKind::ConfChange), 1 => Just(EntryKind::ConfChangeV2)]
}

/// An append whose entries usually, but not always, follow `previous` contiguously.
fn append() -> impl Strategy<Value = Message> {
    let entries = prop::collection::vec((0..2_u64, kind(), bytes(), prop::bool::weighted(0.05)), 0..4);
    (number(), position(), entries, number()).prop_map(|(term, previous, entries, commit)| {
        let mut last = previous;
        let entry = |(step, kind, payload, has_gap)| {
            last = LogPosition::new(
                Index(last.index.0.wrapping_add(1 + u64::from(has_gap))),
                Term(last.term.0.wrapping_add(step)),
            );
            Entry { term: last.term, index: last.index, kind, payload }
        };
        let entries = entries.into_iter().map(entry).collect();
        Message::Append { term: Term(term), previous, entries, commit: Index(commit) }
    })
}

/// A snapshot whose configuration usually includes the member under test.
fn snapshot() -> impl Strategy<Value = Snapshot> {
    let members = || prop::collection::btree_set(prop_oneof![8 => 1..5_u64, 1 => Just(0)].prop_map(MemberId), 0..4);
    (position(), members(), members(), prop::bool::weighted(0.8)).prop_map(
        |(position, mut voters, learners, is_valid)| {
            if is_valid {
                voters.insert(MemberId(1));
                voters.remove(&MemberId(0));
            }
            let learners = learners.into_iter().filter(|id| !is_valid || (!voters.contains(id) && id.0 != 0)).collect();
            Snapshot { mark: position, configuration: Configuration { voters, learners } }
        },
    )
}

fn change() -> impl Strategy<Value = Option<Change>> {
    (1..5_u64, 0..4_u8).prop_map(|(id, kind)| match kind {
        0 => Some(Change::AddVoter(MemberId(id))),
        1 => Some(Change::AddLearner(MemberId(id))),
        2 => Some(Change::Remove(MemberId(id))),
        _ => None,
    })
}

fn message() -> impl Strategy<Value = Message> {
    let proposals = prop::collection::vec((kind(), bytes()), 0..3);
    let cause = prop_oneof![Just(Cause::Timeout), Just(Cause::Transfer)];
    let term = || number().prop_map(Term);
    let index = || number().prop_map(Index);
    prop_oneof![
        6 => append(),
        2 => (term(), index()).prop_map(|(term, index)| Message::AppendAccepted { term, index }),
        2 => (term(), index(), position()).prop_map(|(term, index, hint)| Message::AppendRejected { term, index, hint }),
        1 => (term(), position(), cause).prop_map(|(term, last, cause)| Message::VoteRequest { term, last, cause }),
        3 => term().prop_map(|term| Message::VoteGranted { term }),
        1 => term().prop_map(|term| Message::VoteRefused { term }),
        1 => (term(), position()).prop_map(|(term, last)| Message::PreVoteRequest { term, last }),
        3 => term().prop_map(|term| Message::PreVoteGranted { term }),
        1 => term().prop_map(|term| Message::PreVoteRefused { term }),
        2 => (term(), index(), bytes()).prop_map(|(term, commit, context)| Message::Heartbeat { term, commit, context }),
        2 => (term(), bytes()).prop_map(|(term, context)| Message::HeartbeatAnswered { term, context }),
        1 => proposals.prop_map(|proposals| Message::Propose {
            proposals: proposals.into_iter().map(|(kind, payload)| Proposal { kind, payload }).collect(),
        }),
        1 => (number(), bytes()).prop_map(|(origin, token)| Message::ReadIndex { origin: MemberId(origin), token }),
        2 => (term(), snapshot()).prop_map(|(term, snapshot)| Message::Snapshot { term, snapshot }),
        1 => Just(Message::TransferLeader),
        1 => term().prop_map(|term| Message::TimeoutNow { term }),
        1 => (term(), index(), bytes()).prop_map(|(term, index, token)| Message::ReadIndexAnswered { term, index, token }),
    ]
}

fn input() -> impl Strategy<Value = Input> {
    prop_oneof![
        12 => (0..5_u64, message()).prop_map(|(from, message)| Input::Received { from: MemberId(from), message }),
        3 => prop::sample::select(Timer::ALL.to_vec()).prop_map(Input::Expired),
        4 => (1..4_u32).prop_map(|writes| Input::Persisted { writes }),
        1 => (kind(), bytes()).prop_map(|(kind, payload)| Input::Proposed { ticket: Ticket(1), kind, payload, only_in: None }),
        1 => (0..5_u64).prop_map(|to| Input::TransferAsked { to: MemberId(to) }),
        1 => (0..5_u64).prop_map(|to| Input::SnapshotMade { to: MemberId(to), snapshot: None }),
        1 => (0..5_u64, any::<bool>()).prop_map(|(to, is_received)| Input::SnapshotSent { to: MemberId(to), is_received }),
        1 => number().prop_map(|ticket| Input::ReadAsked { ticket: Ticket(ticket) }),
        1 => number().prop_map(|upto| Input::Trimmed { upto: Index(upto) }),
        1 => number().prop_map(|member| Input::Unreachable { member: MemberId(member) }),
    ]
}

/// Rewrites a message as a peer in term `current` would send it.
fn in_term(current: Term, message: Message) -> Message {
    match message {
        Message::Append { previous, entries, commit, .. } => {
            Message::Append { term: current, previous, entries, commit }
        }
        Message::AppendAccepted { index, .. } => Message::AppendAccepted { term: current, index },
        Message::AppendRejected { index, hint, .. } => Message::AppendRejected { term: current, index, hint },
        Message::VoteGranted { .. } => Message::VoteGranted { term: current },
        Message::TimeoutNow { .. } => Message::TimeoutNow { term: current },
        Message::Snapshot { mut snapshot, .. } => {
            snapshot.mark.term = snapshot.mark.term.min(current);
            Message::Snapshot { term: current, snapshot }
        }
        Message::PreVoteGranted { .. } => Message::PreVoteGranted { term: current.next() },
        Message::Heartbeat { commit, context, .. } => Message::Heartbeat { term: current, commit, context },
        Message::HeartbeatAnswered { context, .. } => Message::HeartbeatAnswered { term: current, context },
        Message::ReadIndexAnswered { index, token, .. } => Message::ReadIndexAnswered { term: current, index, token },
        message => message,
    }
}

/// A Raft instance and a minimal driver for it.
struct Harness {
    raft: Raft,
    effects: Effects,
    /// The last index passed to the state machine, as an entry or a snapshot.
    applied: Index,
    /// The results of conf change entries, used cyclically.
    changes: Vec<Option<Change>>,
    /// A copy of the member that detected lost entries through `step`. It also gets every later input.
    halted: Option<Raft>,
}

/// A halted member keeps its state, reports the loss, and refuses every ticket.
fn assert_halted(raft: &mut Raft, input: &Input) {
    let (before, mut effects) = (raft.clone(), Effects::new());
    let log_lost = raft.log_lost().unwrap();
    raft.step(input.clone(), &mut effects);
    let mut expected = vec![Effect::Ignored { from: Some(log_lost.leader), why: Ignored::CommitBeyondLog }];
    match input.clone() {
        Input::Proposed { ticket, .. } | Input::ReadAsked { ticket } => {
            expected.push(Effect::Refused { ticket, why: Refusal::NoLeader });
        }
        Input::Received { from, message } => assert_eq!(raft.receive(from, message, &mut Vec::new()), Err(log_lost)),
        _ => {}
    }
    assert_eq!((&*raft, effects), (&before, expected));
}

impl Harness {
    fn step(&mut self, input: Input) {
        if let Some(halted) = &mut self.halted {
            assert_halted(halted, &input);
        }
        let commit = self.raft.commit();
        match input {
            Input::Received { from, message } => self.receive(from, message),
            input => self.raft.step(input, &mut self.effects),
        }
        assert!(commit <= self.raft.commit());
    }

    /// Delivers a message through both `step` and `receive`. They must behave the same, and the result of `receive`
    /// must agree with the effects.
    fn receive(&mut self, from: MemberId, message: Message) {
        let (mut stepped, mut effects) = (self.raft.clone(), Effects::new());
        stepped.step(Input::Received { from, message: message.clone() }, &mut effects);
        let (before, first_new) = (self.raft.clone(), self.effects.len());
        let received = self.raft.receive(from, message, &mut self.effects);
        assert_eq!((&stepped, &effects[..]), (&self.raft, &self.effects[first_new..]));
        let is_lost = |effect: &Effect| matches!(effect, Effect::Ignored { why: Ignored::CommitBeyondLog, .. });
        let is_accepted = |effect: &Effect| matches!(effect, Effect::Append(write) if write.snapshot.is_some());
        let expected = match effects.iter().any(is_accepted) {
            _ if effects.iter().any(is_lost) => Err(LogLost { leader: from }),
            true => Ok(Received::SnapshotAccepted),
            false => Ok(Received::Handled),
        };
        assert_eq!((received, stepped.log_lost()), (expected, expected.err()));
        if received.is_err() {
            assert!(!effects.iter().any(|effect| matches!(effect, Effect::Send { .. } | Effect::Apply { .. })));
            // Continues as if the message had been dropped, so that later inputs still reach a running member.
            (self.raft, self.halted) = (before, Some(stepped));
            self.effects.truncate(first_new);
        }
    }

    /// Handles pending effects until there are none left.
    fn settle(&mut self) {
        while let Some(effect) = self.effects.pop() {
            match effect {
                Effect::Apply { entries } => self.apply(&entries),
                Effect::Install { snapshot } => {
                    assert!(self.applied < snapshot.mark.index);
                    assert!(snapshot.mark.index <= self.raft.persisted());
                    self.applied = snapshot.mark.index;
                    self.step(Input::Applied { upto: self.applied });
                }
                Effect::MakeSnapshot { to } => {
                    let position = LogPosition::new(self.applied, self.raft.log().term_at(self.applied).unwrap());
                    let snapshot = Some(Snapshot { mark: position, configuration: self.raft.configuration().clone() });
                    self.step(Input::SnapshotMade { to, snapshot });
                }
                _ => {}
            }
        }
    }

    fn apply(&mut self, entries: &[Entry]) {
        for entry in entries {
            assert_eq!(entry.index, self.applied.next());
            self.applied = entry.index;
            if entry.kind == EntryKind::ConfChange && !self.changes.is_empty() {
                self.changes.rotate_left(1);
                self.step(Input::ConfigurationChanged { index: entry.index, change: self.changes[0] });
            }
        }
        assert!(self.applied <= self.raft.persisted());
        self.step(Input::Applied { upto: self.applied });
    }
}

fn run_member(voters: u64, pre_vote: bool, changes: Vec<Option<Change>>, inputs: Vec<(Input, bool)>) {
    let config = Config { pre_vote, ..Config::new(MemberId(1)) };
    let configuration = Configuration::of_voters((1..=voters).map(MemberId));
    let raft = Raft::restore(config, initial_state(configuration)).unwrap();
    let mut harness = Harness { raft, effects: Vec::new(), applied: Index::ZERO, changes, halted: None };
    harness.raft.start(&mut harness.effects);
    for (input, is_valid) in inputs {
        harness.settle();
        let input = match input {
            Input::Received { from, message } if is_valid => {
                Input::Received { from, message: in_term(harness.raft.term(), message) }
            }
            Input::Persisted { writes } => {
                let writes = writes.min(u32::try_from(harness.raft.writing()).unwrap());
                if writes == 0 {
                    continue;
                }
                Input::Persisted { writes }
            }
            input => input,
        };
        harness.step(input);
    }
    harness.settle();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_inputs_preserve_raft_invariants(
        voters in 0..4_u64,
        pre_vote in any::<bool>(),
        changes in prop::collection::vec(change(), 0..5),
        inputs in prop::collection::vec((input(), prop::bool::weighted(0.8)), 0..60),
    ) {
        run_member(voters, pre_vote, changes, inputs);
    }
}
