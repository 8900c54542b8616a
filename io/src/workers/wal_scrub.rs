//! Reads the part of the WAL that a restart would need, while the member still has its contents.
//!
//! A running member has lost nothing, so the remedy is a new segment with a snapshot record past the damage. Passes
//! repeat at a short interval until one succeeds.

use std::time::Duration;

use detcd_core::ids::Index;

use super::scrub::{FIRST_DELAY_MAX, pause_after};
use crate::boot::inspect::MemberPaths;
use crate::clock::{Instant, sleep_until_deadline};
use crate::disk::{Disk, File};
use crate::fault::{Fault, OsErrorKind};
use crate::snap;
use crate::wal::{self, SegmentName, Verifier, WalError};

const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

pub(super) struct WalScrubber<F> {
    interval: Option<Duration>,
    due: Option<Instant>,
    /// The snapshot index at which the current pass started.
    start: Index,
    running: Option<Verifier<F>>,
    is_damaged: bool,
    /// The segment with invalid records. A failed read sets none aside.
    corrupt_segment: Option<SegmentName>,
}

impl<F: File> WalScrubber<F> {
    /// `None` disables the scrub.
    pub(super) fn new(interval: Option<Duration>) -> Self {
        let due = interval.map(|interval| Instant::now() + interval.min(FIRST_DELAY_MAX));
        Self { interval, due, start: Index::ZERO, running: None, is_damaged: false, corrupt_segment: None }
    }

    /// Waits until a step is due. Cancel safe.
    pub(super) async fn due(&self) {
        sleep_until_deadline(self.due).await;
    }

    /// Verifies one chunk. Returns whether the WAL is damaged.
    pub(super) async fn advance(&mut self, disk: &impl Disk<File = F>, paths: &MemberPaths) -> Result<bool, Fault> {
        let started = Instant::now();
        let result = self.verify(disk, paths).await;
        let delay = match result {
            Ok(true) => Some(pause_after(started.elapsed())),
            Ok(false) => self.interval,
            Err(_) => self.interval.min(Some(RETRY_DELAY_MAX)),
        };
        self.due = delay.and_then(|delay| Instant::now().checked_add(delay));
        Ok(match result {
            Ok(continues) => {
                if !continues && std::mem::take(&mut self.is_damaged) {
                    if let Some(segment) = self.corrupt_segment.take() {
                        match wal::set_aside_up_to(disk, &paths.wal_dir, segment, self.start).await {
                            Err(fault) if fault.is_no_space() => {}
                            result => result?,
                        }
                    }
                    tracing::info!("the WAL that a restart needs is intact again");
                }
                false
            }
            Err(WalError::Fault(Fault::Disk { source, .. })) if OsErrorKind::of(&source).is_some() => false,
            // After a newer snapshot, a purge may have truncated the segment.
            Err(_) if newest_snapshot(disk, paths).await.ok() != Some(self.start) => false,
            Err(error) => {
                let hint = "do not restart this member until it logs that the WAL is intact; check its disk";
                tracing::error!(%error, hint, "found corruption in the WAL; writing a snapshot past it");
                self.is_damaged = true;
                if let WalError::Corrupt(error) = error {
                    self.corrupt_segment = SegmentName::of_path(&error.file);
                }
                true
            }
        })
    }

    /// Returns whether the pass continues.
    async fn verify(&mut self, disk: &impl Disk<File = F>, paths: &MemberPaths) -> Result<bool, WalError> {
        self.running = match self.running.take() {
            Some(mut verifier) => verifier.advance().await?.then_some(verifier),
            None => {
                self.start = newest_snapshot(disk, paths).await?;
                Verifier::open(disk, &paths.wal_dir, self.start).await?
            }
        };
        Ok(self.running.is_some())
    }
}

async fn newest_snapshot(disk: &impl Disk, paths: &MemberPaths) -> Result<Index, Fault> {
    Ok(snap::newest_position(disk, &paths.snap()).await?.map_or(Index::ZERO, |position| position.index))
}
