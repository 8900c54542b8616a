//! Clients that compress their messages with gzip.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tonic::transport::{Channel, Endpoint};

use crate::member::TestDir;

/// Makes one call with a compressed request. Returns the decompressed response, or the status code.
async fn call<T: Message + Default>(channel: &Channel, method: &str, message: &impl Message) -> Result<T, String> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&message.encode_to_vec()).unwrap();
    let compressed = encoder.finish().unwrap();
    let body = [&[1][..], &(compressed.len() as u32).to_be_bytes(), &compressed].concat();
    let request = http::Request::post(format!("/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-encoding", "gzip")
        .body(tonic::body::Body::new(Full::new(Bytes::from(body))))
        .unwrap();
    let response = tower::ServiceExt::oneshot(channel.clone(), request).await.unwrap();
    let code = |headers: &http::HeaderMap| headers.get("grpc-status").map(|code| code.to_str().unwrap().to_owned());
    if let Some(code) = code(response.headers()).filter(|code| code != "0") {
        return Err(code);
    }
    assert_eq!(response.headers()["grpc-encoding"], "gzip");
    let body = response.into_body().collect().await.unwrap();
    if let Some(code) = body.trailers().and_then(code).filter(|code| code != "0") {
        return Err(code);
    }
    let body = body.to_bytes();
    assert_eq!(body[0], 1, "the compression flag is set");
    let mut message = Vec::new();
    GzDecoder::new(&body[5..]).read_to_end(&mut message).unwrap();
    Ok(T::decode(&message[..]).unwrap())
}

#[tokio::test]
async fn gzip_requests_get_gzip_responses_and_decompression_is_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let put = pb::PutRequest { key: "k".into(), value: value.clone(), ..Default::default() };
    let put: pb::PutResponse = call(&channel, "Put", &put).await.unwrap();
    assert_eq!(put.header.unwrap().revision, 2);
    let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let range: pb::RangeResponse = call(&channel, "Range", &range).await.unwrap();
    assert!(range.kvs[0].value == value);
    let bomb = pb::PutRequest { key: "k".into(), value: vec![0; 64 << 20].into(), ..Default::default() };
    let result = call::<pb::PutResponse>(&channel, "Put", &bomb).await;
    assert_eq!(result, Err("8".to_owned()), "expected ResourceExhausted");
}
