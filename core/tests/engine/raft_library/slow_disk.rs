//! A host that applies entries before its own disk has synced them.

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Ticket};
use detcd_core::raft::*;

use super::transfer::{FOLLOWER, LEADER, TERM, leader};

const SLOW: MemberId = MemberId(3);

pub(super) fn entry(index: u64) -> Entry {
    Entry { term: TERM, index: Index(index), kind: EntryKind::Normal, payload: Bytes::new() }
}

/// Its log ends with entry 3, which is committed.
pub(super) fn follower() -> Raft {
    let hard_state = HardState { term: TERM, vote: None, commit: Index(3) };
    let restored =
        Restored { hard_state, entries: vec![entry(2), entry(3)], ..Restored::bootstrap([LEADER, FOLLOWER]) };
    Raft::restore(Config::new(FOLLOWER), restored).unwrap()
}

pub(super) fn proposal(bytes: usize) -> Input {
    Input::Proposed { ticket: Ticket(0), kind: EntryKind::Normal, payload: vec![0; bytes].into(), only_in: None }
}

/// The entries of each append that `input` sends to `member`, if it has any.
pub(super) fn appends_to(member: MemberId, raft: &mut Raft, input: Input) -> Vec<Vec<Entry>> {
    let mut effects = Effects::new();
    raft.step(input, &mut effects);
    let entries_of = |effect| match effect {
        Effect::Send { to, message: Message::Append { entries, .. } } if to == member => Some(entries),
        _ => None,
    };
    effects.into_iter().filter_map(entries_of).filter(|entries| !entries.is_empty()).collect()
}

#[test]
fn append_that_repeats_committed_entries_still_adds_its_new_ones() {
    let last_indices = [false, true].map(|applies_before_sync| {
        let mut raft = follower();
        raft.apply_before_sync(applies_before_sync);
        let entries = vec![entry(3), entry(4)];
        let append = Message::Append { term: TERM, previous: entry(2).mark(), entries, commit: Index(3) };
        raft.receive(LEADER, append, &mut Effects::new()).unwrap();
        raft.last().index
    });
    assert_eq!(last_indices, [Index(3), Index(4)]);
}

#[test]
fn follower_that_the_host_reports_as_active_counts_in_the_quorum_check() {
    let still_leads = [false, true].map(|is_reported| {
        let mut raft = leader();
        for _ in 0..2 {
            if is_reported {
                raft.report_active(FOLLOWER);
            }
            raft.step(Input::Expired(Timer::LeaderAlive), &mut Effects::new());
        }
        raft.is_leader()
    });
    assert_eq!(still_leads, [false, true]);
}

/// The entries of the probe are repeated, because it may have been lost.
#[test]
fn follower_that_has_not_answered_the_first_probe_gets_the_committed_entries_once() {
    let config = Config { pre_vote: false, ..Config::new(LEADER) };
    let mut raft = Raft::restore(config, Restored::bootstrap([LEADER, FOLLOWER, SLOW])).unwrap();
    raft.apply_before_sync(true);
    let from_follower = |message| Input::Received { from: FOLLOWER, message };
    let synced = || Input::Persisted { writes: 1 };
    let election =
        [Input::Expired(Timer::Election), synced(), from_follower(Message::VoteGranted { term: TERM }), synced()];
    let write = [proposal(1), synced(), from_follower(Message::AppendAccepted { term: TERM, index: Index(3) })];
    election.into_iter().chain(write).for_each(|input| raft.step(input, &mut Effects::new()));
    assert_eq!(raft.commit(), Index(3));

    let answer =
        Input::Received { from: SLOW, message: Message::HeartbeatAnswered { term: TERM, context: Bytes::new() } };
    let sent = appends_to(SLOW, &mut raft, answer.clone()).concat();
    assert_eq!(sent.iter().map(|entry| entry.index).collect::<Vec<_>>(), [Index(2), Index(3)]);
    assert_eq!(appends_to(SLOW, &mut raft, answer).len(), 0);
}
