//! gRPC framing over HTTP/2: a five-byte message prefix, and a status in the trailers.
//!
//! Covers only uncompressed unary calls, which is all the generator sends. Responses are not trusted: anything other
//! than exactly one message and one status is [`Malformed`].

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::HeaderMap;
use prost::Message;

/// Length of the prefix: a compression flag and a big-endian four-byte message length.
pub const PREFIX_BYTES: usize = 5;

/// A reply that violates the gRPC protocol.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Malformed {
    /// Shorter than the prefix.
    #[error("the reply ends after {0} bytes, inside the message prefix")]
    Short(usize),
    /// Compressed, although no compression was offered.
    #[error("the reply is compressed (flag {0}), which was not offered")]
    Compressed(u8),
    /// The length in the prefix differs from the length of the payload.
    #[error("the reply declares {declared} bytes but contains {actual}")]
    Length { declared: usize, actual: usize },
    /// Larger than any valid reply to the generator's requests.
    #[error("the reply has more than {0} bytes")]
    TooLarge(usize),
    /// Neither the trailers nor the headers have a valid `grpc-status`.
    #[error("the reply has no valid grpc-status")]
    NoStatus,
}

/// An error status returned by the server.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("status {code}: {message}")]
pub struct Refusal {
    /// gRPC's status code, never 0.
    pub code: u32,
    /// The raw `grpc-message`.
    pub message: String,
}

/// Encodes a message with its gRPC prefix.
pub fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + length);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length).expect("generated requests are far below 4 GiB"));
    message.encode(&mut framed).expect("the buffer grows as needed");
    framed.freeze()
}

/// Validates and strips the prefix of a unary reply.
pub fn unframe(mut body: Bytes) -> Result<Bytes, Malformed> {
    if body.len() < PREFIX_BYTES {
        return Err(Malformed::Short(body.len()));
    }
    let compressed = body.get_u8();
    if compressed != 0 {
        return Err(Malformed::Compressed(compressed));
    }
    let declared = body.get_u32() as usize;
    if declared != body.len() {
        return Err(Malformed::Length { declared, actual: body.len() });
    }
    Ok(body)
}

/// Parses the gRPC status. Returns `None` if it is OK.
pub fn parse_status(trailers: &HeaderMap) -> Result<Option<Refusal>, Malformed> {
    let status = trailers.get("grpc-status").ok_or(Malformed::NoStatus)?;
    if status.as_bytes() == b"0" {
        return Ok(None);
    }
    let code = status.to_str().ok().and_then(|code| code.parse().ok()).ok_or(Malformed::NoStatus)?;
    let message = trailers
        .get("grpc-message")
        .map_or_else(String::new, |message| String::from_utf8_lossy(message.as_bytes()).into_owned());
    Ok(Some(Refusal { code, message }))
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb::PutRequest;
    use http::HeaderValue;

    use super::*;

    #[test]
    fn framed_message_round_trips() {
        let request =
            PutRequest { key: b"k".as_slice().into(), value: vec![7_u8; 300].into(), ..PutRequest::default() };
        let framed = frame(&request);
        assert_eq!(framed[0], 0);
        assert_eq!(framed.len(), PREFIX_BYTES + request.encoded_len());
        let message = unframe(framed).expect("valid frame");
        assert_eq!(PutRequest::decode(message).expect("valid message"), request);
    }

    #[test]
    fn empty_message_is_valid() {
        assert_eq!(unframe(Bytes::from_static(&[0, 0, 0, 0, 0])), Ok(Bytes::new()));
    }

    #[test]
    fn invalid_frames_are_malformed() {
        assert_eq!(unframe(Bytes::new()), Err(Malformed::Short(0)));
        assert_eq!(unframe(Bytes::from_static(&[0, 0, 0, 0])), Err(Malformed::Short(4)));
        assert_eq!(unframe(Bytes::from_static(&[1, 0, 0, 0, 0])), Err(Malformed::Compressed(1)));
        let shorter = unframe(Bytes::from_static(&[0, 0, 0, 0, 2, 9]));
        assert_eq!(shorter, Err(Malformed::Length { declared: 2, actual: 1 }));
        let longer = unframe(Bytes::from_static(&[0, 0, 0, 0, 1, 9, 9]));
        assert_eq!(longer, Err(Malformed::Length { declared: 1, actual: 2 }));
    }

    #[test]
    fn status_is_parsed_from_trailers() {
        let mut trailers = HeaderMap::new();
        assert_eq!(parse_status(&trailers), Err(Malformed::NoStatus));
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        assert_eq!(parse_status(&trailers), Ok(None));
        trailers.insert("grpc-status", HeaderValue::from_static("8"));
        trailers.insert("grpc-message", HeaderValue::from_static("etcdserver: too many requests"));
        let expected = Refusal { code: 8, message: "etcdserver: too many requests".to_owned() };
        assert_eq!(parse_status(&trailers), Ok(Some(expected)));
        trailers.insert("grpc-status", HeaderValue::from_static("eight"));
        assert_eq!(parse_status(&trailers), Err(Malformed::NoStatus));
    }
}
