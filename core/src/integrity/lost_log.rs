//! When a member that has lost part of its WAL may return under the same ID, and with which term and vote.
//!
//! The member stays out of Raft. It asks a peer to commit a new entry, the *barrier*, and returns with a snapshot at or
//! after that entry. The barrier is newer than anything that the member promised, and a quorum without it has accepted
//! the barrier. So:
//!
//! - The snapshot has every lost entry that can ever be committed, even by an acknowledgement still in flight.
//! - A candidate that holds a forgotten vote of a later term cannot win: it lacks the barrier.
//!
//! The member also returns in a term at least as high as any that it voted in, and casts no new vote in that term.

use crate::ids::{Index, MemberId, Term};
use crate::raft::{HardState, LogPosition, TermAndVote};

/// A vote that is spent without supporting a candidate.
pub const ABSTENTION: MemberId = MemberId(u64::MAX);

/// A peer's state after it has applied an entry that it proposed on request.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Barrier {
    pub applied: Index,
    pub term: Term,
}

/// What a member knows about the terms in which it has voted.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum PastVotes {
    /// The second copy of its term and vote.
    Copy(TermAndVote),
    /// The highest term of *all* other voters. A quorum of them could miss the candidate that it voted for.
    AtMost(Term),
}

impl Barrier {
    /// The hard state with which the member may start from `snapshot`. `None` if the snapshot is too old.
    #[must_use]
    pub fn admit(self, snapshot: LogPosition, past: PastVotes) -> Option<HardState> {
        let (past_term, past_vote) = match past {
            PastVotes::Copy(TermAndVote { term, vote }) => (term, vote),
            PastVotes::AtMost(term) => (term, None),
        };
        let term = past_term.max(self.term).max(snapshot.term);
        let vote = past_vote.filter(|_| term == past_term).or(Some(ABSTENTION));
        (self.applied <= snapshot.index).then_some(HardState { term, vote, commit: snapshot.index })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_returns_in_the_highest_term_without_a_free_vote() {
        let barrier = Barrier { applied: Index(9), term: Term(5) };
        let copy =
            |term, vote: Option<u64>| PastVotes::Copy(TermAndVote { term: Term(term), vote: vote.map(MemberId) });
        for (snapshot_term, past, term, vote) in [
            (5, copy(4, Some(2)), 5, ABSTENTION),
            (5, copy(5, None), 5, ABSTENTION),
            (5, copy(7, Some(2)), 7, MemberId(2)),
            (6, copy(5, Some(2)), 6, ABSTENTION),
            (5, PastVotes::AtMost(Term(8)), 8, ABSTENTION),
        ] {
            let expected = HardState { term: Term(term), vote: Some(vote), commit: Index(9) };
            assert_eq!(barrier.admit(LogPosition::new(Index(9), Term(snapshot_term)), past), Some(expected));
            assert_eq!(barrier.admit(LogPosition::new(Index(8), Term(snapshot_term)), past), None);
        }
    }
}
