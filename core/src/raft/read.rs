//! ReadIndex: linearizable reads that bypass the log (Raft thesis, section 6.4).
//!
//! Invariants:
//! - No read is served until an entry of the leader's term is committed, because only then is the commit index known to
//!   be the latest. This includes a sole voter, whose persisted commit index may be stale.
//! - No read is served until a quorum has acknowledged a heartbeat that was sent after the read arrived.
//!
//! A token numbers the rounds of one leadership. Acknowledging it also confirms all earlier rounds (etcd issue 20418).

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use bytes::Bytes;

use super::effect::{Effect, Effects, Ignored, Refusal};
use super::message::Message;
use super::role::Role;
use super::{Raft, quorum};
use crate::ids::{Index, MemberId, Ticket};
use crate::mutants::mutated;

/// The ReadIndex requests pending on a leader.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct PendingReads {
    /// Requests waiting for the next round.
    queued: Vec<ReadOrigin>,
    /// Rounds waiting for a quorum, oldest first.
    rounds: VecDeque<Round>,
    /// The number of rounds started in this leadership, which is also the latest token.
    last_token: u64,
}

/// The origin of a ReadIndex request.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum ReadOrigin {
    /// A client of this member.
    Own(Ticket),
    /// Another member, on behalf of its clients.
    Other {
        origin: MemberId,
        /// Echoed in the response.
        token: Bytes,
    },
}

/// The reads that one token confirms.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Round {
    token: u64,
    index: Index,
    readers: Vec<ReadOrigin>,
}

impl Raft {
    /// Handles a ReadIndex request from a local client.
    pub(super) fn on_read_request(&mut self, ticket: Ticket, effects: &mut Effects) {
        match self.role {
            Role::Leader(_) => self.enqueue_read(ReadOrigin::Own(ticket), effects),
            Role::Follower(_) => self.forward_read(ticket, effects),
            Role::PreCandidate(_) | Role::Candidate(_) => {
                effects.push(Effect::Refused { ticket, why: Refusal::NoLeader });
            }
        }
    }

    /// Queues a ReadIndex request on the leader.
    pub(super) fn enqueue_read(&mut self, reader: ReadOrigin, effects: &mut Effects) {
        let limit = self.config.limits.reads_open_max as usize;
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader serves reads") };
        if limit <= leader.reads.count() {
            return effects.push(match reader {
                ReadOrigin::Own(ticket) => Effect::Refused { ticket, why: Refusal::TooMany },
                ReadOrigin::Other { origin, .. } => Effect::Ignored { from: Some(origin), why: Ignored::TooMany },
            });
        }
        leader.reads.queued.push(reader);
        self.start_read_round(effects);
    }

    /// Starts a round for the queued reads, unless the limit on rounds is reached.
    pub(super) fn start_read_round(&mut self, effects: &mut Effects) {
        let mut is_commit_current = self.committed_in_term();
        if mutated!(self.config, ReadBeforeOwnCommit) {
            is_commit_current = true;
        }
        if !is_commit_current {
            return;
        }
        let index = self.hard_state.commit;
        let is_sole_voter = self.is_sole_voter();
        let rounds_max = self.config.limits.read_rounds_max as usize;
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader serves reads") };
        let reads = &mut leader.reads;
        if reads.queued.is_empty() || rounds_max <= reads.rounds.len() {
            return;
        }
        let readers = core::mem::take(&mut reads.queued);
        if is_sole_voter {
            return self.respond_to_reads(readers, index, effects);
        }
        if mutated!(self.config, ReadWithoutQuorum) {
            return self.respond_to_reads(readers, index, effects);
        }
        reads.last_token += 1;
        if mutated!(self.config, ReadTokenReused) {
            reads.last_token = 1;
        }
        reads.rounds.push_back(Round { token: reads.last_token, index, readers });
        self.broadcast_heartbeat(effects);
    }

    /// Handles a heartbeat response that carries a read token.
    pub(super) fn on_read_ack(&mut self, from: MemberId, context: &Bytes, effects: &mut Effects) {
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader confirms reads") };
        let token = <[u8; 8]>::try_from(context.as_ref()).map(u64::from_le_bytes);
        let (Ok(token), Some(progress)) = (token, leader.members.get_mut(&from)) else {
            return self.ignore(Some(from), Ignored::Malformed, effects);
        };
        if leader.reads.last_token < token {
            return self.ignore(Some(from), Ignored::Malformed, effects);
        }
        progress.proved = progress.proved.max(token);
        self.release_reads(effects);
    }

    /// Responds to the reads that a quorum has confirmed, then starts a round for those queued in the meantime.
    pub(super) fn release_reads(&mut self, effects: &mut Effects) {
        let Role::Leader(leader) = &self.role else { unreachable!("only a leader serves reads") };
        let confirmed = quorum::reached(&self.configuration.voters, |voter| {
            leader.members.get(&voter).map_or(leader.reads.last_token, |progress| progress.proved)
        });
        while let Some(round) = self.take_confirmed_round(confirmed) {
            self.respond_to_reads(round.readers, round.index, effects);
        }
        self.start_read_round(effects);
    }

    fn take_confirmed_round(&mut self, confirmed: u64) -> Option<Round> {
        let Role::Leader(leader) = &mut self.role else { return None };
        leader.reads.rounds.pop_front_if(|round| round.token <= confirmed)
    }

    fn respond_to_reads(&self, readers: Vec<ReadOrigin>, index: Index, effects: &mut Effects) {
        let term = self.hard_state.term;
        effects.extend(readers.into_iter().map(|reader| match reader {
            ReadOrigin::Own(ticket) => Effect::ReadReady { ticket, index },
            ReadOrigin::Other { origin, token } => {
                Effect::Send { to: origin, message: Message::ReadIndexAnswered { term, index, token } }
            }
        }));
    }
}

impl PendingReads {
    /// The heartbeat context: the latest token while a round is open, otherwise empty.
    #[must_use]
    pub(super) fn context(&self) -> Bytes {
        match self.rounds.back() {
            Some(round) => Bytes::copy_from_slice(&round.token.to_le_bytes()),
            None => Bytes::new(),
        }
    }

    /// The number of pending reads.
    fn count(&self) -> usize {
        self.queued.len() + self.rounds.iter().map(|round| round.readers.len()).sum::<usize>()
    }

    /// The tickets of the pending reads from local clients.
    pub(super) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        let readers = self.rounds.into_iter().flat_map(|round| round.readers).chain(self.queued);
        readers.filter_map(|reader| match reader {
            ReadOrigin::Own(ticket) => Some(ticket),
            ReadOrigin::Other { .. } => None,
        })
    }
}

/// Deprecated alias of [`PendingReads`].
#[doc(hidden)]
#[deprecated = "renamed to `PendingReads`"]
pub type Reads = PendingReads;
/// Deprecated alias of [`ReadOrigin`].
#[doc(hidden)]
#[deprecated = "renamed to `ReadOrigin`"]
pub type Reader = ReadOrigin;
