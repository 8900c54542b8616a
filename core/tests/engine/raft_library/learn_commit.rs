//! A host that learns outside Raft that an entry is committed.

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::role::Role;
use detcd_core::raft::*;

const LEADER: MemberId = MemberId(1);
const FOLLOWER: MemberId = MemberId(2);
const TERM: Term = Term(2);
const UNCOMMITTED: LogPosition = LogPosition::new(Index(2), TERM);

/// A leader whose first entry is durable, but not acknowledged.
fn leader() -> Raft {
    let config = Config { pre_vote: false, ..Config::new(LEADER) };
    let mut raft = Raft::restore(config, Restored::bootstrap([LEADER, FOLLOWER])).unwrap();
    let vote = Input::Received { from: FOLLOWER, message: Message::VoteGranted { term: TERM } };
    for input in [Input::Expired(Timer::Election), Input::Persisted { writes: 1 }, vote, Input::Persisted { writes: 1 }]
    {
        raft.step(input, &mut Effects::new());
    }
    assert_eq!((raft.last(), raft.commit()), (UNCOMMITTED, Index(1)));
    raft
}

fn leaderless() -> Raft {
    let mut raft = leader();
    raft.yield_leadership(&mut Effects::new());
    raft
}

fn applies_after_learning(raft: &mut Raft, position: LogPosition) -> bool {
    let mut effects = Effects::new();
    raft.learn_commit(position, &mut effects);
    let applies = effects.iter().any(|effect| matches!(effect, Effect::Apply { .. }));
    assert_eq!(applies, raft.commit() == UNCOMMITTED.index);
    applies
}

#[test]
fn only_an_entry_with_the_same_index_and_term_is_committed() {
    let mut raft = leaderless();
    assert!(!applies_after_learning(&mut raft, LogPosition { term: Term(3), ..UNCOMMITTED }));
    assert!(!applies_after_learning(&mut raft, LogPosition { index: Index(3), ..UNCOMMITTED }));
    assert!(applies_after_learning(&mut raft, UNCOMMITTED));
}

#[test]
fn candidate_that_learns_a_commit_ends_its_campaign() {
    let mut raft = leaderless();
    raft.step(Input::Expired(Timer::Election), &mut Effects::new());
    assert!(matches!(raft.role(), Role::Candidate(_)));
    assert!(applies_after_learning(&mut raft, UNCOMMITTED));
    assert!(matches!(raft.role(), Role::Follower(_)));
}

#[test]
fn member_with_a_leader_ignores_a_learned_commit() {
    let mut raft = leader();
    assert!(!applies_after_learning(&mut raft, UNCOMMITTED));
    let heartbeat = Message::Heartbeat { term: Term(3), commit: Index(1), context: Bytes::new() };
    raft.receive(FOLLOWER, heartbeat, &mut Effects::new()).unwrap();
    assert!(!applies_after_learning(&mut raft, UNCOMMITTED));
}
