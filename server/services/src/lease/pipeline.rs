//! The unanswered renewals of one keep-alive stream, in request order.
//!
//! Renewals finish in any order, but their responses are sent in request order. A client counts a TTL from the
//! response, and the leader from the renewal. If a finished renewal waited for seconds behind one that needs the disk,
//! the client would rely on a lease that is about to expire. A renewal that has waited is therefore repeated.
//!
//! A renewal is *pending* while an attempt has it, then *finished*, and *released* once all earlier ones are released.
//! A released response waits only for the client to read the earlier ones.
//!
//! Invariant: a TTL is released no later than [`RENEWAL_AGE_MAX`] after this member has learned it.

use std::collections::VecDeque;

use detcd_core::ids::LeaseId;
use detcd_io::clock::Instant;
use detcd_io::mutants::mutated;

use super::RENEWAL_AGE_MAX;

/// The number of requests that a stream has received before this one.
pub(super) type Position = usize;

#[derive(Default)]
pub(super) struct Pipeline {
    renewals: VecDeque<Renewal>,
    /// The position of the first of `renewals`.
    first: Position,
    /// How many of `renewals` are released.
    released: usize,
}

struct Renewal {
    id: LeaseId,
    /// The TTL in seconds or zero for a missing lease, and when this member learned it. `None` while pending.
    result: Option<(i64, Instant)>,
}

impl Pipeline {
    /// Adds a pending renewal.
    pub(super) fn push(&mut self, id: LeaseId) -> Position {
        self.renewals.push_back(Renewal { id, result: None });
        self.first + self.renewals.len() - 1
    }

    pub(super) fn id(&self, position: Position) -> LeaseId {
        self.renewals[position - self.first].id
    }

    pub(super) fn finish(&mut self, position: Position, ttl: i64, now: Instant) {
        self.renewals[position - self.first].result = Some((ttl, now));
    }

    /// Releases the finished renewals that are next in order. Returns those that are pending again.
    pub(super) fn release(&mut self, now: Instant) -> Vec<Position> {
        while let Some(&Renewal { result: Some((ttl, finished_at)), .. }) = self.renewals.get(self.released) {
            let mut has_waited = finished_at + RENEWAL_AGE_MAX < now;
            if mutated!(QueuedRenewalNotRepeated) {
                has_waited = false;
            }
            if 0 < ttl && has_waited {
                return self.repeat_finished();
            }
            self.released += 1;
        }
        Vec::new()
    }

    /// Includes the recent renewals. They would be too old after this round trip, and each would need one of its own.
    fn repeat_finished(&mut self) -> Vec<Position> {
        let mut repeated = Vec::new();
        for (index, renewal) in self.renewals.iter_mut().enumerate().skip(self.released) {
            if renewal.result.take_if(|(ttl, _)| 0 < *ttl).is_some() {
                repeated.push(self.first + index);
            }
        }
        repeated
    }

    /// The position of the next response.
    pub(super) const fn first(&self) -> Position {
        self.first
    }

    pub(super) const fn has_released(&self) -> bool {
        0 < self.released
    }

    /// Removes the next response, if it is released.
    pub(super) fn pop(&mut self) -> Option<(LeaseId, i64)> {
        self.released = self.released.checked_sub(1)?;
        self.first += 1;
        let Renewal { id, result } = self.renewals.pop_front()?;
        if self.renewals.is_empty() {
            // An idle stream is not charged for memory.
            self.renewals.shrink_to(1);
        }
        result.map(|(ttl, _)| (id, ttl))
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    fn pipeline(count: i64) -> Pipeline {
        let mut pipeline = Pipeline::default();
        for id in 0..count {
            pipeline.push(LeaseId(id));
        }
        pipeline
    }

    fn released_ttls(pipeline: &mut Pipeline) -> Vec<i64> {
        std::iter::from_fn(|| pipeline.pop()).map(|(_, ttl)| ttl).collect()
    }

    #[test]
    fn renewals_that_waited_are_repeated_together() {
        let (mut pipeline, start) = (pipeline(6), Instant::now());
        let later = start + 2 * RENEWAL_AGE_MAX;
        for (position, ttl) in [(0, 10), (2, 12), (3, 0)] {
            pipeline.finish(position, ttl, start);
        }
        assert!(pipeline.release(start).is_empty());
        pipeline.finish(1, 11, later);
        pipeline.finish(4, 14, later);
        assert_eq!(pipeline.release(later), [2, 4], "neither a missing lease nor a pending one is repeated");
        assert_eq!(released_ttls(&mut pipeline), [10, 11], "the first did not wait for the second");
        pipeline.finish(2, 12, later);
        pipeline.finish(4, 14, later);
        assert!(pipeline.release(later).is_empty());
        assert_eq!(released_ttls(&mut pipeline), [12, 0, 14]);
    }

    #[test]
    fn renewal_that_waited_briefly_is_not_repeated() {
        let (mut pipeline, start) = (pipeline(2), Instant::now());
        pipeline.finish(1, 11, start);
        pipeline.finish(0, 10, start + RENEWAL_AGE_MAX);
        assert!(pipeline.release(start + RENEWAL_AGE_MAX).is_empty());
        assert_eq!(released_ttls(&mut pipeline), [10, 11]);
    }
}
