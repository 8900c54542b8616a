//! etcd's `msgappv2` stream encoding. An append that directly follows the previous one is sent as little more than its
//! entries.
//!
//! There are three frame types: keepalive, continuation and full message. Both ends track where the last append ended.
//! A new connection has no such state, so its first append is a full message.
//!
//! ```text
//! 00                                                     keepalive
//! 01  count  (length entry)*  commit                     continuation; integers are 8 bytes, big-endian
//! 02  length message
//! ```

use bytes::{Buf as _, BufMut as _, BytesMut};
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, LogPosition, Message};
use detcd_proto::raftpb::MessageType;

use super::codec::{self, Decoded, Envelope, Malformed};
use super::limits;
use super::size_check::check_limit;
use super::stream::take_length_prefixed;
use crate::mutants::mutated;

const HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const FULL_MESSAGE: u8 = 2;

/// Where the connection's last append ended. Zero on a new connection.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct StreamPosition {
    term: Term,
    index: Index,
}

/// Encodes the appends of one connection.
#[derive(Clone, Debug, Default)]
pub struct Encoder {
    position: StreamPosition,
}

impl Encoder {
    /// Appends the frame of a message to `out`.
    ///
    /// # Panics
    /// If the message is not an append. No other type is routed here.
    pub fn encode_append(&mut self, from: MemberId, to: MemberId, message: &Message, out: &mut BytesMut) {
        let Message::Append { term, previous, entries, commit } = message else {
            panic!("only appends are sent on this stream")
        };
        let last = entries.last().map_or(previous.index, |entry| entry.index);
        if mutated!(StreamContinuesOverGap) {
            self.position.index = previous.index;
        }
        if self.position == (StreamPosition { term: previous.term, index: previous.index }) && previous.term == *term {
            out.put_u8(ENTRIES);
            out.put_u64(entries.len() as u64);
            for entry in entries {
                put_length_prefixed(&codec::entry_to_proto(entry), out);
            }
            out.put_u64(commit.0);
        } else {
            out.put_u8(FULL_MESSAGE);
            put_length_prefixed(&codec::to_proto(from, to, message), out);
        }
        self.position = StreamPosition { term: *term, index: last };
    }

    /// Appends a keepalive frame to `out`.
    pub fn heartbeat(out: &mut BytesMut) {
        out.put_u8(HEARTBEAT);
    }
}

/// Appends a length-prefixed message to `out`.
pub(super) fn put_length_prefixed(message: &impl prost::Message, out: &mut BytesMut) {
    let length = message.encoded_len();
    out.reserve(8 + length);
    out.put_u64(length as u64);
    message.encode(out).expect("capacity was reserved");
}

/// Decodes the appends of one connection.
#[derive(Clone, Debug)]
pub struct Decoder {
    remote: MemberId,
    local: MemberId,
    position: StreamPosition,
    state: DecodeState,
}

/// What the decoder expects next.
#[derive(Clone, Debug)]
enum DecodeState {
    FrameType,
    Count,
    Entries(PartialEntries),
    FullMessage,
}

/// A partially decoded continuation frame.
#[derive(Clone, Debug, Default)]
struct PartialEntries {
    remaining: usize,
    bytes: usize,
    entries: Vec<Entry>,
}

impl Decoder {
    /// Creates a decoder for the stream from `remote` to this member, `local`.
    #[must_use]
    pub const fn new(remote: MemberId, local: MemberId) -> Self {
        let position = StreamPosition { term: Term(0), index: Index::ZERO };
        Self { remote, local, position, state: DecodeState::FrameType }
    }

    /// Consumes as much of the next frame as `buffer` holds, and returns its message once it is complete.
    ///
    /// # Errors
    /// The frame is malformed. The rest of the stream cannot be decoded.
    pub fn read(&mut self, buffer: &mut BytesMut) -> Result<Option<Decoded>, Malformed> {
        loop {
            match &mut self.state {
                DecodeState::FrameType => {
                    let Some(kind) = buffer.first().copied() else { return Ok(None) };
                    buffer.advance(1);
                    match kind {
                        HEARTBEAT => return Ok(Some(Decoded::LinkHeartbeat)),
                        ENTRIES if self.position.term.0 == 0 => return Err(Malformed::UnexpectedContinuation),
                        ENTRIES => self.state = DecodeState::Count,
                        FULL_MESSAGE => self.state = DecodeState::FullMessage,
                        other => return Err(Malformed::Frame(other)),
                    }
                }
                DecodeState::Count => {
                    let Some(remaining) = take_u64(buffer) else { return Ok(None) };
                    let remaining = usize::try_from(remaining).unwrap_or(usize::MAX);
                    check_limit("entries", remaining, limits::FRAME_ENTRIES_MAX)?;
                    self.state = DecodeState::Entries(PartialEntries { remaining, ..PartialEntries::default() });
                }
                DecodeState::Entries(frame) => {
                    if !frame.read(buffer)? {
                        return Ok(None);
                    }
                    let Some(commit) = take_u64(buffer) else { return Ok(None) };
                    let entries = std::mem::take(&mut frame.entries);
                    self.state = DecodeState::FrameType;
                    return self.finish_continuation(entries, commit).map(Some);
                }
                DecodeState::FullMessage => {
                    let Some(bytes) = take_length_prefixed(buffer, limits::FRAME_BYTES_MAX)? else { return Ok(None) };
                    self.state = DecodeState::FrameType;
                    return self.finish_full_message(codec::parse(bytes.freeze())?).map(Some);
                }
            }
        }
    }

    /// The memory held by the entries of a partially received frame.
    pub(super) const fn buffered_bytes(&self) -> usize {
        match &self.state {
            DecodeState::Entries(frame) => frame.bytes + frame.entries.len() * size_of::<Entry>(),
            DecodeState::FrameType | DecodeState::Count | DecodeState::FullMessage => 0,
        }
    }

    fn finish_continuation(&mut self, entries: Vec<Entry>, commit: u64) -> Result<Decoded, Malformed> {
        let StreamPosition { term, index } = self.position;
        // Cannot overflow: a validated index plus a frame's entry count is far below `u64::MAX`.
        self.position.index = index.plus(entries.len() as u64);
        let message = codec::append(term, LogPosition::new(index, term), entries, codec::index(Some(commit))?)?;
        Ok(Decoded::Message(Envelope { from: self.remote, to: self.local, message }))
    }

    fn finish_full_message(&mut self, wire: detcd_proto::raftpb::Message) -> Result<Decoded, Malformed> {
        let kind = wire.r#type.unwrap_or_default();
        if kind != i32::from(MessageType::MsgApp) {
            return Err(Malformed::NotAnAppend(kind));
        }
        let received = codec::from_proto(wire)?;
        if let Decoded::Message(Envelope { message: Message::Append { term, previous, entries, .. }, .. }) = &received {
            let index = entries.last().map_or(previous.index, |entry| entry.index);
            self.position = StreamPosition { term: *term, index };
        }
        Ok(received)
    }
}

impl PartialEntries {
    /// Consumes the complete entries in `buffer`. Returns whether the frame has no more.
    fn read(&mut self, buffer: &mut BytesMut) -> Result<bool, Malformed> {
        while 0 < self.remaining {
            let Some(bytes) = take_length_prefixed(buffer, limits::FRAME_BYTES_MAX - self.bytes)? else {
                return Ok(false);
            };
            self.bytes += bytes.len();
            self.entries.push(codec::parse_entry(bytes.freeze())?);
            self.remaining -= 1;
        }
        Ok(true)
    }
}

fn take_u64(buffer: &mut BytesMut) -> Option<u64> {
    buffer.try_get_u64().ok()
}
