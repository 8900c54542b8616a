//! A host that learns outside Raft that an entry is committed.

use bytes::Bytes;
use detcd_core::ids::{Index, Term};
use detcd_core::raft::role::Role;
use detcd_core::raft::*;

use super::transfer::{FOLLOWER, TERM, leader};

const UNCOMMITTED: LogPosition = LogPosition::new(Index(2), TERM);

fn leaderless() -> Raft {
    let mut raft = leader();
    assert_eq!((raft.last(), raft.commit()), (UNCOMMITTED, Index(1)));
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
