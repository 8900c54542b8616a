//! Measures the CPU time per committed entry of three members on one thread. docs/raft-library.md has the method.

mod detcd;
mod raft_rs;

use std::time::Duration;

use detcd_core::raft::Bytes;
use rustix::time::{ClockId, clock_gettime};

const ENTRIES: usize = 1 << 17;
const ROUNDS: usize = 9;
const PAYLOAD_BYTES: usize = 128;
const TRIM_ENTRIES: usize = 4096;

trait Cluster {
    /// Three members, of which the first is the leader.
    fn new() -> Self;
    /// Proposes with one call for all payloads.
    fn propose_batch(&mut self, payloads: impl Iterator<Item = Bytes>);
    /// Proposes with one call per payload, and lets the library merge the messages.
    fn propose_each(&mut self, payloads: impl Iterator<Item = Bytes>);
    /// Runs until no member has work left.
    fn settle(&mut self);
    fn trim(&mut self);
    fn applied_bytes(&self) -> [usize; 3];
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}

/// Nanoseconds per entry.
fn measure<C: Cluster>(in_flight: usize, is_batch: bool) -> u128 {
    let mut cluster = C::new();
    let start = cpu_time();
    for proposed in (in_flight..=ENTRIES).step_by(in_flight) {
        let payloads = (0..in_flight).map(|_| Bytes::from(vec![1; PAYLOAD_BYTES]));
        if is_batch {
            cluster.propose_batch(payloads)
        } else {
            cluster.propose_each(payloads)
        }
        cluster.settle();
        assert_eq!(cluster.applied_bytes(), [proposed * PAYLOAD_BYTES; 3]);
        if proposed % TRIM_ENTRIES == 0 {
            cluster.trim();
        }
    }
    (cpu_time() - start).as_nanos() / ENTRIES as u128
}

fn main() {
    println!("| In flight | Calls | detcd, ns | raft-rs, ns |\n|--:|---|--:|--:|");
    for (is_batch, calls) in [(true, "One per batch"), (false, "One per proposal")] {
        for in_flight in [1, 256, 4096] {
            let round =
                |_| (measure::<detcd::Members>(in_flight, is_batch), measure::<raft_rs::Members>(in_flight, is_batch));
            let (mut detcd, mut raft_rs): (Vec<_>, Vec<_>) = (0..ROUNDS).map(round).unzip();
            detcd.sort_unstable();
            raft_rs.sort_unstable();
            println!("| {in_flight} | {calls} | {} | {} |", detcd[ROUNDS / 2], raft_rs[ROUNDS / 2]);
        }
    }
}
