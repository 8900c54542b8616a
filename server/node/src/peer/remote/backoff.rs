//! Exponential backoff towards a peer that rejects this member, or whose certificate this member rejects.
//!
//! Each such attempt costs both sides a TLS handshake, and only an operator can fix the cause. A peer that is merely
//! down does not count: dialing it is cheap, and it must be reconnected quickly after a restart.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::peer::timeouts;

/// Shared by all connections to one peer.
#[derive(Debug, Default)]
pub(in crate::peer) struct Backoff(watch::Sender<Option<Pause>>);

#[derive(Clone, Copy, Debug)]
struct Pause {
    length: Duration,
    end: Instant,
}

impl Backoff {
    /// Doubles the pause. Attempts that fail together count once.
    pub(in crate::peer) fn on_rejected(&self) {
        self.0.send_if_modified(|pause| {
            let now = Instant::now();
            if pause.is_none_or(|pause| pause.end <= now) {
                let length = pause.map_or(timeouts::REDIAL, |pause| (pause.length * 2).min(timeouts::REDIAL_MAX));
                *pause = Some(Pause { length, end: now + length });
            }
            // Waiters only care about a reset.
            false
        });
    }

    /// A stream was established in either direction, or the peer's URLs changed.
    pub(in crate::peer) fn reset(&self) {
        self.0.send_if_modified(|pause| pause.take().is_some());
    }

    pub(in crate::peer) fn is_paused(&self) -> bool {
        self.0.borrow().is_some_and(|pause| Instant::now() < pause.end)
    }

    /// Waits until the current pause ends or is reset.
    pub(in crate::peer) async fn wait(&self) {
        let mut receiver = self.0.subscribe();
        let Some(pause) = *receiver.borrow_and_update() else { return };
        tokio::select! {
            () = sleep_until(pause.end) => {}
            _ = receiver.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_up_to_the_limit_and_reset_ends_it() {
        let backoff = Backoff::default();
        for expected in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
            let start = Instant::now();
            backoff.on_rejected();
            backoff.on_rejected();
            assert!(backoff.is_paused());
            backoff.wait().await;
            assert!(!backoff.is_paused());
            assert_eq!(start.elapsed().as_millis(), expected);
        }
        let start = Instant::now();
        backoff.on_rejected();
        tokio::join!(biased; backoff.wait(), async { backoff.reset() });
        assert!(!backoff.is_paused() && start.elapsed().is_zero());
    }
}
