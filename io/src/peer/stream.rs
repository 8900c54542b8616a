//! Framing for the two long-lived streams between members. The decoder accepts input split at any byte.
//!
//! One stream carries appends ([`msgappv2`]). The other carries any message, each with an 8-byte big-endian length
//! prefix. State is per connection and resets on reconnect.
//!
//! Buffers grow with the bytes received, never with a declared length.

use bytes::{Buf as _, BytesMut};
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;

use super::codec::{self, Decoded, Malformed};
use super::limits;
use super::msgappv2::{self, put_length_prefixed};

/// A connection releases a buffer that has held more than this, instead of reusing it.
pub const REUSED_BUFFER_BYTES_MAX: usize = 2 << 20;

/// The type of a stream.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Kind {
    /// Appends only.
    Appends,
    /// All message types. It carries appends only while the append stream is not open.
    Messages,
}

/// Encodes the messages of one connection.
#[derive(Clone, Debug)]
pub struct Encoder {
    from: MemberId,
    to: MemberId,
    /// Set on the append stream.
    appends: Option<msgappv2::Encoder>,
}

/// Decodes the messages of one connection.
#[derive(Clone, Debug)]
pub struct Decoder {
    buffer: BytesMut,
    /// The most that `buffer` has held since it was allocated.
    peak_bytes: usize,
    /// Set on the append stream.
    appends: Option<msgappv2::Decoder>,
}

impl Kind {
    pub const ALL: [Self; 2] = [Self::Appends, Self::Messages];

    /// The URL path prefix of the stream. The requesting member's ID follows it.
    #[must_use]
    pub const fn path(self) -> &'static str {
        match self {
            Self::Appends => "/raft/stream/msgapp/",
            Self::Messages => "/raft/stream/message/",
        }
    }
}

impl Encoder {
    /// Creates an encoder for the stream from this member, `from`, to `to`.
    #[must_use]
    pub fn new(kind: Kind, from: MemberId, to: MemberId) -> Self {
        Self { from, to, appends: (kind == Kind::Appends).then(msgappv2::Encoder::default) }
    }

    /// Appends an encoded message to `out`.
    ///
    /// # Panics
    /// If this is the append stream and the message is not an append.
    pub fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        match &mut self.appends {
            Some(encoder) => encoder.encode_append(self.from, self.to, message, out),
            None => put_length_prefixed(&codec::to_proto(self.from, self.to, message), out),
        }
    }

    /// Appends a keepalive to `out`.
    pub fn heartbeat(&self, out: &mut BytesMut) {
        match &self.appends {
            Some(_) => msgappv2::Encoder::heartbeat(out),
            None => put_length_prefixed(&codec::link_heartbeat(), out),
        }
    }
}

impl Decoder {
    /// Creates a decoder for the stream from `remote` to this member, `local`.
    #[must_use]
    pub fn new(kind: Kind, remote: MemberId, local: MemberId) -> Self {
        let appends = (kind == Kind::Appends).then(|| msgappv2::Decoder::new(remote, local));
        Self { buffer: BytesMut::new(), peak_bytes: 0, appends }
    }

    /// Appends received bytes. The caller must read all complete messages before feeding more.
    pub fn feed(&mut self, bytes: &[u8]) {
        if REUSED_BUFFER_BYTES_MAX < self.peak_bytes && self.buffer.len() < self.peak_bytes / 2 {
            (self.buffer, self.peak_bytes) = (BytesMut::from(&self.buffer[..]), 0);
        }
        self.buffer.extend_from_slice(bytes);
        self.peak_bytes = self.peak_bytes.max(self.buffer.len());
    }

    /// Returns the next message, if it is complete.
    ///
    /// # Errors
    /// The input is malformed. The rest of the stream cannot be decoded.
    pub fn read(&mut self) -> Result<Option<Decoded>, Malformed> {
        match &mut self.appends {
            Some(decoder) => decoder.read(&mut self.buffer),
            None => match take_length_prefixed(&mut self.buffer, limits::FRAME_BYTES_MAX)? {
                Some(bytes) => codec::decode(bytes.freeze()).map(Some),
                None => Ok(None),
            },
        }
    }

    /// The memory held by a partially received message.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len() + self.appends.as_ref().map_or(0, msgappv2::Decoder::buffered_bytes)
    }

    /// The allocated size of the buffer.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.buffer.capacity()
    }
}

/// Consumes a length-prefixed frame from `buffer`, if it is complete.
pub(super) fn take_length_prefixed(buffer: &mut BytesMut, limit: usize) -> Result<Option<BytesMut>, Malformed> {
    let Some(prefix) = buffer.first_chunk::<8>() else { return Ok(None) };
    let declared = u64::from_be_bytes(*prefix);
    let length = usize::try_from(declared).ok().filter(|length| *length <= limit);
    let length = length.ok_or(Malformed::TooLarge { what: "a frame", actual: declared, limit: limit as u64 })?;
    if buffer.len() - 8 < length {
        return Ok(None);
    }
    buffer.advance(8);
    Ok(Some(buffer.split_to(length)))
}
