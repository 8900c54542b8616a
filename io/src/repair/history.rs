//! Counts a member's repairs in `member/repairs.json`, for the metric and the rate limit.

use detcd_core::integrity::RepairLimit;
use serde::{Deserialize, Serialize};

use crate::boot::inspect::MemberPaths;
use crate::clock::wall_millis;
use crate::disk::{Disk, read_all, write_atomically};

const FILE_NAME: &str = "repairs.json";
const FILE_BYTES_MAX: u64 = 4096;

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct RepairHistory {
    pub total: u64,
    /// The Unix times of the latest repairs, oldest first.
    recent_millis: Vec<u64>,
}

impl RepairHistory {
    /// A missing or invalid file counts as no repairs.
    pub async fn read<D: Disk>(disk: &D, paths: &MemberPaths) -> Self {
        let bytes = read_all(disk, &paths.member().join(FILE_NAME), FILE_BYTES_MAX).await.unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub(super) async fn wait_for_limit(&self, limit: RepairLimit) {
        let delay = limit.delay(&self.recent_millis, wall_millis());
        if !delay.is_zero() {
            let hint = "the disk or the memory is probably failing: replace it, or delete member/repairs.json and restart to repair now";
            tracing::error!(repairs = limit.repairs, within = ?limit.window, ?delay, hint, "too many store repairs; waiting");
            tokio::time::sleep(delay).await;
        }
    }

    /// Best effort: the repaired member is more important than its counter.
    pub(super) async fn record<D: Disk>(mut self, disk: &D, paths: &MemberPaths, limit: RepairLimit) {
        self.total = self.total.saturating_add(1);
        self.recent_millis.push(wall_millis());
        self.recent_millis.drain(..self.recent_millis.len().saturating_sub(limit.repairs));
        let json = serde_json::to_vec(&self).expect("numbers always serialize");
        if let Err(fault) = write_atomically(disk, &paths.member(), FILE_NAME, &json).await {
            tracing::warn!(%fault, "failed to record the repair");
        }
    }
}
