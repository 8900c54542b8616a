//! A fast path that passes a put or a range with one well-formed message directly to the KV service.
//!
//! tonic's path is designed for streams, and costs two buffers and several boxes per request.
//!
//! Invariant: nothing is rejected here. An unusual or invalid request goes to tonic unchanged.
//!
//! Gain: 17% less CPU in `put 1000`, and 16% in `range, linearizable 1000`. Transactions would gain only 2 to 4%.
//! See "Fast paths" in `docs/performance.md`.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, Response};
use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_services::request::header;
use detcd_services::respond::encoded::PREFIX_BYTES;
use prost::Message;
use tonic::Status;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};

use super::chunked_body::from_chunks;

/// Decodes `request` and `message` if it is a call of `path` that qualifies. Otherwise leaves the request unchanged.
pub(super) fn take<T: Message + Default>(
    path: &str,
    request: &mut Request<Body>,
    message: &Bytes,
) -> Option<tonic::Request<T>> {
    if request.uri().path() != path || header::find(request.headers(), "grpc-encoding").is_some() {
        return None;
    }
    let decoded = decode(message.clone())?;
    let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
    Some(tonic::Request::from_parts(metadata, std::mem::take(request.extensions_mut()), decoded))
}

fn decode<T: Message + Default>(mut data: Bytes) -> Option<T> {
    let compression_flag = data.try_get_u8().ok()?;
    let length = data.try_get_u32().ok()? as usize;
    let is_eligible = compression_flag == 0 && length == data.len();
    is_eligible.then(|| T::decode(data).ok())?
}

/// Encodes the service's result as tonic would.
pub(super) fn respond(result: Result<tonic::Response<impl Message>, Status>) -> Response<Body> {
    let (metadata, message, extensions) = match result {
        Ok(response) => response.into_parts(),
        Err(status) => return status.into_http(),
    };
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("a large response is chunked"));
    message.encode_raw(&mut bytes);
    let mut response = Response::new(from_chunks(std::iter::once(Ok(bytes.into()))));
    (*response.headers_mut(), *response.extensions_mut()) = (metadata.into_headers(), extensions);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use detcd_proto::etcdserverpb::PutRequest;

    use super::*;

    /// A put of the key `k`.
    const PUT: &[u8] = b"\0\0\0\0\x03\x0a\x01k";

    fn take_put(request: &mut Request<Body>, message: &Bytes) -> Option<tonic::Request<PutRequest>> {
        take("/etcdserverpb.KV/Put", request, message)
    }

    fn request(method: &str) -> Request<Body> {
        let request = Request::post(format!("/etcdserverpb.KV/{method}")).header("token", "t").extension(7_u8);
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn fast_path_put_keeps_metadata_and_extensions() {
        let put = take_put(&mut request("Put"), &PUT.into()).unwrap();
        assert_eq!((&put.get_ref().key[..], put.extensions().get()), (&b"k"[..], Some(&7_u8)));
        assert_eq!(put.metadata().get("token").unwrap(), "t");
    }

    #[test]
    fn ineligible_request_is_left_unchanged() {
        let mut compressed = request("Put");
        compressed.headers_mut().insert("grpc-encoding", HeaderValue::from_static("snappy"));
        let malformed: [&[u8]; 4] = [b"", &PUT[..7], b"\x01\0\0\0\x03\x0a\x01k", b"\0\0\0\0\x03\x0a\x09k"];
        let cases = malformed.map(|bytes| (request("Put"), bytes));
        for (mut request, bytes) in cases.into_iter().chain([(request("Range"), PUT), (compressed, PUT)]) {
            assert!(take_put(&mut request, &bytes.into()).is_none(), "{bytes:?}");
            assert!(request.headers().contains_key("token"));
        }
    }
}
