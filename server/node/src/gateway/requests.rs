//! The gateway's request body: transcodes the client's JSON to gRPC messages.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use detcd_io::memory::MemoryBudget;
use detcd_proto::schema::Message;
use detcd_services::json::to_proto::encode;
use detcd_services::json::values::{ScanError, ValueSplitter};
use http_body::Frame;
use tonic::Status;

use crate::transport::unread_body;
use crate::transport::upload::Upload;

/// The gRPC message prefix: one byte for the compression flag and four for the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// A client's JSON request body, and the message type that it is parsed as.
pub(super) struct RequestBody {
    body: Body,
    message: &'static Message,
    values: ValueSplitter,
    /// Received bytes that are not parsed yet.
    pending: Bytes,
    has_ended: bool,
    upload: Upload,
}

impl RequestBody {
    /// Wraps a body whose JSON values may each have up to `json_max` bytes.
    pub(super) fn new(body: Body, message: &'static Message, json_max: usize, memory: MemoryBudget) -> Self {
        let (values, upload) = (ValueSplitter::new(json_max), Upload::new(memory));
        Self { body, message, values, pending: Bytes::new(), has_ended: false, upload }
    }

    /// Reads the only message of a request that is not client-streaming. As in etcd, any further data is ignored but
    /// awaited: a WebSocket client gets its response only after it has closed its side.
    pub(super) async fn single(mut self) -> Result<Bytes, Status> {
        let value = std::future::poll_fn(|context| self.poll_value(context, true)).await?;
        let message = match value {
            Some(value) => encode_frame(&value, self.message)?,
            None => Bytes::from_static(&[0; PREFIX_BYTES]),
        };
        tokio::select! {
            biased;
            () = unread_body::drain(self.body) => Ok(message),
            refusal = std::future::poll_fn(|context| self.upload.poll_refusal(message.len(), context)) => Err(refusal),
        }
    }

    /// Polls for the next JSON value. Unless one `is_expected`, the client may stay idle before the value starts.
    fn poll_value(&mut self, context: &mut Context<'_>, is_expected: bool) -> Poll<Result<Option<Vec<u8>>, Status>> {
        loop {
            if let Some(value) = self.values.next(&mut self.pending).map_err(to_status)? {
                self.upload.finish();
                return Poll::Ready(Ok(Some(value)));
            }
            if self.has_ended {
                return Poll::Ready(self.values.finish().map_err(to_status));
            }
            let frame = Pin::new(&mut self.body).poll_frame(context);
            if frame.is_pending() && (is_expected || 0 < self.values.buffered()) {
                return self.upload.poll_refusal(self.values.buffered(), context).map(Err);
            }
            match ready!(frame) {
                Some(Ok(frame)) => self.pending = frame.into_data().unwrap_or_default(),
                // A disconnect ends the body.
                Some(Err(_)) | None => self.has_ended = true,
            }
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn to_status(error: ScanError) -> Status {
    match error {
        ScanError::TooLong(_) => Status::resource_exhausted(error.to_string()),
        ScanError::Syntax(_) | ScanError::UnexpectedEof => Status::invalid_argument(error.to_string()),
    }
}

fn encode_frame(value: &[u8], message: &Message) -> Result<Bytes, Status> {
    let mut frame = vec![0; PREFIX_BYTES];
    encode(value, message, &mut frame).map_err(Status::invalid_argument)?;
    let length = u32::try_from(frame.len() - PREFIX_BYTES);
    let length = length.map_err(|_| Status::resource_exhausted("message must be smaller than 4 GiB"))?;
    frame[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(frame.into())
}

/// Yields the messages one by one, for a client-streaming method.
impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let next = ready!(this.poll_value(context, false));
        let message = next.and_then(|value| value.map(|value| encode_frame(&value, this.message)).transpose());
        Poll::Ready(match message {
            Ok(message) => message.map(|message| Ok(Frame::data(message))),
            Err(status) if status.code() != tonic::Code::InvalidArgument => Some(Err(status)),
            // As in etcd, invalid JSON ends the request stream, and earlier requests still get their responses.
            Err(status) => {
                tracing::debug!(error = status.message(), "failed to parse JSON request");
                None
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use detcd_io::memory::Consumer;
    use detcd_proto::etcdserverpb::LeaseKeepAliveRequest;
    use detcd_proto::schema::METHODS;
    use http_body_util::BodyExt as _;
    use prost::Message as _;
    use tonic::Code;

    use super::*;

    const JSON_MAX: usize = 100;

    fn request_body(text: &str) -> RequestBody {
        let method = METHODS.iter().find(|method| method.path.ends_with("/LeaseKeepAlive")).unwrap();
        let chunks: Vec<_> = text.as_bytes().chunks(3).map(Bytes::copy_from_slice).collect();
        let stream = tokio_stream::iter(chunks.into_iter().map(Ok::<_, std::convert::Infallible>));
        RequestBody::new(Body::from_stream(stream), method.input, JSON_MAX, MemoryBudget::default())
    }

    fn id(frame: &[u8]) -> i64 {
        assert_eq!(frame[..PREFIX_BYTES], [&[0][..], &(frame.len() as u32 - 5).to_be_bytes()].concat());
        LeaseKeepAliveRequest::decode(&frame[PREFIX_BYTES..]).unwrap().id
    }

    #[tokio::test]
    async fn unary_request_uses_first_json_value() {
        assert_eq!(id(&request_body(r#" {"ID":"7"} {"ID":"8"} nonsense"#).single().await.unwrap()), 7);
        assert_eq!(id(&request_body(" ").single().await.unwrap()), 0);
        let error = async |text: &str| {
            let status = request_body(text).single().await.unwrap_err();
            (status.code(), status.message().to_owned())
        };
        assert_eq!(error(r#"{"ID":"#).await, (Code::InvalidArgument, "unexpected EOF".to_owned()));
        let expected = "proto: (line 1:7): invalid value for int64 field ID: true";
        assert_eq!(error(r#"{"ID":true}"#).await, (Code::InvalidArgument, expected.to_owned()));
        let expected = "JSON message exceeds 100 bytes";
        assert_eq!(error(&"[".repeat(101)).await, (Code::ResourceExhausted, expected.to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_value_is_charged_and_times_out() {
        let (memory, method) = (MemoryBudget::default(), &METHODS[0]);
        let partial =
            tokio_stream::once(Ok::<_, std::convert::Infallible>(format!("{{\"key\":\"{}", "a".repeat(50_000))));
        let body = Body::from_stream(tokio_stream::StreamExt::chain(partial, tokio_stream::pending()));
        let status = RequestBody::new(body, method.input, 1 << 20, memory.clone()).single().await.unwrap_err();
        assert_eq!(status.code(), Code::DeadlineExceeded);
        assert!(50_000 < memory.peak(Consumer::Requests) && memory.used(Consumer::Requests) == 0);
    }

    #[tokio::test]
    async fn request_stream_ends_at_first_invalid_value() {
        let ids = async |text: &str| {
            let (mut body, mut ids) = (Body::new(request_body(text)), Vec::new());
            while let Some(frame) = body.frame().await {
                ids.push(frame.map(|frame| id(&frame.into_data().unwrap())).ok());
            }
            ids
        };
        assert_eq!(ids("{\"ID\":1}\n{\"ID\":2}{}").await, [Some(1), Some(2), Some(0)]);
        assert_eq!(ids("{\"ID\":1}{\"ID\":").await, [Some(1)]);
        assert_eq!(ids("{\"ID\":1}{\"ID\":true}{\"ID\":2}").await, [Some(1)]);
    }
}
