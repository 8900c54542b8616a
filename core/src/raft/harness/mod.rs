//! Tests your state machine on a simulated cluster, under crashes, partitions and message loss.
//!
//! The members run the real [`Raft`](super::Raft) in virtual time. A seed determines the commands and the faults, so it
//! repeats a run with the same version of this crate. A reference copy of the state machine applies the committed log
//! and is never restored from a snapshot. The harness checks that:
//! - every member has the reference's entry, output and state at every index, also after restoring a snapshot;
//! - [`StateMachine::check`] holds after every command;
//! - after the faults stop, a leader commits its whole log and all members apply it.
//!
//! ```
//! use detcd_core::raft::Bytes;
//! use detcd_core::raft::harness::{Simulation, StateMachine};
//!
//! #[derive(Clone, Debug, PartialEq)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Output = u64;
//!
//!     fn apply(&mut self, command: &[u8]) -> u64 {
//!         self.0 += u64::from(command[0]);
//!         self.0
//!     }
//!
//!     fn snapshot(&self) -> Bytes {
//!         self.0.to_le_bytes().to_vec().into()
//!     }
//!
//!     fn restore(snapshot: &[u8]) -> Self {
//!         Self(u64::from_le_bytes(snapshot.try_into().unwrap()))
//!     }
//! }
//!
//! for seed in 0..5 {
//!     let report = Simulation::new(seed).run(Counter(0), |rng| vec![rng.below(10) as u8].into()).unwrap();
//!     assert_eq!(report.state.0, report.history.iter().map(|(command, _)| u64::from(command[0])).sum::<u64>());
//! }
//! ```
//!
//! # Limits
//!
//! The harness is the host, so it does not test your WAL or transport. It makes no reads or membership changes. A
//! command may be lost, but is never duplicated: to test retries, generate the same command again. The harness keeps a
//! clone of the state for every index, so keep the state small. A panic in the state machine is not caught.

mod cluster;
mod member;
mod network;
mod reference;

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::{self, Debug};

use bytes::Bytes;

use crate::ids::{Index, MemberId};

/// The resolution of virtual time.
const STEPS_PER_TICK: u64 = 4;

/// The state machine under test. Equality must cover all replicated state, and clones must not share any.
pub trait StateMachine: Clone + Debug + PartialEq {
    /// The response to a command.
    type Output: Debug + PartialEq;

    /// Applies a committed command, which is never empty.
    fn apply(&mut self, command: &[u8]) -> Self::Output;

    /// Serializes the whole state.
    fn snapshot(&self) -> Bytes;

    /// The inverse of [`Self::snapshot`].
    fn restore(snapshot: &[u8]) -> Self;

    /// Checks the application's invariants.
    fn check(&self) -> Result<(), String> {
        Ok(())
    }
}

/// The parameters of one run. Start from [`Simulation::new`] and override fields.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Simulation {
    pub seed: u64,
    /// The number of voters. Default: 3.
    pub members: u8,
    /// The duration of the faults and the workload. Each tick proposes one command at a random member. Default: 500.
    pub ticks: u32,
    /// The probability per tick that a member crashes and loses some of its unsynced writes. Default: 2.
    pub crash_percent: u8,
    /// The probability per tick of a new partition. Default: 2.
    pub partition_percent: u8,
    /// The probability that a message is lost. Long delays and duplicates each have the same probability. Default: 3.
    pub message_fault_percent: u8,
    /// A member takes a snapshot and trims its log after this many entries. Default: 16.
    pub snapshot_entries: u64,
}

/// The result of a run that passed.
#[derive(Debug, PartialEq)]
#[non_exhaustive]
pub struct Report<M: StateMachine> {
    /// The final state of every member.
    pub state: M,
    /// The committed commands with their outputs, in log order.
    pub history: Vec<(Bytes, M::Output)>,
    pub coverage: Coverage,
}

/// How often each fault and recovery path occurred.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Coverage {
    pub crashes: u64,
    pub partitions: u64,
    pub elections_won: u64,
    pub messages_lost: u64,
    /// Unsynced writes that crashes discarded.
    pub writes_lost: u64,
    /// Snapshots that followers received from a leader and installed.
    pub snapshots_installed: u64,
}

/// The first violation of a run.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Failure {
    /// Repeats the run, given the same parameters.
    pub seed: u64,
    pub tick: u64,
    pub violation: Violation,
}

/// A failed check. Values are in their `Debug` form.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Violation {
    /// The same commands gave a different output or state.
    Diverged { member: MemberId, index: Index, expected: String, found: String },
    /// A restored snapshot differs from the state that it was taken from.
    Snapshot { member: MemberId, index: Index, expected: String, found: String },
    /// [`StateMachine::check`] failed.
    Invariant { index: Index, message: String },
    /// The workload generated an empty command, which Raft refuses.
    EmptyCommand,
    /// Raft was unsafe or did not recover. This is a bug in this crate.
    Raft(String),
}

/// The seeded RNG of a run: SplitMix64, defined here so that a dependency update cannot change a seed's run.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Simulation {
    /// The default parameters.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            members: 3,
            ticks: 500,
            crash_percent: 2,
            partition_percent: 2,
            message_fault_percent: 3,
            snapshot_entries: 16,
        }
    }

    /// Runs a cluster whose members start from `initial`, with commands from `workload`.
    ///
    /// # Panics
    /// If `members` is zero.
    pub fn run<M: StateMachine>(
        &self,
        initial: M,
        workload: impl FnMut(&mut Rng) -> Bytes,
    ) -> Result<Report<M>, Failure> {
        assert!(0 < self.members, "a cluster needs at least one member");
        cluster::Cluster::new(self, initial).run(workload)
    }
}

impl Rng {
    /// A number in `0..limit`, or zero if that range is empty.
    pub const fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (((mixed ^ (mixed >> 31)) as u128 * limit as u128) >> 64) as u64
    }

    /// Returns `true` with this probability.
    pub const fn chance(&mut self, percent: u8) -> bool {
        self.below(100) < percent as u64
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}, tick {}: ", self.seed, self.tick)?;
        match &self.violation {
            Violation::Diverged { member, index, expected, found } => {
                write!(f, "member {member} diverged at index {index}: expected {expected}, found {found}")
            }
            Violation::Snapshot { member, index, expected, found } => {
                write!(f, "member {member} restored the snapshot at index {index}: expected {expected}, found {found}")
            }
            Violation::Invariant { index, message } => write!(f, "invariant violated at index {index}: {message}"),
            Violation::EmptyCommand => write!(f, "the workload generated an empty command"),
            Violation::Raft(message) => write!(f, "bug in detcd-core: {message}"),
        }
    }
}

impl core::error::Error for Failure {}
