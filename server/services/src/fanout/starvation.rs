//! Samples the streams for [`detcd_core::watch::lag`], and reports whether any of them is starved.

use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_core::watch::lag::Sample;
use detcd_io::clock::Instant;
use detcd_io::store::backend::Backend;

use super::Fanout;

const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The interval per stream and per unsynced watcher. It keeps the cost of sampling at a few percent of one core.
const SAMPLE_INTERVAL_PER_ITEM: Duration = Duration::from_micros(4);

#[derive(Debug)]
pub(super) struct Sampling {
    epoch: Instant,
    due: Instant,
    /// The store's revision at the last sample.
    revision: i64,
    /// Whether a timer waits for `due`. Otherwise only writes cause samples, so that an idle member does not wake up.
    is_scheduled: bool,
    pub(super) is_any_starved: bool,
}

impl Default for Sampling {
    fn default() -> Self {
        let epoch = Instant::now();
        Self { epoch, due: epoch, revision: 0, is_scheduled: false, is_any_starved: false }
    }
}

impl Sampling {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.is_scheduled.then_some(self.due)
    }
}

impl<B: Backend> Fanout<B> {
    /// Samples all streams, if that is due.
    pub(super) fn sample_streams(&mut self, now: Instant) {
        if now < self.sampling.due {
            return;
        }
        let current = self.target_revision();
        let sampled_revision = std::mem::replace(&mut self.sampling.revision, current);
        let has_backlog = self.watchers.position() < sampled_revision
            || 0 < self.watchers.slow()
            || 0 < self.shared.counts.pending_events.load(Ordering::Relaxed);
        let may_become_starved = has_backlog && sampled_revision < current;
        if !may_become_starved && !self.sampling.is_scheduled {
            return;
        }
        let lateness = if self.sampling.is_scheduled { now - self.sampling.due } else { Duration::ZERO };
        let items = u32::try_from(self.streams.len() + self.watchers.slow()).unwrap_or(u32::MAX);
        self.sampling.due = now + SAMPLE_INTERVAL_MIN.max(SAMPLE_INTERVAL_PER_ITEM * items);

        let cursors = self.watchers.lowest_cursors();
        let next_live = self.watchers.position() + 1;
        let mut is_any_starved = false;
        self.sampling.is_scheduled = false;
        for (id, stream) in &mut self.streams {
            let next_offered = cursors.get(id).copied().unwrap_or(next_live);
            let next = stream.outbox.first_revision().map_or(next_offered, |queued| queued.min(next_offered));
            let is_blocked = stream.outbox.is_blocked();
            let sample = Sample { next, current, is_blocked, has_sent: stream.outbox.take_has_sent(), lateness };
            stream.lag.on_sample(now - self.sampling.epoch, sample);
            is_any_starved |= stream.lag.is_starved();
            self.sampling.is_scheduled |= stream.lag.needs_sample();
        }
        if std::mem::replace(&mut self.sampling.is_any_starved, is_any_starved) != is_any_starved {
            self.shared.is_any_starved.send_replace(is_any_starved);
        }
    }
}
