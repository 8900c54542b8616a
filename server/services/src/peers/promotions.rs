//! Learner promotion errors, and promotion counters for metrics.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use detcd_common::status::{self, Refused};
use detcd_core::reply::Rejected;
use tonic::Status;

/// The reason a learner cannot be promoted. The leader returns it to the member that forwarded the request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum NotPromotable {
    NotFound,
    /// The member is already a voter.
    NotLearner,
    /// The learner is too far behind the leader.
    NotReady,
}

/// The reason a promotion failed.
#[derive(Clone, Debug)]
pub enum PromoteError {
    /// This member is not the leader; the request must be forwarded.
    NotLeader,
    /// The target member is not promotable.
    Learner(NotPromotable),
    /// Too few members have started to add a voter.
    NotEnoughStarted,
    /// The request got no response, or failed for a reason unrelated to promotion.
    Other(Status),
}

impl From<Rejected> for PromoteError {
    fn from(reason: Rejected) -> Self {
        match reason {
            Rejected::MemberNotFound | Rejected::MemberRemoved => Self::Learner(NotPromotable::NotFound),
            Rejected::MemberNotLearner => Self::Learner(NotPromotable::NotLearner),
            reason => Self::Other(status::status(status::rejected(reason))),
        }
    }
}

impl From<NotPromotable> for Status {
    fn from(reason: NotPromotable) -> Self {
        match reason {
            NotPromotable::NotFound => status::status(status::rejected(Rejected::MemberNotFound)),
            NotPromotable::NotLearner => status::status(status::rejected(Rejected::MemberNotLearner)),
            NotPromotable::NotReady => Refused::LearnerNotReady.into(),
        }
    }
}

impl From<PromoteError> for Status {
    fn from(reason: PromoteError) -> Self {
        match reason {
            PromoteError::NotLeader => Refused::NotLeader.into(),
            PromoteError::Learner(reason) => reason.into(),
            PromoteError::NotEnoughStarted => Refused::NotEnoughStarted.into(),
            PromoteError::Other(status) => status,
        }
    }
}

/// The number of successes, and the number of failures by etcd's error text.
type PromotionCounts = (u64, BTreeMap<&'static str, u64>);

/// Counters of the promotions that this member handled as leader.
#[derive(Debug, Default)]
pub struct Promotions(Mutex<PromotionCounts>);

impl Promotions {
    /// Counts the result of a promotion. `NotLeader` does not count as a failure.
    pub fn count<T>(&self, result: &Result<T, PromoteError>) {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(_) => counts.0 += 1,
            Err(reason) => {
                if let Some(reason) = failure_label(reason) {
                    *counts.1.entry(reason).or_default() += 1;
                }
            }
        }
    }

    /// Returns a copy of the counters.
    #[must_use]
    pub fn read(&self) -> PromotionCounts {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The metric label for a failure: one of a fixed set of etcd's internal error texts.
const fn failure_label(reason: &PromoteError) -> Option<&'static str> {
    match reason {
        PromoteError::NotLeader => None,
        PromoteError::Learner(NotPromotable::NotFound) => Some("membership: ID not found"),
        PromoteError::Learner(NotPromotable::NotLearner) => Some("membership: can only promote a learner member"),
        PromoteError::Learner(NotPromotable::NotReady) => Some(status::refused(Refused::LearnerNotReady).1),
        PromoteError::NotEnoughStarted => Some(status::refused(Refused::NotEnoughStarted).1),
        PromoteError::Other(_) => Some("etcdserver: request timed out"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotion_failures_are_counted_by_fixed_labels() {
        let promotions = Promotions::default();
        promotions.count(&Ok(()));
        let behind = PromoteError::Learner(NotPromotable::NotReady);
        let stopped = PromoteError::Other(Refused::Stopped.into());
        for reason in [PromoteError::NotLeader, behind.clone(), behind, stopped, Rejected::MemberNotFound.into()] {
            promotions.count::<()>(&Err(reason));
        }
        let (succeeded, failed) = promotions.read();
        assert_eq!(succeeded, 1);
        let failed: Vec<_> = failed.into_iter().collect();
        let behind = "etcdserver: can only promote a learner member which is in sync with leader";
        let expected = [(behind, 2), ("etcdserver: request timed out", 1), ("membership: ID not found", 1)];
        assert_eq!(failed, expected);
    }
}
