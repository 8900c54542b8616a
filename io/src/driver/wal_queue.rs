//! Decides when the driver passes its writes to the WAL writer.
//!
//! While the writer syncs, the driver queues only a few batches. Further proposals wait, so that they later share one
//! message per follower. But a write that is not queued when a sync ends also misses the next sync. On a slow disk,
//! that would add seconds to its latency, so a batch that has waited for a moment is queued anyway.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::clock::Instant;
use crate::wal;

/// The batches that are queued without a wait.
const PROMPT_BATCHES: usize = 4;
/// Longer than a sync of a healthy disk.
const WAIT_MAX: Duration = Duration::from_millis(20);

/// The WAL writer has stopped.
pub(super) struct Closed;

#[derive(Debug, Default)]
pub(super) struct WalQueue {
    /// When the waiting writes are queued regardless of the others.
    pub(super) due: Option<Instant>,
}

/// The free slots with which a batch need not wait.
fn prompt_capacity(sender: &mpsc::Sender<wal::Batch>) -> usize {
    sender.max_capacity().saturating_sub(PROMPT_BATCHES) + 1
}

impl WalQueue {
    /// Queues `outgoing`, unless it should wait.
    pub(super) fn offer(
        &mut self,
        sender: &mpsc::Sender<wal::Batch>,
        outgoing: &mut wal::Batch,
        now: Instant,
    ) -> Result<(), Closed> {
        let is_due = self.due.is_some_and(|due| due <= now);
        if !is_due && sender.capacity() < prompt_capacity(sender) {
            self.due.get_or_insert(now + WAIT_MAX);
            return Ok(());
        }
        match sender.try_reserve() {
            Ok(permit) => {
                permit.send(std::mem::take(outgoing));
                self.due = None;
            }
            Err(TrySendError::Full(())) => self.due = Some(now + WAIT_MAX),
            Err(TrySendError::Closed(())) => return Err(Closed),
        }
        Ok(())
    }
}

/// Waits until the WAL writer has taken enough batches, and sends the pending writes.
pub(super) async fn send_wal_batch(sender: &mpsc::Sender<wal::Batch>, outgoing: &mut wal::Batch) {
    // A closed queue is detected by the next receive of a report.
    if let Some(permit) = sender.reserve_many(prompt_capacity(sender)).await.ok().and_then(|mut all| all.next()) {
        permit.send(std::mem::take(outgoing));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_beyond_the_first_few_are_queued_at_intervals_until_the_queue_is_full() {
        let (sender, _receiver) = mpsc::channel(7);
        let (mut queue, start) = (WalQueue::default(), Instant::now());
        let is_queued = |millis: &u64| {
            let mut batch = wal::Batch { cuts: true, ..wal::Batch::default() };
            assert!(queue.offer(&sender, &mut batch, start + Duration::from_millis(*millis)).is_ok());
            !batch.cuts
        };
        assert_eq!((0..200).filter(is_queued).collect::<Vec<_>>(), [0, 1, 2, 3, 24, 45, 66]);
    }
}
