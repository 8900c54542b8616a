//! etcd's `msgappv2` stream encoding. An append that directly follows the previous one is sent as little more than its
//! entries.
//!
//! There are three frame types: keepalive, continuation and full message. Both ends track where the last append ended.
//! A new connection has no such state, so its first append is a full message.
//!
//! ```text
//! 00                                                     the connection lives
//! 01  count  (length entry)*  commit                     entries after the last ones, all numbers 8 bytes, big endian
//! 02  length message
//! ```

use bytes::{Buf as _, BufMut as _, BytesMut};
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Entry, LogPosition, Message};
use detcd_proto::raftpb::MessageType;

use super::codec::{self, Envelope, Malformed, Received};
use super::limits;
use super::size_check::at_most;
use super::stream::take_sized;

const HEARTBEAT: u8 = 0;
const ENTRIES: u8 = 1;
const WHOLE: u8 = 2;

/// Where the connection's last append ended. Zero on a new connection.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Place {
    term: Term,
    index: Index,
}

/// Encodes the appends of one connection.
#[derive(Clone, Debug, Default)]
pub struct Encoder {
    place: Place,
}

impl Encoder {
    /// Appends the frame of a message to `out`.
    ///
    /// # Panics
    /// If the message is not an append. No other type is routed here.
    pub fn put(&mut self, from: MemberId, to: MemberId, message: &Message, out: &mut BytesMut) {
        let Message::Append { term, previous, entries, commit } = message else {
            panic!("only appends have a place on this stream")
        };
        let last = entries.last().map_or(previous.index, |entry| entry.index);
        if self.place == (Place { term: previous.term, index: previous.index }) && previous.term == *term {
            out.put_u8(ENTRIES);
            out.put_u64(entries.len() as u64);
            for entry in entries {
                put_sized(&codec::entry(entry), out);
            }
            out.put_u64(commit.0);
        } else {
            out.put_u8(WHOLE);
            put_sized(&codec::wire(from, to, message), out);
        }
        self.place = Place { term: *term, index: last };
    }

    /// Appends a keepalive frame to `out`.
    pub fn heartbeat(out: &mut BytesMut) {
        out.put_u8(HEARTBEAT);
    }
}

/// Appends a length-prefixed message to `out`.
pub(super) fn put_sized(message: &impl prost::Message, out: &mut BytesMut) {
    let length = message.encoded_len();
    out.reserve(8 + length);
    out.put_u64(length as u64);
    message.encode(out).expect("there is room for its length");
}

/// Decodes the appends of one connection.
#[derive(Clone, Debug)]
pub struct Decoder {
    remote: MemberId,
    local: MemberId,
    place: Place,
    reading: Reading,
}

/// What the decoder expects next.
#[derive(Clone, Debug)]
enum Reading {
    Kind,
    Count,
    Entries(Entries),
    Whole,
}

/// A partially decoded continuation frame.
#[derive(Clone, Debug, Default)]
struct Entries {
    left: usize,
    bytes: usize,
    entries: Vec<Entry>,
}

impl Decoder {
    /// Creates a decoder for the stream from `remote` to this member, `local`.
    #[must_use]
    pub const fn new(remote: MemberId, local: MemberId) -> Self {
        let place = Place { term: Term(0), index: Index::ZERO };
        Self { remote, local, place, reading: Reading::Kind }
    }

    /// Consumes as much of the next frame as `buffer` holds, and returns its message once it is complete.
    ///
    /// # Errors
    /// The frame is malformed. The rest of the stream cannot be decoded.
    pub fn read(&mut self, buffer: &mut BytesMut) -> Result<Option<Received>, Malformed> {
        loop {
            match &mut self.reading {
                Reading::Kind => {
                    let Some(kind) = buffer.first().copied() else { return Ok(None) };
                    buffer.advance(1);
                    match kind {
                        HEARTBEAT => return Ok(Some(Received::LinkHeartbeat)),
                        ENTRIES if self.place.term.0 == 0 => return Err(Malformed::NothingToContinue),
                        ENTRIES => self.reading = Reading::Count,
                        WHOLE => self.reading = Reading::Whole,
                        other => return Err(Malformed::Frame(other)),
                    }
                }
                Reading::Count => {
                    let Some(left) = take_number(buffer) else { return Ok(None) };
                    let left = usize::try_from(left).unwrap_or(usize::MAX);
                    at_most("entries", left, limits::FRAME_ENTRIES_MAX)?;
                    self.reading = Reading::Entries(Entries { left, ..Entries::default() });
                }
                Reading::Entries(frame) => {
                    if !frame.read(buffer)? {
                        return Ok(None);
                    }
                    let Some(commit) = take_number(buffer) else { return Ok(None) };
                    let entries = std::mem::take(&mut frame.entries);
                    self.reading = Reading::Kind;
                    return self.continued(entries, commit).map(Some);
                }
                Reading::Whole => {
                    let Some(bytes) = take_sized(buffer, limits::FRAME_BYTES_MAX)? else { return Ok(None) };
                    self.reading = Reading::Kind;
                    return self.whole(codec::parse(bytes.freeze())?).map(Some);
                }
            }
        }
    }

    /// The memory held by the entries of a partially received frame.
    pub(super) const fn buffered_bytes(&self) -> usize {
        match &self.reading {
            Reading::Entries(frame) => frame.bytes + frame.entries.len() * size_of::<Entry>(),
            Reading::Kind | Reading::Count | Reading::Whole => 0,
        }
    }

    fn continued(&mut self, entries: Vec<Entry>, commit: u64) -> Result<Received, Malformed> {
        let Place { term, index } = self.place;
        // Cannot overflow: a validated index plus a frame's entry count is far below `u64::MAX`.
        self.place.index = index.plus(entries.len() as u64);
        let message = codec::append(term, LogPosition::new(index, term), entries, codec::index(Some(commit))?)?;
        Ok(Received::Message(Envelope { from: self.remote, to: self.local, message }))
    }

    fn whole(&mut self, wire: detcd_proto::raftpb::Message) -> Result<Received, Malformed> {
        let kind = wire.r#type.unwrap_or_default();
        if kind != i32::from(MessageType::MsgApp) {
            return Err(Malformed::NotAnAppend(kind));
        }
        let received = codec::meaning(wire)?;
        if let Received::Message(Envelope { message: Message::Append { term, previous, entries, .. }, .. }) = &received
        {
            let index = entries.last().map_or(previous.index, |entry| entry.index);
            self.place = Place { term: *term, index };
        }
        Ok(received)
    }
}

impl Entries {
    /// Consumes the complete entries in `buffer`. Returns whether the frame has no more.
    fn read(&mut self, buffer: &mut BytesMut) -> Result<bool, Malformed> {
        while 0 < self.left {
            let Some(bytes) = take_sized(buffer, limits::FRAME_BYTES_MAX - self.bytes)? else { return Ok(false) };
            self.bytes += bytes.len();
            self.entries.push(codec::parse_entry(bytes.freeze())?);
            self.left -= 1;
        }
        Ok(true)
    }
}

fn take_number(buffer: &mut BytesMut) -> Option<u64> {
    buffer.try_get_u64().ok()
}
