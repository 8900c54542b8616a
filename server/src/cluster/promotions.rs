//! Learner promotion errors, and promotion counters for metrics.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use detcd_core::reply::Rejected;
use tonic::Status;

use crate::status::{self, Refused};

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
    fn from(why: Rejected) -> Self {
        match why {
            Rejected::MemberNotFound | Rejected::MemberRemoved => Self::Learner(NotPromotable::NotFound),
            Rejected::MemberNotLearner => Self::Learner(NotPromotable::NotLearner),
            why => Self::Other(status::status(status::rejected(why))),
        }
    }
}

impl From<NotPromotable> for Status {
    fn from(why: NotPromotable) -> Self {
        match why {
            NotPromotable::NotFound => status::status(status::rejected(Rejected::MemberNotFound)),
            NotPromotable::NotLearner => status::status(status::rejected(Rejected::MemberNotLearner)),
            NotPromotable::NotReady => Refused::LearnerNotReady.into(),
        }
    }
}

impl From<PromoteError> for Status {
    fn from(why: PromoteError) -> Self {
        match why {
            PromoteError::NotLeader => Refused::NotLeader.into(),
            PromoteError::Learner(why) => why.into(),
            PromoteError::NotEnoughStarted => Refused::NotEnoughStarted.into(),
            PromoteError::Other(status) => status,
        }
    }
}

/// The number of successes, and the number of failures by etcd's error text.
type Told = (u64, BTreeMap<&'static str, u64>);

/// Counters of the promotions that this member handled as leader.
#[derive(Debug, Default)]
pub struct Promotions(Mutex<Told>);

impl Promotions {
    /// Counts the result of a promotion. `NotLeader` does not count as a failure.
    pub fn count<T>(&self, outcome: &Result<T, PromoteError>) {
        let mut told = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match outcome {
            Ok(_) => told.0 += 1,
            Err(why) => {
                if let Some(why) = reason(why) {
                    *told.1.entry(why).or_default() += 1;
                }
            }
        }
    }

    /// Returns a copy of the counters.
    #[must_use]
    pub fn read(&self) -> Told {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The metric label for a failure: one of a fixed set of etcd's internal error texts.
const fn reason(why: &PromoteError) -> Option<&'static str> {
    match why {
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
    fn failures_are_told_apart_by_a_closed_set_of_reasons() {
        let promotions = Promotions::default();
        promotions.count(&Ok(()));
        let behind = PromoteError::Learner(NotPromotable::NotReady);
        let stopped = PromoteError::Other(Refused::Stopped.into());
        for why in [PromoteError::NotLeader, behind.clone(), behind, stopped, Rejected::MemberNotFound.into()] {
            promotions.count::<()>(&Err(why));
        }
        let (done, failed) = promotions.read();
        assert_eq!(done, 1);
        let failed: Vec<_> = failed.into_iter().collect();
        let behind = "etcdserver: can only promote a learner member which is in sync with leader";
        let expected = [(behind, 2), ("etcdserver: request timed out", 1), ("membership: ID not found", 1)];
        assert_eq!(failed, expected);
    }
}
