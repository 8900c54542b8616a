//! The outputs of Raft: actions for the host to execute, as plain data.
//!
//! An effect is safe to execute as soon as it is emitted: whatever must be durable before it already is.

use alloc::vec::Vec;
use core::fmt;

use super::config::Delay;
use super::entry::{Entry, HardState};
use super::input::Timer;
use super::message::Message;
use super::snapshot::Snapshot;
use crate::ids::{Index, MemberId, Term, Ticket};

/// The effects of a step, in order. The caller owns the buffer and reuses it.
pub type Effects = Vec<Effect>;

/// An action for the host.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Effect {
    /// Write to the WAL. Execute writes in order, and report completed ones by count with `Input::Persisted`.
    Append(Write),
    /// Send a message. Delivery is not guaranteed.
    Send { to: MemberId, message: Message },
    /// Start or reset a timer.
    Arm {
        timer: Timer,
        /// The range from which the host picks the timeout.
        within: Delay,
    },
    /// Apply entries that are committed and locally durable, then report `Input::Applied`. One batch at a time.
    /// With [`Raft::apply_before_sync`](super::Raft::apply_before_sync), they may not be locally durable yet.
    Apply {
        /// In order and without gaps. Each entry is delivered exactly once since the start.
        entries: Vec<Entry>,
    },
    /// Snapshot the state machine for a follower that needs compacted entries, then report `SnapshotMade`. The
    /// data is transferred with the `Send` of the snapshot message.
    MakeSnapshot {
        /// The follower.
        to: MemberId,
    },
    /// Replace the store with the one received with this snapshot, then report `Input::Applied` for the snapshot's
    /// index. The snapshot's WAL record is durable, and no apply batch is in progress.
    Install { snapshot: Snapshot },
    /// A read is linearizable once everything up to `index` is applied.
    ReadReady {
        /// Identifies the request.
        ticket: Ticket,
        /// The read index.
        index: Index,
    },
    /// A proposal or read was refused. A refused proposal was neither appended nor forwarded.
    Refused {
        /// Identifies the request.
        ticket: Ticket,
        why: Refusal,
    },
    /// The term or its known leader changed.
    LeaderChanged {
        term: Term,
        /// Its leader, if known.
        leader: Option<MemberId>,
    },
    /// An input was ignored. Used for server logs, metrics and tests.
    Ignored {
        /// The member that the input came from or concerned, if any.
        from: Option<MemberId>,
        why: Ignored,
    },
}

/// The result of receiving a message, in addition to its effects.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Received {
    /// Only the effects need handling. Snapshot data that came with the message can be discarded.
    Handled,
    /// Keep the snapshot data that came with the message: `Install` will need it.
    SnapshotAccepted,
}

/// A leader's heartbeat commits entries that this member acknowledged and does not have: its log lost them. The member
/// halts, because its votes and acknowledgements could lose committed entries. The caller should exit, and must not
/// restart the member from the same log. See [`Raft::log_lost`](super::Raft::log_lost).
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct LogLost {
    /// The leader.
    pub leader: MemberId,
}

impl fmt::Display for LogLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "leader {} committed entries that this member acknowledged and then lost", self.leader)
    }
}

impl core::error::Error for LogLost {}

/// One write to the WAL.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Write {
    /// Invalidates the preceding log. Entries continue after the snapshot's position. Written first.
    pub snapshot: Option<Snapshot>,
    /// New entries, in order. If the first index is at or before the end of the log, they overwrite the existing
    /// entries.
    pub entries: Vec<Entry>,
    /// The hard state after these entries, if it changed.
    pub hard_state: Option<HardState>,
    /// Whether the write must be synced.
    pub sync: Sync,
}

/// Whether a write must be synced before it is reported as persisted.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub enum Sync {
    /// Only the commit index changed, which is safe to lose. It still counts as a write.
    NotNeeded,
    /// The write contains entries, a term, a vote or a snapshot.
    Required,
}

/// Why a client request was refused.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Refusal {
    /// An earlier membership change is not yet applied, or not known to be.
    ChangePending,
    /// An empty payload is reserved for the first entry of a term and cannot be proposed.
    Empty,
    /// Joint consensus changes are not supported.
    JointChange,
    /// The leader changed while the read was pending.
    LeaderChanged,
    /// No leader is known.
    NoLeader,
    /// This member is not the leader of the requested term.
    NotInTerm,
    /// A limit was reached.
    TooMany,
    /// The leader is transferring leadership.
    Transferring,
}

/// Why an input was ignored.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Ignored {
    /// An acknowledgement of entries that this leader does not have.
    AcceptBeyondLog,
    /// A duplicate response from the same voter.
    AnsweredBefore,
    /// A committed membership change must be applied first.
    ChangePending,
    /// A heartbeat commits entries that this member does not have: its log lost acknowledged entries. The member has
    /// halted ([`LogLost`]), and repeats this effect for every later input.
    CommitBeyondLog,
    /// The message's sender is this member itself.
    FromSelf,
    /// A timer that is no longer relevant expired.
    IdleTimer,
    /// Joint consensus changes are not supported.
    JointChange,
    /// A vote request arrived during the leader's lease (Raft thesis, section 4.2.3).
    LeaderAlive,
    /// A snapshot is being installed: the store is behind the start of the log.
    Installing,
    /// The transferee is already the leader.
    LeadsAlready,
    /// No correct member could have sent the message.
    Malformed,
    /// The follower needs entries that are no longer in the log.
    NeedsSnapshot,
    /// A request for the leader arrived, but no leader is known.
    NoLeader,
    /// A vote response for a campaign that has ended.
    NotCandidate,
    /// A request to campaign reached a member that is not a follower.
    NotFollower,
    /// A request or response for the leader reached a member that is not the leader.
    NotLeader,
    /// The snapshot's configuration does not include its recipient.
    NotInSnapshot,
    /// A non-voter cannot campaign or receive leadership.
    NotVoter,
    /// A message from an older term.
    OlderTerm,
    /// A snapshot that waited to be installed was superseded. Its data can be discarded.
    SnapshotOvertaken,
    /// The log already has the entries up to the snapshot. Its data can be discarded.
    SnapshotKnown,
    /// The snapshot's index is already committed here. Its data can be discarded.
    SnapshotTooOld,
    /// No follower needs the snapshot that was made. It can be discarded.
    SnapshotUnwanted,
    /// An append rejection that a later response has superseded.
    StaleRejection,
    /// A status report for a snapshot that is no longer in flight.
    StaleReport,
    /// A response from a member that is not in the configuration.
    Stranger,
    /// A limit was reached.
    TooMany,
    /// A leader's message for a term that has a different leader.
    TwoLeaders,
    /// The leadership transfer timed out.
    TransferTooSlow,
    /// The leader is transferring leadership.
    Transferring,
    /// A ReadIndex response that matches no pending read.
    UnknownRead,
}

impl Ignored {
    /// All variants, for the test that checks that some script covers each one.
    #[doc(hidden)]
    pub const ALL: [Self; 31] = [
        Self::AcceptBeyondLog,
        Self::AnsweredBefore,
        Self::ChangePending,
        Self::CommitBeyondLog,
        Self::FromSelf,
        Self::IdleTimer,
        Self::JointChange,
        Self::LeaderAlive,
        Self::Installing,
        Self::LeadsAlready,
        Self::Malformed,
        Self::NeedsSnapshot,
        Self::NoLeader,
        Self::NotCandidate,
        Self::NotFollower,
        Self::NotLeader,
        Self::NotInSnapshot,
        Self::NotVoter,
        Self::OlderTerm,
        Self::SnapshotKnown,
        Self::SnapshotOvertaken,
        Self::SnapshotTooOld,
        Self::SnapshotUnwanted,
        Self::StaleRejection,
        Self::StaleReport,
        Self::Stranger,
        Self::TooMany,
        Self::TwoLeaders,
        Self::TransferTooSlow,
        Self::Transferring,
        Self::UnknownRead,
    ];
}
