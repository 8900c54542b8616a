//! Schedules the background scrub, which finds corruption in rows that no client reads.
//!
//! It runs in the committer while no job is queued, so it sees every commit. Long pauses keep it from delaying clients.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::clock::{Instant, sleep_until_deadline, wall_millis};
use crate::fault::Fault;
use crate::mutants::mutated;
use crate::stats::ScrubStats;
use crate::store::backend::Backend;
use crate::store::batch::Batch;
use crate::store::health::REREAD_DELAY;
use crate::store::online_copy::ChunkLimits;
use crate::store::scrub::{Adjustment, Scrub};

/// The first pass starts early: a start may have read few rows, and a member may restart more often than the interval.
pub(super) const FIRST_DELAY_MAX: Duration = Duration::from_secs(5 * 60);
/// The pause after a chunk is this many times as long as the chunk took, so the scrub works 5 % of the time.
const PAUSE_FACTOR: u32 = 19;
const PAUSE_MIN: Duration = Duration::from_millis(1);

pub(super) fn pause_after(work: Duration) -> Duration {
    (work * PAUSE_FACTOR).max(PAUSE_MIN)
}

#[derive(Debug)]
pub struct Scrubber {
    /// From the start of one pass to the start of the next. `None` disables the scrub.
    pub(super) interval: Option<Duration>,
    chunk: ChunkLimits,
    /// When to verify the next chunk.
    due: Option<Instant>,
    /// The current pass, and when it started.
    running: Option<(Scrub, Instant)>,
}

impl Scrubber {
    pub const DISABLED: Self = Self { interval: None, chunk: ChunkLimits::DEFAULT, due: None, running: None };

    #[must_use]
    pub fn new(interval: Option<Duration>, chunk: ChunkLimits) -> Self {
        let due = interval.map(|interval| Instant::now() + interval.min(FIRST_DELAY_MAX));
        Self { interval, chunk, due, running: None }
    }

    /// Waits until a chunk is due. Cancel safe.
    pub(super) async fn due(&self) {
        sleep_until_deadline(self.due).await;
    }

    pub(super) fn advance(&mut self, store: &impl Backend, stats: &ScrubStats) -> Result<(), Fault> {
        let chunk_started = Instant::now();
        if mutated!(NeverScrubbed) {
            self.due = None;
            return Ok(());
        }
        if store.needs_migration() {
            // There are no checksums to verify yet.
            *self = Self::new(self.interval, self.chunk);
            return Ok(());
        }
        let (scrub, started) = self.running.get_or_insert_with(|| (Scrub::default(), chunk_started));
        // If the chunk has a corrupt value, a peer restores it meanwhile.
        self.due = Some(chunk_started + REREAD_DELAY);
        let progress = scrub.advance(store, self.chunk)?;
        stats.progress_ppm.store((progress.unwrap_or(1.0) * 1e6) as u64, Ordering::Relaxed);
        if progress.is_some() {
            self.due = Some(Instant::now() + pause_after(chunk_started.elapsed()));
            return Ok(());
        }
        tracing::info!(took = ?started.elapsed(), "scrubbed the store; all checksums match");
        stats.last_success_seconds.store(wall_millis() / 1000, Ordering::Relaxed);
        self.due = self.interval.and_then(|interval| started.checked_add(interval));
        self.running = None;
        Ok(())
    }

    /// Call this before a commit, and pass the result to [`Self::on_committed`] if it succeeds.
    pub(super) fn prepare(&self, store: &impl Backend, batch: &Batch) -> Result<Option<Adjustment>, Fault> {
        self.running.as_ref().map(|(scrub, _)| scrub.prepare(store, batch)).transpose()
    }

    pub(super) const fn on_committed(&mut self, adjustment: Option<Adjustment>) {
        if let (Some((scrub, _)), Some(adjustment)) = (&mut self.running, adjustment) {
            scrub.on_committed(adjustment);
        }
    }

    /// A snapshot has replaced the store, so a running pass starts over.
    pub(super) fn on_replaced(&mut self) {
        self.running = None;
    }
}
