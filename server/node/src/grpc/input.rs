//! Rewrites the frames of a client before h2 reads them.
//!
//! A load balancer multiplexes many clients on one connection, so every request is inspected. Bytes are copied only
//! from a HEADERS frame that is incomplete or needs a replacement.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};

use super::authority::with_valid_authority;
use super::frames::{FRAME_BYTES_MAX, FRAME_HEAD_BYTES, HEADERS, PREFACE};

/// The read half of a socket, with invalid authorities replaced.
pub(super) struct FilteredInput<S> {
    socket: S,
    filter: Filter,
}

impl<S> FilteredInput<S> {
    pub(super) fn new(socket: S) -> Self {
        Self { socket, filter: Filter::default() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FilteredInput<S> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::frames::frame;

    /// `:method: POST`, `:scheme: http` and `:path: /` from the static table.
    const POST: &[u8] = &[0x83, 0x86, 0x84];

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
}
