//! Samples the member's queues and caches every few milliseconds and records their high-water marks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use detcd_core::raft::Raft;
use detcd_io::driver::EngineObserver;
use detcd_services::context::ServerContext;

use crate::check::bounds::HighWaterMarks;
use crate::check::memory;
use crate::machine::store::SimBackend;
use crate::member::net::Net;
use crate::record::Recorder;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// Gauges shared by all incarnations of a member.
#[derive(Clone)]
pub struct Gauges {
    peaks: Arc<Mutex<HighWaterMarks>>,
    /// Updated on every engine step.
    retained_entries: Arc<AtomicU64>,
    /// Receives the store size as the member sees it.
    recorder: Recorder,
}

impl Gauges {
    #[must_use]
    pub fn new(recorder: Recorder) -> Self {
        Self { peaks: Arc::default(), retained_entries: Arc::default(), recorder }
    }

    /// The high-water marks so far.
    #[must_use]
    pub fn high_water_marks(&self) -> HighWaterMarks {
        HighWaterMarks { retained_entries: self.retained_entries.load(Ordering::Relaxed), ..*self.lock() }
    }

    /// Periodically samples a standalone member, until its node is killed.
    pub async fn run_sampler(self, member: ServerContext<SimBackend>) {
        loop {
            self.sample(&member);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Periodically samples every running member of a cluster. `all` is indexed by member.
    pub async fn run_cluster_sampler(all: Vec<Self>, net: Net) {
        loop {
            net.visit(|index, member| all[index].sample(member));
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    fn sample(&self, member: &ServerContext<SimBackend>) {
        self.recorder.observe_size(member.store().size().allocated);
        let (operations, bytes) = member.store().pending();
        let (recent, counts) = (member.store().recent_bytes(), member.fanout().counts());
        let mut peaks = self.lock();
        peaks.overlay_operations = peaks.overlay_operations.max(operations);
        peaks.overlay_bytes = peaks.overlay_bytes.max(bytes);
        peaks.recent_bytes = peaks.recent_bytes.max(recent);
        peaks.outbox_bytes = peaks.outbox_bytes.max(counts.peak_bytes.load(Ordering::Relaxed));
        peaks.outbox_messages = peaks.outbox_messages.max(counts.peak_messages.load(Ordering::Relaxed));
        peaks.reply_bytes_held = member.reply_budget().held_bytes();
        peaks.over_budget = peaks.over_budget.or_else(|| memory::overdraft(member.sample_memory()));
    }

    fn lock(&self) -> MutexGuard<'_, HighWaterMarks> {
        self.peaks.lock().expect("a panic ends the run")
    }
}

impl EngineObserver for Gauges {
    fn observe(&self, raft: &Raft) {
        let retained = raft.applied().0.saturating_sub(raft.log().base().index.0);
        if self.retained_entries.load(Ordering::Relaxed) < retained {
            self.retained_entries.store(retained, Ordering::Relaxed);
        }
    }
}
