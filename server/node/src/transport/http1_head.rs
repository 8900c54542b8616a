//! Charges large, incomplete HTTP/1 headers to the memory budget, and times them out.
//!
//! hyper buffers up to 400 KiB of headers before it calls the service, so they are metered on the socket: bytes that
//! arrive while no request body is open belong to the next request's headers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use axum::body::Body;
use detcd_io::memory::MemoryBudget;
use detcd_io::memory::process::Reservation;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::io::{AsyncRead, ReadBuf};

use super::upload::Upload;

/// Headers up to this size are part of the fixed cost of a connection. HTTP/2 has the same limit.
const FREE_BYTES: usize = 16 << 10;

/// State shared by the socket and the service of one connection.
#[derive(Default)]
pub(crate) struct HeadMeter {
    /// Bytes of the incomplete headers.
    received: AtomicUsize,
    open_bodies: AtomicUsize,
}

/// Suspends metering until it is dropped.
struct OpenBody(Arc<HeadMeter>);

impl Drop for OpenBody {
    fn drop(&mut self) {
        self.0.open_bodies.fetch_sub(1, Ordering::Relaxed);
    }
}

impl HeadMeter {
    /// The headers are complete. Metering resumes when the returned body is dropped.
    pub(crate) fn on_request(self: &Arc<Self>, body: Incoming) -> Body {
        self.received.store(0, Ordering::Relaxed);
        self.open_bodies.fetch_add(1, Ordering::Relaxed);
        let open = OpenBody(Arc::clone(self));
        Body::new(body.map_err(move |error| {
            let _ = &open;
            error
        }))
    }
}

/// The read half of a socket. Reads fail when incomplete headers exceed the budget or stall.
pub(crate) struct MeteredHeads<S> {
    socket: S,
    meter: Arc<HeadMeter>,
    upload: Upload,
    /// `None` until the first bytes have identified the protocol.
    is_http2: Option<bool>,
    /// For the buffers that are allocated once the protocol is known.
    buffers: Option<Reservation>,
}

/// No HTTP/1 method starts like this.
const HTTP2_PREFIX: &[u8] = b"PRI ";

impl<S> MeteredHeads<S> {
    pub(crate) const fn new(socket: S, meter: Arc<HeadMeter>, memory: MemoryBudget, buffers: Reservation) -> Self {
        Self { socket, meter, upload: Upload::new(memory), is_http2: None, buffers: Some(buffers) }
    }

    fn count(&mut self, bytes: &[u8]) -> usize {
        if self.meter.open_bodies.load(Ordering::Relaxed) > 0 {
            return 0;
        }
        let before = self.meter.received.fetch_add(bytes.len(), Ordering::Relaxed);
        if self.is_http2.is_none() {
            let matches = HTTP2_PREFIX[before..].iter().zip(bytes).all(|(expected, byte)| expected == byte);
            self.is_http2 = (!matches || HTTP2_PREFIX.len() <= before + bytes.len()).then_some(matches);
        }
        before + bytes.len()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredHeads<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(context, buffer);
        if self.is_http2 == Some(true) {
            return read;
        }
        let received = self.count(&buffer.filled()[filled..]);
        if self.is_http2.is_some() {
            self.buffers = None;
        }
        if received <= FREE_BYTES {
            self.upload.finish();
        } else if let Poll::Ready(status) = self.upload.poll_refusal(received, context) {
            return Poll::Ready(Err(io::Error::other(status.message().to_owned())));
        }
        read
    }
}
