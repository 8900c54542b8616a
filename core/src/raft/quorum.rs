//! Quorum arithmetic and vote counting. The tests compare these pure functions with a reference implementation.

use alloc::collections::BTreeSet;

use crate::ids::MemberId;

/// The quorum size for this number of voters.
#[must_use]
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The greatest value that a quorum of the voters has reached.
///
/// There are few voters, so pairwise comparison is faster than sorting a copy.
pub fn reached<V: Copy + Default + Ord>(voters: &BTreeSet<MemberId>, value: impl Fn(MemberId) -> V) -> V {
    let quorum = majority(voters.len());
    let mut best = V::default();
    for candidate in voters.iter().map(|&voter| value(voter)) {
        if best < candidate && quorum <= voters.iter().filter(|&&voter| candidate <= value(voter)).count() {
            best = candidate;
        }
    }
    best
}

/// The votes received so far. Only the first response of each voter counts.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Votes {
    granted: BTreeSet<MemberId>,
    refused: BTreeSet<MemberId>,
}

/// The state of an election.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum VoteResult {
    /// A quorum granted the vote.
    Won,
    /// A quorum can no longer be reached.
    Lost,
    /// Undecided.
    Open,
}

/// One voter's response.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum VoteReply {
    Granted,
    Refused,
}

impl Votes {
    /// Records a response. Returns `false` if this voter has already responded.
    pub fn note(&mut self, voter: MemberId, reply: VoteReply) -> bool {
        if self.has_response_from(voter) {
            return false;
        }
        match reply {
            VoteReply::Granted => self.granted.insert(voter),
            VoteReply::Refused => self.refused.insert(voter),
        }
    }

    pub(super) fn has_response_from(&self, voter: MemberId) -> bool {
        self.granted.contains(&voter) || self.refused.contains(&voter)
    }

    pub(super) fn has_refusal(&self) -> bool {
        !self.refused.is_empty()
    }

    /// The state of the election among `voters`. Responses from other members are ignored.
    #[must_use]
    pub fn verdict(&self, voters: &BTreeSet<MemberId>) -> VoteResult {
        let quorum = majority(voters.len());
        let granted = self.granted.intersection(voters).count();
        let refused = self.refused.intersection(voters).count();
        if quorum <= granted {
            VoteResult::Won
        } else if voters.len() - refused < quorum {
            VoteResult::Lost
        } else {
            VoteResult::Open
        }
    }
}

/// Deprecated alias of [`VoteReply`].
#[doc(hidden)]
#[deprecated = "renamed to `VoteReply`"]
pub type Answer = VoteReply;
/// Deprecated alias of [`VoteResult`].
#[doc(hidden)]
#[deprecated = "renamed to `VoteResult`"]
pub type Verdict = VoteResult;
