//! gzip for gRPC messages. As in grpc-go, a compressed request is decompressed before the service sees it, and its
//! responses are compressed.
//!
//! The message size limit applies both before and after decompression. Each step processes at most [`STEP_BYTES`]
//! bytes, so that a large message does not block other tasks.

use std::io::{Read as _, Write as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::http::{HeaderValue, Request, Response};
use bytes::buf::Reader;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use detcd_services::request::header;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use http_body::Frame;
use tonic::Status;

const ENCODING: &str = "grpc-encoding";
const GZIP: &[u8] = b"gzip";
/// A one-byte compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;
const STEP_BYTES: usize = 64 << 10;

/// Returns whether a request, and therefore its response, uses gzip. Removes the header, because services receive
/// uncompressed messages.
pub(crate) fn take_encoding(request: &mut Request<Body>) -> bool {
    let is_compressed = header::find(request.headers(), ENCODING).is_some_and(|encoding| encoding.as_bytes() == GZIP);
    if is_compressed {
        request.headers_mut().remove(ENCODING);
    }
    is_compressed
}

/// Decompresses the messages of a body, each up to `bytes_max`.
pub(crate) fn decompress(body: Body, bytes_max: usize) -> Body {
    Body::new(ConvertedBody { body, converter: Decompressor { input: BytesMut::new(), message: None, bytes_max } })
}

/// Compresses the messages of a response. Compression buffers a whole message, so those above `bytes_max` stay
/// uncompressed.
pub(crate) fn compress(mut response: Response<Body>, bytes_max: usize) -> Response<Body> {
    response.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
    let converter = Compressor {
        input: Bytes::new(),
        prefix: BytesMut::new(),
        message: None,
        uncompressed_remaining: 0,
        bytes_max,
    };
    response.map(|body| Body::new(ConvertedBody { body, converter }))
}

/// A body whose messages are compressed or decompressed as they pass through.
struct ConvertedBody<C> {
    body: Body,
    converter: C,
}

/// Compresses or decompresses messages incrementally.
trait Converter: Unpin {
    /// Supplies more input. Called only after the previous input has been consumed.
    fn feed(&mut self, data: Bytes);

    /// Performs one step. Returns `None` if more input is needed.
    fn advance(&mut self) -> Result<Option<Step>, Status>;

    /// Returns the incomplete message left at the end of the body. The reader reports the truncation.
    fn take_remainder(&mut self) -> Bytes;
}

/// The result of one step.
enum Step {
    /// Yield, then continue.
    More,
    /// A message with its prefix.
    Done(Bytes),
}

impl<C: Converter> HttpBody for ConvertedBody<C> {
    type Data = Bytes;
    type Error = axum::BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::BoxError>>> {
        loop {
            match self.converter.advance()? {
                Some(Step::Done(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
                Some(Step::More) => {
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                None => {}
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)?) {
                None => {
                    let rest = self.converter.take_remainder();
                    return Poll::Ready((!rest.is_empty()).then(|| Ok(Frame::data(rest))));
                }
                Some(frame) => match frame.into_data() {
                    Ok(data) => self.converter.feed(data),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
            }
        }
    }
}

/// Converts a request body.
struct Decompressor {
    /// The bytes received so far of the next message.
    input: BytesMut,
    /// The message being decompressed.
    message: Option<(GzDecoder<Reader<Bytes>>, Vec<u8>)>,
    bytes_max: usize,
}

impl Converter for Decompressor {
    fn feed(&mut self, data: Bytes) {
        self.input.extend_from_slice(&data);
    }

    fn take_remainder(&mut self) -> Bytes {
        self.input.split().freeze()
    }

    fn advance(&mut self) -> Result<Option<Step>, Status> {
        if let Some((decoder, decompressed)) = &mut self.message {
            let read = decoder.by_ref().take(STEP_BYTES as u64).read_to_end(decompressed);
            let read =
                read.map_err(|error| Status::internal(format!("grpc: failed to decompress the message: {error}")))?;
            if self.bytes_max < decompressed.len() {
                let max = self.bytes_max;
                let text = format!("grpc: received message after decompression larger than max {max}");
                return Err(Status::resource_exhausted(text));
            }
            if read == STEP_BYTES {
                return Ok(Some(Step::More));
            }
            let message = with_prefix(0, &std::mem::take(decompressed))?;
            self.message = None;
            return Ok(Some(Step::Done(message)));
        }
        let Some(prefix) = self.input.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let [flag, length @ ..] = *prefix;
        let length = u32::from_be_bytes(length) as usize;
        if self.bytes_max < length {
            let text = format!("grpc: received message larger than max ({length} vs. {})", self.bytes_max);
            return Err(Status::resource_exhausted(text));
        }
        if self.input.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let message = self.input.split_to(PREFIX_BYTES + length).freeze();
        if flag == 0 {
            return Ok(Some(Step::Done(message)));
        }
        self.message = Some((GzDecoder::new(message.slice(PREFIX_BYTES..).reader()), Vec::new()));
        Ok(Some(Step::More))
    }
}

fn with_prefix(flag: u8, message: &[u8]) -> Result<Bytes, Status> {
    let length =
        u32::try_from(message.len()).map_err(|_| Status::resource_exhausted("grpc: the message is too large"))?;
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    out.put_u8(flag);
    out.put_u32(length);
    out.extend_from_slice(message);
    Ok(out.freeze())
}

/// Converts a response body.
struct Compressor {
    /// Input that has not been processed yet.
    input: Bytes,
    prefix: BytesMut,
    /// The message being compressed, and the number of its bytes still to come.
    message: Option<(GzEncoder<Vec<u8>>, usize)>,
    /// The bytes still to come of a message that stays uncompressed.
    uncompressed_remaining: usize,
    bytes_max: usize,
}

impl Converter for Compressor {
    fn feed(&mut self, data: Bytes) {
        self.input = data;
    }

    fn take_remainder(&mut self) -> Bytes {
        std::mem::take(&mut self.input)
    }

    fn advance(&mut self) -> Result<Option<Step>, Status> {
        if 0 < self.uncompressed_remaining {
            let part = self.input.split_to(self.uncompressed_remaining.min(self.input.len()));
            self.uncompressed_remaining -= part.len();
            return Ok((!part.is_empty()).then_some(Step::Done(part)));
        }
        if self.message.is_none() {
            let count = (PREFIX_BYTES - self.prefix.len()).min(self.input.len());
            self.prefix.extend_from_slice(&self.input.split_to(count));
            let Some(prefix) = self.prefix.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
            let [_, length @ ..] = *prefix;
            let prefix = self.prefix.split().freeze();
            match u32::from_be_bytes(length) as usize {
                // Compression would only make an empty message larger.
                0 => return Ok(Some(Step::Done(prefix))),
                length if self.bytes_max < length => {
                    self.uncompressed_remaining = length;
                    return Ok(Some(Step::Done(prefix)));
                }
                length => self.message = Some((GzEncoder::new(Vec::new(), Compression::default()), length)),
            }
        }
        let Some((encoder, remaining)) = &mut self.message else { return Ok(None) };
        if self.input.is_empty() {
            return Ok(None);
        }
        let part = self.input.split_to(STEP_BYTES.min(*remaining).min(self.input.len()));
        encoder.write_all(&part)?;
        *remaining -= part.len();
        if 0 < *remaining {
            return Ok(Some(Step::More));
        }
        let compressed = self.message.take().map(|(encoder, _)| encoder.finish()).transpose()?.unwrap_or_default();
        with_prefix(1, &compressed).map(|message| Some(Step::Done(message)))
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
        let chunks: Vec<Result<_, io::Error>> =
            bytes.chunks(size).map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk)))).collect();
        Body::new(StreamBody::new(stream::iter(chunks)))
    }

    async fn decompress_request(sent: &[u8], size: usize, bytes_max: usize) -> Result<Vec<u8>, Status> {
        let mut request = Request::new(body(sent, size));
        request.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
        assert!(take_encoding(&mut request) && request.headers().is_empty());
        let body = decompress(request.into_body(), bytes_max).collect().await;
        body.map(|body| body.to_bytes().to_vec()).map_err(|error| Status::from_error(error.into()))
    }

    #[tokio::test]
    async fn messages_round_trip_with_any_chunk_size() {
        let large: Vec<u8> = (0..3 * STEP_BYTES as u32).flat_map(|number| (number % 977).to_be_bytes()).collect();
        let messages = [&b"one"[..], b"", &large, b"four"];
        let plain: Vec<u8> = messages.iter().flat_map(|bytes| message(0, bytes)).collect();
        let compressed: Vec<u8> = messages.iter().flat_map(|bytes| message(1, &gzip(bytes))).collect();
        for size in [1, 7, 4_096, usize::MAX] {
            assert!(decompress_request(&compressed, size, large.len()).await.unwrap() == plain, "{size}");
            let mixed = compress(Response::new(body(&plain, size)), 3).into_body().collect().await.unwrap().to_bytes();
            assert!(
                large.len() < mixed.len() && decompress_request(&mixed, size, large.len()).await.unwrap() == plain,
                "{size}"
            );
            let response = compress(Response::new(body(&plain, size)), usize::MAX);
            assert_eq!(response.headers()[ENCODING], "gzip");
            let sent = response.into_body().collect().await.unwrap().to_bytes();
            assert!(sent.len() < large.len() / 2, "compression shrinks the body");
            assert!(decompress_request(&sent, size, large.len()).await.unwrap() == plain, "{size}");
        }
        assert_eq!(
            decompress_request(&plain, 9, large.len()).await.unwrap(),
            plain,
            "compression is optional per message"
        );
    }

    #[tokio::test]
    async fn decompression_enforces_the_message_size_limit() {
        let bomb = message(1, &gzip(&vec![0; 100 << 20]));
        assert!(bomb.len() < 200_000, "{}", bomb.len());
        let status = decompress_request(&bomb, 4_096, 1 << 20).await.unwrap_err();
        let expected = "grpc: received message after decompression larger than max 1048576";
        assert_eq!((status.code(), status.message()), (tonic::Code::ResourceExhausted, expected));
        let status = decompress_request(&message(1, &[7; 1_000]), 4_096, 999).await.unwrap_err();
        assert_eq!(status.message(), "grpc: received message larger than max (1000 vs. 999)");
        let status = decompress_request(&message(1, b"this is no gzip"), 4_096, 999).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::Internal);
    }
}
