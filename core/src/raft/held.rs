//! Forwarded proposals that a member holds while leadership moves.
//!
//! Raft drops a forwarded proposal during a transfer, and at a member that no longer leads. A leader that returns from
//! a pause or a partition appends it to a log that its successor will overwrite. In each case, the client would wait
//! for a timeout. A host may offer such proposals here instead, and passes each released one to the leader of that
//! moment.
//!
//! Invariant: a proposal is moved, never copied. It leaves this queue once and has not been appended before, so it is
//! applied at most once. Proposals that are bound to a term are never forwarded, so none of them arrives here.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use super::Raft;
use super::message::Proposal;
use crate::ids::MemberId;

/// Counted for each proposal besides its payload.
const OVERHEAD_BYTES: usize = 128;

/// The leadership state that the queue depends on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Leadership {
    /// This member is the leader, and appends nothing until its transfer succeeds or times out.
    Transferring,
    /// No leader is known.
    Unknown,
    /// This leader accepts proposals. It may be this member.
    Settled(MemberId),
}

impl Leadership {
    /// The leadership state as `raft` sees it.
    #[must_use]
    pub fn of(raft: &Raft) -> Self {
        // A removed leader keeps appending forwarded proposals until it steps down, because its messages are rejected
        // afterwards.
        if raft.is_transferring() && raft.is_voter() {
            return Self::Transferring;
        }
        raft.leader().map_or(Self::Unknown, Self::Settled)
    }
}

/// The proposals of one message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Forwarded {
    /// The member that forwarded them.
    pub from: MemberId,
    pub proposals: Vec<Proposal>,
}

impl Forwarded {
    fn bytes(&self) -> usize {
        self.proposals.iter().map(|proposal| OVERHEAD_BYTES + proposal.payload.len()).sum()
    }
}

/// The queue of held proposals. Times are measured from any fixed point.
#[derive(Clone, Debug)]
pub struct HeldProposals {
    /// With their deadlines, oldest first.
    queue: VecDeque<(Duration, Forwarded)>,
    bytes: usize,
    bytes_max: usize,
    timeout: Duration,
    /// Set from the start of this member's transfer until a leader is known.
    is_holding: bool,
}

impl HeldProposals {
    /// A queue that holds up to `bytes_max`, each proposal for up to `timeout`.
    #[must_use]
    pub const fn new(bytes_max: usize, timeout: Duration) -> Self {
        Self { queue: VecDeque::new(), bytes: 0, bytes_max, timeout, is_holding: false }
    }

    /// Whether a transfer is in progress. Must be called at least once per batch of Raft inputs.
    pub fn is_holding(&mut self, leadership: Leadership) -> bool {
        self.is_holding |= leadership == Leadership::Transferring;
        self.is_holding
    }

    /// Also holds proposals outside a transfer, until [`Self::release`] finds a settled leader.
    pub const fn start_holding(&mut self) {
        self.is_holding = true;
    }

    /// Holds proposals while [`Self::is_holding`]. Beyond the limit they are dropped, as Raft would drop them.
    pub fn hold(&mut self, forwarded: Forwarded, now: Duration) {
        let bytes = self.bytes + forwarded.bytes();
        if bytes <= self.bytes_max {
            self.bytes = bytes;
            self.queue.push_back((now + self.timeout, forwarded));
        }
    }

    /// Drops expired proposals. Once a leader is settled, returns it with the remaining proposals, in order.
    pub fn release(&mut self, leadership: Leadership, now: Duration) -> Option<(MemberId, Vec<Forwarded>)> {
        while let Some((_, expired)) = self.queue.pop_front_if(|(deadline, _)| *deadline <= now) {
            self.bytes -= expired.bytes();
        }
        let Leadership::Settled(leader) = leadership else { return None };
        (self.is_holding, self.bytes) = (false, 0);
        Some((leader, core::mem::take(&mut self.queue).into_iter().map(|(_, forwarded)| forwarded).collect()))
    }
}

/// Tells a leader when it may have been replaced without knowing it yet.
///
/// After a pause or a partition, the messages that were queued for a member arrive in any order. Proposals that
/// followers forwarded before they elected a successor may come ahead of that successor's first heartbeat.
#[derive(Clone, Debug)]
pub struct Absence {
    election_timeout: Duration,
    last_message: Option<Duration>,
    doubt_until: Option<Duration>,
}

impl Absence {
    #[must_use]
    pub const fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, last_message: None, doubt_until: None }
    }

    /// Records a message from any peer. If none has arrived for an election timeout, the member doubts its leadership
    /// for a fifth of that timeout, in which a successor sends at least one heartbeat.
    pub fn on_message(&mut self, now: Duration) {
        let previous = self.last_message.replace(now);
        if previous.is_some_and(|previous| previous + self.election_timeout <= now) {
            self.doubt_until = Some(now + self.election_timeout / 5);
        }
    }

    /// Like [`Leadership::of`], but a leader that has just returned does not count as settled.
    #[must_use]
    pub fn leadership(&self, raft: &Raft, now: Duration) -> Leadership {
        let is_in_doubt = self.doubt_until.is_some_and(|until| now < until);
        match Leadership::of(raft) {
            Leadership::Settled(leader) if leader == raft.id() && is_in_doubt => Leadership::Unknown,
            leadership => leadership,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::raft::EntryKind;

    const LEADER: MemberId = MemberId(2);

    fn forwarded(byte: u8) -> Forwarded {
        let proposal = Proposal { kind: EntryKind::Normal, payload: vec![byte; 100].into() };
        Forwarded { from: MemberId(3), proposals: vec![proposal] }
    }

    const fn secs(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    #[test]
    fn proposals_are_held_through_the_election_and_released_once() {
        let mut held = HeldProposals::new(1_000, secs(2));
        assert!(!held.is_holding(Leadership::Unknown), "a failover is not a transfer");
        for (leadership, byte) in [(Leadership::Transferring, 1), (Leadership::Unknown, 2)] {
            assert!(held.is_holding(leadership));
            held.hold(forwarded(byte), secs(0));
            assert_eq!(held.release(leadership, secs(1)), None);
        }
        let settled = Leadership::Settled(LEADER);
        assert_eq!(held.release(settled, secs(1)), Some((LEADER, vec![forwarded(1), forwarded(2)])));
        assert_eq!(held.release(settled, secs(1)), Some((LEADER, vec![])));
        assert!(!held.is_holding(Leadership::Unknown));
    }

    #[test]
    fn the_queue_is_bounded_in_bytes_and_in_time() {
        let mut held = HeldProposals::new(2 * (100 + OVERHEAD_BYTES), secs(2));
        for (byte, now) in [(1, 0), (2, 1), (3, 1)] {
            held.hold(forwarded(byte), secs(now));
        }
        assert_eq!(held.release(Leadership::Transferring, secs(2)), None);
        held.hold(forwarded(4), secs(2));
        let released = held.release(Leadership::Settled(LEADER), secs(2));
        assert_eq!(released, Some((LEADER, vec![forwarded(2), forwarded(4)])));
    }
}
