//! The inputs of Raft: events reported by the host, as plain data.

use bytes::Bytes;

use super::configuration::Change;
use super::entry::EntryKind;
use super::message::Message;
use super::snapshot::Snapshot;
use crate::ids::{Index, MemberId, Term, Ticket};

/// An event for Raft to process.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Input {
    /// An armed timer expired.
    Expired(Timer),
    /// A message arrived. [`Raft::receive`](super::Raft::receive) also accepts messages, and returns results that the
    /// effects do not convey.
    Received {
        /// The sender: the `from` field on the wire.
        from: MemberId,
        message: Message,
    },
    /// The oldest `writes` in-flight writes are durable, in the order they were issued.
    Persisted {
        /// At least one.
        writes: u32,
    },
    /// A client proposes an entry.
    Proposed {
        /// Identifies the request if the proposal is refused here.
        ticket: Ticket,
        /// A state machine command or a configuration change.
        kind: EntryKind,
        /// The entry's payload, with the ticket in its own header.
        payload: Bytes,
        /// If set, append only as the leader of this term, and never forward.
        only_in: Option<Term>,
    },
    /// A client requests a read index. A retry needs a new ticket.
    ReadAsked {
        /// Identifies the request.
        ticket: Ticket,
    },
    /// The state machine has applied a membership change. Must precede the `Applied` that covers it.
    ConfigurationChanged {
        /// The entry's index.
        index: Index,
        /// The resulting change, or `None` if the set of members is unaffected.
        change: Option<Change>,
    },
    /// An operator requests a leadership transfer.
    TransferAsked {
        /// The transferee.
        to: MemberId,
    },
    /// The response to `MakeSnapshot`: the state machine was snapshotted at an applied index.
    SnapshotMade {
        /// The follower that needs it.
        to: MemberId,
        /// The snapshot's metadata, or `None` if it could not be created.
        snapshot: Option<Snapshot>,
    },
    /// A snapshot transfer succeeded or failed.
    SnapshotSent {
        /// The recipient.
        to: MemberId,
        /// Whether the recipient has the snapshot.
        is_received: bool,
    },
    /// The state machine has applied everything up to `upto`.
    Applied {
        /// The last applied index.
        upto: Index,
    },
    /// The entries up to `upto` are no longer needed in memory, because the store has them. Capped at the applied
    /// index.
    Trimmed {
        /// The last index to discard.
        upto: Index,
    },
    /// Messages to a member could not be sent.
    Unreachable { member: MemberId },
}

impl Input {
    /// Starts a ReadIndex request.
    #[must_use]
    pub const fn read_index(ticket: Ticket) -> Self {
        Self::ReadAsked { ticket }
    }

    /// Starts a leadership transfer.
    #[must_use]
    pub const fn transfer_leader(to: MemberId) -> Self {
        Self::TransferAsked { to }
    }
}

/// A member's timers. Arming a running timer resets it. The expiry of a timer that is no longer relevant is ignored.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Timer {
    /// The election timeout, for a silent leader or an election without a winner.
    Election,
    /// The leader's heartbeat interval.
    Heartbeat,
    /// On a follower, the leader's lease, during which vote requests are ignored. On the leader, the interval of the
    /// quorum check.
    LeaderAlive,
    /// The timeout of a leadership transfer.
    Transfer,
}

impl Timer {
    pub const ALL: [Self; 4] = [Self::Election, Self::Heartbeat, Self::LeaderAlive, Self::Transfer];
}
