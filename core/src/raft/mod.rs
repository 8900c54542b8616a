//! A sans-I/O Raft implementation that is compatible with etcd's protocol.
//!
//! Start with the [`guide`]. The [`harness`] tests your state machine under faults.
//!
//! [`Raft::step`] is the entry point. An [`Input`] says what happened, and [`Effect`]s say what to do. A step cannot
//! fail: a refused or ignored input produces an effect with the reason. For messages, [`Raft::receive`] runs the same
//! step and also returns what the host must act on: that the member has to stop, or that snapshot data is needed.
//!
//! There is no clock (a timer is an effect that comes back as an input), no RNG (the host picks a timeout within a
//! [`Delay`]) and no disk (a write is an effect that is acknowledged by count). Equal members given equal inputs stay
//! equal, which the model checker relies on.
//!
//! A member that learns that it lost acknowledged entries ([`LogLost`]) halts permanently, whichever entry point
//! delivered the message: it sends, writes and applies nothing more. See [`Raft::log_lost`].
//!
//! The host must:
//! - execute `Append` effects in order, and report their number with `Persisted` once those that need a sync are
//!   synced;
//! - reset a timer whenever it is armed;
//! - pass `Apply` batches to the state machine and report `Applied`.
//!
//! Messages may be lost, duplicated, reordered and coalesced ([`coalesce()`]). A duplicate of a forwarded proposal is
//! appended twice.
//!
//! The engine guarantees that:
//! - an effect is safe to execute as soon as it is emitted;
//! - votes and acknowledgements are deferred internally until the preceding writes are durable;
//! - a leader sends appends without waiting for its own disk, but counts its own replica only once it is durable;
//! - entries reach the state machine only when they are committed and locally durable, unless the host opts
//!   in to [`Raft::apply_before_sync`].

// Suggested reading order:
// - `entry`, `message`, `input`, `effect`: the data types
// - `role`, `elect`, `campaign`, `failover`, `transfer`: leadership
// - `replicate`, `progress`: replication on the leader
// - `follow`: replication on the follower
// - `snapshot`, `coalesce`: used on both sides
// - `log`, `evicted`, `reload`, `durable`, `slow_disk`: storage
// - `commit`, `quorum`: commitment
// - `configuration`, `conf_change`: membership
// - `read`, `forward`, `held`: client requests on any member
// - `invariants`: assertions checked between steps

pub mod campaign;
mod coalesce;
mod commit;
mod conf_change;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod configuration;
#[doc(hidden)]
pub mod durable;
#[doc(hidden)]
pub mod effect;
mod elect;
#[doc(hidden)]
pub mod entry;
#[doc(hidden)]
pub mod evicted;
pub mod failover;
mod follow;
mod forward;
pub mod guide;
mod halted;
pub mod harness;
pub mod held;
#[doc(hidden)]
pub mod input;
mod invariants;
pub mod log;
#[doc(hidden)]
pub mod message;
pub mod progress;
#[doc(hidden)]
pub mod quorum;
#[doc(hidden)]
pub mod read;
mod receive;
mod reload;
mod replicate;
#[doc(hidden)]
pub mod restored;
pub mod role;
#[cfg(feature = "serde")]
mod serde_payload;
mod slow_disk;
#[doc(hidden)]
pub mod snapshot;
#[doc(hidden)]
pub mod transfer;

#[cfg(mutants)]
pub use crate::mutants::RaftMutant as Mutant;
#[doc(no_inline)]
pub use bytes::Bytes;
pub use coalesce::coalesce;
pub use config::{Config, Delay, Limits, Ticks};
pub use configuration::{Change, Configuration};
pub use durable::TermAndVote;
pub use effect::{Effect, Effects, Ignored, LogLost, Received, Refusal, Sync, Write};
pub use entry::{Entry, EntryKind, HardState, LogPosition, NotContiguous};
pub use evicted::{EntryRange, EvictedEntries};
pub use input::{Input, Timer};
pub use message::{Cause, Message, Proposal};
pub use restored::{Malformed, Restored};
pub use snapshot::Snapshot;
pub use transfer::Transfer;

// Aliases for names from earlier releases.
#[doc(hidden)]
pub use self::coalesce::coalesce as gather;
#[doc(hidden)]
pub use self::configuration as member;
#[doc(hidden)]
#[expect(deprecated, reason = "re-exports a deprecated alias")]
pub use self::entry::Mark;

use crate::ids::{Index, MemberId, Term};
use durable::DurableState;
use log::Log;
use replicate::SendWhen;
use role::{Follower, Role};

/// The Raft state of one member.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Raft {
    config: Config,
    configuration: Configuration,
    hard_state: HardState,
    log: Log,
    durable: DurableState,
    role: Role,
    /// The last index that the state machine has applied.
    applied: Index,
    /// The last index handed to the state machine, as an entry or as part of a snapshot.
    applying: Index,
    /// A snapshot that has replaced the log but is not yet installed in the store.
    pending_snapshot: Option<Snapshot>,
    /// Once set, the member is halted and no input changes its state.
    log_lost: Option<LogLost>,
    applies_before_sync: bool,
}

// Compile-time check that the engine remains a plain value.
const _: () = {
    const fn assert_plain_value<T: Clone + Eq + core::hash::Hash + core::fmt::Debug + Send + 'static>() {}
    assert_plain_value::<Raft>();
    assert_plain_value::<Input>();
    assert_plain_value::<Effect>();
    assert_plain_value::<Restored>();
};

impl Raft {
    /// Restores a member from its persisted state. Call [`Raft::start`] next.
    pub fn restore(config: Config, restored: Restored) -> Result<Self, Malformed> {
        Self::restore_with_evicted(config, restored, EvictedEntries::default())
    }

    /// Like [`Raft::restore`], for a log whose oldest entries stay on disk: `evicted` lies between `restored.base` and
    /// `restored.entries`. The host must read them back on request, as after [`Raft::evict`].
    pub fn restore_with_evicted(
        config: Config,
        restored: Restored,
        evicted: EvictedEntries,
    ) -> Result<Self, Malformed> {
        assert!(
            config.heartbeat.max < config.election.min,
            "the heartbeat interval must be below the election timeout"
        );
        let persisted = restored.hard_state;
        let (hard_state, restored, log) = restored.parse(config.id, evicted)?;
        let durable = DurableState::new(persisted, log.last().index);
        Ok(Self {
            config,
            configuration: restored.configuration,
            hard_state,
            log,
            durable,
            role: Role::Follower(Follower::default()),
            applied: restored.applied,
            applying: restored.applied,
            pending_snapshot: None,
            log_lost: None,
            applies_before_sync: false,
        })
    }

    /// Arms the election timer and emits the entries known to be committed. A sole voter campaigns immediately.
    pub fn start(&mut self, effects: &mut Effects) {
        if let Some(log_lost) = self.log_lost {
            return log_lost.report(effects);
        }
        if self.is_sole_voter() {
            effects.push(Effect::Arm { timer: Timer::Election, within: Delay::exactly(Ticks(0)) });
        } else {
            self.arm_election(effects);
        }
        self.finish_step((self.term(), self.leader()), effects);
    }

    /// Processes a message like [`Raft::step`] with [`Input::Received`], and also returns what to do besides the
    /// effects. Snapshot data must be complete and verified, and become durable no later than its `Append`.
    ///
    /// # Errors
    /// This member lost acknowledged entries and has halted. Every later call returns the same error.
    pub fn receive(&mut self, from: MemberId, message: Message, effects: &mut Effects) -> Result<Received, LogLost> {
        if let Some(log_lost) = self.log_lost {
            log_lost.report(effects);
            return Err(log_lost);
        }
        let before = (self.term(), self.leader());
        let received = self.on_received(from, message, effects);
        self.finish_step(before, effects);
        received
    }

    /// Processes one input and appends the resulting effects.
    ///
    /// After [`Input::Received`], check [`Raft::log_lost`]. A caller that does not is still safe: the member halts.
    pub fn step(&mut self, input: Input, effects: &mut Effects) {
        if let Some(log_lost) = self.log_lost {
            return log_lost.refuse(&input, effects);
        }
        let before = (self.term(), self.leader());
        match input {
            Input::Expired(Timer::Election) => self.on_election_expired(effects),
            Input::Expired(Timer::Heartbeat) => self.on_heartbeat_expired(effects),
            Input::Expired(Timer::LeaderAlive) => self.on_leader_alive_expired(effects),
            Input::Expired(Timer::Transfer) => self.on_transfer_expired(effects),
            // `LogLost` is kept in `self.log_lost`, and an accepted snapshot shows as an `Append` effect.
            Input::Received { from, message } => drop(self.on_received(from, message, effects)),
            Input::Persisted { writes } => self.on_persisted(writes, effects),
            Input::Proposed { ticket, kind, payload, only_in } => {
                self.on_proposed(ticket, Proposal { kind, payload }, only_in, effects);
            }
            Input::ReadAsked { ticket } => self.on_read_request(ticket, effects),
            Input::Applied { upto } => self.on_applied(upto, effects),
            Input::Trimmed { upto } => self.on_trimmed(upto),
            Input::ConfigurationChanged { index, change } => self.on_configuration_changed(index, change, effects),
            Input::TransferAsked { to } => self.on_transfer_request(to, effects),
            Input::SnapshotMade { to, snapshot } => self.on_snapshot_made(to, snapshot, effects),
            Input::SnapshotSent { to, is_received } => self.on_snapshot_sent(to, is_received, effects),
            Input::Unreachable { member } => self.on_unreachable(member),
        }
        self.finish_step(before, effects);
    }

    /// Ends a step: issues the write, releases deferred messages, reports a leader change and emits the next apply
    /// batch.
    fn finish_step(&mut self, before: (Term, Option<MemberId>), effects: &mut Effects) {
        self.durable.settle(&self.log, self.hard_state, effects);
        let (term, leader) = (self.term(), self.leader());
        if before != (term, leader) {
            effects.push(Effect::LeaderChanged { term, leader });
        }
        if self.log_lost.is_none() {
            self.dispatch_apply(effects);
        }
        self.check_invariants();
    }

    fn ignore(&self, from: Option<MemberId>, reason: Ignored, effects: &mut Effects) {
        effects.push(Effect::Ignored { from, why: reason });
    }

    fn is_voter(&self) -> bool {
        self.configuration.voters.contains(&self.config.id)
    }

    fn is_sole_voter(&self) -> bool {
        self.configuration.is_sole_voter(self.config.id)
    }

    fn other_voters(&self) -> impl Iterator<Item = MemberId> {
        self.configuration.voters.iter().copied().filter(|&voter| voter != self.config.id)
    }

    fn peers(&self) -> impl Iterator<Item = MemberId> {
        self.configuration.members().filter(|&member| member != self.config.id)
    }
}

/// Accessors.
impl Raft {
    /// This member's ID.
    #[must_use]
    pub const fn id(&self) -> MemberId {
        self.config.id
    }

    /// The current term.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.hard_state.term
    }

    /// The leader of the current term, if known.
    #[must_use]
    pub const fn leader(&self) -> Option<MemberId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.config.id),
        }
    }

    #[must_use]
    pub const fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The current role and its state.
    #[must_use]
    pub const fn role(&self) -> &Role {
        &self.role
    }

    /// The configuration as of the locally applied changes.
    #[must_use]
    pub const fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Term, vote and commit index, as they are or will be on disk.
    #[must_use]
    pub const fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The commit index.
    #[must_use]
    pub const fn commit(&self) -> Index {
        self.hard_state.commit
    }

    /// The position of the last log entry.
    #[must_use]
    pub fn last(&self) -> LogPosition {
        self.log.last()
    }

    /// The last durable index of the current log. The store must not get ahead of it.
    #[must_use]
    pub const fn persisted(&self) -> Index {
        self.durable.last()
    }

    /// The durable term and vote.
    #[must_use]
    pub const fn ballot(&self) -> TermAndVote {
        self.durable.ballot()
    }

    /// The last index that the state machine has applied.
    #[must_use]
    pub const fn applied(&self) -> Index {
        self.applied
    }

    /// The number of in-flight writes.
    #[must_use]
    pub fn writing(&self) -> usize {
        self.durable.writing()
    }

    /// The in-memory log.
    #[must_use]
    pub const fn log(&self) -> &Log {
        &self.log
    }
}
