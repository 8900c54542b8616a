//! Prepares snapshots for members that need compacted entries.
//!
//! The store is flushed and frozen before Raft learns the snapshot's position.

use detcd_core::ids::MemberId;
use tokio::sync::mpsc;

use crate::copier::{CopierHandle, Format, StoreCopy};
use crate::handle::DriverHandle;
use crate::snapshots::{OutgoingSnapshot, SnapshotEvent};

/// The task that requests snapshots from the copier, one at a time.
#[derive(Debug)]
pub struct SnapshotSender {
    driver: DriverHandle,
    copier: CopierHandle,
    requests: mpsc::Receiver<(MemberId, Format)>,
    events: mpsc::Sender<SnapshotEvent>,
}

impl SnapshotSender {
    /// Creates a snapshot sender. The driver holds the other ends of the channels.
    #[must_use]
    pub const fn new(
        driver: DriverHandle,
        copier: CopierHandle,
        requests: mpsc::Receiver<(MemberId, Format)>,
        events: mpsc::Sender<SnapshotEvent>,
    ) -> Self {
        Self { driver, copier, requests, events }
    }

    /// Runs until the driver stops.
    pub async fn run(mut self) {
        while let Some((to, format)) = self.requests.recv().await {
            let copy = self.create_snapshot(to, format).await;
            if self.events.send(SnapshotEvent::Created(OutgoingSnapshot { to, copy })).await.is_err() {
                return;
            }
        }
    }

    async fn create_snapshot(&self, to: MemberId, format: Format) -> Option<StoreCopy> {
        // Flush first: the snapshot must not be older than the start of the Raft log.
        if let Err(error) = self.driver.flush().await {
            tracing::warn!(%to, ?error, "failed to flush the store for a snapshot");
            return None;
        }
        match self.copier.stream(format).await {
            Ok(copy) => Some(copy),
            Err(error) => {
                tracing::warn!(%to, %error, "failed to create a snapshot for a member");
                None
            }
        }
    }
}
