//! A measurement window, preceded by a warm-up, for clients that run their own request loops.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::report::Latency;
use super::run::{LoadError, STALL_TIMEOUT, WindowEdge};

const MEASURED: u8 = 1;
const CLOSED: u8 = 2;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct WindowReport {
    /// Length of the measurement window.
    pub elapsed: Duration,
    pub latency: Latency,
}

/// State shared by the clients of a run. Starts in the warm-up phase.
#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    phase: Arc<AtomicU8>,
    latency: Arc<Mutex<Latency>>,
}

impl Window {
    /// Whether clients should stop.
    pub(super) fn is_closed(&self) -> bool {
        self.phase.load(Ordering::Acquire) == CLOSED
    }

    /// Records the latency of a request that has just completed, if the window is open.
    pub(super) fn on_response(&self, sent_at: Instant) {
        if self.phase.load(Ordering::Acquire) == MEASURED {
            self.latency.lock().expect("lock is not poisoned").record(sent_at.elapsed());
        }
    }

    /// Opens and closes the window, and waits for its clients.
    pub(super) async fn measure(
        self,
        clients: JoinSet<Result<(), LoadError>>,
        (warm_up, measured): (Duration, Duration),
        mut on_edge: impl FnMut(WindowEdge),
    ) -> Result<WindowReport, LoadError> {
        sleep(warm_up).await;
        on_edge(WindowEdge::Opened);
        self.phase.store(MEASURED, Ordering::Release);
        let opened_at = Instant::now();
        sleep(measured).await;
        self.phase.store(CLOSED, Ordering::Release);
        let elapsed = opened_at.elapsed();
        on_edge(WindowEdge::Closed);
        timeout(STALL_TIMEOUT, join_all(clients)).await.map_err(|_| LoadError::Stalled)??;
        let latency = self.latency.lock().expect("lock is not poisoned").clone();
        if latency.requests() == 0 { Err(LoadError::NoResponses) } else { Ok(WindowReport { elapsed, latency }) }
    }
}

/// Waits for all clients, returning early on the first failure.
pub(super) async fn join_all(mut clients: JoinSet<Result<(), LoadError>>) -> Result<(), LoadError> {
    while let Some(result) = clients.join_next().await {
        result??;
    }
    Ok(())
}
