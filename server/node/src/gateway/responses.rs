//! The gateway's response body: transcodes gRPC messages to JSON as the client reads them.
//!
//! Memory use is bounded by one frame from the service plus one chunk of JSON. A message of a stream is buffered whole
//! if the memory budget allows, because etcd sends each as one HTTP chunk and clients such as etcd3gw parse chunk by
//! chunk.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use detcd_io::memory::{Charge, Consumer, MemoryBudget, Priority};
use detcd_proto::schema::Method;
use detcd_services::json::from_proto::{JsonWriter, Malformed};
use http_body::{Frame, SizeHint};
use tokio::time::Sleep;
use tonic::{Code, Status};

use super::requests::PREFIX_BYTES;
use super::status;

/// The number of protobuf bytes transcoded at a time.
const CHUNK_BYTES: usize = 48 * 1024;

/// A service's gRPC response body, transcoded to JSON.
pub(super) struct ResponseBody {
    body: Body,
    method: &'static Method,
    /// Received bytes that are not transcoded yet.
    pending: Bytes,
    /// The part of the next message's gRPC length prefix received so far.
    prefix: Vec<u8>,
    /// Transcodes the current message.
    writer: Option<JsonWriter>,
    /// The first chunk, which is read before the response headers are sent.
    first: Option<Bytes>,
    has_ended: bool,
    deadline: Option<Pin<Box<Sleep>>>,
    memory: MemoryBudget,
    /// The JSON of an incomplete streamed message.
    buffered: Option<BufferedJson>,
}

/// JSON that stays charged to the memory budget until it is sent.
struct BufferedJson {
    json: Vec<u8>,
    charge: Charge,
}

impl AsRef<[u8]> for BufferedJson {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl ResponseBody {
    /// Wraps a gRPC response body. `timeout` is the client's timeout for the whole response.
    pub(super) fn new(method: &'static Method, body: Body, timeout: Option<Duration>, memory: MemoryBudget) -> Self {
        Self {
            body,
            method,
            pending: Bytes::new(),
            prefix: Vec::with_capacity(PREFIX_BYTES),
            writer: None,
            first: None,
            has_ended: false,
            deadline: timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout))),
            memory,
            buffered: None,
        }
    }

    /// Waits for the first chunk or the end of the body, which determines the HTTP status.
    ///
    /// # Errors
    /// The service returned an error instead of a response.
    pub(super) async fn read_first_chunk(&mut self) -> Result<(), Status> {
        self.first = poll_fn(|context| self.poll_chunk(context)).await.transpose()?;
        if !self.method.gives_stream && self.writer.is_none() {
            // The message is complete. Read to the end so that the content length is known.
            while poll_fn(|context| self.poll_chunk(context)).await.transpose()?.is_some() {}
        }
        Ok(())
    }

    /// Whether the body has ended and no data is left to send.
    pub(super) const fn is_empty(&self) -> bool {
        self.has_ended && self.first.is_none()
    }

    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if !self.pending.is_empty() {
                match self.transcode().map(|chunk| self.buffer_message(chunk)) {
                    Ok(chunk) if chunk.is_empty() => continue,
                    Ok(chunk) => return Poll::Ready(Some(Ok(chunk))),
                    Err(malformed) => return self.end(Some(Status::internal(malformed.to_string()))),
                }
            }
            if self.has_ended {
                return Poll::Ready(None);
            }
            match Pin::new(&mut self.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => self.pending = data,
                    Err(frame) => {
                        return self.end(frame.trailers_ref().and_then(Status::from_header_map));
                    }
                },
                Poll::Ready(Some(Err(error))) => return self.end(Some(Status::internal(error.to_string()))),
                Poll::Ready(None) => return self.end(None),
                Poll::Pending => {
                    let is_expired =
                        self.deadline.as_mut().is_some_and(|sleep| sleep.as_mut().poll(context).is_ready());
                    if !is_expired {
                        return Poll::Pending;
                    }
                    return self.end(Some(Status::deadline_exceeded("context deadline exceeded")));
                }
            }
        }
    }

    /// Returns the bytes to send after `chunk`. In the middle of a streamed message that is nothing, unless buffering
    /// would exceed the budget.
    fn buffer_message(&mut self, chunk: Vec<u8>) -> Bytes {
        let is_complete = self.writer.is_none();
        if !self.method.gives_stream || is_complete && self.buffered.is_none() {
            return chunk.into();
        }
        let open = || BufferedJson { json: Vec::new(), charge: self.memory.open(Consumer::WatchEvents) };
        let mut buffered = self.buffered.take().unwrap_or_else(open);
        // The buffer doubles when it grows.
        let fits = buffered.charge.try_grow(2 * chunk.len(), Priority::Low);
        buffered.json.extend(chunk);
        if fits && !is_complete {
            self.buffered = Some(buffered);
            return Bytes::new();
        }
        Bytes::from_owner(buffered)
    }

    fn end(&mut self, status: Option<Status>) -> Poll<Option<Result<Bytes, Status>>> {
        self.has_ended = true;
        self.pending = Bytes::new();
        Poll::Ready(status.filter(|status| status.code() != Code::Ok).map(Err))
    }

    /// Transcodes one chunk of the pending bytes.
    fn transcode(&mut self) -> Result<Vec<u8>, Malformed> {
        let mut out = Vec::new();
        let mut remaining = CHUNK_BYTES;
        while !self.pending.is_empty() && remaining > 0 {
            if let Some(writer) = &mut self.writer {
                let chunk = self.pending.split_to(remaining.min(self.pending.len()).min(writer.remaining()));
                writer.write(&chunk, &mut out)?;
                remaining -= chunk.len();
            } else {
                let missing = PREFIX_BYTES - self.prefix.len();
                let chunk = self.pending.split_to(missing.min(self.pending.len()));
                self.prefix.extend_from_slice(&chunk);
                let [_, a, b, c, d] = self.prefix[..] else { break };
                self.prefix.clear();
                if self.method.gives_stream {
                    out.extend_from_slice(b"{\"result\":");
                }
                let length = u32::from_be_bytes([a, b, c, d]) as usize;
                self.writer = Some(JsonWriter::new(self.method.output, length, &mut out));
            }
            if self.writer.as_ref().is_some_and(|writer| writer.remaining() == 0) {
                self.writer = None;
                if self.method.gives_stream {
                    out.extend_from_slice(b"}\n");
                    break;
                }
            }
        }
        Ok(out)
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        self.poll_chunk(context).map(|chunk| {
            Some(match chunk? {
                Ok(chunk) => Ok(Frame::data(chunk)),
                // A stream reports the error as its last line. Any other response is aborted.
                Err(status) if self.method.gives_stream => Ok(Frame::data(status::error_line(&status).into())),
                Err(status) => Err(status),
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        let first = self.first.as_ref().map_or(0, Bytes::len);
        if self.has_ended { SizeHint::with_exact(first as u64) } else { SizeHint::default() }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, HeaderValue};
    use detcd_proto::etcdserverpb::{LeaseKeepAliveResponse, RangeResponse, WatchResponse};
    use detcd_proto::mvccpb::{Event, KeyValue};
    use detcd_proto::schema::METHODS;
    use http_body_util::{BodyExt as _, StreamBody};
    use prost::Message;

    use super::*;

    fn framed(message: &impl Message) -> Vec<u8> {
        [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
    }

    /// A service response that arrives in chunks of `size` bytes and ends with this gRPC status code.
    fn response_body(method: &str, bytes: &[u8], size: usize, code: &'static str) -> ResponseBody {
        let method = METHODS.iter().find(|known| known.path.ends_with(method)).unwrap();
        let data_frames = bytes.chunks(size).map(|chunk| Frame::data(Bytes::copy_from_slice(chunk)));
        let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static(code))]);
        let frames: Vec<_> = data_frames.chain([Frame::trailers(trailers)]).map(Ok::<_, Status>).collect();
        ResponseBody::new(method, Body::new(StreamBody::new(tokio_stream::iter(frames))), None, MemoryBudget::default())
    }

    async fn text(body: ResponseBody) -> String {
        String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap()
    }

    #[tokio::test]
    async fn small_response_has_length_and_large_one_is_chunked() {
        let small = framed(&RangeResponse { count: 3, ..RangeResponse::default() });
        let mut body = response_body("/Range", &small, 100, "0");
        body.read_first_chunk().await.unwrap();
        assert_eq!(body.size_hint().exact(), Some(13));
        assert_eq!(text(body).await, r#"{"count":"3"}"#);

        let kv = KeyValue { value: vec![b'v'; 500_000].into(), ..KeyValue::default() };
        let large = framed(&RangeResponse { kvs: vec![kv; 3], ..RangeResponse::default() });
        let mut body = response_body("/Range", &large, 300_000, "0");
        body.read_first_chunk().await.unwrap();
        assert_eq!(body.size_hint().exact(), None);
        let (mut whole, mut largest) = (Vec::new(), 0);
        while let Some(frame) = body.frame().await {
            let chunk = frame.unwrap().into_data().unwrap();
            largest = largest.max(chunk.len());
            whole.extend_from_slice(&chunk);
        }
        assert!(largest <= CHUNK_BYTES * 3 / 2, "{largest}");
        let whole: serde_json::Value = serde_json::from_slice(&whole).unwrap();
        assert_eq!(whole["kvs"][2]["value"].as_str().unwrap().len(), 666_668);
    }

    #[tokio::test]
    async fn stream_is_json_lines_with_error_as_last_line() {
        let renewal = framed(&LeaseKeepAliveResponse { id: 7, ttl: 9, ..LeaseKeepAliveResponse::default() });
        let bytes = [renewal, framed(&LeaseKeepAliveResponse::default())].concat();
        let expected = "{\"result\":{\"ID\":\"7\",\"TTL\":\"9\"}}\n{\"result\":{}}\n";
        for size in [1, 4, 100] {
            let mut body = response_body("/LeaseKeepAlive", &bytes, size, "0");
            body.read_first_chunk().await.unwrap();
            assert_eq!(text(body).await, expected, "chunks of {size}");
        }
        let mut body = response_body("/LeaseKeepAlive", &bytes, 100, "14");
        body.read_first_chunk().await.unwrap();
        assert_eq!(text(body).await, format!("{expected}{{\"error\":{{\"code\":14,\"message\":\"\"}}}}\n"));
        assert_eq!(
            response_body("/LeaseKeepAlive", &[], 1, "5").read_first_chunk().await.unwrap_err().code(),
            Code::NotFound
        );
        let mut empty = response_body("/LeaseKeepAlive", &[], 1, "0");
        empty.read_first_chunk().await.unwrap();
        assert!(empty.is_empty() && empty.is_end_stream());
    }

    #[tokio::test]
    async fn streamed_message_is_one_chunk_unless_it_exceeds_budget() {
        let response = |bytes| {
            let kv = Some(KeyValue { value: vec![b'v'; bytes].into(), ..KeyValue::default() });
            framed(&WatchResponse { events: vec![Event { kv, ..Event::default() }], ..WatchResponse::default() })
        };
        let bytes = [response(1), response(1), response(1 << 20), response(49_200)].concat();
        let chunks = async |mut body: ResponseBody| {
            let mut chunks = Vec::new();
            while let Some(frame) = body.frame().await {
                chunks.push(frame.unwrap().into_data().unwrap().to_vec());
            }
            chunks
        };
        let whole = chunks(response_body("/Watch", &bytes, 32 << 10, "0")).await;
        assert_eq!(whole.len(), 4);
        assert!(whole.iter().all(|chunk| serde_json::from_slice::<serde_json::Value>(chunk).is_ok()));

        let body = response_body("/Watch", &bytes, 32 << 10, "0");
        let _all = body.memory.try_charge(Consumer::WatchEvents, usize::MAX).unwrap();
        let split = chunks(body).await;
        assert!(split.iter().all(|chunk| chunk.len() <= CHUNK_BYTES * 3 / 2) && split.concat() == whole.concat());
    }

    #[tokio::test(start_paused = true)]
    async fn response_ends_at_client_timeout() {
        let method = METHODS.iter().find(|known| known.path.ends_with("/Watch")).unwrap();
        let silent = Body::new(StreamBody::new(tokio_stream::pending::<Result<Frame<Bytes>, Status>>()));
        let status = ResponseBody::new(method, silent, Some(Duration::from_secs(5)), MemoryBudget::default())
            .read_first_chunk()
            .await
            .unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::DeadlineExceeded, "context deadline exceeded"));
    }
}
