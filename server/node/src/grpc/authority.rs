//! Accepts any `:authority`, as grpc-go does.
//!
//! h2 resets a stream whose authority is not valid in a URI, and gRPC clients send their whole target there: an address
//! list, a socket path, `#initially=[...]`, or nothing. Such a field is overwritten before h2 reads it. The replacement
//! has the same decoded length, so both sides' HPACK tables evict the same entries.
//!
//! A load balancer multiplexes many clients on one connection, so every request is inspected. Bytes are copied only
//! from a HEADERS frame that is incomplete or needs a replacement.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use httlib_huffman::DecoderSpeed;
use http::uri::Authority;
use tokio::io::{AsyncRead, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
/// The default `SETTINGS_MAX_FRAME_SIZE`. h2 closes the connection on a larger frame.
const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
const HUFFMAN: u8 = 0x80;
/// Marks a literal field that is added to the dynamic table.
const INDEXING: u8 = 0x40;
/// An empty `set-cookie`, which means nothing in a request and has the size of an empty `:authority`. It is not a
/// pseudo-header, so it can replace only the last one. Encoders normally use the static table's entry instead.
const EMPTY_FILLER: [u8; 2] = [INDEXING | 55, 0];

/// The read half of a socket, with invalid authorities replaced.
pub(super) struct AnyAuthority<S> {
    socket: S,
    filter: Filter,
}

impl<S> AnyAuthority<S> {
    pub(super) fn new(socket: S) -> Self {
        Self { socket, filter: Filter::default() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, filter } = self.get_mut();
        while filter.output.is_empty() {
            if filter.state == State::Off {
                return Pin::new(socket).poll_read(context, buffer);
            }
            let filled = buffer.filled().len();
            ready!(Pin::new(&mut *socket).poll_read(context, buffer))?;
            if buffer.filled().len() == filled {
                return Poll::Ready(Ok(()));
            }
            let unchanged = filter.push(&buffer.filled()[filled..]);
            buffer.set_filled(filled + unchanged);
            if 0 < unchanged {
                return Poll::Ready(Ok(()));
            }
        }
        let count = filter.output.len().min(buffer.remaining());
        buffer.put_slice(&filter.output[..count]);
        filter.output.advance(count);
        if filter.output.is_empty() {
            filter.output = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum State {
    #[default]
    Preface,
    FrameStart,
    /// Inside a frame other than HEADERS, with this many bytes left.
    Skipping(usize),
    /// The connection is not HTTP/2.
    Off,
}

/// Buffers at most one incomplete frame.
#[derive(Default)]
struct Filter {
    state: State,
    input: BytesMut,
    output: BytesMut,
}

impl Filter {
    /// Returns how many leading bytes the caller passes on itself. The rest follows in `output`, which must be empty.
    fn push(&mut self, bytes: &[u8]) -> usize {
        let mut unchanged = 0;
        while self.input.is_empty()
            && let Some((count, None)) = self.state.advance(&bytes[unchanged..])
        {
            unchanged += count;
        }
        self.input.extend_from_slice(&bytes[unchanged..]);
        while let Some((count, replaced)) = self.state.advance(&self.input) {
            self.output.extend_from_slice(replaced.as_deref().unwrap_or_else(|| &self.input[..count]));
            self.input.advance(count);
        }
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        unchanged
    }
}

impl State {
    /// Returns the number of bytes consumed and their replacement, or `None` if it needs more bytes. A replacement does
    /// not change the state.
    fn advance(&mut self, bytes: &[u8]) -> Option<(usize, Option<Vec<u8>>)> {
        bytes.first()?;
        let remaining = match *self {
            Self::Preface if bytes.starts_with(PREFACE) => PREFACE.len(),
            Self::Preface if PREFACE.starts_with(bytes) => return None,
            Self::Preface | Self::Off => {
                *self = Self::Off;
                return Some((bytes.len(), None));
            }
            Self::Skipping(remaining) => remaining,
            Self::FrameStart => {
                let &[a, b, c, kind] = bytes.first_chunk()?;
                let length = u32::from_be_bytes([0, a, b, c]) as usize;
                if kind == HEADERS && length <= FRAME_BYTES_MAX {
                    let frame = bytes.get(..FRAME_HEAD_BYTES + length)?;
                    return Some((frame.len(), with_valid_authority(frame)));
                }
                FRAME_HEAD_BYTES + length
            }
        };
        let count = remaining.min(bytes.len());
        *self = if count == remaining { Self::FrameStart } else { Self::Skipping(remaining - count) };
        Some((count, None))
    }
}

/// Returns a HEADERS frame with its invalid authority replaced. `None` passes the frame to h2 unchanged, even if it is
/// malformed.
fn with_valid_authority(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame[4];
    let mut start = FRAME_HEAD_BYTES;
    let mut end = frame.len();
    if flags & PADDED != 0 {
        end = end.checked_sub(usize::from(*frame.get(start)?))?;
        start += 1;
    }
    if flags & PRIORITY != 0 {
        start += PRIORITY_BYTES;
    }
    let (range, value) = Block { bytes: &frame[..end], position: start }.authority()?;
    if Authority::try_from(value.as_slice()).is_ok() {
        return None;
    }
    let indexing = frame[range.start] & INDEXING;
    let field = if !value.is_empty() {
        // No character has a shorter Huffman code than `a`, so the frame never grows.
        let mut encoded = Vec::new();
        httlib_huffman::encode(&vec![b'a'; value.len()], &mut encoded).ok()?;
        [vec![indexing | AUTHORITY_INDEX as u8], huffman_length(encoded.len()), encoded].concat()
    } else if indexing != 0 {
        EMPTY_FILLER.to_vec()
    } else {
        Vec::new()
    };
    let mut replaced = [&frame[..range.start], &field, &frame[range.end..]].concat();
    let length = u32::try_from(replaced.len() - FRAME_HEAD_BYTES).ok()?;
    replaced[..3].copy_from_slice(&length.to_be_bytes()[1..]);
    Some(replaced)
}

/// The prefix of a Huffman-coded string (RFC 7541, sections 5.1 and 5.2).
fn huffman_length(length: usize) -> Vec<u8> {
    let mut bytes = vec![HUFFMAN | length.min(0x7f) as u8];
    if let Some(mut rest) = length.checked_sub(0x7f) {
        while 0x80 <= rest {
            bytes.push(0x80 | rest as u8);
            rest >>= 7;
        }
        bytes.push(rest as u8);
    }
    bytes
}

/// A cursor in an HPACK block. It needs no table, because only literal values can be new.
struct Block<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl Block<'_> {
    /// The byte range and decoded value of an `:authority` field that is not from the dynamic table
    /// (RFC 7541, section 6).
    fn authority(mut self) -> Option<(Range<usize>, Vec<u8>)> {
        loop {
            let start = self.position;
            let (mask, is_literal) = match self.bytes.get(self.position)? {
                0x80.. => (0x7f, false),
                0x40.. => (0x3f, true),
                0x20.. => (0x1f, false),
                _ => (0x0f, true),
            };
            let index = self.integer(mask)?;
            if is_literal {
                let is_authority = if index == 0 { self.string()? == b":authority" } else { index == AUTHORITY_INDEX };
                if is_authority {
                    let value = self.string()?;
                    return Some((start..self.position, value));
                }
                let length = self.integer(0x7f)?;
                self.position += length;
            } else if mask == 0x7f && index == AUTHORITY_INDEX {
                // The static table's value is empty.
                return Some((start..self.position, Vec::new()));
            }
        }
    }

    fn byte(&mut self) -> Option<u8> {
        self.position += 1;
        self.bytes.get(self.position - 1).copied()
    }

    /// At most 21 bits, which is more than a frame can need.
    fn integer(&mut self, mask: u8) -> Option<usize> {
        let mut value = usize::from(self.byte()? & mask);
        if value < usize::from(mask) {
            return Some(value);
        }
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn string(&mut self) -> Option<Vec<u8>> {
        let is_huffman = self.bytes.get(self.position)? & HUFFMAN != 0;
        let length = self.integer(0x7f)?;
        let encoded = self.bytes.get(self.position..self.position + length)?;
        self.position += length;
        if !is_huffman {
            return Some(encoded.to_vec());
        }
        let mut decoded = Vec::new();
        httlib_huffman::decode(encoded, &mut decoded, DecoderSpeed::FourBits).ok().map(|()| decoded)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const END_STREAM_AND_HEADERS: u8 = 0x5;
    /// `:method: POST`, `:scheme: http` and `:path: /` from the static table.
    const POST: &[u8] = &[0x83, 0x86, 0x84];

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn string(text: &str, is_huffman: bool) -> Vec<u8> {
        let mut encoded = Vec::new();
        match is_huffman {
            true => httlib_huffman::encode(text.as_bytes(), &mut encoded).unwrap(),
            false => encoded.extend(text.as_bytes()),
        }
        let mut prefix = huffman_length(encoded.len());
        prefix[0] &= if is_huffman { 0xff } else { !HUFFMAN };
        [prefix, encoded].concat()
    }

    /// The authorities that h2 sees in these header blocks, when they arrive in reads of three bytes.
    async fn authorities(blocks: &[(u8, Vec<u8>)]) -> Vec<String> {
        let mut sent = [PREFACE, &frame(4, 0, 0, &[])].concat();
        for ((flags, block), stream) in blocks.iter().zip((1..).step_by(2)) {
            sent.extend(frame(HEADERS, END_STREAM_AND_HEADERS | flags, stream, block));
        }
        let (mut client, server) = tokio::io::duplex(3);
        // The handle keeps the client open: h2 discards requests when the connection ends.
        let _client = tokio::spawn(async move { (client.write_all(&sent).await, client) });
        let socket = tokio::io::join(AnyAuthority::new(server), tokio::io::sink());
        let (mut connection, mut seen) = (h2::server::handshake(socket).await.unwrap(), Vec::new());
        while seen.len() < blocks.len() {
            let (request, _) = connection.accept().await.expect("the stream was reset").unwrap();
            seen.push(request.uri().authority().map(ToString::to_string).unwrap_or_default());
        }
        seen
    }

    #[tokio::test]
    async fn invalid_authorities_are_replaced_in_every_encoding() {
        let long = "10.0.0.1:2379,".repeat(40);
        for target in ["127.0.0.1:2379,127.0.0.1:2479", "#initially=[127.0.0.1:2379]", "run%2Fetcd.sock", &long] {
            for is_huffman in [false, true] {
                let (name, value) = (string(":authority", is_huffman), string(target, is_huffman));
                let blocks = [
                    (0, [POST, &[0x41], &value].concat()),
                    // From the dynamic table.
                    (0, [POST, &[0xbe]].concat()),
                    (0, [&[0x3f, 0xe1, 0x1f], POST, &[0x40], &name, &value].concat()),
                    (
                        PADDED | PRIORITY,
                        [&[2, 0, 0, 0, 0, 9, 0x83, 0x86, 0x04, 1, b'/', 0x11], &value[..], &[0, 0]].concat(),
                    ),
                ];
                assert_eq!(authorities(&blocks).await, vec!["a".repeat(target.len()); 4]);
            }
        }
    }

    #[tokio::test]
    async fn valid_authority_is_unchanged() {
        assert_eq!(authorities(&[(0, [POST, &[0x41], &string("etcd:2379", true)].concat())]).await, ["etcd:2379"]);
    }

    #[tokio::test]
    async fn empty_authority_is_dropped_and_keeps_its_table_entry() {
        let fields: [&[u8]; 6] = [&[0x41, 1, b'b'], &[0x81], &[0x01, 0], &[0x41, 0], &[0xbe], &[0xbf]];
        assert_eq!(authorities(&fields.map(|field| (0, [POST, field].concat()))).await, ["b", "", "", "", "", "b"]);
    }

    #[test]
    fn valid_requests_are_not_copied() {
        let data = frame(0, 0, 1, b"incomplete");
        let http2 = [PREFACE, &frame(HEADERS, 4, 1, &[POST, &[0x41, 1, b'a']].concat()), &data[..12]].concat();
        for bytes in [&http2[..], b"POST / HTTP/1.1\r\n"] {
            assert_eq!(Filter::default().push(bytes), bytes.len());
        }
    }

    #[test]
    fn output_does_not_depend_on_the_read_size() {
        let (empty, absent) = (frame(HEADERS, 4, 1, &[&[0x81], POST].concat()), frame(HEADERS, 4, 1, POST));
        let data = frame(0, 0, 1, &empty);
        let [sent, expected] = [&empty, &absent].map(|head| [PREFACE, &absent, &data, head, &data, head].concat());
        for size in 1..=sent.len() {
            let (mut filter, mut seen) = (Filter::default(), Vec::new());
            for read in sent.chunks(size) {
                seen.extend_from_slice(&read[..filter.push(read)]);
                seen.extend(filter.output.split());
            }
            assert_eq!(seen, expected, "reads of {size} bytes");
        }
    }

    proptest! {
        #[test]
        fn any_header_block_passes_without_growing(flags: u8, is_authority: bool, block in vec(any::<u8>(), 0..40)) {
            let start = if is_authority { vec![0x41, HUFFMAN | block.len() as u8] } else { Vec::new() };
            let sent = frame(HEADERS, flags, 1, &[start, block].concat());
            prop_assert!(with_valid_authority(&sent).is_none_or(|replaced| replaced.len() <= sent.len()));
        }
    }
}
