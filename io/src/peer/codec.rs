//! Converts between Raft messages and etcd's protobuf encoding.
//!
//! Encoding matches etcd 3.7: the fields of a message type are always written, even if zero, and no others. Decoders
//! treat an absent field as zero, and older members write zeros for all fields.
//!
//! Decoding accepts only messages that a correct member could have sent. It rejects impossible terms, non-contiguous
//! entries, and input that would expand to much more than its encoded size. As in etcd, process-local message types are
//! dropped when they arrive from the network.

use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::entry::{ContiguousEntries, NotContiguous};
use detcd_core::raft::{Cause, Configuration, Entry, EntryKind, LogPosition, Message, Proposal, Snapshot};
use detcd_proto::raftpb;
use detcd_proto::raftpb::MessageType;
use prost::Message as _;

use super::{limits, size_check};

/// A message with its sender and recipient.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Envelope {
    /// The originator. A forwarded ReadIndex request keeps its original sender.
    pub from: MemberId,
    pub to: MemberId,
    pub message: Message,
}

/// The result of decoding a peer's message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Decoded {
    /// A message for Raft.
    Message(Envelope),
    /// A connection keepalive, which Raft never sees.
    LinkHeartbeat,
    /// A well-formed message that is ignored.
    Dropped(DropReason),
}

/// Why a well-formed message is dropped.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum DropReason {
    /// A process-local message type.
    #[error("local message type {0}")]
    Local(i32),
    /// A message type that this version does not know.
    #[error("unknown message type {0}")]
    UnknownType(i32),
    /// A snapshot message that arrived without the store that it describes.
    #[error("snapshot message without a database")]
    SnapshotWithoutStore,
    /// The sender's ID is missing.
    #[error("message of type {0} has no sender")]
    NoSender(i32),
    /// It is addressed to another member.
    #[error("message is addressed to member {0}")]
    WrongRecipient(MemberId),
    /// Its sender is not the member at the other end of the connection.
    #[error("message from member {0} on another member's connection")]
    WrongSender(MemberId),
}

/// Why input is not a message that a correct member could have sent.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Malformed {
    /// The protobuf encoding is invalid.
    #[error("invalid protobuf: {0}")]
    Protobuf(String),
    /// A size limit is exceeded.
    #[error("limit exceeded for {what}: {actual} > {limit}")]
    TooLarge {
        what: &'static str,
        /// The declared or actual size.
        actual: u64,
        limit: u64,
    },
    /// A field that no member sets.
    #[error("unexpected message field {0}")]
    Field(u64),
    /// The term is impossibly large, missing where it is required, or set where it is not allowed.
    #[error("invalid term {0} in message of type {1}")]
    Term(u64, i32),
    /// The log index is impossibly large.
    #[error("invalid index {0}")]
    Index(u64),
    /// The entries are not contiguous.
    #[error("non-contiguous entries: {0}")]
    Entries(NotContiguous),
    /// An entry's term is greater than the message's.
    #[error("entry term is greater than message term")]
    EntryTerm,
    /// An entry has an unknown type, or an empty payload where one is required.
    #[error("invalid entry of type {0} with {1} bytes")]
    Entry(i32, usize),
    /// A snapshot lacks metadata, a valid log position or a valid configuration.
    #[error("snapshot without {0}")]
    Snapshot(&'static str),
    /// A proposal or ReadIndex message has the wrong number of entries.
    #[error("invalid entry count {0} in message of type {1}")]
    EntryCount(usize, i32),
    /// A message other than an append arrived on the append stream.
    #[error("unexpected message type {0} on the append stream")]
    NotAnAppend(i32),
    /// The frame type is unknown.
    #[error("unknown frame type {0}")]
    Frame(u8),
    /// The append stream started with a continuation frame.
    #[error("continuation frame without a preceding append")]
    UnexpectedContinuation,
}

/// No real cluster reaches a larger term or index. Rejecting them ensures that incrementing cannot overflow.
const TERM_OR_INDEX_MAX: u64 = u64::MAX / 2;
/// The context of a vote request in a leadership transfer.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// Converts a message to protobuf.
#[must_use]
pub fn to_proto(from: MemberId, to: MemberId, message: &Message) -> raftpb::Message {
    let blank = |kind: MessageType, term: Option<Term>| raftpb::Message {
        r#type: Some(kind.into()),
        to: Some(to.0),
        from: Some(from.0),
        term: term.map(|term| term.0),
        ..raftpb::Message::default()
    };
    let base = |kind| blank(kind, message.term());
    let rejected = |kind| raftpb::Message { reject: Some(true), ..base(kind) };
    let with_position = |kind, position: &LogPosition| raftpb::Message {
        log_term: Some(position.term.0),
        index: Some(position.index.0),
        ..base(kind)
    };
    let context = |bytes: &Bytes| (!bytes.is_empty()).then(|| bytes.clone());
    let token = |bytes: &Bytes| vec![raftpb::Entry { data: Some(bytes.clone()), ..raftpb::Entry::default() }];
    match message {
        Message::Propose { proposals } => {
            raftpb::Message { entries: proposals.iter().map(proposal_to_proto).collect(), ..base(MessageType::MsgProp) }
        }
        Message::Append { previous, entries, commit, .. } => raftpb::Message {
            entries: entries.iter().map(entry_to_proto).collect(),
            commit: Some(commit.0),
            ..with_position(MessageType::MsgApp, previous)
        },
        Message::AppendAccepted { index, .. } => {
            raftpb::Message { index: Some(index.0), ..base(MessageType::MsgAppResp) }
        }
        Message::AppendRejected { index, hint, .. } => raftpb::Message {
            index: Some(index.0),
            log_term: Some(hint.term.0),
            reject_hint: Some(hint.index.0),
            ..rejected(MessageType::MsgAppResp)
        },
        Message::VoteRequest { last: position, cause, .. } => raftpb::Message {
            context: (*cause == Cause::Transfer).then(|| Bytes::from_static(CAMPAIGN_TRANSFER)),
            ..with_position(MessageType::MsgVote, position)
        },
        Message::VoteGranted { .. } => base(MessageType::MsgVoteResp),
        Message::VoteRefused { .. } => rejected(MessageType::MsgVoteResp),
        Message::PreVoteRequest { last: position, .. } => with_position(MessageType::MsgPreVote, position),
        Message::PreVoteGranted { .. } => base(MessageType::MsgPreVoteResp),
        Message::PreVoteRefused { .. } => rejected(MessageType::MsgPreVoteResp),
        Message::Heartbeat { commit, context: bytes, .. } => {
            raftpb::Message { commit: Some(commit.0), context: context(bytes), ..base(MessageType::MsgHeartbeat) }
        }
        Message::HeartbeatAnswered { context: bytes, .. } => {
            raftpb::Message { context: context(bytes), ..base(MessageType::MsgHeartbeatResp) }
        }
        Message::Snapshot { snapshot: metadata, .. } => {
            raftpb::Message { snapshot: Some(snapshot_to_proto(metadata)), ..base(MessageType::MsgSnap) }
        }
        Message::TransferLeader => base(MessageType::MsgTransferLeader),
        Message::TimeoutNow { .. } => base(MessageType::MsgTimeoutNow),
        Message::ReadIndex { origin, token: bytes } => {
            raftpb::Message { from: Some(origin.0), entries: token(bytes), ..base(MessageType::MsgReadIndex) }
        }
        Message::ReadIndexAnswered { index, token: bytes, .. } => {
            raftpb::Message { index: Some(index.0), entries: token(bytes), ..base(MessageType::MsgReadIndexResp) }
        }
    }
}

/// The keepalive message of a connection.
#[must_use]
pub fn link_heartbeat() -> raftpb::Message {
    raftpb::Message { r#type: Some(MessageType::MsgHeartbeat.into()), ..raftpb::Message::default() }
}

/// Converts an entry to protobuf, with the same encoding as in the WAL.
pub(super) fn entry_to_proto(entry: &Entry) -> raftpb::Entry {
    raftpb::Entry {
        r#type: kind_number(entry.kind),
        term: Some(entry.term.0),
        index: Some(entry.index.0),
        data: (!entry.payload.is_empty()).then(|| entry.payload.clone()),
    }
}

/// Converts a snapshot to protobuf, without the v2 store data.
fn snapshot_to_proto(snapshot: &Snapshot) -> raftpb::Snapshot {
    let list = |members: &BTreeSet<MemberId>| members.iter().map(|member| member.0).collect();
    let Configuration { voters, learners } = &snapshot.configuration;
    let conf_state = raftpb::ConfState {
        voters: list(voters),
        learners: list(learners),
        auto_leave: Some(false),
        ..raftpb::ConfState::default()
    };
    let metadata = raftpb::SnapshotMetadata {
        conf_state: Some(conf_state),
        index: Some(snapshot.mark.index.0),
        term: Some(snapshot.mark.term.0),
    };
    raftpb::Snapshot { data: None, metadata: Some(metadata) }
}

fn proposal_to_proto(proposal: &Proposal) -> raftpb::Entry {
    let data = Some(proposal.payload.clone());
    raftpb::Entry { r#type: kind_number(proposal.kind), data, ..raftpb::Entry::default() }
}

/// etcd's entry type number. The normal type is omitted.
const fn kind_number(kind: EntryKind) -> Option<i32> {
    match kind {
        EntryKind::Normal => None,
        EntryKind::ConfChange => Some(1),
        EntryKind::ConfChangeV2 => Some(2),
    }
}

/// Decodes and validates a message.
///
/// # Errors
/// No correct member could have sent these bytes.
pub fn decode(bytes: Bytes) -> Result<Decoded, Malformed> {
    from_proto(parse(bytes)?)
}

/// Decodes the protobuf message, checking its size limits first.
///
/// # Errors
/// The encoding is invalid or exceeds a limit.
pub fn parse(bytes: Bytes) -> Result<raftpb::Message, Malformed> {
    size_check::check(&bytes)?;
    raftpb::Message::decode(bytes).map_err(|error| Malformed::Protobuf(error.to_string()))
}

/// Decodes and validates a log entry.
pub(super) fn parse_entry(bytes: Bytes) -> Result<Entry, Malformed> {
    raftpb::Entry::decode(bytes).map_err(|error| Malformed::Protobuf(error.to_string())).and_then(entry_from_proto)
}

/// Validates a protobuf message and converts it to a Raft message.
///
/// # Errors
/// No correct member could have sent it.
pub fn from_proto(mut wire: raftpb::Message) -> Result<Decoded, Malformed> {
    let number = wire.r#type.unwrap_or_default();
    let Ok(kind) = MessageType::try_from(number) else {
        return Ok(Decoded::Dropped(DropReason::UnknownType(number)));
    };
    let (from, to) = (MemberId(wire.from.unwrap_or_default()), MemberId(wire.to.unwrap_or_default()));
    if kind == MessageType::MsgHeartbeat && from.0 == 0 && to.0 == 0 {
        return Ok(Decoded::LinkHeartbeat);
    }
    if from.0 == 0 {
        return Ok(Decoded::Dropped(DropReason::NoSender(number)));
    }
    let entries = std::mem::take(&mut wire.entries);
    let is_rejected = wire.reject.unwrap_or_default();
    let index = index(wire.index)?;
    let message = match kind {
        MessageType::MsgProp => propose(&wire, entries)?,
        MessageType::MsgReadIndex => {
            require_no_term(&wire)?;
            Message::ReadIndex { origin: from, token: token(entries, number)? }
        }
        MessageType::MsgApp => {
            let previous = LogPosition::new(index, term_or_zero(wire.log_term, number)?);
            let entries = entries.into_iter().map(entry_from_proto).collect::<Result<_, _>>()?;
            append(term(&wire)?, previous, entries, self::index(wire.commit)?)?
        }
        MessageType::MsgAppResp if is_rejected => {
            let hint = LogPosition::new(self::index(wire.reject_hint)?, term_or_zero(wire.log_term, number)?);
            Message::AppendRejected { term: term(&wire)?, index, hint }
        }
        MessageType::MsgAppResp => Message::AppendAccepted { term: term(&wire)?, index },
        MessageType::MsgVote | MessageType::MsgPreVote => vote_request(&wire, kind, index)?,
        MessageType::MsgVoteResp if is_rejected => Message::VoteRefused { term: term(&wire)? },
        MessageType::MsgVoteResp => Message::VoteGranted { term: term(&wire)? },
        MessageType::MsgPreVoteResp if is_rejected => Message::PreVoteRefused { term: term(&wire)? },
        MessageType::MsgPreVoteResp => Message::PreVoteGranted { term: term(&wire)? },
        MessageType::MsgHeartbeat => {
            Message::Heartbeat { term: term(&wire)?, commit: self::index(wire.commit)?, context: context(&wire)? }
        }
        MessageType::MsgHeartbeatResp => Message::HeartbeatAnswered { term: term(&wire)?, context: context(&wire)? },
        MessageType::MsgReadIndexResp => {
            Message::ReadIndexAnswered { term: term(&wire)?, index, token: token(entries, number)? }
        }
        MessageType::MsgSnap => Message::Snapshot { term: term(&wire)?, snapshot: snapshot_from_proto(&wire)? },
        MessageType::MsgTimeoutNow => Message::TimeoutNow { term: term(&wire)? },
        MessageType::MsgTransferLeader => {
            require_no_term(&wire)?;
            Message::TransferLeader
        }
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgStorageAppend
        | MessageType::MsgStorageAppendResp
        | MessageType::MsgStorageApply
        | MessageType::MsgStorageApplyResp
        | MessageType::MsgForgetLeader => return Ok(Decoded::Dropped(DropReason::Local(number))),
    };
    Ok(Decoded::Message(Envelope { from, to, message }))
}

impl Decoded {
    /// Returns the Raft message if `local` may accept it from a connection to `remote`. A keepalive yields `None`.
    ///
    /// A forwarded proposal or ReadIndex request may carry its original sender, but counts as sent by `remote`.
    ///
    /// # Errors
    /// The message must be dropped.
    pub fn accept_from(self, remote: MemberId, local: MemberId) -> Result<Option<Message>, DropReason> {
        match self {
            Self::LinkHeartbeat => Ok(None),
            Self::Dropped(reason) => Err(reason),
            Self::Message(Envelope { message: Message::Snapshot { .. }, .. }) => Err(DropReason::SnapshotWithoutStore),
            Self::Message(Envelope { to, .. }) if to != local => Err(DropReason::WrongRecipient(to)),
            Self::Message(Envelope { from, message, .. }) if from != remote && !is_forwardable(&message) => {
                Err(DropReason::WrongSender(from))
            }
            Self::Message(Envelope { message, .. }) => Ok(Some(message)),
        }
    }
}

/// Whether members forward this message type without rewriting its sender.
const fn is_forwardable(message: &Message) -> bool {
    matches!(message, Message::Propose { .. } | Message::ReadIndex { .. })
}

/// Builds an append, checking that a leader of `term` could have sent it.
pub(super) fn append(
    term: Term,
    previous: LogPosition,
    entries: Vec<Entry>,
    commit: Index,
) -> Result<Message, Malformed> {
    let contiguous = ContiguousEntries::parse(previous, entries).map_err(Malformed::Entries)?;
    if term < contiguous.last().term {
        return Err(Malformed::EntryTerm);
    }
    Ok(Message::Append { term, previous, entries: contiguous.into_entries(), commit })
}

fn propose(wire: &raftpb::Message, entries: Vec<raftpb::Entry>) -> Result<Message, Malformed> {
    require_no_term(wire)?;
    if entries.is_empty() {
        return Err(Malformed::EntryCount(0, MessageType::MsgProp.into()));
    }
    let proposals = entries.into_iter().map(|entry| {
        let (kind, payload) = kind_and_payload(entry.r#type, entry.data)?;
        if payload.is_empty() {
            return Err(Malformed::Entry(entry.r#type.unwrap_or_default(), 0));
        }
        Ok(Proposal { kind, payload })
    });
    Ok(Message::Propose { proposals: proposals.collect::<Result<_, _>>()? })
}

fn vote_request(wire: &raftpb::Message, kind: MessageType, index: Index) -> Result<Message, Malformed> {
    let term = term(wire)?;
    let last = LogPosition::new(index, term_or_zero(wire.log_term, kind.into())?);
    if kind == MessageType::MsgPreVote {
        return Ok(Message::PreVoteRequest { term, last });
    }
    let is_transfer = wire.context.as_deref() == Some(CAMPAIGN_TRANSFER);
    Ok(Message::VoteRequest { term, last, cause: if is_transfer { Cause::Transfer } else { Cause::Timeout } })
}

/// Extracts and validates a snapshot's log position and configuration.
fn snapshot_from_proto(wire: &raftpb::Message) -> Result<Snapshot, Malformed> {
    let missing = Malformed::Snapshot;
    let metadata = wire.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
    let metadata = metadata.ok_or_else(|| missing("metadata"))?;
    let position = LogPosition::new(index(metadata.index)?, term_or_zero(metadata.term, MessageType::MsgSnap.into())?);
    if position.index == Index::ZERO || position.term == Term(0) || term(wire)? < position.term {
        return Err(missing("a valid log position"));
    }
    let members = metadata.conf_state.as_ref().ok_or_else(|| missing("members"))?;
    let set = |ids: &[u64]| ids.iter().copied().map(MemberId).collect::<BTreeSet<_>>();
    let configuration = Configuration { voters: set(&members.voters), learners: set(&members.learners) };
    let Configuration { voters, learners } = &configuration;
    let is_valid = !voters.is_empty()
        && voters.len() + learners.len() == members.voters.len() + members.learners.len()
        && voters.is_disjoint(learners)
        && !configuration.contains(MemberId(0))
        // etcd never enters a joint configuration.
        && members.voters_outgoing.is_empty()
        && members.learners_next.is_empty();
    if is_valid {
        Ok(Snapshot { mark: position, configuration })
    } else {
        Err(missing("a valid non-joint configuration"))
    }
}

fn entry_from_proto(wire: raftpb::Entry) -> Result<Entry, Malformed> {
    let (kind, payload) = kind_and_payload(wire.r#type, wire.data)?;
    let term = term_or_zero(wire.term, MessageType::MsgApp.into())?;
    Ok(Entry { term, index: index(wire.index)?, kind, payload })
}

/// Validates an entry's type and payload. A configuration change must not be empty, or the WAL could not be replayed.
fn kind_and_payload(kind: Option<i32>, data: Option<Bytes>) -> Result<(EntryKind, Bytes), Malformed> {
    let (number, payload) = (kind.unwrap_or_default(), data.unwrap_or_default());
    match number {
        0 => Ok((EntryKind::Normal, payload)),
        1 if !payload.is_empty() => Ok((EntryKind::ConfChange, payload)),
        2 if !payload.is_empty() => Ok((EntryKind::ConfChangeV2, payload)),
        _ => Err(Malformed::Entry(number, payload.len())),
    }
}

/// The token of a ReadIndex message, which is the data of its only entry.
fn token(entries: Vec<raftpb::Entry>, kind: i32) -> Result<Bytes, Malformed> {
    let [entry] =
        <[raftpb::Entry; 1]>::try_from(entries).map_err(|entries| Malformed::EntryCount(entries.len(), kind))?;
    copy_opaque(entry.data.unwrap_or_default())
}

fn context(wire: &raftpb::Message) -> Result<Bytes, Malformed> {
    copy_opaque(wire.context.clone().unwrap_or_default())
}

/// Checks the size of an opaque value that will be retained or echoed, and copies it so that it does not pin the
/// receive buffer.
fn copy_opaque(bytes: Bytes) -> Result<Bytes, Malformed> {
    let limit = limits::CONTEXT_BYTES_MAX;
    if limit < bytes.len() {
        return Err(Malformed::TooLarge { what: "opaque bytes", actual: bytes.len() as u64, limit: limit as u64 });
    }
    Ok(Bytes::copy_from_slice(&bytes))
}

/// The term of a message that must have one.
fn term(wire: &raftpb::Message) -> Result<Term, Malformed> {
    let kind = wire.r#type.unwrap_or_default();
    let term = term_or_zero(wire.term, kind)?;
    if term.0 == 0 { Err(Malformed::Term(0, kind)) } else { Ok(term) }
}

fn require_no_term(wire: &raftpb::Message) -> Result<(), Malformed> {
    match wire.term.unwrap_or_default() {
        0 => Ok(()),
        term => Err(Malformed::Term(term, wire.r#type.unwrap_or_default())),
    }
}

/// Validates a term that may be zero.
const fn term_or_zero(term: Option<u64>, kind: i32) -> Result<Term, Malformed> {
    match term {
        None => Ok(Term(0)),
        Some(term) if term <= TERM_OR_INDEX_MAX => Ok(Term(term)),
        Some(term) => Err(Malformed::Term(term, kind)),
    }
}

pub(super) const fn index(index: Option<u64>) -> Result<Index, Malformed> {
    match index {
        None => Ok(Index::ZERO),
        Some(index) if index <= TERM_OR_INDEX_MAX => Ok(Index(index)),
        Some(index) => Err(Malformed::Index(index)),
    }
}
