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
const PATIENCE: Duration = Duration::from_secs(5);

/// A request body that is shared with the handler, so that it can be drained after the handler drops it.
struct Lent(Arc<Mutex<Body>>);

impl HttpBody for Lent {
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
pub(crate) async fn answer<F: Future>(request: Request<Body>, answer: impl FnOnce(Request<Body>) -> F) -> F::Output {
    if request.body().is_end_stream() {
        return answer(request).await;
    }
    let (head, body) = request.into_parts();
    let body = Arc::new(Mutex::new(body));
    let answered = answer(Request::from_parts(head, Body::new(Lent(Arc::clone(&body))))).await;
    // A handler that streams its response while reading still holds the body.
    if let Some(body) = Arc::into_inner(body) {
        let body = body.into_inner().unwrap_or_else(PoisonError::into_inner);
        let _ = tokio::time::timeout(PATIENCE, take(body)).await;
    }
    answered
}

/// Discards the rest of a body, up to the size limit.
pub(crate) async fn take(mut body: Body) {
    let mut left = UNREAD_BYTES_MAX;
    while let Some(Ok(frame)) = body.frame().await {
        match left.checked_sub(frame.data_ref().map_or(0, Bytes::len)) {
            Some(less) => left = less,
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

    const PIECE: &[u8] = &[b'x'; 1 << 10];

    /// Returns how many of the body's `pieces` were consumed by the time of the response, if the handler reads the
    /// first `read`.
    async fn taken(pieces: usize, read: usize) -> usize {
        let taken = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&taken);
        let body = Body::from_stream(stream::iter((0..pieces).map(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            Ok::<_, Infallible>(PIECE)
        })));
        let answered = answer(Request::new(body), async |request| {
            let mut body = request.into_body();
            for _ in 0..read {
                assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), PIECE);
            }
            "answered"
        });
        assert_eq!(answered.await, "answered");
        taken.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn what_nobody_reads_is_taken_up_to_a_bound() {
        assert_eq!(taken(9, 0).await, 9);
        assert_eq!(taken(9, 4).await, 9);
        assert_eq!(taken(usize::MAX, 3).await, 3 + UNREAD_BYTES_MAX / PIECE.len() + 1);
    }

    #[tokio::test]
    async fn whoever_answers_while_it_reads_keeps_the_body() {
        let endless = Body::from_stream(stream::repeat_with(|| Ok::<_, Infallible>(PIECE)));
        let mut body = answer(Request::new(endless), async |request| request.into_body()).await;
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), PIECE);
    }
}
