//! Cooperative yielding between the steps of long-running work.
//!
//! The OS often queues a waking thread behind a busy one on the same CPU, where it can wait for milliseconds. These
//! functions therefore yield the CPU to other threads, not only to other tasks of the runtime.

use std::cell::Cell;

use crate::clock::Instant;

thread_local! {
    /// The time until which this thread does not yield the CPU again.
    static KEPT_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Yields to other threads, then to other tasks.
pub async fn end() {
    yield_processor();
    tokio::task::yield_now().await;
}

/// Yields to threads that are waiting for this CPU. The caller then runs for as long as they did before it yields
/// again, so a CPU-bound neighbor slows it down by at most a factor of two.
pub fn yield_processor() {
    yield_by(Instant::now, std::thread::yield_now);
}

fn yield_by(now: impl Fn() -> Instant, let_others_run: impl FnOnce()) {
    let began = now();
    if KEPT_UNTIL.get().is_none_or(|until| until <= began) {
        let_others_run();
        let back = now();
        KEPT_UNTIL.set(Some(back + (back - began)));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Simulates 100 steps of 1 ms, with other threads running for `other_threads_ms` per yield. Returns the total time
    /// in milliseconds and the number of yields.
    fn hundred_turns(others_take: u64) -> (u128, u32) {
        KEPT_UNTIL.set(None);
        let began = Instant::now();
        let (clock, mut yields) = (Cell::new(began), 0);
        let pass = |millis| clock.set(clock.get() + Duration::from_millis(millis));
        for _ in 0..100 {
            pass(1);
            let others = || {
                pass(others_take);
                yields += 1;
            };
            yield_by(|| clock.get(), others);
        }
        ((clock.get() - began).as_millis(), yields)
    }

    #[test]
    fn others_run_after_every_turn_but_for_no_longer_than_the_work() {
        assert_eq!([hundred_turns(0), hundred_turns(1), hundred_turns(10)], [(100, 100), (200, 100), (200, 10)]);
    }
}
