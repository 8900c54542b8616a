//! Copies of the store for members that need entries which are gone: flushed and frozen before Raft hears where they stand.

use detcd_core::ids::MemberId;
use tokio::sync::mpsc;

use crate::copier::{CopierHandle, Format, StoreCopy};
use crate::handle::DriverHandle;
use crate::snapshots::{OutgoingSnapshot, SnapshotEvent};

/// The task that has copies made, one at a time.
#[derive(Debug)]
pub struct SnapshotSender {
    driver: DriverHandle,
    copies: CopierHandle,
    wanted: mpsc::Receiver<(MemberId, Format)>,
    made: mpsc::Sender<SnapshotEvent>,
}

impl SnapshotSender {
    /// A snapshot sender for the driver that holds the other ends.
    #[must_use]
    pub const fn new(
        driver: DriverHandle,
        copies: CopierHandle,
        wanted: mpsc::Receiver<(MemberId, Format)>,
        made: mpsc::Sender<SnapshotEvent>,
    ) -> Self {
        Self { driver, copies, wanted, made }
    }

    /// Works until the driver is gone.
    pub async fn run(mut self) {
        while let Some((to, format)) = self.wanted.recv().await {
            let copied = self.make(to, format).await;
            if self.made.send(SnapshotEvent::Shipment(OutgoingSnapshot { to, copied })).await.is_err() {
                return;
            }
        }
    }

    async fn make(&self, to: MemberId, format: Format) -> Option<StoreCopy> {
        // What the copy holds may be no older than what the log still has.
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
