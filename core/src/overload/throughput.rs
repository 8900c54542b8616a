//! Measures how many bytes of proposals complete per second, and whether that is all that the pipeline can do.

use core::time::Duration;

use super::pipeline::Completion;

/// Cloud disks and CPU quotas serve in bursts, so the throughput is averaged over about this time.
pub(super) const SMOOTHING: Duration = Duration::from_secs(1);
const SECOND: Duration = Duration::from_secs(1);

/// The evidence that the pipeline works at its capacity. It rises by one level with each measurement that ends with
/// writes waiting, and falls by one with any other.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Saturation {
    #[default]
    None,
    Suspected,
    /// Writes may be rejected from this level on.
    Confirmed,
    /// One measurement without a queue does not end the shedding.
    Sustained,
}

#[derive(Debug, Default)]
pub(super) struct Throughput {
    per_second: u64,
    /// The start of the current measurement.
    since: Completion,
    saturation: Saturation,
}

/// `amount * numerator / denominator`
pub(super) fn scale(amount: u64, numerator: Duration, denominator: Duration) -> u64 {
    amount.saturating_mul(numerator.as_micros() as u64) / (denominator.as_micros() as u64).max(1)
}

impl Throughput {
    pub(super) const fn saturation(&self) -> Saturation {
        self.saturation
    }

    pub(super) fn confirm_saturation(&mut self) {
        self.saturation = self.saturation.max(Saturation::Confirmed);
    }

    pub(super) const fn end_saturation(&mut self) {
        self.saturation = Saturation::None;
    }

    pub(super) fn bytes_in(&self, time: Duration) -> u64 {
        scale(self.per_second, time, SECOND)
    }

    pub(super) fn time_for(&self, bytes: u64) -> Duration {
        Duration::from_millis(bytes.saturating_mul(1_000) / self.per_second.max(1))
    }

    /// Discards the measurement in progress.
    pub(super) const fn restart(&mut self, last: Completion) {
        self.since = last;
    }

    /// The pipeline has just completed `bytes` in `time`, so it can do at least that.
    pub(super) fn raise(&mut self, bytes: u64, time: Duration, last: Completion) {
        let per_second = scale(bytes, SECOND, time);
        if self.per_second < per_second {
            self.per_second = per_second;
            self.restart(last);
        }
    }

    /// Ends the measurement in progress if it has lasted for `span_min`. `waiting` is the number of waiting writes.
    pub(super) fn measure(&mut self, last: Completion, span_min: Duration, waiting: u64) {
        let first = self.since;
        // Proposals are sent and completed in batches, so either span alone can be too short.
        let span = last.at.saturating_sub(first.at).max(last.slot.sent_at.saturating_sub(first.slot.sent_at));
        if span < span_min {
            return;
        }
        let bytes = self.bytes_in(SMOOTHING) + last.slot.position - first.slot.position;
        self.per_second = scale(bytes, SECOND, SMOOTHING + span);
        self.since = last;
        self.saturation = match self.saturation {
            Saturation::None if 0 < waiting => Saturation::Suspected,
            Saturation::Suspected if 0 < waiting => Saturation::Confirmed,
            _ if 0 < waiting => Saturation::Sustained,
            Saturation::Sustained => Saturation::Confirmed,
            Saturation::Confirmed => Saturation::Suspected,
            Saturation::Suspected | Saturation::None => Saturation::None,
        };
    }
}
