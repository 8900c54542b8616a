//! The body of a gRPC response whose message is already encoded, in one or more chunks.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderValue, Response};
use detcd_io::coop;
use detcd_services::respond::chunked_reply::ChunkedReply;
use detcd_services::respond::encoded::{EncodedFrames, EncodedStream};
use http_body::Frame;
use tonic::Status;

/// The task yields after sending a larger chunk.
const SMALL_BYTES_MAX: usize = 4096;

/// Replaces a response's body with the chunks or frames in its extensions, if it has any.
pub(crate) fn with_encoded_body(mut response: Response<Body>) -> Response<Body> {
    if let Some(frames) = response.extensions_mut().remove::<EncodedStream>().and_then(|stream| stream.take()) {
        return response.map(|_| Body::new(StreamedBody(Some(frames))));
    }
    let Some(chunks) = response.extensions_mut().remove::<ChunkedReply>() else { return response };
    response.map(|_| from_chunks(std::iter::from_fn(move || chunks.next())))
}

/// A body that sends `chunks`, followed by an OK status.
pub(super) fn from_chunks(chunks: impl Iterator<Item = Result<Bytes, Status>> + Send + Unpin + 'static) -> Body {
    Body::new(ChunkedBody { chunks, must_yield: false, has_ended: false })
}

/// Sends the frames of a stream, followed by its status. Holds `None` afterwards.
struct StreamedBody(Option<EncodedFrames>);

impl HttpBody for StreamedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frames) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(frames.as_mut().poll_next(context)) {
            Some(Ok(frame)) => return Poll::Ready(Some(Ok(Frame::data(frame)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

struct ChunkedBody<I> {
    chunks: I,
    /// Whether to yield before the next chunk.
    must_yield: bool,
    has_ended: bool,
}

impl<I: Iterator<Item = Result<Bytes, Status>> + Unpin> HttpBody for ChunkedBody<I> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if std::mem::take(&mut self.must_yield) {
            coop::yield_cpu();
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(chunk) = self.chunks.next().transpose()? {
            self.must_yield = SMALL_BYTES_MAX < chunk.len();
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if std::mem::replace(&mut self.has_ended, true) {
            return Poll::Ready(None);
        }
        let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb::RangeResponse;
    use detcd_proto::mvccpb::KeyValue;
    use detcd_services::respond::chunked_reply::{EncodedLists, ListKind};
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn body_sends_chunks_then_ok_status() {
        let kv = KeyValue { value: vec![b'v'; 50_000].into(), ..KeyValue::default() };
        let mut lists = EncodedLists::default();
        lists.extend(ListKind::Range, &vec![kv; 9]);
        let chunks =
            lists.finish(&mut RangeResponse::default()).expect("the reply fits").expect("the reply is chunked");
        let mut response = Response::new(Body::from("what stands for it"));
        response.extensions_mut().insert(chunks);
        let mut body = with_encoded_body(response).into_body();
        let (mut chunk_count, mut bytes) = (0, 0);
        let trailers = loop {
            match body.frame().await.expect("the status precedes the end").expect("no error").into_data() {
                Ok(data) => (chunk_count, bytes) = (chunk_count + 1, bytes + data.len()),
                Err(frame) => break frame.into_trailers().expect("a non-data frame is the trailers"),
            }
        };
        assert_eq!(trailers.get("grpc-status").map(HeaderValue::as_bytes), Some(&b"0"[..]));
        assert!(6 == chunk_count && 9 * 50_000 < bytes, "{chunk_count} chunks of {bytes} bytes");
        assert!(body.frame().await.is_none());
    }

    #[test]
    fn body_yields_only_after_a_large_chunk() {
        let mut body =
            from_chunks([SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1].map(|bytes| Ok(vec![0; bytes].into())).into_iter());
        let mut context = Context::from_waker(std::task::Waker::noop());
        let is_ready = [(); 4].map(|()| Pin::new(&mut body).poll_frame(&mut context).is_ready());
        assert_eq!(is_ready, [true, true, false, true]);
    }

    #[tokio::test]
    async fn response_without_chunks_is_unchanged() {
        let body = with_encoded_body(Response::new(Body::from("small"))).into_body();
        assert_eq!(body.collect().await.expect("a body").to_bytes(), "small");
    }
}
