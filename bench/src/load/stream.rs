//! Streaming gRPC calls, used for watches, keep-alives, snapshots and unmeasured unary calls.
//!
//! Reading releases flow-control capacity to the server, so a [`Call`] that is held but not read simulates a stuck
//! client.

use bytes::{Buf, Bytes, BytesMut};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, StatusCode};
use prost::Message;

use super::client::CallError;
use super::framing::{Malformed, PREFIX_BYTES, Refusal, frame, parse_status};

/// Maximum accepted message size. A lagging watch can receive 1,000 large pods with their previous values at once.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// The next item of a response stream.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum StreamItem {
    /// A message, not yet decoded.
    Message(Bytes),
    /// The end of the stream, with its error status if there is one.
    Ended(Option<Refusal>),
}

/// An in-flight call. Dropping it cancels the call.
#[derive(Debug)]
pub struct Call {
    send_stream: SendStream<Bytes>,
    response: ResponseState,
    decoder: Decoder,
}

#[derive(Debug)]
enum ResponseState {
    /// Some servers send response headers only after the first request message.
    Pending(ResponseFuture),
    Open(RecvStream, HeaderMap),
}

impl Call {
    pub(super) fn new(send_stream: SendStream<Bytes>, response: ResponseFuture) -> Self {
        Self { send_stream, response: ResponseState::Pending(response), decoder: Decoder::default() }
    }

    /// Sends a message. It is buffered in memory while the flow-control window is full.
    pub fn send(&mut self, message: &impl Message) -> Result<(), CallError> {
        Ok(self.send_stream.send_data(frame(message), false)?)
    }

    /// Half-closes the call: no more messages will be sent.
    pub fn close(&mut self) -> Result<(), CallError> {
        Ok(self.send_stream.send_data(Bytes::new(), true)?)
    }

    /// Waits for the next message or the end of the stream.
    pub async fn next(&mut self) -> Result<StreamItem, CallError> {
        loop {
            if let Some(message) = self.decoder.next_message()? {
                return Ok(StreamItem::Message(message));
            }
            let (body, headers) = self.response_body().await?;
            let Some(chunk) = body.data().await else {
                let trailers = body.trailers().await?;
                // A reply without a body carries its status in the headers.
                let status = parse_status(trailers.as_ref().unwrap_or(headers))?;
                self.decoder.check_empty()?;
                return Ok(StreamItem::Ended(status));
            };
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            self.decoder.push(&chunk);
        }
    }

    /// Reads and discards the rest of the response. Returns the byte count and the error status, if any.
    pub async fn drain(&mut self) -> Result<(u64, Option<Refusal>), CallError> {
        let ((body, headers), mut bytes) = (self.response_body().await?, 0);
        while let Some(chunk) = body.data().await.transpose()? {
            body.flow_control().release_capacity(chunk.len())?;
            bytes += chunk.len() as u64;
        }
        Ok((bytes, parse_status(body.trailers().await?.as_ref().unwrap_or(headers))?))
    }

    async fn response_body(&mut self) -> Result<(&mut RecvStream, &HeaderMap), CallError> {
        if let ResponseState::Pending(response) = &mut self.response {
            let (parts, body) = response.await?.into_parts();
            if parts.status != StatusCode::OK {
                return Err(CallError::HttpStatus(parts.status));
            }
            self.response = ResponseState::Open(body, parts.headers);
        }
        match &mut self.response {
            ResponseState::Open(body, headers) => Ok((body, headers)),
            ResponseState::Pending(_) => unreachable!("the state was set to Open above"),
        }
    }
}

/// Reassembles gRPC messages from HTTP/2 data chunks.
#[derive(Debug, Default)]
struct Decoder {
    bytes: BytesMut,
}

impl Decoder {
    fn push(&mut self, chunk: &[u8]) {
        self.bytes.extend_from_slice(chunk);
    }

    /// Removes and returns the first message, if it is complete.
    fn next_message(&mut self) -> Result<Option<Bytes>, Malformed> {
        let Some((prefix, rest)) = self.bytes.split_first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let [compressed, length @ ..] = *prefix;
        if compressed != 0 {
            return Err(Malformed::Compressed(compressed));
        }
        let length = u32::from_be_bytes(length) as usize;
        if MESSAGE_BYTES_MAX < length {
            return Err(Malformed::TooLarge(MESSAGE_BYTES_MAX));
        }
        if rest.len() < length {
            let missing = length - rest.len();
            self.bytes.reserve(missing);
            return Ok(None);
        }
        self.bytes.advance(PREFIX_BYTES);
        Ok(Some(self.bytes.split_to(length).freeze()))
    }

    /// Fails if a partial message remains at the end of the stream.
    fn check_empty(&self) -> Result<(), Malformed> {
        if self.bytes.is_empty() { Ok(()) } else { Err(Malformed::Short(self.bytes.len())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_reassembled_at_any_chunk_boundary() {
        let sent = [0, 0, 0, 0, 2, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 9];
        for cut in 0..=sent.len() {
            let (mut decoder, mut messages) = (Decoder::default(), Vec::new());
            for chunk in [&sent[..cut], &sent[cut..]] {
                decoder.push(chunk);
                while let Some(message) = decoder.next_message().expect("well-formed") {
                    messages.push(message.to_vec());
                }
            }
            assert_eq!(messages, [vec![7, 8], vec![], vec![9]], "cut at {cut}");
            assert_eq!(decoder.check_empty(), Ok(()));
        }
    }

    #[test]
    fn truncated_message_is_malformed() {
        let mut decoder = Decoder::default();
        decoder.push(&[0, 0, 0, 0, 2, 7]);
        assert_eq!(decoder.next_message(), Ok(None));
        assert_eq!(decoder.check_empty(), Err(Malformed::Short(6)));
    }

    #[test]
    fn compressed_and_oversized_messages_are_rejected() {
        let decode = |bytes: &[u8]| {
            let mut decoder = Decoder::default();
            decoder.push(bytes);
            decoder.next_message()
        };
        assert_eq!(decode(&[1, 0, 0, 0, 0]), Err(Malformed::Compressed(1)));
        assert_eq!(decode(&[0, 255, 0, 0, 0]), Err(Malformed::TooLarge(MESSAGE_BYTES_MAX)));
    }
}
