//! The harness must pass a correct state machine, detect each kind of bug, and repeat a seed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use detcd_core::raft::Bytes;
use detcd_core::raft::harness::{Failure, Report, Simulation, StateMachine, Violation};

const CORRECT: u8 = 0;
const TRUNCATED_SNAPSHOT: u8 = 1;
const CLOCK_IN_STATE: u8 = 2;
const CLOCK_IN_OUTPUT: u8 = 3;
const BROKEN_INVARIANT: u8 = 4;

static CLOCK: AtomicU64 = AtomicU64::new(0);

/// An order-dependent hash of the commands.
#[derive(Clone, Debug, PartialEq)]
struct Digest<const BUG: u8>(u64);

impl<const BUG: u8> StateMachine for Digest<BUG> {
    type Output = u64;

    fn apply(&mut self, command: &[u8]) -> u64 {
        let clock_if = |bug| if BUG == bug { CLOCK.fetch_add(1, Ordering::Relaxed) } else { 0 };
        self.0 = self.0.wrapping_mul(31) ^ u64::from(command[0]) ^ clock_if(CLOCK_IN_STATE);
        clock_if(CLOCK_IN_OUTPUT)
    }

    fn snapshot(&self) -> Bytes {
        let saved = if BUG == TRUNCATED_SNAPSHOT { self.0 & 0xffff } else { self.0 };
        saved.to_le_bytes().to_vec().into()
    }

    fn restore(snapshot: &[u8]) -> Self {
        Self(u64::from_le_bytes(snapshot.try_into().unwrap()))
    }

    fn check(&self) -> Result<(), String> {
        if BUG == BROKEN_INVARIANT && 1000 < self.0 { Err("too large".into()) } else { Ok(()) }
    }
}

fn run<const BUG: u8>(simulation: &Simulation) -> Result<Report<Digest<BUG>>, Failure> {
    simulation.run(Digest(7), |rng| rng.below(u64::MAX).to_le_bytes().to_vec().into())
}

#[test]
fn correct_state_machine_passes_without_duplicate_commands() {
    for seed in 0..25 {
        let mut simulation = Simulation::new(seed);
        simulation.members = 1 + (seed % 5) as u8;
        let history = run::<CORRECT>(&simulation).unwrap().history;
        assert!(!history.is_empty(), "seed {seed}");
        assert_eq!(BTreeSet::from_iter(&history).len(), history.len(), "seed {seed}");
    }
}

#[test]
fn each_fault_alone_forces_recovery() {
    let coverage = |faults| {
        let mut simulation = Simulation::new(1);
        [simulation.crash_percent, simulation.partition_percent, simulation.message_fault_percent] = faults;
        run::<CORRECT>(&simulation).unwrap().coverage
    };
    let [none, crashes, partitions, loss] = [[0, 0, 0], [5, 0, 0], [0, 5, 0], [0, 0, 5]].map(coverage);
    assert_eq!((none.elections_won, none.messages_lost, none.writes_lost), (1, 0, 0));
    assert!(1 < crashes.elections_won && 0 < crashes.writes_lost, "{crashes:?}");
    assert!(1 < partitions.elections_won && 0 < partitions.snapshots_installed, "{partitions:?}");
    assert!(0 < loss.messages_lost);
}

#[test]
fn seed_determines_the_run() {
    let [first, again, other] = [1, 1, 2].map(|seed| run::<CORRECT>(&Simulation::new(seed)).unwrap());
    assert_eq!(first, again);
    assert_ne!(first.coverage, other.coverage);
}

#[test]
fn state_machine_bugs_are_reported_with_the_seed() {
    let simulation = Simulation::new(9);
    let failure = run::<TRUNCATED_SNAPSHOT>(&simulation).unwrap_err();
    assert!(matches!(failure.violation, Violation::Snapshot { .. }) && failure.to_string().starts_with("seed 9,"));
    assert!(matches!(run::<CLOCK_IN_STATE>(&simulation).unwrap_err().violation, Violation::Diverged { .. }));
    assert!(matches!(run::<CLOCK_IN_OUTPUT>(&simulation).unwrap_err().violation, Violation::Diverged { .. }));
    assert!(matches!(run::<BROKEN_INVARIANT>(&simulation).unwrap_err().violation, Violation::Invariant { .. }));
    assert_eq!(simulation.run(Digest::<CORRECT>(0), |_| Bytes::new()).unwrap_err().violation, Violation::EmptyCommand);
}
