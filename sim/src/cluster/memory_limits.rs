//! Takes all members near their memory limit for some periods, in which they refuse writes, leases and watchers.
//!
//! The usage is drawn, not measured. The limit is so high that the workloads' deletes are always admitted.

use std::cell::Cell;
use std::time::Duration;

use detcd_io::memory::process::{self, Level, Usage};
use madsim::time::Instant;

use crate::random::{pick, rng_for};

const LIMIT_BYTES: usize = 64 << 30;

thread_local! {
    /// The usage of all members of the simulation that runs on this thread.
    static SIMULATED: Cell<Usage> = const { Cell::new(Usage::UNLIMITED) };
}

pub(super) async fn run(seed: u64, deadline: Instant) {
    // The monitor is global. It ignores reservations, so other threads see the same as without a monitor.
    process::install(|_| SIMULATED.get());
    let mut rng = rng_for(seed, "memory-limits");
    while Instant::now() < deadline {
        let level = pick(&mut rng, &[Level::Warning, Level::Warning, Level::NoGrowth, Level::NoHistory]);
        SIMULATED.set(Usage { used: LIMIT_BYTES / 100 * level as usize, limit: LIMIT_BYTES });
        let period_end = Instant::now() + Duration::from_millis(rng.draw(100, 6_000));
        tokio::time::sleep_until(period_end.min(deadline)).await;
    }
    SIMULATED.set(Usage::UNLIMITED);
}
