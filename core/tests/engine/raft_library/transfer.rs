//! Leadership transfers in a host that steps several inputs before it executes their effects.

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::role::Role;
use detcd_core::raft::*;

pub(super) const LEADER: MemberId = MemberId(1);
pub(super) const FOLLOWER: MemberId = MemberId(2);
pub(super) const TERM: Term = Term(2);
pub(super) const CAUGHT_UP: Input =
    Input::Received { from: FOLLOWER, message: Message::AppendAccepted { term: TERM, index: Index(2) } };
const TRANSFER: Input = Input::transfer_leader(FOLLOWER);
const CANCEL: Input = Input::transfer_leader(LEADER);
const TIMEOUT: Input = Input::Expired(Timer::Transfer);

/// A leader whose first entry is durable, but not acknowledged.
pub(super) fn leader() -> Raft {
    let config = Config { pre_vote: false, ..Config::new(LEADER) };
    let mut raft = Raft::restore(config, Restored::bootstrap([LEADER, FOLLOWER])).unwrap();
    let vote = Input::Received { from: FOLLOWER, message: Message::VoteGranted { term: TERM } };
    for input in [Input::Expired(Timer::Election), Input::Persisted { writes: 1 }, vote, Input::Persisted { writes: 1 }]
    {
        raft.step(input, &mut Effects::new());
    }
    raft
}

fn batch_sends_timeout_now(raft: &mut Raft, inputs: &[Input]) -> bool {
    let mut effects = Effects::new();
    inputs.iter().for_each(|input| raft.step(input.clone(), &mut effects));
    effects.contains(&Effect::Send { to: FOLLOWER, message: Message::TimeoutNow { term: TERM } })
}

fn is_transferring(raft: &Raft) -> bool {
    matches!(raft.role(), Role::Leader(leader) if leader.transfer.is_some())
}

#[test]
fn timer_of_an_earlier_transfer_does_not_end_a_new_one() {
    let mut raft = leader();
    assert!(!batch_sends_timeout_now(&mut raft, &[TRANSFER, CANCEL, CAUGHT_UP]));
    assert!(batch_sends_timeout_now(&mut raft, &[TRANSFER, TIMEOUT]));
    assert!(is_transferring(&raft));
    raft.step(TIMEOUT, &mut Effects::new());
    assert!(!is_transferring(&raft));
}

#[test]
fn canceled_transfer_withdraws_its_unsent_timeout_now() {
    let mut raft = leader();
    raft.step(TRANSFER, &mut Effects::new());
    assert!(batch_sends_timeout_now(&mut raft.clone(), &[CAUGHT_UP]));
    assert!(!batch_sends_timeout_now(&mut raft, &[CAUGHT_UP, CANCEL]));
    assert!(!is_transferring(&raft));
}

/// If the transfer ended now, the leader would append entries that the transferee lacks during its campaign.
#[test]
fn transferee_that_catches_up_at_the_last_moment_gets_a_whole_timeout_to_campaign() {
    let mut raft = leader();
    raft.step(TRANSFER, &mut Effects::new());
    let mut effects = Effects::new();
    raft.step(CAUGHT_UP, &mut effects);
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Arm { timer: Timer::Transfer, .. })));
    raft.step(TIMEOUT, &mut effects);
    assert!(is_transferring(&raft), "that was the timer for catching up");
    assert!(effects.contains(&Effect::Send { to: FOLLOWER, message: Message::TimeoutNow { term: TERM } }));
    raft.step(TIMEOUT, &mut Effects::new());
    assert!(!is_transferring(&raft));
}
