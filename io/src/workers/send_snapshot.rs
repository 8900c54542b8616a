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
    copies: CopierHandle,
    wanted: mpsc::Receiver<(MemberId, Format)>,
    made: mpsc::Sender<SnapshotEvent>,
}

impl SnapshotSender {
    /// Creates a snapshot sender. The driver holds the other ends of the channels.
    #[must_use]
    pub const fn new(
        driver: DriverHandle,
        copies: CopierHandle,
        wanted: mpsc::Receiver<(MemberId, Format)>,
        made: mpsc::Sender<SnapshotEvent>,
    ) -> Self {
        Self { driver, copies, wanted, made }
    }

    /// Runs until the driver stops.
    pub async fn run(mut self) {
        while let Some((to, format)) = self.wanted.recv().await {
            let copied = self.make(to, format).await;
            if self.made.send(SnapshotEvent::Shipment(OutgoingSnapshot { to, copied })).await.is_err() {
                return;
            }
        }
    }

    async fn make(&self, to: MemberId, format: Format) -> Option<StoreCopy> {
        // Flush first: the snapshot must not be older than the start of the Raft log.
        if let Err(why) = self.driver.flush().await {
            tracing::warn!(%to, ?why, "no snapshot for a member that needs one");
            return None;
        }
        match self.copies.stream(format).await {
            Ok(copied) => Some(copied),
            Err(why) => {
                tracing::warn!(%to, %why, "no snapshot for a member that needs one");
                None
            }
        }
    }
}
