//! The member's only source of time: monotonic time for timers, wall-clock time for IDs and logs.
//!
//! Monotonic time comes from tokio, so the simulator needs no separate code. Wall-clock time is used only to seed the
//! request ID generator and for monitoring.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{SystemTime, UNIX_EPOCH};

pub use tokio::time::Instant;
use tokio::time::Sleep;

/// Milliseconds since the Unix epoch, or 0 if the system clock is set earlier than that.
#[must_use]
pub fn wall_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Sleeps until the deadline, or forever if there is none.
pub(crate) async fn due(due: Option<Instant>) {
    match due {
        // Even an expired timer would take a millisecond to fire.
        Some(due) if due <= Instant::now() => {}
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// A reusable timer for a loop that repeatedly waits for nearly the same deadline. It is reset only if it would
/// otherwise fire too late.
#[derive(Debug, Default)]
pub struct Alarm {
    sleep: Option<Pin<Box<Sleep>>>,
    /// When the timer fires. `None` if it has fired since it was last set.
    at: Option<Instant>,
}

impl Alarm {
    /// Waits until `due`, or forever if it is `None`. The task may be woken spuriously at the deadline of an earlier
    /// wait.
    pub async fn until(&mut self, due: Option<Instant>) {
        match due {
            Some(due) => poll_fn(|context| self.poll(due, context)).await,
            None => std::future::pending().await,
        }
    }

    fn poll(&mut self, due: Instant, context: &mut Context<'_>) -> Poll<()> {
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due)));
        if self.at.is_none_or(|at| due < at) {
            sleep.as_mut().reset(due);
            self.at = Some(due);
        }
        while sleep.as_mut().poll(context).is_ready() {
            if self.at.take() == Some(due) {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(due);
            self.at = Some(due);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use super::*;

    /// Waits on the timer for at most an hour, and returns the elapsed time.
    async fn slept(alarm: &mut Alarm, due: Instant) -> Duration {
        let began = Instant::now();
        tokio::time::timeout(Duration::from_secs(3600), alarm.until(Some(due))).await.expect("it rings");
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn an_alarm_rings_at_the_last_moment_that_it_was_asked_for() {
        let (mut alarm, begin) = (Alarm::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        let cut = |seconds| tokio::time::sleep_until(at(seconds));
        for (cut_at, due) in [(1, 10), (2, 7), (3, 10)] {
            tokio::select! { biased; () = alarm.until(Some(at(due))) => panic!("too early"), () = cut(cut_at) => {} }
        }
        tokio::select! { biased; () = alarm.until(None) => panic!("nothing is due"), () = cut(4) => {} }
        assert_eq!(slept(&mut alarm, at(9)).await, Duration::from_secs(5), "set for 7 before, and that is too early");
        assert_eq!(slept(&mut alarm, at(12)).await, Duration::from_secs(3));
        assert_eq!(slept(&mut alarm, at(11)).await, Duration::ZERO, "a moment that is gone");
        tokio::select! { biased; () = alarm.until(Some(at(20))) => panic!("too early"), () = cut(13) => {} }
        assert_eq!(slept(&mut alarm, at(14)).await, Duration::from_secs(1), "set for 20 before, and that is too late");
    }

    #[tokio::test(start_paused = true)]
    async fn an_alarm_that_is_set_at_the_end_of_a_turn_rings() {
        let (mut alarm, due) = (Alarm::default(), Instant::now() + Duration::from_secs(5));
        let tired = tokio::spawn(async move {
            let mut is_tired = true;
            poll_fn(|context| {
                while std::mem::take(&mut is_tired) && tokio::task::coop::has_budget_remaining() {
                    is_tired = pin!(tokio::task::coop::consume_budget()).poll(context).is_ready();
                }
                alarm.poll(due, context)
            })
            .await;
        });
        let hour = Duration::from_secs(3600);
        tokio::time::timeout(hour, tired).await.expect("it rings").expect("the task ends");
    }

    #[tokio::test(start_paused = true)]
    async fn an_alarm_wakes_the_task_that_waits_now() {
        let (mut alarm, due) = (Alarm::default(), Instant::now() + Duration::from_secs(5));
        let mut alarm = tokio::spawn(async move {
            let _ = tokio::time::timeout(Duration::from_secs(1), alarm.until(Some(due))).await;
            alarm
        })
        .await
        .expect("the task ends");
        let other = tokio::spawn(async move { slept(&mut alarm, due).await });
        assert_eq!(other.await.expect("the task ends"), Duration::from_secs(4));
    }
}
