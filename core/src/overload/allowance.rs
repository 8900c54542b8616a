//! Decides how much queueing the window allows.
//!
//! # The problem
//!
//! A short queue serves light clients best, but it costs throughput: with smaller batches, a disk spends more of its
//! time on syncs. A load that the disk can just carry, such as a closed loop, would then miss deadlines that it meets
//! on etcd.
//!
//! # The model
//!
//! Until the member rejects a write, proposals may therefore take half of the shortest recent deadline. That leaves
//! every client time for its write, including a light one that arrives behind them. A rejection proves that a longer
//! queue would not have been enough, so the queue is short from then on, until the rejections have ended.
//!
//! # Invariant
//!
//! The allowance is never below [`QUEUEING_MIN`], and never above [`QUEUEING_MAX`].

use core::time::Duration;

/// What a flood may add to the latency of other clients while the member rejects writes.
pub(super) const QUEUEING_MIN: Duration = Duration::from_millis(150);
/// The same at other times. A client that has not written recently, or that uses another member, may have a deadline of
/// only 2 s.
const QUEUEING_MAX: Duration = Duration::from_secs(1);
/// How long a rejection or a deadline counts. A flood pauses for less.
const MEMORY: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Allowance {
    shortest_timeout: Duration,
    shortest_until: Duration,
    rejects_until: Duration,
}

impl Allowance {
    pub(super) fn on_write(&mut self, now: Duration, timeout: Duration) {
        if timeout <= self.shortest_timeout || self.shortest_until <= now {
            self.shortest_timeout = timeout;
            self.shortest_until = now + MEMORY;
        }
    }

    pub(super) fn on_rejected(&mut self, now: Duration) {
        self.rejects_until = now + MEMORY;
    }

    /// What the load may add to a latency of `unloaded`.
    pub(super) fn queueing(&self, now: Duration, unloaded: Duration) -> Duration {
        if now < self.rejects_until {
            return QUEUEING_MIN;
        }
        (self.shortest_timeout / 2).saturating_sub(unloaded).clamp(QUEUEING_MIN, QUEUEING_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn short_deadline_or_rejection_shortens_the_queue_for_a_while() {
        let mut allowance = Allowance::default();
        allowance.on_write(ms(0), ms(30_000));
        assert_eq!(allowance.queueing(ms(0), ms(100)), QUEUEING_MAX);
        allowance.on_write(ms(1), ms(1_000));
        allowance.on_write(ms(2), ms(30_000));
        assert_eq!(allowance.queueing(ms(2), ms(100)), ms(400));
        allowance.on_write(ms(4_000), ms(30_000));
        allowance.on_rejected(ms(4_000));
        assert_eq!([6_000, 8_000].map(|now| allowance.queueing(ms(now), ms(100))), [QUEUEING_MIN, QUEUEING_MAX]);
    }
}
