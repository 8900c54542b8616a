//! Samples the member's queues and caches every few milliseconds and records their high-water marks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use detcd_core::memory::Consumer;
use detcd_core::raft::Raft;
use detcd_io::driver::EngineObserver;
use detcd_server::context::ServerContext;

use crate::check::memory;
use crate::cluster::net::Net;
use crate::record::Recorder;
use crate::store::SimBackend;

const PAUSE: Duration = Duration::from_millis(10);

/// Peak values across all incarnations of the member.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Fullest {
    /// Changes that are applied but not yet durable.
    pub overlay_operations: usize,
    /// The size of those changes.
    pub overlay_bytes: usize,
    /// Bytes of recent revisions cached for watchers.
    pub recent_bytes: usize,
    /// Bytes queued on one watch stream, not counting a lone message.
    pub outbox_bytes: u64,
    /// Messages queued on one watch stream, excluding responses to requests.
    pub outbox_messages: u64,
    /// MVCC history rows fetched in a single read.
    pub rows_at_once: usize,
    /// Applied entries that the Raft log still retained.
    pub entries_kept: u64,
    /// Bytes of the reply budget still held at the last sample. This is not a peak.
    pub reply_bytes_left: usize,
    /// A consumer that exceeded its share of the memory budget, and the bytes that it held.
    pub overdraft: Option<(Consumer, usize)>,
}

/// Gauges shared by all incarnations of a member.
#[derive(Clone)]
pub struct Gauges {
    fullest: Arc<Mutex<Fullest>>,
    /// Updated on every engine step.
    entries_kept: Arc<AtomicU64>,
    /// Receives the store size as the member sees it.
    recorder: Recorder,
}

impl Gauges {
    #[must_use]
    pub fn new(recorder: Recorder) -> Self {
        Self { fullest: Arc::default(), entries_kept: Arc::default(), recorder }
    }

    /// The high-water marks so far.
    #[must_use]
    pub fn fullest(&self) -> Fullest {
        Fullest { entries_kept: self.entries_kept.load(Ordering::Relaxed), ..*self.lock() }
    }

    /// Periodically samples a standalone member, until its node is killed.
    pub async fn watch(self, member: ServerContext<SimBackend>) {
        loop {
            self.look(&member);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Periodically samples every running member of a cluster. `all` is indexed by member.
    pub async fn watch_all(all: Vec<Self>, net: Net) {
        loop {
            net.visit(|place, member| all[place].look(member));
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn look(&self, member: &ServerContext<SimBackend>) {
        self.recorder.told(member.store().size().allocated);
        let (operations, bytes) = member.store().pending();
        let (recent, counts) = (member.store().recent_bytes(), member.fanout().counts());
        let mut fullest = self.lock();
        fullest.overlay_operations = fullest.overlay_operations.max(operations);
        fullest.overlay_bytes = fullest.overlay_bytes.max(bytes);
        fullest.recent_bytes = fullest.recent_bytes.max(recent);
        fullest.outbox_bytes = fullest.outbox_bytes.max(counts.fullest_bytes.load(Ordering::Relaxed));
        fullest.outbox_messages = fullest.outbox_messages.max(counts.fullest_messages.load(Ordering::Relaxed));
        fullest.reply_bytes_left = member.reply_budget().held_bytes();
        fullest.overdraft = fullest.overdraft.or_else(|| memory::overdraft(member.driver().memory()));
    }

    fn lock(&self) -> MutexGuard<'_, Fullest> {
        self.fullest.lock().expect("a panic ends the run")
    }
}

impl EngineObserver for Gauges {
    fn look(&self, raft: &Raft) {
        let kept = raft.applied().0.saturating_sub(raft.log().base().index.0);
        if self.entries_kept.load(Ordering::Relaxed) < kept {
            self.entries_kept.store(kept, Ordering::Relaxed);
        }
    }
}
