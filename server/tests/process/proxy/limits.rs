//! One client cannot exhaust the proxy's memory, or lock out the others.

use std::future::poll_fn;
use std::io::Write as _;

use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use tonic::{Code, Status};

use super::Server;

async fn connect(proxy: &Server) -> SendRequest<Bytes> {
    let socket = tokio::net::TcpStream::connect(proxy.address()).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (sender, connection) = h2::client::Builder::new().max_send_buffer_size(1).handshake(socket).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Starts a call, and sends the prefix of its message.
async fn start(
    sender: &SendRequest<Bytes>,
    method: &str,
    encoding: &str,
    length: usize,
) -> (ResponseFuture, SendStream<Bytes>) {
    let request = http::Request::post(format!("http://localhost/etcdserverpb.KV/{method}"));
    let request = request.header("content-type", "application/grpc").header("grpc-encoding", encoding);
    let (response, mut body) =
        sender.clone().ready().await.unwrap().send_request(request.body(()).unwrap(), false).unwrap();
    let prefix = [&[u8::from(encoding != "identity")][..], &(length as u32).to_be_bytes()].concat();
    body.send_data(prefix.into(), false).unwrap();
    (response, body)
}

#[tokio::test]
async fn stalled_uploads_do_not_lock_out_other_clients() {
    let member = Server::member(&[]).await;
    let proxy = Server::proxy(&member.address(), &[]).await;
    let (sender, partial, mut uploads) = (connect(&proxy).await, Bytes::from(vec![0; (4 << 20) - 1]), Vec::new());
    for _ in 0..64 {
        let (response, mut body) = start(&sender, "Put", "identity", partial.len() + 1).await;
        body.send_data(partial.clone(), false).unwrap();
        uploads.push((response, body));
    }
    // Each upload is sent in full, or rejected.
    for (_, body) in &mut uploads {
        body.reserve_capacity(1);
        while body.capacity() == 0 && matches!(poll_fn(|context| body.poll_capacity(context)).await, Some(Ok(_))) {}
    }
    // The response to a later call shows that the proxy has received all of that.
    let (response, mut body) = start(&sender, "Txn", "identity", 0).await;
    body.send_data(Bytes::new(), true).unwrap();
    response.await.unwrap();
    proxy.put(&"v".repeat(10_000)).await;
    assert_eq!(sender.current_max_send_streams(), 16_384);
}

#[tokio::test]
async fn huge_transaction_is_rejected_before_it_is_decoded() {
    let member = Server::member(&[]).await;
    let proxy = Server::proxy(&member.address(), &["--namespace=n/"]).await;
    let (sender, txn) = (connect(&proxy).await, b"\x12\0".repeat(800_000));
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&txn).unwrap();
    let gzip = encoder.finish().unwrap();
    for (encoding, message, code) in [
        ("identity", txn, Code::InvalidArgument),
        ("gzip", gzip.clone(), Code::InvalidArgument),
        ("", gzip, Code::Internal),
    ] {
        let (response, mut body) = start(&sender, "Txn", encoding, message.len()).await;
        body.send_data(message.into(), true).unwrap();
        let status = Status::from_header_map(response.await.unwrap().headers()).unwrap();
        assert!(crate::memory_budget::peak_bytes(&proxy.process) < 128 << 20);
        assert_eq!(status.code(), code, "{status}");
    }
}
