//! The size of appends, and the check that a host makes before it delivers one.

use detcd_core::ids::{Index, Term};
use detcd_core::raft::*;

use super::slow_disk::{appends_to, entry, follower, proposal};
use super::transfer::{CAUGHT_UP, FOLLOWER, leader};

#[test]
fn backlog_travels_in_appends_of_64_kib_by_default() {
    let mut raft = leader();
    (0..6).for_each(|_| raft.step(proposal(30 << 10), &mut Effects::new()));
    let lengths: Vec<_> = appends_to(FOLLOWER, &mut raft, CAUGHT_UP).iter().map(Vec::len).collect();
    assert_eq!(lengths, [2, 2, 2]);
}

#[test]
fn conflict_with_a_committed_entry_is_reported_unless_the_leader_is_stale() {
    let conflicts = [1, 2, 3].map(|term| {
        let entries = vec![Entry { term: Term(1), ..entry(3) }];
        let append = Message::Append { term: Term(term), previous: entry(2).mark(), entries, commit: Index(1) };
        follower().conflict_with_committed(&append)
    });
    assert_eq!(conflicts, [None, Some(Index(3)), Some(Index(3))]);
}
