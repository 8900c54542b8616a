//! The worker that reads evicted entries from the WAL for the driver, one batch at a time. Its calls block.

use std::path::Path;

use detcd_core::raft::{Entry, EntryRange};
use tokio::sync::mpsc;

use crate::disk::Disk;
use crate::wal::{EntryReader, WalError};

/// The result of a read: a non-empty prefix of the requested range.
pub(crate) type ReadResult = Result<Vec<Entry>, WalError>;

#[derive(Debug)]
pub struct EntryReadWorker<D> {
    reader: EntryReader<D>,
    requests: mpsc::Receiver<(EntryRange, u64)>,
    results: mpsc::Sender<ReadResult>,
}

/// The driver's ends of the worker's channels.
#[derive(Debug)]
pub struct EntryReadQueues {
    /// Each request is a range and the size in bytes at which its batch ends.
    pub(crate) requests: mpsc::Sender<(EntryRange, u64)>,
    pub(crate) results: mpsc::Receiver<ReadResult>,
}

impl<D: Disk> EntryReadWorker<D> {
    /// Creates a worker for the WAL in `dir`, and the channels that connect it to a driver.
    pub fn new(disk: D, dir: &Path) -> (Self, EntryReadQueues) {
        let ((request_sender, requests), (results, result_receiver)) = (mpsc::channel(1), mpsc::channel(1));
        let queues = EntryReadQueues { requests: request_sender, results: result_receiver };
        (Self { reader: EntryReader::new(disk, dir), requests, results }, queues)
    }

    /// Serves requests until the driver stops.
    pub async fn run(mut self) {
        while let Some((range, bytes_max)) = self.requests.recv().await {
            if self.results.send(self.reader.read(range, bytes_max).await).await.is_err() {
                return;
            }
        }
    }
}
