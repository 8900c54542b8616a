//! Drains the unread request body before the response is sent. Some clients read only after they have sent everything,
//! and would lose an earlier response.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::Request;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt as _;

/// The most bytes that are drained, as in Go.
const UNREAD_BYTES_MAX: usize = 256 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A request body that is shared with the handler, so that it can be drained after the handler drops it.
struct SharedBody(Arc<Mutex<Body>>);

impl HttpBody for SharedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner)).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).size_hint()
    }
}

/// Runs the handler, and returns its response once the rest of the body has been drained or a drain limit is reached.
pub(crate) async fn handle_and_drain<F: Future>(
    request: Request<Body>,
    handle_and_drain: impl FnOnce(Request<Body>) -> F,
) -> F::Output {
    if request.body().is_end_stream() {
        return handle_and_drain(request).await;
    }
    let (head, body) = request.into_parts();
    let body = Arc::new(Mutex::new(body));
    let response = handle_and_drain(Request::from_parts(head, Body::new(SharedBody(Arc::clone(&body))))).await;
    // A handler that streams its response while reading still holds the body.
    if let Some(body) = Arc::into_inner(body) {
        let body = body.into_inner().unwrap_or_else(PoisonError::into_inner);
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain(body)).await;
    }
    response
}

/// Discards the rest of a body, up to the size limit.
pub(crate) async fn drain(mut body: Body) {
    let mut remaining = UNREAD_BYTES_MAX;
    while let Some(Ok(frame)) = body.frame().await {
        match remaining.checked_sub(frame.data_ref().map_or(0, Bytes::len)) {
            Some(rest) => remaining = rest,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::stream;

    use super::*;

    const CHUNK: &[u8] = &[b'x'; 1 << 10];

    /// Returns how many of the body's `chunks` were consumed by the time of the response, if the handler reads the
    /// first `read`.
    async fn consumed_chunks(chunks: usize, read: usize) -> usize {
        let consumed = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&consumed);
        let body = Body::from_stream(stream::iter((0..chunks).map(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok::<_, Infallible>(CHUNK)
        })));
        let response = handle_and_drain(Request::new(body), async |request| {
            let mut body = request.into_body();
            for _ in 0..read {
                assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), CHUNK);
            }
            "answered"
        });
        assert_eq!(response.await, "answered");
        consumed.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn unread_body_is_drained_up_to_the_limit() {
        assert_eq!(consumed_chunks(9, 0).await, 9);
        assert_eq!(consumed_chunks(9, 4).await, 9);
        assert_eq!(consumed_chunks(usize::MAX, 3).await, 3 + UNREAD_BYTES_MAX / CHUNK.len() + 1);
    }

    #[tokio::test]
    async fn streaming_handler_keeps_the_body() {
        let endless = Body::from_stream(stream::repeat_with(|| Ok::<_, Infallible>(CHUNK)));
        let mut body = handle_and_drain(Request::new(endless), async |request| request.into_body()).await;
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), CHUNK);
    }
}
