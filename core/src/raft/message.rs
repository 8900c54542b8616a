//! Raft messages: one variant per etcd message type, with only the fields that the type uses.
//!
//! Local events such as an expired timer or a completed write are an [`Input`](super::Input), so no message needs a
//! guard against arriving from the network. The wire's `from` and `to` are passed alongside the message. etcd's codec
//! is in `io`. With the `serde` feature, the names and order of variants and fields are part of users' formats.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

use super::entry::{Entry, EntryKind, LogPosition};
use super::snapshot::Snapshot;
use crate::ids::{Index, MemberId, Term};

/// A message between two members.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub enum Message {
    /// A follower forwards proposals to its leader. Carries no term.
    Propose {
        /// At least one.
        proposals: Vec<Proposal>,
    },
    /// AppendEntries: log entries and the commit index.
    Append {
        /// The leader's term.
        term: Term,
        /// The entry before the first of `entries`.
        previous: LogPosition,
        /// The entries that follow it.
        entries: Vec<Entry>,
        /// The leader's commit index, which may be beyond `entries`.
        commit: Index,
    },
    /// The log matches the leader's up to `index` and is durable. With index zero, it only announces a newer term.
    AppendAccepted {
        /// The sender's term.
        term: Term,
        /// The last matching index.
        index: Index,
    },
    /// The entry before an append is missing or has a different term.
    AppendRejected {
        /// The sender's term.
        term: Term,
        /// The index before the rejected entries, echoed from the append.
        index: Index,
        /// The last index at which the sender's log may match, and its term there.
        hint: LogPosition,
    },
    /// A candidate requests a vote.
    VoteRequest {
        /// The candidate's new term.
        term: Term,
        /// The candidate's last log position.
        last: LogPosition,
        /// The reason for the campaign.
        cause: Cause,
    },
    /// The vote is granted and durable.
    VoteGranted {
        /// The term voted in.
        term: Term,
    },
    /// The vote is refused.
    VoteRefused {
        /// The sender's term.
        term: Term,
    },
    /// Asks whether the recipient would grant a vote in the next term.
    PreVoteRequest {
        /// The proposed term, one above the sender's.
        term: Term,
        /// The sender's last log position.
        last: LogPosition,
    },
    /// The sender would grant a vote. Not binding.
    PreVoteGranted {
        /// The requested term.
        term: Term,
    },
    /// The sender would not grant a vote.
    PreVoteRefused {
        /// The sender's term.
        term: Term,
    },
    /// The leader's heartbeat.
    Heartbeat {
        /// The leader's term.
        term: Term,
        /// The leader's commit index, capped at the recipient's match index.
        commit: Index,
        /// A read token (8 bytes, little endian), or empty.
        #[cfg_attr(feature = "serde", serde(with = "super::serde_payload"))]
        context: Bytes,
    },
    /// The response to a heartbeat.
    HeartbeatAnswered {
        /// The sender's term.
        term: Term,
        /// The heartbeat's context, echoed unchanged.
        #[cfg_attr(feature = "serde", serde(with = "super::serde_payload"))]
        context: Bytes,
    },
    /// InstallSnapshot. The snapshot data is transferred alongside the message.
    Snapshot {
        /// The leader's term.
        term: Term,
        /// The snapshot's metadata.
        snapshot: Snapshot,
    },
    /// The sender requests leadership. Carries no term.
    TransferLeader,
    /// Tells the transferee to campaign immediately (Raft thesis, section 3.10).
    TimeoutNow {
        /// The leader's term.
        term: Term,
    },
    /// A follower requests a read index from its leader. Carries no term.
    ReadIndex {
        /// The recipient of the response: the wire's `from`, preserved when the request is forwarded.
        origin: MemberId,
        /// Echoed in the response.
        #[cfg_attr(feature = "serde", serde(with = "super::serde_payload"))]
        token: Bytes,
    },
    /// A read at `index` or later is linearizable.
    ReadIndexAnswered {
        /// The leader's term.
        term: Term,
        /// The read index.
        index: Index,
        /// The request's token.
        #[cfg_attr(feature = "serde", serde(with = "super::serde_payload"))]
        token: Bytes,
    },
}

/// A proposed entry that has no index yet.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Proposal {
    pub kind: EntryKind,
    #[cfg_attr(feature = "serde", serde(with = "super::serde_payload"))]
    pub payload: Bytes,
}

/// The reason for a campaign.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub enum Cause {
    /// The election timeout expired.
    #[default]
    Timeout,
    /// The leader is transferring leadership. Such a vote request bypasses the leader's lease.
    Transfer,
}

impl Proposal {
    /// The no-op that a leader appends at the start of its term, and in place of a proposal that it cannot accept.
    pub const EMPTY: Self = Self { kind: EntryKind::Normal, payload: Bytes::new() };
}

impl Message {
    /// The message's term, or `None` for the types that carry none.
    #[must_use]
    pub const fn term(&self) -> Option<Term> {
        match self {
            Self::Propose { .. } | Self::ReadIndex { .. } | Self::TransferLeader => None,
            Self::Append { term, .. }
            | Self::AppendAccepted { term, .. }
            | Self::AppendRejected { term, .. }
            | Self::VoteRequest { term, .. }
            | Self::VoteGranted { term }
            | Self::VoteRefused { term }
            | Self::PreVoteRequest { term, .. }
            | Self::PreVoteGranted { term }
            | Self::PreVoteRefused { term }
            | Self::Heartbeat { term, .. }
            | Self::HeartbeatAnswered { term, .. }
            | Self::Snapshot { term, .. }
            | Self::TimeoutNow { term }
            | Self::ReadIndexAnswered { term, .. } => Some(*term),
        }
    }

    /// Whether this is a response. Responses are accepted only from members, and requests from any sender.
    #[must_use]
    pub const fn is_answer(&self) -> bool {
        match self {
            Self::AppendAccepted { .. }
            | Self::AppendRejected { .. }
            | Self::VoteGranted { .. }
            | Self::VoteRefused { .. }
            | Self::PreVoteGranted { .. }
            | Self::PreVoteRefused { .. }
            | Self::HeartbeatAnswered { .. }
            | Self::ReadIndexAnswered { .. } => true,
            Self::Propose { .. }
            | Self::Append { .. }
            | Self::VoteRequest { .. }
            | Self::PreVoteRequest { .. }
            | Self::Heartbeat { .. }
            | Self::Snapshot { .. }
            | Self::TransferLeader
            | Self::TimeoutNow { .. }
            | Self::ReadIndex { .. } => false,
        }
    }

    /// Whether only the leader of its term sends it.
    #[must_use]
    pub const fn is_from_leader(&self) -> bool {
        matches!(self, Self::Append { .. } | Self::Heartbeat { .. } | Self::Snapshot { .. })
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Propose { proposals } => {
                write!(f, "propose")?;
                proposals
                    .iter()
                    .try_for_each(|proposal| write!(f, "{} \"{}\"", proposal.kind, proposal.payload.escape_ascii()))
            }
            Self::Append { term, previous, entries, commit } => {
                write!(f, "append t{term} after {previous} {} commit {commit}", List(entries))
            }
            Self::AppendAccepted { term, index } => write!(f, "append-accepted t{term} upto {index}"),
            Self::AppendRejected { term, index, hint } => {
                write!(f, "append-rejected t{term} at {index} hint {hint}")
            }
            Self::VoteRequest { term, last, cause } => {
                let cause = if *cause == Cause::Transfer { " transfer" } else { "" };
                write!(f, "vote-request t{term} last {last}{cause}")
            }
            Self::VoteGranted { term } => write!(f, "vote-granted t{term}"),
            Self::VoteRefused { term } => write!(f, "vote-refused t{term}"),
            Self::PreVoteRequest { term, last } => write!(f, "pre-vote-request t{term} last {last}"),
            Self::PreVoteGranted { term } => write!(f, "pre-vote-granted t{term}"),
            Self::PreVoteRefused { term } => write!(f, "pre-vote-refused t{term}"),
            Self::Heartbeat { term, commit, context } => {
                write!(f, "heartbeat t{term} commit {commit}{}", Token(context))
            }
            Self::HeartbeatAnswered { term, context } => write!(f, "heartbeat-answered t{term}{}", Token(context)),
            Self::Snapshot { term, snapshot } => write!(f, "snapshot t{term} {snapshot}"),
            Self::TransferLeader => write!(f, "transfer-leader"),
            Self::TimeoutNow { term } => write!(f, "timeout-now t{term}"),
            Self::ReadIndex { origin, token } => write!(f, "read-index for {origin}{}", Token(token)),
            Self::ReadIndexAnswered { term, index, token } => {
                write!(f, "read-index-answered t{term} index {index}{}", Token(token))
            }
        }
    }
}

/// Formats entries as a bracketed list.
struct List<'a>(&'a [Entry]);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[")?;
        for (at, entry) in self.0.iter().enumerate() {
            write!(f, "{}{entry}", if at == 0 { "" } else { ", " })?;
        }
        write!(f, "]")
    }
}

/// Formats opaque bytes in hexadecimal, or nothing if they are empty.
struct Token<'a>(&'a Bytes);

impl fmt::Display for Token<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return Ok(());
        }
        write!(f, " token ")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}
