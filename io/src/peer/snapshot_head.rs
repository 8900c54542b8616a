//! Parses and validates the Raft message at the start of an incoming snapshot's body.
//!
//! No memory is allocated based on a declared length. Where possible, a snapshot is rejected before its store is
//! received. etcd rejects it afterwards, with the same messages.

use bytes::{Buf as _, Bytes, BytesMut};
use detcd_core::ids::MemberId;
use detcd_core::raft::{Message, Snapshot};
use detcd_proto::raftpb;

use super::codec::{self, Decoded, Envelope};
use super::{Directory, PeerStatus, SnapshotRefused, limits};

/// The size of the message's length prefix.
const LENGTH_BYTES: usize = 8;

/// Why a snapshot's header is rejected.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SnapshotRejection {
    /// The body does not start with a valid message.
    InvalidHeader(String),
    /// The message is not a `MsgSnap`.
    WrongType,
    /// The message has no snapshot. The connection is closed.
    MissingSnapshot,
    /// It is addressed to another member.
    WrongRecipient,
    /// This member refuses the snapshot.
    Member(SnapshotRefused),
}

/// The header of an accepted snapshot.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct SnapshotHead {
    pub from: MemberId,
    pub message: Message,
    /// The snapshot's log position and configuration.
    pub snapshot: Snapshot,
}

/// Buffers the start of a body until the header message is complete.
#[derive(Debug, Default)]
pub struct HeadDecoder {
    length: Option<usize>,
    bytes: BytesMut,
}

impl HeadDecoder {
    /// Appends received bytes.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// The allocated size of the buffer.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns the message once it is complete.
    ///
    /// # Errors
    /// The message is malformed or exceeds the frame limit.
    pub fn read(&mut self) -> Result<Option<raftpb::Message>, SnapshotRejection> {
        let length = match self.length {
            Some(length) => length,
            None if self.bytes.len() < LENGTH_BYTES => return Ok(None),
            None => {
                let length = usize::try_from(self.bytes.get_u64()).ok();
                let length = length.filter(|length| *length <= limits::FRAME_BYTES_MAX);
                length.ok_or_else(|| SnapshotRejection::InvalidHeader("rafthttp: error limit exceeded".to_owned()))?
            }
        };
        self.length = Some(length);
        if self.bytes.len() < length {
            return Ok(None);
        }
        let parsed = codec::parse(self.bytes.split_to(length).freeze());
        parsed.map(Some).map_err(|error| SnapshotRejection::InvalidHeader(format!("proto: {error}")))
    }

    /// The error for a body that ends before the message is complete.
    #[must_use]
    pub fn eof_error(&self) -> SnapshotRejection {
        let is_empty = self.length.is_none() && self.bytes.is_empty();
        SnapshotRejection::InvalidHeader(if is_empty { "EOF" } else { "unexpected EOF" }.to_owned())
    }

    /// The error for a lost connection.
    #[must_use]
    pub fn disconnect_error() -> SnapshotRejection {
        SnapshotRejection::InvalidHeader("unexpected EOF".to_owned())
    }

    /// The bytes received after the message, which are the start of the store.
    #[must_use]
    pub fn into_rest(self) -> Bytes {
        // A slice would keep the whole header allocated.
        Bytes::copy_from_slice(&self.bytes)
    }
}

/// Validates the header message, which decides whether the store is received.
///
/// # Errors
/// The snapshot is rejected.
pub fn accept(directory: &Directory, wire: raftpb::Message) -> Result<SnapshotHead, SnapshotRejection> {
    if wire.r#type.unwrap_or_default() != i32::from(raftpb::MessageType::MsgSnap) {
        return Err(SnapshotRejection::WrongType);
    }
    if wire.snapshot.is_none() {
        return Err(SnapshotRejection::MissingSnapshot);
    }
    let received =
        codec::from_proto(wire).map_err(|error| SnapshotRejection::InvalidHeader(format!("proto: {error}")))?;
    let Decoded::Message(Envelope { from, to, message }) = received else { return Err(SnapshotRejection::WrongType) };
    let Message::Snapshot { snapshot, .. } = &message else { return Err(SnapshotRejection::WrongType) };
    if directory.status_of(from) == PeerStatus::Removed {
        return Err(SnapshotRejection::Member(SnapshotRefused::Removed));
    }
    if to != directory.member() {
        return Err(SnapshotRejection::WrongRecipient);
    }
    let snapshot = snapshot.clone();
    Ok(SnapshotHead { from, message, snapshot })
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::{Index, Term};
    use detcd_core::raft::{Configuration, LogPosition};
    use raftpb::MessageType;

    use super::*;

    fn snapshot_message(from: u64, to: u64) -> raftpb::Message {
        let configuration = Configuration { voters: [MemberId(1), MemberId(2)].into(), ..Configuration::default() };
        let snapshot = Snapshot { mark: LogPosition::new(Index(7), Term(3)), configuration };
        codec::to_proto(MemberId(from), MemberId(to), &Message::Snapshot { term: Term(3), snapshot })
    }

    #[test]
    fn snapshot_from_removed_member_or_for_another_member_is_rejected() {
        let directory = Directory::new(1, MemberId(1));
        directory.set([MemberId(1), MemberId(2)], [MemberId(4)]);
        let rejection = |wire| accept(&directory, wire).err();
        assert_eq!(rejection(snapshot_message(2, 1)), None);
        assert_eq!(
            rejection(raftpb::Message { snapshot: None, ..snapshot_message(2, 1) }),
            Some(SnapshotRejection::MissingSnapshot)
        );
        assert_eq!(rejection(snapshot_message(2, 3)), Some(SnapshotRejection::WrongRecipient));
        assert_eq!(rejection(snapshot_message(4, 1)), Some(SnapshotRejection::Member(SnapshotRefused::Removed)));
        assert_eq!(
            rejection(snapshot_message(4, 3)),
            Some(SnapshotRejection::Member(SnapshotRefused::Removed)),
            "removal is checked first"
        );
    }

    #[test]
    fn message_type_is_checked_before_other_fields() {
        let directory = Directory::new(1, MemberId(1));
        let vote = MessageType::MsgVote.into();
        assert_eq!(
            accept(&directory, raftpb::Message { r#type: Some(vote), ..snapshot_message(2, 1) }),
            Err(SnapshotRejection::WrongType)
        );
        let invalid = raftpb::Message { r#type: Some(vote), term: None, snapshot: None, ..snapshot_message(2, 1) };
        assert_eq!(accept(&directory, invalid), Err(SnapshotRejection::WrongType));
        let invalid = raftpb::Message { term: None, ..snapshot_message(2, 1) };
        assert!(matches!(accept(&directory, invalid), Err(SnapshotRejection::InvalidHeader(_))));
    }
}
