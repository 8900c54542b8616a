//! The driver's last writes.

use super::Driver;
use super::durability::FINAL_COMMIT_TIMEOUT;
use super::wal_queue::send_wal_batch;
use crate::fault::Fault;
use crate::store::backend::Backend;
use crate::wal;

impl<B: Backend> Driver<B> {
    /// Commits the applied entries, unless the WAL does not sync them in time. The leader then sends them again.
    pub(super) async fn finish(mut self) -> Result<(), Fault> {
        let mut timeout = std::pin::pin!(tokio::time::sleep(FINAL_COMMIT_TIMEOUT));
        while self.raft.persisted() < self.applier.applied().min(self.raft.last().index) {
            let has_writes = self.durability.has_urgent_writes();
            let workers = &mut self.durability.workers;
            tokio::select! {
                biased;
                report = workers.reports.recv() => {
                    if matches!(report, Some(wal::Report::Persisted { .. } | wal::Report::Failed(_)) | None) {
                        self.on_report(report)?;
                    }
                }
                () = &mut timeout => return Ok(()),
                () = send_wal_batch(&workers.wal, &mut self.durability.outgoing), if has_writes => {}
            }
        }
        self.durability.commit_if_synced(self.raft.persisted())?;
        self.durability.finish().await
    }
}
