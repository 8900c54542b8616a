//! Optional: paces a member's campaigns, so that elections converge however long a sync takes.
//!
//! A vote counts only once it is durable. A candidate syncs its own before it sends its requests, and each voter syncs
//! before it responds. If that takes longer than the election timeout, plain Raft starts the next term just before the
//! votes of this one arrive, and does so forever. Each new term also queues another sync on the same slow disks.
//!
//! A host offers each election timeout to a [`CampaignPacer`] first, which applies three rules:
//!
//! - A member whose own term or vote is still being synced does not campaign. It could not send a request anyway, and
//!   it would disrupt the candidate that it has just voted for.
//! - A candidate that no voter has refused keeps its term, and repeats its requests. The silent voters have just
//!   granted it a pre-vote, so they are probably syncing. A voter in a later term ignores a vote request, so the
//!   candidate also sends a pre-vote request for its own term. That voter refuses it, which ends the campaign.
//! - A refusal means that there is a rival, and only a new term resolves a split vote. Such a candidate waits only if
//!   its own disk was slow, or if several of its campaigns in a row have failed.
//!
//! A request to a voter that is restarting is lost. If the host reports new connections, the candidate repeats that
//! request at once, instead of at its next timeout. It does not repeat requests on a shorter timer, because each one
//! restarts the election timer of a voter that has granted it, even if the candidate cannot hear that voter.
//!
//! Invariant: the pacer only delays a timeout by a bounded number of others, or until a sync completes. Raft's safety
//! does not depend on timeouts, and a voter treats a repeated request as a duplicate.

use super::role::Role;
use super::{Cause, Effect, Effects, Input, Message, Raft, Timer};
use crate::ids::{MemberId, Term};

/// The timeouts for which a first campaign waits for silent voters. With the default timeout, that covers syncs of
/// several seconds.
const SILENT_TIMEOUTS: u32 = 8;
/// Split votes also happen on fast disks, so this many campaigns may fail without a backoff.
const FAILURES_WITHOUT_BACKOFF: u32 = 2;
/// How often the wait doubles at most.
const DOUBLINGS_MAX: u32 = 3;

/// Decides what one member does at an election timeout.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct CampaignPacer {
    campaign: Campaign,
    /// The campaigns that have timed out since the member last knew a leader.
    failures: u32,
}

/// The timeouts of the member's latest campaign.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Campaign {
    term: Term,
    while_syncing: u32,
    while_waiting: u32,
}

impl CampaignPacer {
    /// Call this whenever [`Effect::LeaderChanged`] names a leader.
    pub const fn on_leader_known(&mut self) {
        self.failures = 0;
    }

    /// Call this instead of passing the expiry of [`Timer::Election`] to [`Raft::step`].
    pub fn on_election_timeout(&mut self, raft: &mut Raft, effects: &mut Effects) {
        let is_delayed = raft.log_lost.is_none() && self.delay(raft, effects);
        if !is_delayed {
            raft.step(Input::Expired(Timer::Election), effects);
        }
    }

    /// Call this when a connection to `peer` has been established. A candidate asks for its vote again.
    pub fn on_peer_connected(&self, raft: &Raft, peer: MemberId, effects: &mut Effects) {
        let Role::Candidate(votes) = &raft.role else { return };
        let has_sent_requests = raft.ballot().term == raft.term() && raft.log_lost.is_none();
        let is_silent_voter = raft.other_voters().any(|voter| voter == peer) && !votes.has_response_from(peer);
        if has_sent_requests && is_silent_voter {
            repeat_request(raft, peer, effects);
        }
    }

    /// Returns whether the member waits for another timeout, which is then armed.
    fn delay(&mut self, raft: &mut Raft, effects: &mut Effects) -> bool {
        let durable = raft.ballot();
        let is_syncing = durable.term != raft.hard_state.term || durable.vote != raft.hard_state.vote;
        let has_rival = match &raft.role {
            Role::Candidate(votes) => votes.has_refusal(),
            Role::Follower(_) if is_syncing => {
                // The member still forgets its leader, so that its clients learn that there is none.
                raft.yield_leadership(effects);
                return true;
            }
            Role::Follower(_) | Role::PreCandidate(_) | Role::Leader(_) => return false,
        };
        if self.campaign.term != raft.term() {
            self.campaign = Campaign { term: raft.term(), ..Campaign::default() };
        }
        if is_syncing {
            self.campaign.while_syncing = self.campaign.while_syncing.saturating_add(1);
        } else if self.campaign.while_waiting < self.timeouts_to_wait(has_rival) {
            self.campaign.while_waiting += 1;
            repeat_requests(raft, effects);
        } else {
            self.failures = self.failures.saturating_add(1);
            return false;
        }
        raft.arm_election(effects);
        true
    }

    fn timeouts_to_wait(&self, has_rival: bool) -> u32 {
        let longest = SILENT_TIMEOUTS << DOUBLINGS_MAX;
        // The voters' disks are probably as slow, and may have to finish an earlier sync first.
        let for_slow_disks = self.campaign.while_syncing.saturating_mul(2).min(longest);
        let backoff = match self.failures.checked_sub(FAILURES_WITHOUT_BACKOFF) {
            _ if !has_rival => SILENT_TIMEOUTS << self.failures.min(DOUBLINGS_MAX),
            Some(doublings) => 1 << doublings.min(DOUBLINGS_MAX),
            None => 0,
        };
        for_slow_disks.max(backoff)
    }
}

/// Sends the vote request again to each voter that has not responded, because the first one may be lost.
fn repeat_requests(raft: &Raft, effects: &mut Effects) {
    let Role::Candidate(votes) = &raft.role else { unreachable!("only a candidate requests votes") };
    for voter in raft.other_voters().filter(|voter| !votes.has_response_from(*voter)) {
        repeat_request(raft, voter, effects);
    }
}

fn repeat_request(raft: &Raft, to: MemberId, effects: &mut Effects) {
    assert_eq!(raft.ballot().term, raft.term(), "a request is sent only after the candidate's own vote is durable");
    // Only the first request of a transfer may override a running leader's lease.
    let request = Message::VoteRequest { term: raft.term(), last: raft.last(), cause: Cause::Timeout };
    let term_probe = Message::PreVoteRequest { term: raft.term(), last: raft.last() };
    effects.extend([request, term_probe].map(|message| Effect::Send { to, message }));
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::ids::Index;
    use crate::raft::{Config, Configuration, HardState, LogPosition, Restored};

    fn member() -> Raft {
        member_in(MemberId(1), Term(0))
    }

    fn member_in(id: MemberId, term: Term) -> Raft {
        let restored = Restored {
            hard_state: HardState { term, ..HardState::default() },
            base: LogPosition::ZERO,
            configuration: Configuration { voters: [1, 2, 3].map(MemberId).into(), ..Configuration::default() },
            entries: Vec::new(),
            applied: Index::ZERO,
        };
        Raft::restore(Config { pre_vote: false, ..Config::new(id) }, restored).unwrap()
    }

    fn time_out(pacer: &mut CampaignPacer, raft: &mut Raft) -> Effects {
        let mut effects = Effects::new();
        pacer.on_election_timeout(raft, &mut effects);
        assert!(effects.iter().any(|effect| matches!(effect, Effect::Arm { timer: Timer::Election, .. })));
        effects
    }

    fn sync(raft: &mut Raft) {
        raft.step(Input::Persisted { writes: raft.writing() as u32 }, &mut Effects::new());
    }

    /// Passes the messages for `recipient` to it, and returns its effects.
    fn deliver(effects: &Effects, from: MemberId, recipient: &mut Raft) -> Effects {
        let mut responses = Effects::new();
        for effect in effects {
            if let Effect::Send { to, message } = effect
                && *to == recipient.id()
            {
                recipient.receive(from, message.clone(), &mut responses).unwrap();
            }
        }
        responses
    }

    /// Lets the current campaign fail. Returns how many timeouts it has outlasted.
    fn fail(pacer: &mut CampaignPacer, raft: &mut Raft, has_rival: bool) -> u32 {
        let term = raft.term();
        sync(raft);
        if has_rival {
            raft.receive(MemberId(2), Message::VoteRefused { term }, &mut Effects::new()).unwrap();
        }
        let mut outlasted = 0;
        loop {
            time_out(pacer, raft);
            if raft.term() != term {
                return outlasted;
            }
            outlasted += 1;
        }
    }

    #[test]
    fn voter_does_not_campaign_while_its_vote_is_being_synced() {
        let (mut pacer, mut raft) = (CampaignPacer::default(), member());
        let request = Message::VoteRequest { term: Term(1), last: LogPosition::ZERO, cause: Cause::Timeout };
        raft.receive(MemberId(2), request, &mut Effects::new()).unwrap();
        time_out(&mut pacer, &mut raft);
        assert_eq!(raft.term(), Term(1));
        sync(&mut raft);
        time_out(&mut pacer, &mut raft);
        assert_eq!(raft.term(), Term(2));
    }

    #[test]
    fn candidate_repeats_its_request_and_wins_with_a_late_vote() {
        let (mut pacer, mut raft) = (CampaignPacer::default(), member());
        time_out(&mut pacer, &mut raft);
        sync(&mut raft);
        let effects = time_out(&mut pacer, &mut raft);
        let is_vote_request =
            |effect: &Effect| matches!(effect, Effect::Send { message: Message::VoteRequest { .. }, .. });
        assert_eq!(effects.iter().filter(|effect| is_vote_request(effect)).count(), 2);
        raft.receive(MemberId(3), Message::VoteGranted { term: Term(1) }, &mut Effects::new()).unwrap();
        assert!(raft.is_leader());
    }

    #[test]
    fn candidate_wins_with_the_vote_of_a_member_that_has_just_connected() {
        let (mut pacer, mut raft) = (CampaignPacer::default(), member());
        let mut voter = member_in(MemberId(2), Term(0));
        time_out(&mut pacer, &mut raft);
        let mut requests = Effects::new();
        pacer.on_peer_connected(&raft, voter.id(), &mut requests);
        assert!(requests.is_empty(), "its own vote is not durable yet");
        sync(&mut raft);
        pacer.on_peer_connected(&raft, MemberId(4), &mut requests);
        assert!(requests.is_empty(), "that member is no voter");

        pacer.on_peer_connected(&raft, voter.id(), &mut requests);
        let mut responses = deliver(&requests, raft.id(), &mut voter);
        voter.step(Input::Persisted { writes: voter.writing() as u32 }, &mut responses);
        deliver(&responses, voter.id(), &mut raft);
        assert!(raft.is_leader());
    }

    #[test]
    fn candidate_learns_the_later_term_of_a_silent_voter_at_its_first_timeout() {
        let (mut pacer, mut raft) = (CampaignPacer::default(), member());
        let mut voter = member_in(MemberId(2), Term(5));
        time_out(&mut pacer, &mut raft);
        sync(&mut raft);
        let responses = deliver(&time_out(&mut pacer, &mut raft), raft.id(), &mut voter);
        deliver(&responses, voter.id(), &mut raft);
        assert_eq!(raft.term(), Term(5));
    }

    #[test]
    fn failed_campaigns_back_off_up_to_a_limit_until_a_leader_is_known() {
        for (has_rival, expected) in [(false, [8, 16, 32, 64, 64, 64, 64]), (true, [0, 0, 1, 2, 4, 8, 8])] {
            let (mut pacer, mut raft) = (CampaignPacer::default(), member());
            time_out(&mut pacer, &mut raft);
            assert_eq!(expected.map(|_| fail(&mut pacer, &mut raft, has_rival)), expected);
            pacer.on_leader_known();
            assert_eq!(fail(&mut pacer, &mut raft, has_rival), expected[0]);
        }
    }
}
