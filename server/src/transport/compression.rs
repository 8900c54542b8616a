//! gzip for gRPC messages. As in grpc-go, a compressed request is decompressed before the service sees it, and its
//! responses are compressed.
//!
//! The message size limit applies both before and after decompression. Each step processes at most [`STEP`] bytes, so
//! that a large message does not block other tasks.

use std::io::{Read as _, Write as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::http::{HeaderValue, Request, Response};
use bytes::buf::Reader;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use detcd_server::header;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use http_body::Frame;
use tonic::Status;

const ENCODING: &str = "grpc-encoding";
const GZIP: &[u8] = b"gzip";
/// A one-byte compression flag and a four-byte length.
const PREFIX: usize = 5;
const STEP: usize = 64 << 10;

/// Returns whether a request, and therefore its response, uses gzip. Removes the header, because services receive
/// uncompressed messages.
pub(crate) fn take_encoding(request: &mut Request<Body>) -> bool {
    let is_packed = header::find(request.headers(), ENCODING).is_some_and(|encoding| encoding.as_bytes() == GZIP);
    if is_packed {
        request.headers_mut().remove(ENCODING);
    }
    is_packed
}

/// Decompresses the messages of a body, each up to `bytes_max`.
pub(crate) fn unpack(body: Body, bytes_max: usize) -> Body {
    Body::new(Converted { body, by: Unpacking { waiting: BytesMut::new(), message: None, bytes_max } })
}

/// Compresses the messages of a response. Compression buffers a whole message, so those above `bytes_max` stay
/// uncompressed.
pub(crate) fn pack(mut response: Response<Body>, bytes_max: usize) -> Response<Body> {
    response.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
    let by = Packing { waiting: Bytes::new(), prefix: BytesMut::new(), message: None, plain_left: 0, bytes_max };
    response.map(|body| Body::new(Converted { body, by }))
}

/// A body whose messages are compressed or decompressed as they pass through.
struct Converted<C> {
    body: Body,
    by: C,
}

/// Compresses or decompresses messages incrementally.
trait Converter: Unpin {
    /// Supplies more input. Called only after the previous input has been consumed.
    fn take(&mut self, data: Bytes);

    /// Performs one step. Returns `None` if more input is needed.
    fn advance(&mut self) -> Result<Option<Step>, Status>;

    /// Returns the incomplete message left at the end of the body. The reader reports the truncation.
    fn rest(&mut self) -> Bytes;
}

/// The result of one step.
enum Step {
    /// Yield, then continue.
    More,
    /// A message with its prefix.
    Done(Bytes),
}

impl<C: Converter> HttpBody for Converted<C> {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        loop {
            match self.by.advance()? {
                Some(Step::Done(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Some(Step::More) => {
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                None => {}
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)?) {
                None => {
                    let rest = self.by.rest();
                    return Poll::Ready((!rest.is_empty()).then(|| Ok(Frame::data(rest))));
                }
                Some(frame) => match frame.into_data() {
                    Ok(data) => self.by.take(data),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
            }
        }
    }
}

/// Converts a request body.
struct Unpacking {
    /// The bytes received so far of the next message.
    waiting: BytesMut,
    /// The message being decompressed.
    message: Option<(GzDecoder<Reader<Bytes>>, Vec<u8>)>,
    bytes_max: usize,
}

impl Converter for Unpacking {
    fn take(&mut self, data: Bytes) {
        self.waiting.extend_from_slice(&data);
    }

    fn rest(&mut self) -> Bytes {
        self.waiting.split().freeze()
    }

    fn advance(&mut self) -> Result<Option<Step>, Status> {
        if let Some((decoder, unpacked)) = &mut self.message {
            let read = decoder.by_ref().take(STEP as u64).read_to_end(unpacked);
            let read =
                read.map_err(|error| Status::internal(format!("grpc: failed to decompress the message: {error}")))?;
            if self.bytes_max < unpacked.len() {
                let max = self.bytes_max;
                let text = format!("grpc: received message after decompression larger than max {max}");
                return Err(Status::resource_exhausted(text));
            }
            if read == STEP {
                return Ok(Some(Step::More));
            }
            let message = with_prefix(0, &std::mem::take(unpacked))?;
            self.message = None;
            return Ok(Some(Step::Done(message)));
        }
        let Some(prefix) = self.waiting.first_chunk::<PREFIX>() else { return Ok(None) };
        let [flag, length @ ..] = *prefix;
        let length = u32::from_be_bytes(length) as usize;
        if self.bytes_max < length {
            let text = format!("grpc: received message larger than max ({length} vs. {})", self.bytes_max);
            return Err(Status::resource_exhausted(text));
        }
        if self.waiting.len() < PREFIX + length {
            return Ok(None);
        }
        let message = self.waiting.split_to(PREFIX + length).freeze();
        if flag == 0 {
            return Ok(Some(Step::Done(message)));
        }
        self.message = Some((GzDecoder::new(message.slice(PREFIX..).reader()), Vec::new()));
        Ok(Some(Step::More))
    }
}

fn with_prefix(flag: u8, message: &[u8]) -> Result<Bytes, Status> {
    let length =
        u32::try_from(message.len()).map_err(|_| Status::resource_exhausted("grpc: the message is too large"))?;
    let mut out = BytesMut::with_capacity(PREFIX + message.len());
    out.put_u8(flag);
    out.put_u32(length);
    out.extend_from_slice(message);
    Ok(out.freeze())
}

/// Converts a response body.
struct Packing {
    /// Input that has not been processed yet.
    waiting: Bytes,
    prefix: BytesMut,
    /// The message being compressed, and the number of its bytes still to come.
    message: Option<(GzEncoder<Vec<u8>>, usize)>,
    /// The bytes still to come of a message that stays uncompressed.
    plain_left: usize,
    bytes_max: usize,
}

impl Converter for Packing {
    fn take(&mut self, data: Bytes) {
        self.waiting = data;
    }

    fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.waiting)
    }

    fn advance(&mut self) -> Result<Option<Step>, Status> {
        if 0 < self.plain_left {
            let part = self.waiting.split_to(self.plain_left.min(self.waiting.len()));
            self.plain_left -= part.len();
            return Ok((!part.is_empty()).then_some(Step::Done(part)));
        }
        if self.message.is_none() {
            let more = (PREFIX - self.prefix.len()).min(self.waiting.len());
            self.prefix.extend_from_slice(&self.waiting.split_to(more));
            let Some(prefix) = self.prefix.first_chunk::<PREFIX>() else { return Ok(None) };
            let [_, length @ ..] = *prefix;
            let prefix = self.prefix.split().freeze();
            match u32::from_be_bytes(length) as usize {
                // Compression would only make an empty message larger.
                0 => return Ok(Some(Step::Done(prefix))),
                length if self.bytes_max < length => {
                    self.plain_left = length;
                    return Ok(Some(Step::Done(prefix)));
                }
                length => self.message = Some((GzEncoder::new(Vec::new(), Compression::default()), length)),
            }
        }
        let Some((encoder, left)) = &mut self.message else { return Ok(None) };
        if self.waiting.is_empty() {
            return Ok(None);
        }
        let part = self.waiting.split_to(STEP.min(*left).min(self.waiting.len()));
        encoder.write_all(&part)?;
        *left -= part.len();
        if 0 < *left {
            return Ok(Some(Step::More));
        }
        let packed = self.message.take().map(|(encoder, _)| encoder.finish()).transpose()?.unwrap_or_default();
        with_prefix(1, &packed).map(|message| Some(Step::Done(message)))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures_util::stream;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    fn message(flag: u8, bytes: &[u8]) -> Vec<u8> {
        with_prefix(flag, bytes).unwrap().to_vec()
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    /// A body that arrives in chunks of `size` bytes.
    fn body(bytes: &[u8], size: usize) -> Body {
        let pieces: Vec<Result<_, io::Error>> =
            bytes.chunks(size).map(|piece| Ok(Frame::data(Bytes::copy_from_slice(piece)))).collect();
        Body::new(StreamBody::new(stream::iter(pieces)))
    }

    async fn unpacked(sent: &[u8], size: usize, bytes_max: usize) -> Result<Vec<u8>, Status> {
        let mut request = Request::new(body(sent, size));
        request.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
        assert!(take_encoding(&mut request) && request.headers().is_empty());
        let body = unpack(request.into_body(), bytes_max).collect().await;
        body.map(|body| body.to_bytes().to_vec()).map_err(|error| Status::from_error(error.into()))
    }

    #[tokio::test]
    async fn messages_are_the_same_whatever_the_pieces_and_on_the_way_back() {
        let large: Vec<u8> = (0..3 * STEP as u32).flat_map(|number| (number % 977).to_be_bytes()).collect();
        let messages = [&b"one"[..], b"", &large, b"four"];
        let plain: Vec<u8> = messages.iter().flat_map(|bytes| message(0, bytes)).collect();
        let packed: Vec<u8> = messages.iter().flat_map(|bytes| message(1, &gzip(bytes))).collect();
        for size in [1, 7, 4_096, usize::MAX] {
            assert!(unpacked(&packed, size, large.len()).await.unwrap() == plain, "{size}");
            let mixed = pack(Response::new(body(&plain, size)), 3).into_body().collect().await.unwrap().to_bytes();
            assert!(large.len() < mixed.len() && unpacked(&mixed, size, large.len()).await.unwrap() == plain, "{size}");
            let answer = pack(Response::new(body(&plain, size)), usize::MAX);
            assert_eq!(answer.headers()[ENCODING], "gzip");
            let sent = answer.into_body().collect().await.unwrap().to_bytes();
            assert!(sent.len() < large.len() / 2, "it is smaller");
            assert!(unpacked(&sent, size, large.len()).await.unwrap() == plain, "{size}");
        }
        assert_eq!(unpacked(&plain, 9, large.len()).await.unwrap(), plain, "not every message has to be packed");
    }

    #[tokio::test]
    async fn a_small_message_cannot_become_a_large_one() {
        let bomb = message(1, &gzip(&vec![0; 100 << 20]));
        assert!(bomb.len() < 200_000, "{}", bomb.len());
        let refused = unpacked(&bomb, 4_096, 1 << 20).await.unwrap_err();
        let expected = "grpc: received message after decompression larger than max 1048576";
        assert_eq!((refused.code(), refused.message()), (tonic::Code::ResourceExhausted, expected));
        let refused = unpacked(&message(1, &[7; 1_000]), 4_096, 999).await.unwrap_err();
        assert_eq!(refused.message(), "grpc: received message larger than max (1000 vs. 999)");
        let refused = unpacked(&message(1, b"this is no gzip"), 4_096, 999).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Internal);
    }
}
