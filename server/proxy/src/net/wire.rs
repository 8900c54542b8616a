//! gRPC framing over HTTP bodies. tonic's codecs copy every message, so they cannot share one between streams.

use std::error::Error as _;
use std::sync::Arc;

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, stream};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Status};

use crate::service::{Messages, Retaining, retryable};
use crate::state::{PREFIX_BYTES, prefix};

/// The largest message that gRPC supports.
pub(super) const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// Limits for the messages of one direction.
#[derive(Clone)]
pub(super) struct Budget {
    pub(super) message_bytes_max: usize,
    /// Charged as bytes arrive, until the last slice of their message is dropped.
    free_bytes: Arc<Semaphore>,
}

impl Budget {
    pub(super) fn new(message_bytes_max: usize, total_bytes: usize) -> Self {
        Self { message_bytes_max, free_bytes: Arc::new(Semaphore::new(total_bytes)) }
    }

    fn charge(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(&self.free_bytes).try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX));
        permit.map_err(|_| Status::unavailable("grpc-proxy: too many large messages in flight; retry later"))
    }

    fn check(&self, length: usize) -> Result<(), Status> {
        let max = self.message_bytes_max;
        if length <= max {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!("grpc: received message larger than max ({length} vs. {max})")))
    }
}

pub(super) fn frame(message: &[u8]) -> Bytes {
    [&prefix(message.len()), message].concat().into()
}

pub(super) fn decode<T: Message + Default>(message: Bytes) -> Result<T, Status> {
    T::decode(message).map_err(|error| Status::internal(format!("grpc: failed to unmarshal the message: {error}")))
}

/// Decodes, edits and encodes a message. The result stays charged to the original's budget.
pub(super) fn rewrite<T: Message + Default>(message: Bytes, edit: impl FnOnce(&mut T)) -> Result<Bytes, Status> {
    let mut decoded = decode(message.clone())?;
    edit(&mut decoded);
    Ok(Bytes::from_owner(Retaining { body: decoded.encode_to_vec().into(), _source: message }))
}

/// Fails if the headers or trailers carry an error status.
pub(super) fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    let status = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    status.map_or(Ok(()), |status| Err(Status::new(status.code(), status.message())))
}

pub(super) fn connection_lost(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("grpc-proxy: connection lost: {error}"))
}

/// Admission reports its errors through the body of a request stream.
fn body_error(error: &axum::Error) -> Status {
    let status = std::iter::successors(error.source(), |cause| (*cause).source()).find_map(|it| it.downcast_ref());
    status.cloned().map_or_else(|| connection_lost(error), retryable)
}

/// Reads a request or response body. Its methods are not cancel-safe.
pub(super) struct Reader {
    body: Body,
    unread: Bytes,
    budget: Budget,
    /// A response that ends without a status is truncated.
    needs_status: bool,
}

impl Reader {
    pub(super) fn new(body: Body, budget: &Budget, needs_status: bool) -> Self {
        Self { body, unread: Bytes::new(), budget: budget.clone(), needs_status }
    }

    /// Returns between 1 and `max` bytes, or `None` at the end.
    async fn chunk(&mut self, max: usize) -> Result<Option<Bytes>, Status> {
        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await.transpose().map_err(|error| body_error(&error))? else {
                return if self.needs_status { Err(connection_lost("the response has no status")) } else { Ok(None) };
            };
            if let Some(trailers) = frame.trailers_ref() {
                self.needs_status = false;
                check_status(trailers)?;
            }
            self.unread = frame.into_data().unwrap_or_default();
        }
        Ok(Some(self.unread.split_to(max.min(self.unread.len()))))
    }

    async fn remainder(&mut self, max: usize) -> Result<Bytes, Status> {
        self.chunk(max).await?.ok_or_else(|| Status::internal("unexpected EOF"))
    }

    pub(super) async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(mut head) = self.chunk(PREFIX_BYTES).await? else { return Ok(None) };
        while head.len() < PREFIX_BYTES {
            head = [head.clone(), self.remainder(PREFIX_BYTES - head.len()).await?].concat().into();
        }
        let is_compressed = head.get_u8() != 0;
        let length = head.get_u32() as usize;
        self.budget.check(length)?;
        // Admission has decompressed gzip, and members compress only on request.
        if is_compressed {
            return Err(Status::internal("grpc: the message is compressed, but grpc-encoding is not gzip"));
        }
        let mut message = Vec::new();
        let mut permit = self.budget.charge(0)?;
        while message.len() < length {
            let chunk = self.remainder(length - message.len()).await?;
            permit.merge(self.budget.charge(chunk.len())?);
            message.extend_from_slice(&chunk);
        }
        Ok(Some(Bytes::from_owner(Retaining { body: message.into(), _source: permit })))
    }

    /// Reads a body of exactly one message.
    pub(super) async fn single(mut self) -> Result<Bytes, Status> {
        match (self.message().await?, self.chunk(1).await?) {
            (Some(message), None) => Ok(message),
            _ => Err(Status::internal("cardinality violation: expected exactly one message")),
        }
    }

    pub(super) fn messages(self) -> Messages<Bytes> {
        stream::try_unfold(self, async |mut reader| Ok(reader.message().await?.map(|message| (message, reader))))
            .boxed()
    }

    pub(super) fn decoded<T: Message + Default + 'static>(self) -> Messages<T> {
        self.messages().map(|message| decode(message?)).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn message_is_reassembled_and_charged_until_it_is_dropped() {
        let budget = Budget::new(8, 10);
        let read = |message: &[u8]| {
            let bytes = frame(message).into_iter().map(|byte| Ok::<_, Status>(vec![byte]));
            Reader::new(Body::from_stream(stream::iter(bytes)), &budget, false).single()
        };
        let first = read(b"123456").await.unwrap().slice(..1);
        assert_eq!(read(b"123456").await.unwrap_err().code(), Code::Unavailable);
        drop(first);
        assert_eq!(read(b"123456").await.unwrap(), "123456");
        assert_eq!(read(b"123456789").await.unwrap_err().code(), Code::ResourceExhausted);
    }
}
