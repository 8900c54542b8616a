//! A maintenance client that defragments random members and downloads their snapshots while the workload runs.

use std::sync::Arc;
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;

use super::context::ClientContext;
use super::link::Link;
use crate::random::{chance, rng_for};
use crate::record::Operation;
use crate::record::snapshots::DownloadedSnapshot;

/// The timeout of a defragmentation or snapshot, long enough for a slow disk.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum pause between reading two snapshot chunks, in milliseconds.
const READ_PAUSE_MILLIS_MAX: u64 = 30;

/// Size of the hash that follows the snapshot file.
const HASH_BYTES: usize = 32;

/// Defragments members and downloads snapshots.
pub struct SnapshotClient {
    link: Link,
    rng: Entropy,
    context: Arc<ClientContext>,
}

impl SnapshotClient {
    #[must_use]
    pub fn new(context: &Arc<ClientContext>) -> Self {
        let rng = rng_for(context.options.seed, "archiv");
        Self { link: context.link(), rng, context: Arc::clone(context) }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        let interval_millis = self.context.options.load.maintenance_millis;
        while !self.context.shutdown.is_requested() {
            tokio::time::sleep(Duration::from_millis(self.rng.draw(1, 2 * interval_millis))).await;
            let member_count = self.link.member_count() as u64;
            if member_count > 1 {
                let index = self.rng.draw(0, member_count - 1);
                self.link.select_member(usize::try_from(index).expect("a member index fits in usize"));
            }
            if chance(&mut self.rng, 500) { self.defragment().await } else { self.snapshot().await }
        }
    }

    /// Defragments once and downloads one snapshot.
    pub async fn run_once(mut self) {
        self.defragment().await;
        self.snapshot().await;
    }

    async fn defragment(&self) {
        let result = tokio::time::timeout(MAINTENANCE_TIMEOUT, self.link.defragment(&pb::DefragmentRequest {})).await;
        self.context.trace.log(|| format!("archivist: defragment {result:?}"));
    }

    async fn snapshot(&mut self) {
        let requested_at = self.context.recorder.history().events();
        let result = tokio::time::timeout(MAINTENANCE_TIMEOUT, self.download()).await;
        self.context
            .trace
            .log(|| format!("archivist: snapshot {:?}", result.as_ref().map(|t| t.as_ref().map(Vec::len))));
        if let Ok(Ok(chunks)) = result {
            self.context
                .snapshots
                .lock()
                .push(DownloadedSnapshot { min_revision: self.min_revision(requested_at), chunks });
        }
    }

    /// The newest revision that the member had returned to any client before event `requested_at`. In a cluster only
    /// responses since its last restart count, because it may have lost state that other members still have.
    fn min_revision(&self, requested_at: u64) -> i64 {
        let history = self.context.recorder.history();
        let member = self.link.member();
        let is_single_member = self.link.member_count() == 1;
        let start_event = if is_single_member { 0 } else { history.latest_incarnation(member) };
        let is_relevant = |operation: &&Operation| {
            operation.member_index == member && start_event < operation.invoked && operation.completed <= requested_at
        };
        history.operations.iter().filter(is_relevant).map(Operation::revision).max().unwrap_or(1)
    }

    async fn download(&mut self) -> Result<Vec<pb::SnapshotResponse>, tonic::Status> {
        let mut stream = self.link.snapshot(&pb::SnapshotRequest {}).await?;
        let mut chunks = Vec::new();
        while let Some(chunk) = stream.message().await? {
            chunks.push(chunk);
            if chance(&mut self.rng, 200) {
                tokio::time::sleep(Duration::from_millis(self.rng.draw(0, READ_PAUSE_MILLIS_MAX))).await;
            }
        }
        // An in-process stream ends without an error when the member exits, whereas a connection would break.
        let is_truncated = chunks.last().is_none_or(|last| last.blob.len() != HASH_BYTES || last.remaining_bytes > 0);
        if is_truncated && matches!(self.link, Link::Local(_)) {
            return Err(tonic::Status::unavailable("the member is gone"));
        }
        Ok(chunks)
    }
}
