//! HTTP body wrappers that count the gRPC messages passing through them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use http_body::{Frame, SizeHint};

use super::{BidiStream, Call, METHODS, OK, Rpcs, count, status_code};

/// The gRPC message prefix: a one-byte compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;

/// Tracks message boundaries in a gRPC byte stream.
#[derive(Debug, Default)]
pub(super) struct MessageScanner {
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    /// Bytes left in the current message.
    remaining: usize,
}

impl MessageScanner {
    /// Consumes the next bytes, and calls `on_message` with the length of every message that starts in them.
    pub(super) fn feed(&mut self, mut bytes: &[u8], mut on_message: impl FnMut(u64)) {
        while !bytes.is_empty() {
            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            bytes = &bytes[skipped..];
            let copied = (PREFIX_BYTES - self.prefix_len).min(bytes.len());
            self.prefix[self.prefix_len..self.prefix_len + copied].copy_from_slice(&bytes[..copied]);
            self.prefix_len += copied;
            bytes = &bytes[copied..];
            if self.prefix_len == PREFIX_BYTES {
                let [_, a, b, c, d] = self.prefix;
                let length = u32::from_be_bytes([a, b, c, d]);
                self.prefix_len = 0;
                self.remaining = length as usize;
                on_message(u64::from(length));
            }
        }
    }
}

pub(super) struct CountedRequest {
    body: Body,
    messages: MessageScanner,
    rpcs: Arc<Rpcs>,
    method: usize,
}

impl CountedRequest {
    pub(super) fn new(body: Body, rpcs: Arc<Rpcs>, method: usize) -> Self {
        Self { body, messages: MessageScanner::default(), rpcs, method }
    }
}

impl HttpBody for CountedRequest {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(bytes) = frame.data_ref()
        {
            let rpcs = &this.rpcs;
            this.messages.feed(bytes, |length| {
                count(&rpcs.methods[this.method].received, 1);
                count(&rpcs.received_bytes, length);
            });
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        // etcd also counts the receive call that finds the end of a bidirectional stream.
        if METHODS[self.method].1 == BidiStream {
            count(&self.rpcs.methods[self.method].received, 1);
        }
    }
}

pub(super) struct CountedResponse {
    body: Body,
    messages: MessageScanner,
    call: Call,
}

impl CountedResponse {
    pub(super) fn new(body: Body, call: Call) -> Self {
        Self { body, messages: MessageScanner::default(), call }
    }
}

impl HttpBody for CountedResponse {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(bytes) = frame.data_ref() {
                    this.messages.feed(bytes, |length| this.call.on_sent(length));
                } else if let Some(code) = frame.trailers_ref().and_then(status_code) {
                    this.call.end(code);
                }
            }
            // A regular end would have come with trailers. Dropping the call counts this one as cancelled.
            Some(Err(_)) => {}
            None => this.call.end(OK),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
