//! A response stream that its service encodes itself, because tonic would hold each message whole.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tokio_stream::Stream;
use tonic::Status;

/// gRPC's prefix of a message: a compression flag, and four bytes of length.
pub const PREFIX_BYTES: usize = 5;

/// Prefixed messages, cut into frames at any position. An error is the stream's status.
pub type EncodedFrames = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;

/// In the extensions of a response: the transport sends these frames in place of the response's messages.
#[derive(Clone)]
pub struct EncodedStream(Arc<Mutex<Option<EncodedFrames>>>);

impl EncodedStream {
    /// Wraps the frames, since extensions must be cloneable.
    pub fn new(frames: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(Box::pin(frames)))))
    }

    /// The frames, for the first caller.
    #[must_use]
    pub fn take(&self) -> Option<EncodedFrames> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
