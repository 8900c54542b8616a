//! Single requests that check a member's state. A probe treats any error or timeout as "not yet".

use std::net::SocketAddr;
use std::time::Duration;

use detcd_proto::etcdserverpb::{StatusRequest, StatusResponse};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::load::client::{Caller, Response};
use crate::load::requests::Requests;
use crate::load::{Access, KeyOrder, Shape, Workload};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A `/readyz` response is only a few lines.
const READY_BYTES_MAX: u64 = 64 << 10;

/// Whether `/readyz` returns 200, over plaintext.
pub(super) async fn is_ready(server: SocketAddr) -> bool {
    let probe = async {
        let mut socket = TcpStream::connect(server).await.ok()?;
        socket.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.ok()?;
        let mut response = Vec::new();
        socket.take(READY_BYTES_MAX).read_to_end(&mut response).await.ok()?;
        Some(response.starts_with(b"HTTP/1.1 200 "))
    };
    timeout(PROBE_TIMEOUT, probe).await == Ok(Some(true))
}

/// Whether a put of key number 0 succeeds.
pub(super) async fn accepts_put(server: SocketAddr, access: Access) -> bool {
    let shape = Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, keys: 1, value_bytes: 256, seed: 0 };
    let probe = async { Caller::connect_as(server, &access).await?.call(Requests::new(shape).generate(0)).await };
    matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(Response::Message(_))))
}

pub(super) async fn status(server: SocketAddr, access: &Access) -> Option<StatusResponse> {
    let path = "/etcdserverpb.Maintenance/Status";
    let probe = async { Caller::connect_as(server, access).await?.unary(path, &StatusRequest {}).await };
    let Ok(Ok(Response::Message(message))) = timeout(PROBE_TIMEOUT, probe).await else { return None };
    StatusResponse::decode(message).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_status_200_counts_as_ready() {
        for (status_line, ready) in
            [("HTTP/1.1 200 OK", true), ("HTTP/1.1 503 Service Unavailable", false), ("", false)]
        {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let address = listener.local_addr().expect("the listener is bound");
            let server = tokio::spawn(async move {
                let (mut socket, _) = listener.accept().await.expect("a client");
                let mut request = [0; 16];
                socket.read_exact(&mut request).await.expect("a request");
                assert_eq!(&request, b"GET /readyz HTTP");
                socket.write_all(format!("{status_line}\r\n\r\n").as_bytes()).await.expect("a reader");
                socket.shutdown().await.expect("a reader");
                // Closing with unread data would send a TCP reset.
                socket.read_to_end(&mut Vec::new()).await.expect("the rest of the request");
            });
            assert_eq!(is_ready(address).await, ready, "{status_line}");
            server.await.expect("no panic");
        }
    }
}
