//! Decides whether a leader may continue the timeline that its data directory names.
//!
//! A copy of a data directory names the same timeline as the original, and so does a directory that was rolled back to
//! a volume snapshot. Both must start a timeline of their own.

use super::segment::Segment;

/// Identifies the leader that uploads to a timeline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Claim {
    pub term: u64,
    /// Random, because a copy of a cluster has the same terms and member IDs.
    pub nonce: u64,
}

/// A leader's state after a ReadIndex request that followed the listing. Everything that its own cluster had uploaded
/// by then is in this state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LocalHistory {
    pub claim: Claim,
    pub index: u64,
    pub revision: i64,
    /// The fingerprint at the revision of the newest segment, unless that is compacted.
    pub fingerprint: Option<u64>,
}

impl LocalHistory {
    /// Whether a timeline with this claim and newest segment is a prefix of the local history.
    #[must_use]
    pub fn continues(&self, claim: Option<Claim>, newest: Option<&Segment>) -> bool {
        claim.is_none_or(|claim| claim == self.claim || claim.term < self.claim.term)
            && newest.is_none_or(|newest| {
                newest.index <= self.index
                    && newest.revision <= self.revision
                    && self.fingerprint.is_none_or(|fingerprint| fingerprint == newest.fingerprint)
            })
    }
}
