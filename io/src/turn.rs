//! Long work goes in turns, and between two of them others go first.
//!
//! The system often puts a thread that wakes behind one that computes, on the same processor, and lets it wait there for milliseconds. So a turn gives up the processor, too, and not only its
//! place among the runtime's tasks.

use std::cell::Cell;

use crate::clock::Instant;

thread_local! {
    /// Until when this thread keeps its processor.
    static KEPT_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Ends a task's turn: other threads go first, and then other tasks.
pub async fn end() {
    yield_processor();
    tokio::task::yield_now().await;
}

/// Lets threads go first that wait for this processor. The time that they take is then the caller's own, so beside a program that computes without end its work takes twice as long at most.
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

    /// How many milliseconds a hundred turns of one each take, and how often others ran, if they run for so many.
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
