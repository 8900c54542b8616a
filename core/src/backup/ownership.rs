//! Decides whether a leader may continue the timeline that its data directory names.
//!
//! A copy of a data directory names the same timeline as the original, and so does a directory that was rolled back to
//! a volume snapshot. Both must start a timeline of their own.

use super::segment::Segment;
use crate::mutants::mutated;

/// Identifies the leader that uploads to a timeline.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Claim {
    pub term: u64,
    /// Random, because a copy of a cluster has the same terms and member IDs.
    pub nonce: u64,
}

impl Claim {
    /// Whether this leader must neither upload nor delete beside that claim: it is higher, or a rival in the same term.
    #[must_use]
    pub fn is_fenced_by(self, other: Self) -> bool {
        if mutated!(RivalClaimIgnored) {
            return self.term < other.term;
        }
        other != self && self.term <= other.term
    }
}

/// The claim under which a member that stops uploads the last changes: its own, or that of the leader it followed.
///
/// When all members stop, leadership moves on while they do. A member that has applied no entry of a claim's term may
/// lack acknowledged writes, so it must not fence an earlier leader with that claim. Any claim fences the default one,
/// with which a member only checks the archive.
#[must_use]
pub fn claim_at_stop(known: [Option<Claim>; 2], applied_term: u64) -> Claim {
    if mutated!(NoUploadAtStop) {
        return Claim::default();
    }
    known
        .into_iter()
        .flatten()
        .filter(|claim| claim.term <= applied_term)
        .max_by_key(|claim| claim.term)
        .unwrap_or_default()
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
    /// Whether a timeline with these claims and newest segment is a prefix of the local history.
    #[must_use]
    pub fn continues(&self, claims: impl IntoIterator<Item = Claim>, newest: Option<&Segment>) -> bool {
        !claims.into_iter().any(|claim| self.claim.is_fenced_by(claim))
            && newest.is_none_or(|newest| !self.lacks(newest))
    }

    /// Whether the newest segment of the timeline shows entries that are not in the local history.
    #[must_use]
    pub fn lacks(&self, newest: &Segment) -> bool {
        self.index < newest.index
            || self.revision < newest.revision
            || self.fingerprint.is_some_and(|fingerprint| fingerprint != newest.fingerprint)
    }
}
