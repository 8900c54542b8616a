//! Compares Raft's optimized functions with naive reference implementations: quorums, log matching and follower
//! progress.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::raft::entry::ContiguousEntries;
use detcd_core::raft::log::Log;
use detcd_core::raft::progress::{Progress, ProgressState, SnapshotState};
use detcd_core::raft::quorum::{self, VoteReply, VoteResult, Votes};
use detcd_core::raft::{
    Config, Configuration, Effects, Entry, EntryKind, Input, Limits, LogPosition, Message, Raft, Timer,
};
use detcd_tests::disk::initial_state;
use proptest::prelude::*;

fn voters(count: u64) -> BTreeSet<MemberId> {
    (1..=count).map(MemberId).collect()
}

/// The highest value that a quorum has reached: the lower median.
fn reference_quorum_value(values: &[u64]) -> u64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted[(sorted.len() - 1) / 2]
}

#[test]
fn quorum_value_is_the_lower_median() {
    for count in 1..=5_u32 {
        for code in 0..6_u64.pow(count) {
            let values: Vec<u64> = (0..count).map(|position| code / 6_u64.pow(position) % 6).collect();
            let value = |member: MemberId| values[usize::try_from(member.0).unwrap() - 1];
            assert_eq!(quorum::reached(&voters(count.into()), value), reference_quorum_value(&values), "{values:?}");
        }
    }
}

/// An elected leader with a log of `length` entries.
fn leader(configuration: Configuration, length: u64) -> Raft {
    let mut effects = Effects::new();
    let config = Config { pre_vote: false, ..Config::new(MemberId(1)) };
    let mut raft = Raft::restore(config, initial_state(configuration.clone())).unwrap();
    raft.step(Input::Expired(Timer::Election), &mut effects);
    raft.step(Input::Persisted { writes: 1 }, &mut effects);
    for &from in configuration.voters.iter().filter(|voter| **voter != MemberId(1)) {
        raft.step(Input::Received { from, message: Message::VoteGranted { term: Term(1) } }, &mut effects);
    }
    for _ in 1..length {
        let (ticket, payload) = (Ticket(7), Bytes::from_static(b"x"));
        raft.step(Input::Proposed { ticket, kind: EntryKind::Normal, payload, only_in: None }, &mut effects);
    }
    assert!(raft.is_leader());
    raft
}

proptest! {
    /// A leader commits the median of the voters' match indexes, whatever learners acknowledge.
    #[test]
    fn learners_do_not_count_toward_commit(
        voters in 1..6_u64,
        learners in 0..4_u64,
        acks in prop::collection::vec((2..9_u64, 1..6_u64), 0..30),
        own_writes in 0..5_u32,
    ) {
        let mut configuration = Configuration::of_voters((1..=voters).map(MemberId));
        configuration.learners.extend((voters + 1..=voters + learners).map(MemberId));
        let mut raft = leader(configuration, 5);
        let mut matched = vec![0; usize::try_from(voters).unwrap()];
        let mut effects = Effects::new();
        for (from, index) in acks {
            let message = Message::AppendAccepted { term: Term(1), index: Index(index) };
            raft.step(Input::Received { from: MemberId(from), message }, &mut effects);
            if from <= voters {
                let position = usize::try_from(from - 1).unwrap();
                matched[position] = index.max(matched[position]);
            }
        }
        if 0 < own_writes {
            raft.step(Input::Persisted { writes: own_writes }, &mut effects);
            matched[0] = u64::from(own_writes);
        }
        prop_assert_eq!(raft.commit().0, reference_quorum_value(&matched));
    }
}

/// Tries every possible outcome of the missing votes.
fn reference_vote_result(replies: &[Option<VoteReply>]) -> VoteResult {
    let missing = replies.iter().filter(|reply| reply.is_none()).count();
    let granted = replies.iter().filter(|reply| **reply == Some(VoteReply::Granted)).count();
    let wins: BTreeSet<bool> = (0..=missing).map(|more| replies.len() < (granted + more) * 2).collect();
    match (wins.contains(&true), wins.contains(&false)) {
        (true, false) => VoteResult::Won,
        (false, true) => VoteResult::Lost,
        _ => VoteResult::Open,
    }
}

#[test]
fn election_is_decided_once_missing_votes_cannot_change_it() {
    for count in 1..=7_u32 {
        for code in 0..3_u32.pow(count) {
            let reply = |position| {
                [None, Some(VoteReply::Granted), Some(VoteReply::Refused)][(code / 3_u32.pow(position) % 3) as usize]
            };
            let replies: Vec<_> = (0..count).map(reply).collect();
            let mut votes = Votes::default();
            for (member, reply) in (1..).zip(&replies) {
                assert!(reply.is_none_or(|reply| votes.note(MemberId(member), reply)));
                // Duplicate votes and votes from non-members are ignored.
                assert!(reply.is_none() || !votes.note(MemberId(member), VoteReply::Granted));
                votes.note(MemberId(100 + member), VoteReply::Granted);
            }
            assert_eq!(votes.verdict(&voters(count.into())), reference_vote_result(&replies), "{replies:?}");
        }
    }
}

prop_compose! {
    /// A log that follows a base position, with non-decreasing terms.
    fn arbitrary_log()(base in 0..5_u64, base_term in 1..4_u64, steps in prop::collection::vec((0..3_u64, 0..4_usize), 0..12)) -> Log {
        let base_term = if base == 0 { 0 } else { base_term };
        let mut term = base_term.max(1);
        let entries = (base + 1..).zip(steps).map(|(index, (step, size))| {
            term += step;
            Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, payload: Bytes::from(vec![7; size * 8]) }
        });
        Log::new(ContiguousEntries::parse(LogPosition::new(Index(base), Term(base_term)), entries.collect()).unwrap())
    }
}

/// Scans backwards one index at a time.
fn reference_newest_within(log: &Log, index: Index, term: Term) -> Option<LogPosition> {
    let newest = index.0.min(log.last().index.0);
    let mut indexes = (log.base().index.0..=newest).rev();
    let found = indexes.find(|&candidate| log.term_at(Index(candidate)).unwrap() <= term)?;
    Some(LogPosition::new(Index(found), log.term_at(Index(found)).unwrap()))
}

/// Takes entries one at a time until one does not fit.
fn reference_slice(log: &Log, after: u64, upto: u64, entries_max: usize, bytes_max: u64) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for entry in log.entries().filter(|entry| after < entry.index.0 && entry.index.0 <= upto) {
        let bytes: u64 = entries.iter().map(Entry::size).sum();
        if entries.len() == entries_max || (!entries.is_empty() && bytes_max < bytes + entry.size()) {
            break;
        }
        entries.push(entry.clone());
    }
    entries
}

proptest! {
    #[test]
    fn conflict_search_matches_reference(log in arbitrary_log(), index in 0..20_u64, term in 0..25_u64) {
        let position = log.newest_within(Index(index), Term(term));
        prop_assert_eq!(position, reference_newest_within(&log, Index(index), Term(term)));
    }

    #[test]
    fn log_slice_is_longest_within_limits(log in arbitrary_log(), a in 0..13_u64, b in 0..13_u64, count in 1..6_usize, eighths in 0..40_u64) {
        let (base, last) = (log.base().index.0, log.last().index.0);
        let (after, upto) = ((base + a).min(last), (base + b).min(last));
        // Small units, so that entries often fit exactly.
        let bytes = eighths * 8;
        let slice = log.slice(Index(after), Index(upto), count, bytes);
        prop_assert_eq!(slice, reference_slice(&log, after, upto, count, bytes));
    }

    #[test]
    fn trim_and_truncate_keep_the_entries_in_between(log in arbitrary_log(), a in 0..13_u64, b in 0..13_u64) {
        let (base, last) = (log.base().index.0, log.last().index.0);
        let (one, other) = ((base + a).min(last), (base + b).min(last));
        let (from, upto) = (one.min(other), one.max(other));
        let middle: Vec<_> = log.entries().filter(|e| from < e.index.0 && e.index.0 <= upto).cloned().collect();
        let (base, last) = (log.term_at(Index(from)), log.term_at(Index(upto)));
        let mut cut = log;
        cut.truncate(Index(upto));
        cut.trim(Index(from));
        prop_assert_eq!(cut.entries().cloned().collect::<Vec<_>>(), middle);
        prop_assert_eq!((cut.base().index, Some(cut.base().term)), (Index(from), base));
        prop_assert_eq!((cut.last().index, Some(cut.last().term)), (Index(upto), last));
    }
}

/// Reference implementation of a follower's progress, which keeps every sent append in a list.
#[derive(Debug)]
struct ReferenceProgress {
    matched: u64,
    next: u64,
    probing: bool,
    waiting: bool,
    sent: Vec<(u64, u64)>,
    /// `None`: no snapshot. `Some(None)`: a snapshot is being made. `Some(Some(index))`: it was sent, at this index.
    snapshot: Option<Option<u64>>,
    recently_active: bool,
}

impl ReferenceProgress {
    fn is_full(&self, limits: &Limits) -> bool {
        let in_flight: Vec<_> = self.sent.iter().filter(|(upto, _)| self.matched < *upto).collect();
        let bytes: u64 = in_flight.iter().map(|(_, bytes)| bytes).sum();
        self.snapshot.is_some()
            || !self.probing
                && (limits.in_flight_messages_max as usize <= in_flight.len() || limits.in_flight_bytes_max <= bytes)
    }

    fn probe(&mut self, next: u64) {
        *self = Self { next, probing: true, waiting: false, sent: Vec::new(), snapshot: None, ..*self };
    }

    fn replicate(&mut self) {
        *self = Self { probing: false, waiting: false, sent: Vec::new(), snapshot: None, ..*self };
    }

    fn on_sent(&mut self, entries: u64, bytes: u64) {
        if 0 < entries && self.probing {
            self.waiting = true;
        } else if 0 < entries {
            self.next += entries;
            self.sent.push((self.next - 1, bytes));
        }
    }

    fn on_accepted(&mut self, index: u64, base: u64) -> bool {
        if index < self.matched || (index == self.matched && !self.probing) {
            return false;
        }
        self.matched = index;
        if self.snapshot.is_some() || self.probing {
            self.next = index + 1;
        }
        if self.probing || (self.snapshot.is_some() && base <= index) {
            self.replicate();
        }
        self.next = self.next.max(index + 1);
        true
    }

    fn on_rejected(&mut self, index: u64, hint: u64) -> bool {
        if self.snapshot.is_some() {
            return false;
        }
        if self.probing {
            if index + 1 != self.next {
                return false;
            }
            self.probe(index.min(hint + 1).max(self.matched + 1));
        } else {
            if index <= self.matched {
                return false;
            }
            self.probe(self.matched + 1);
        }
        true
    }

    fn on_entries_compacted(&mut self) -> bool {
        self.probe(self.matched + 1);
        self.waiting = true;
        if self.recently_active {
            (self.probing, self.snapshot) = (false, Some(None));
        }
        self.recently_active
    }

    /// Ends a snapshot transfer. `received` is the snapshot's index if it was received.
    fn on_snapshot(&mut self, received: Option<u64>) {
        self.probe(received.unwrap_or(0).max(self.matched) + 1);
        self.waiting = true;
    }
}

#[derive(Clone, Debug)]
enum Event {
    Sent {
        entries: u64,
        bytes: u64,
    },
    Accepted {
        upto: u64,
        base: u64,
    },
    Rejected {
        back: u64,
        hint: u64,
    },
    HeartbeatAnswered,
    Unreachable,
    /// The leader ran its quorum check.
    QuorumChecked,
    EntriesCompacted,
    SnapshotMade {
        index: u64,
    },
    SnapshotSent {
        is_received: bool,
    },
}

fn arbitrary_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..4_u64, 0..50_u64).prop_map(|(entries, bytes)| Event::Sent { entries, bytes }),
        3 => (0..20_u64, 0..20_u64).prop_map(|(upto, base)| Event::Accepted { upto, base }),
        2 => (0..4_u64, 0..20_u64).prop_map(|(back, hint)| Event::Rejected { back, hint }),
        1 => Just(Event::HeartbeatAnswered),
        1 => Just(Event::Unreachable),
        1 => Just(Event::QuorumChecked),
        2 => Just(Event::EntriesCompacted),
        2 => (0..20_u64).prop_map(|index| Event::SnapshotMade { index }),
        2 => any::<bool>().prop_map(|is_received| Event::SnapshotSent { is_received }),
    ]
}

proptest! {
    #[test]
    fn progress_matches_reference(
        start in 1..6_u64,
        events in prop::collection::vec(arbitrary_event(), 0..60),
    ) {
        let limits = Limits { in_flight_messages_max: 3, in_flight_bytes_max: 80, ..Limits::DEFAULT };
        let mut progress = Progress::new(Index(start));
        let mut reference = ReferenceProgress { matched: 0, next: start, probing: true, waiting: false, sent: Vec::new(), snapshot: None, recently_active: false };
        for event in events {
            match event {
                Event::Sent { entries, bytes } if !progress.is_full(&limits) => {
                    progress.on_sent(Index(progress.next.0 - 1 + entries), bytes, Index(0));
                    reference.on_sent(entries, bytes);
                }
                Event::Sent { .. } => {}
                Event::Accepted { upto, base } => {
                    prop_assert_eq!(progress.on_accepted(Index(upto), Index(base)), reference.on_accepted(upto, base));
                }
                Event::Rejected { back, hint } => {
                    let index = (progress.next.0 - 1).saturating_sub(back);
                    prop_assert_eq!(progress.on_rejected(Index(index), Index(hint)), reference.on_rejected(index, hint));
                }
                Event::HeartbeatAnswered => {
                    progress.on_heartbeat_answered();
                    (reference.waiting, reference.recently_active) = (false, true);
                }
                Event::Unreachable => {
                    progress.on_unreachable();
                    if !reference.probing && reference.snapshot.is_none() {
                        reference.probe(reference.matched + 1);
                    }
                }
                Event::QuorumChecked => (progress.heard, reference.recently_active) = (false, false),
                Event::EntriesCompacted if reference.snapshot.is_none() => {
                    prop_assert_eq!(progress.on_entries_gone(), reference.on_entries_compacted());
                }
                Event::SnapshotMade { index } if reference.snapshot == Some(None) => {
                    progress.flow = ProgressState::Snapshot(SnapshotState::Sent(Index(index)));
                    reference.snapshot = Some(Some(index));
                }
                Event::SnapshotSent { is_received } if reference.snapshot.flatten().is_some() => {
                    if is_received { progress.on_snapshot_received() } else { progress.on_snapshot_failed() }
                    reference.on_snapshot(reference.snapshot.flatten().filter(|_| is_received));
                }
                Event::EntriesCompacted | Event::SnapshotMade { .. } | Event::SnapshotSent { .. } => {}
            }
            prop_assert_eq!((progress.matched.0, progress.next.0), (reference.matched, reference.next));
            prop_assert_eq!(matches!(progress.flow, ProgressState::Probe(_)), reference.probing);
            prop_assert_eq!(matches!(progress.flow, ProgressState::Snapshot(_)), reference.snapshot.is_some());
            prop_assert_eq!(progress.is_full(&limits), reference.is_full(&limits));
            prop_assert_eq!(progress.is_paused(&limits), reference.is_full(&limits) || (reference.probing && reference.waiting));
            prop_assert!(progress.matched < progress.next);
        }
    }
}
