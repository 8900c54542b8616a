//! The usual put goes to its service directly: one message, not packed, that has arrived in one piece.
//!
//! tonic's way there is made for streams, with two buffers and several boxes for every request. Invariant: nothing is refused here. Whatever is unusual or wrong goes tonic's way, as it came.

use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, Response};
use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_proto::etcdserverpb::{PutRequest, PutResponse};
use detcd_server::header;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use prost::Message as _;
use tonic::Status;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};

use super::chunked_body::body_of;

/// A byte that says whether the message is packed, and four for its length.
const PREFIX_BYTES: usize = 5;

/// The put that `request` is, if it is a usual one of up to `bytes_max`. Otherwise the request is as it was.
pub(super) async fn take_put(request: &mut Request<Body>, bytes_max: usize) -> Option<tonic::Request<PutRequest>> {
    if request.uri().path() != "/etcdserverpb.KV/Put" || header::find(request.headers(), "grpc-encoding").is_some() {
        return None;
    }
    let first = request.body_mut().frame().await;
    let data = first.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
    let Some(put) = data.filter(|_| request.body().is_end_stream()).and_then(|data| decode(data.clone(), bytes_max))
    else {
        let rest = BodyStream::new(std::mem::take(request.body_mut()));
        *request.body_mut() = Body::new(StreamBody::new(stream::iter(first).chain(rest)));
        return None;
    };
    let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
    Some(tonic::Request::from_parts(metadata, std::mem::take(request.extensions_mut()), put))
}

fn decode(mut data: Bytes, bytes_max: usize) -> Option<PutRequest> {
    let (is_packed, length) = (data.try_get_u8().ok()?, data.try_get_u32().ok()? as usize);
    let is_usual = is_packed == 0 && length == data.len() && length <= bytes_max;
    is_usual.then(|| PutRequest::decode(data).ok())?
}

/// What tonic would make of the service's answer.
pub(super) fn respond(answered: Result<tonic::Response<PutResponse>, Status>) -> Response<Body> {
    let (metadata, message, extensions) = match answered {
        Ok(response) => response.into_parts(),
        Err(status) => return status.into_http(),
    };
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("the one value in it came in a request"));
    message.encode_raw(&mut bytes);
    let mut response = Response::new(body_of(std::iter::once(bytes.into())));
    (*response.headers_mut(), *response.extensions_mut()) = (metadata.into_headers(), extensions);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::http::HeaderValue;

    use super::*;

    /// A put of the key `k`.
    const PUT: &[u8] = b"\0\0\0\0\x03\x0a\x01k";

    fn request(method: &str, body: Body) -> Request<Body> {
        Request::post(format!("/etcdserverpb.KV/{method}")).header("token", "t").extension(7_u8).body(body).unwrap()
    }

    #[tokio::test]
    async fn a_usual_put_keeps_what_came_with_it() {
        let put = take_put(&mut request("Put", PUT.into()), 3).await.unwrap();
        assert_eq!((&put.get_ref().key[..], put.extensions().get()), (&b"k"[..], Some(&7_u8)));
        assert_eq!(put.metadata().get("token").unwrap(), "t");
    }

    #[tokio::test]
    async fn anything_else_is_left_as_it_came() {
        let twice = [PUT, PUT].concat();
        let in_two = Body::from_stream(stream::iter([PUT, PUT].map(Ok::<_, Infallible>)));
        let mut packed = request("Put", PUT.into());
        packed.headers_mut().insert("grpc-encoding", HeaderValue::from_static("snappy"));
        let wrong: [&[u8]; 5] = [b"", &PUT[..7], &twice, b"\x01\0\0\0\x03\x0a\x01k", b"\0\0\0\0\x03\x0a\x09k"];
        let cases = wrong.map(|bytes| (request("Put", bytes.to_vec().into()), 9, bytes));
        let others = [
            (request("Put", in_two), 9, &twice[..]),
            (request("Put", PUT.into()), 2, PUT),
            (request("Range", PUT.into()), 9, PUT),
            (packed, 9, PUT),
        ];
        for (mut request, bytes_max, bytes) in cases.into_iter().chain(others) {
            assert!(take_put(&mut request, bytes_max).await.is_none(), "{bytes:?}");
            assert!(request.headers().contains_key("token"));
            assert_eq!(request.into_body().collect().await.unwrap().to_bytes(), bytes);
        }
    }
}
