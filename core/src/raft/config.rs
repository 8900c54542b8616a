//! The static configuration of a Raft member: its ID, timeouts and limits.
//!
//! All of the engine's limits are defined here, with the relations that must hold between them. The engine does not
//! measure time: an effect carries a [`Delay`], and the host picks a random duration within it.

use crate::ids::MemberId;

/// A duration in host ticks. One tick is the heartbeat interval.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Ticks(pub u32);

/// An inclusive range from which the host picks a random timeout.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Delay {
    pub min: Ticks,
    pub max: Ticks,
}

/// The configuration of one member. Start from [`Config::new`] and override fields.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Config {
    /// This member's ID.
    pub id: MemberId,
    /// The election timeout. `min` is also the duration of the leader lease.
    pub election: Delay,
    /// The heartbeat interval.
    pub heartbeat: Delay,
    /// Whether to run a pre-vote before incrementing the term (Raft thesis, section 9.6).
    pub pre_vote: bool,
    pub limits: Limits,
    /// The injected bug, in builds that verify that the checkers can fail.
    #[cfg(mutants)]
    pub mutant: Option<crate::mutants::RaftMutant>,
}

/// Limits on a member's memory and messages.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Limits {
    /// Maximum entry bytes per append message. A single larger entry is sent alone.
    pub append_bytes_max: u64,
    /// Maximum unacknowledged append messages per follower.
    pub in_flight_messages_max: u32,
    /// Maximum unacknowledged entry bytes per follower.
    pub in_flight_bytes_max: u64,
    /// Maximum entries per apply batch.
    pub apply_entries_max: u32,
    /// Maximum entry bytes per apply batch. A single larger entry is applied alone.
    pub apply_bytes_max: u64,
    /// Maximum pending ReadIndex requests.
    pub reads_open_max: u32,
    /// Maximum ReadIndex rounds waiting for a quorum. Further reads are queued for the next round.
    pub read_rounds_max: u32,
    /// Maximum bytes that a leader may have appended but not committed.
    pub uncommitted_bytes_max: u64,
}

impl Ticks {
    /// One tick.
    pub const ONE: Self = Self(1);
}

impl Delay {
    /// Between `min` and `max` ticks, inclusive.
    #[must_use]
    pub const fn between(min: u32, max: u32) -> Self {
        assert!(min <= max);
        Self { min: Ticks(min), max: Ticks(max) }
    }

    /// A fixed delay.
    #[must_use]
    pub const fn exactly(ticks: Ticks) -> Self {
        Self { min: ticks, max: ticks }
    }
}

impl Config {
    /// A configuration with etcd's defaults.
    #[must_use]
    pub const fn new(id: MemberId) -> Self {
        Self {
            id,
            election: ELECTION,
            heartbeat: HEARTBEAT,
            pre_vote: true,
            limits: Limits::DEFAULT,
            #[cfg(mutants)]
            mutant: None,
        }
    }
}

impl Limits {
    /// etcd's limits where it has them, except for smaller appends. The remaining ones are specific to detcd.
    pub const DEFAULT: Self = Self {
        // A leader encodes a message without yielding, which delays its messages to other members.
        append_bytes_max: MIB / 16,
        in_flight_messages_max: 512,
        in_flight_bytes_max: 64 * MIB,
        apply_entries_max: 1024,
        apply_bytes_max: MIB,
        reads_open_max: 65_536,
        read_rounds_max: 4,
        uncommitted_bytes_max: 128 * MIB,
    };
}

const MIB: u64 = 1024 * 1024;
const ELECTION: Delay = Delay::between(10, 19);
const HEARTBEAT: Delay = Delay::exactly(Ticks::ONE);

const _: () = {
    // Several heartbeats fit into one election timeout.
    assert!(HEARTBEAT.max.0 * 5 <= ELECTION.min.0);
    let limits = Limits::DEFAULT;
    // A full message fits in the in-flight window, and a full window fits in the uncommitted limit.
    assert!(limits.append_bytes_max <= limits.in_flight_bytes_max);
    assert!(limits.in_flight_bytes_max <= limits.uncommitted_bytes_max);
    assert!(0 < limits.read_rounds_max && limits.read_rounds_max <= limits.reads_open_max);
};
