//! Cooperative yielding between the steps of long-running work.
//!
//! The OS often queues a waking thread behind a busy one on the same CPU, where it can wait for milliseconds. These
//! functions therefore yield the CPU to other threads, not only to other tasks of the runtime.

use std::cell::Cell;

use crate::clock::Instant;

thread_local! {
    /// The time until which this thread does not yield the CPU again.
    static NO_YIELD_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Yields to other threads, then to other tasks.
pub async fn yield_now() {
    yield_cpu();
    tokio::task::yield_now().await;
}

/// Yields to threads that are waiting for this CPU. The caller then runs for as long as they did before it yields
/// again, so a CPU-bound neighbor slows it down by at most a factor of two.
pub fn yield_cpu() {
    yield_with(Instant::now, std::thread::yield_now);
}

fn yield_with(now: impl Fn() -> Instant, yield_thread: impl FnOnce()) {
    let started = now();
    if NO_YIELD_UNTIL.get().is_none_or(|until| until <= started) {
        yield_thread();
        let resumed = now();
        NO_YIELD_UNTIL.set(Some(resumed + (resumed - started)));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Simulates 100 steps of 1 ms, with other threads running for `other_threads_ms` per yield. Returns the total time
    /// in milliseconds and the number of yields.
    fn simulate_steps(other_threads_ms: u64) -> (u128, u32) {
        NO_YIELD_UNTIL.set(None);
        let started = Instant::now();
        let (clock, mut yields) = (Cell::new(started), 0);
        let advance = |millis| clock.set(clock.get() + Duration::from_millis(millis));
        for _ in 0..100 {
            advance(1);
            let run_others = || {
                advance(other_threads_ms);
                yields += 1;
            };
            yield_with(|| clock.get(), run_others);
        }
        ((clock.get() - started).as_millis(), yields)
    }

    #[test]
    fn yielding_at_most_doubles_the_run_time() {
        assert_eq!([simulate_steps(0), simulate_steps(1), simulate_steps(10)], [(100, 100), (200, 100), (200, 10)]);
    }
}
