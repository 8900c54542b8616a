//! Compares an archive with the log of a member that has survived a quorum loss.
//!
//! A member that was down while the others wrote can be far behind the archive. Forcing a new cluster from it would
//! then drop writes that a restore keeps.
//!
//! Segments are read from applied state, so every entry up to a segment's index is committed. Their names have no term,
//! but a leader claims a timeline before it uploads, so the highest claim is an upper bound. A log therefore has all of
//! its own timeline if it is long enough, and ends in a term that is not below that claim. A long enough log of an
//! earlier term may end in a deposed leader's uncommitted entries.
//!
//! Indexes are comparable only within one timeline. Another timeline that was written later may belong to a cluster
//! that has replaced the member's.
//!
//! Invariant: the result is [`Standing::NotAhead`] only if the names prove it for the member's timeline.

use super::catalog::Catalog;
use super::ownership::Claim;
use crate::ids::{Index, Term};
use crate::raft::LogPosition;

/// The latest restore point of a timeline.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TimelineEnd {
    pub timeline: u64,
    /// The index of the last entry, and the highest term that it can have.
    pub position: LogPosition,
    pub revision: i64,
    /// The Unix time of the last upload.
    pub millis: u64,
}

impl TimelineEnd {
    /// `None` if the timeline has no restore point.
    #[must_use]
    pub fn of(timeline: u64, catalog: &Catalog, claims: impl Iterator<Item = Claim>) -> Option<Self> {
        let last = catalog.windows().last()?.last;
        // Without a claim, the term is unknown.
        let term = claims.map(|claim| claim.term).max().unwrap_or(u64::MAX);
        Some(Self {
            timeline,
            position: LogPosition::new(Index(last.index), Term(term)),
            revision: last.revision,
            millis: catalog.last_upload_millis()?,
        })
    }

    /// Whether a log of the same history that ends at `last` has all entries of this timeline.
    #[must_use]
    pub fn is_covered_by(&self, last: LogPosition) -> bool {
        self.position.index <= last.index && self.position.term <= last.term
    }
}

/// Whether an archive has entries that a survivor lacks.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Standing {
    /// The archive has no restore point, and the survivor knows of none.
    Empty,
    NotAhead(TimelineEnd),
    Ahead(TimelineEnd),
    /// The survivor's log is long enough, but a later leader may have replaced its last entries.
    LaterTerm(TimelineEnd),
    /// The most recently written timeline is not the survivor's.
    OtherTimeline(TimelineEnd),
    /// The survivor was backed up to this timeline, but the archive has no restore point at all.
    Missing(u64),
}

impl Standing {
    /// `timeline` is the one that the survivor's data directory names, and `last` is the end of its log.
    #[must_use]
    pub fn of(ends: &[TimelineEnd], timeline: Option<u64>, last: LogPosition) -> Self {
        let own = ends.iter().find(|end| Some(end.timeline) == timeline);
        let is_not_older = |end: &&TimelineEnd| own.is_none_or(|own| own != *end && own.millis <= end.millis);
        let newest_other = ends.iter().filter(is_not_older).max_by_key(|end| end.millis);
        match (newest_other, own) {
            (Some(other), _) => Self::OtherTimeline(*other),
            (None, Some(own)) if own.is_covered_by(last) => Self::NotAhead(*own),
            (None, Some(own)) if last.index < own.position.index => Self::Ahead(*own),
            (None, Some(own)) => Self::LaterTerm(*own),
            (None, None) => timeline.map_or(Self::Empty, Self::Missing),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(timeline: u64, millis: u64) -> TimelineEnd {
        TimelineEnd { timeline, position: LogPosition::new(Index(50), Term(3)), revision: 40, millis }
    }

    #[test]
    fn archive_is_not_ahead_only_of_a_log_that_reaches_its_index_and_its_term() {
        let own = end(1, 100);
        for (index, term, expected) in [
            (50, 3, Standing::NotAhead(own)),
            (51, 4, Standing::NotAhead(own)),
            (49, 3, Standing::Ahead(own)),
            // A forced cluster has a later term, although it may lack committed entries.
            (49, 4, Standing::Ahead(own)),
            (99, 2, Standing::LaterTerm(own)),
        ] {
            assert_eq!(Standing::of(&[own], Some(1), LogPosition::new(Index(index), Term(term))), expected);
        }
    }

    #[test]
    fn newest_timeline_is_compared_only_if_it_is_the_survivors_own() {
        let last = LogPosition::new(Index(99), Term(9));
        let ends = [end(1, 200), end(2, 100)];
        assert_eq!(Standing::of(&ends, Some(1), last), Standing::NotAhead(ends[0]));
        for timeline in [Some(2), Some(3), None] {
            assert_eq!(Standing::of(&ends, timeline, last), Standing::OtherTimeline(ends[0]));
        }
        assert_eq!(Standing::of(&[], Some(1), last), Standing::Missing(1));
        assert_eq!(Standing::of(&[], None, last), Standing::Empty);
    }
}
