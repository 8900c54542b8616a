//! A response stream that the service encodes itself, because tonic would buffer each message in full.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use detcd_core::mvcc::KeyValue;
use detcd_proto::mvccpb;
use tokio_stream::Stream;
use tonic::Status;

/// The gRPC message prefix: a compression flag and a four-byte length.
pub const PREFIX_BYTES: usize = 5;

/// Length-prefixed messages, split into frames at arbitrary positions. An error is the stream's final status.
pub type EncodedFrames = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;

/// Response extension: the transport sends these frames instead of the response's messages.
#[derive(Clone)]
pub struct EncodedStream(Arc<Mutex<Option<EncodedFrames>>>);

impl EncodedStream {
    /// Wraps the frames, since extensions must be cloneable.
    pub fn new(frames: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(Box::pin(frames)))))
    }

    /// Takes the frames. Later calls return `None`.
    #[must_use]
    pub fn take(&self) -> Option<EncodedFrames> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Converts a stored key-value to its protobuf form.
#[must_use]
pub fn key_value(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.created,
        mod_revision: kv.modified,
        version: kv.version,
        value: kv.value,
        lease: kv.lease.0,
    }
}
