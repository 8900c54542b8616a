//! The member's only source of time: monotonic time for timers, wall-clock time for IDs and logs.
//!
//! Monotonic time comes from tokio, so the simulator needs no separate code. Wall-clock time is used only to seed the
//! request ID generator and for monitoring.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use tokio::time::Instant;
use tokio::time::Sleep;

/// Milliseconds since the Unix epoch, or 0 if the system clock is set earlier than that.
#[must_use]
pub fn wall_millis() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Sleeps until the deadline, or forever if there is none.
pub(crate) async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        // Even an expired timer would take a millisecond to fire.
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// A reusable timer for a loop that repeatedly waits for nearly the same deadline. It is reset only if it would
/// otherwise fire too late.
#[derive(Debug, Default)]
pub struct DeadlineTimer {
    sleep: Option<Pin<Box<Sleep>>>,
    /// When the timer fires. `None` if it has fired since it was last set.
    armed_for: Option<Instant>,
}

impl DeadlineTimer {
    /// Waits until `due`, or forever if it is `None`. The task may be woken spuriously at the deadline of an earlier
    /// wait.
    pub async fn until(&mut self, deadline: Option<Instant>) {
        match deadline {
            Some(deadline) => poll_fn(|context| self.poll(deadline, context)).await,
            None => std::future::pending().await,
        }
    }

    fn poll(&mut self, deadline: Instant, context: &mut Context<'_>) -> Poll<()> {
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        if self.armed_for.is_none_or(|armed_for| deadline < armed_for) {
            sleep.as_mut().reset(deadline);
            self.armed_for = Some(deadline);
        }
        while sleep.as_mut().poll(context).is_ready() {
            if self.armed_for.take() == Some(deadline) {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(deadline);
            self.armed_for = Some(deadline);
        }
        Poll::Pending
    }
}

/// Like a timeout, but it restarts for as long as `progress` changes. A queue that moves is worth waiting in.
pub async fn timeout_unless_moving<T>(
    timeout: Duration,
    progress: &AtomicU64,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = std::pin::pin!(work);
    loop {
        let before = progress.load(Ordering::Relaxed);
        match tokio::time::timeout(timeout, work.as_mut()).await {
            Ok(output) => return Some(output),
            Err(_) if before == progress.load(Ordering::Relaxed) => return None,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use super::*;

    /// Waits on the timer for at most an hour, and returns the elapsed time.
    async fn measure_wait(timer: &mut DeadlineTimer, deadline: Instant) -> Duration {
        let started = Instant::now();
        tokio::time::timeout(Duration::from_secs(3600), timer.until(Some(deadline))).await.expect("the timer fires");
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn timer_fires_at_most_recent_deadline() {
        let (mut timer, start) = (DeadlineTimer::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let interrupt = |seconds| tokio::time::sleep_until(at(seconds));
        for (interrupt_at, deadline) in [(1, 10), (2, 7), (3, 10)] {
            tokio::select! { biased; () = timer.until(Some(at(deadline))) => panic!("too early"), () = interrupt(interrupt_at) => {} }
        }
        tokio::select! { biased; () = timer.until(None) => panic!("no deadline is set"), () = interrupt(4) => {} }
        assert_eq!(measure_wait(&mut timer, at(9)).await, Duration::from_secs(5), "was armed for 7 s, too early");
        assert_eq!(measure_wait(&mut timer, at(12)).await, Duration::from_secs(3));
        assert_eq!(measure_wait(&mut timer, at(11)).await, Duration::ZERO, "a deadline in the past");
        tokio::select! { biased; () = timer.until(Some(at(20))) => panic!("too early"), () = interrupt(13) => {} }
        assert_eq!(measure_wait(&mut timer, at(14)).await, Duration::from_secs(1), "was armed for 20 s, too late");
    }

    #[tokio::test(start_paused = true)]
    async fn timer_armed_with_exhausted_coop_budget_fires() {
        let (mut timer, deadline) = (DeadlineTimer::default(), Instant::now() + Duration::from_secs(5));
        let task = tokio::spawn(async move {
            let mut drain_budget = true;
            poll_fn(|context| {
                while std::mem::take(&mut drain_budget) && tokio::task::coop::has_budget_remaining() {
                    drain_budget = pin!(tokio::task::coop::consume_budget()).poll(context).is_ready();
                }
                timer.poll(deadline, context)
            })
            .await;
        });
        let hour = Duration::from_secs(3600);
        tokio::time::timeout(hour, task).await.expect("the timer fires").expect("the task ends");
    }

    #[tokio::test(start_paused = true)]
    async fn timer_wakes_current_task_after_moving_between_tasks() {
        let (mut timer, deadline) = (DeadlineTimer::default(), Instant::now() + Duration::from_secs(5));
        let mut timer = tokio::spawn(async move {
            let _ = tokio::time::timeout(Duration::from_secs(1), timer.until(Some(deadline))).await;
            timer
        })
        .await
        .expect("the task ends");
        let other = tokio::spawn(async move { measure_wait(&mut timer, deadline).await });
        assert_eq!(other.await.expect("the task ends"), Duration::from_secs(4));
    }
}
