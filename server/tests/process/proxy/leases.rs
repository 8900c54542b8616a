//! Keep-alives through the proxy.

use std::sync::Arc;

use detcd_proto::etcdserverpb as pb;
use futures_util::{TryStreamExt as _, stream};
use pb::lease_client::LeaseClient;

use super::{Server, TIMEOUT};

/// Renews leases on one stream, and checks the order of the responses.
async fn renew(proxy: &Server, count: i64) {
    let requests = stream::iter((1..=count).map(|id| pb::LeaseKeepAliveRequest { id }));
    let responses = LeaseClient::new(proxy.channel.clone()).lease_keep_alive(requests).await.unwrap().into_inner();
    let responses: Vec<_> = tokio::time::timeout(TIMEOUT, responses.try_collect()).await.unwrap().unwrap();
    assert!(responses.iter().map(|response| response.id).eq(1..=count));
}

#[tokio::test]
async fn idle_keep_alive_stream_does_not_block_other_requests() {
    let member = Server::member(&["--max-concurrent-streams=1"]).await;
    let proxy = Server::proxy(&member.address(), &[]).await;
    renew(&proxy, 1).await;
    proxy.put("v").await;
}

/// Starts a member that passes health checks, but responds to renewals only once `count` have arrived.
async fn member_that_holds_renewals(count: usize) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut builder = h2::server::Builder::new();
        let handshake = builder.initial_connection_window_size(1 << 20).handshake(listener.accept().await.unwrap().0);
        let (mut connection, barrier) = (handshake.await.unwrap(), Arc::new(tokio::sync::Barrier::new(count)));
        while let Some(Ok((mut request, mut respond))) = connection.accept().await {
            let barrier = Arc::clone(&barrier);
            tokio::spawn(async move {
                let mut message = request.body_mut().data().await.unwrap().unwrap().to_vec();
                if request.uri().path().ends_with("KeepAlive") {
                    // The ID is field 1 of the request, and field 2 of the response.
                    message[5] = 2 << 3;
                    barrier.wait().await;
                }
                let head = http::Response::builder().header("grpc-status", "0").body(()).unwrap();
                respond.send_response(head, false).unwrap().send_data(bytes::Bytes::from(message), true).unwrap();
            });
        }
    });
    address
}

#[tokio::test]
async fn renewals_of_one_stream_share_a_round_trip() {
    renew(&Server::proxy(&member_that_holds_renewals(500).await, &[]).await, 500).await;
}

#[tokio::test]
async fn unanswered_renewal_also_goes_to_another_member() {
    let members = [member_that_holds_renewals(1_000).await, member_that_holds_renewals(1).await];
    let proxy = Server::proxy(&members.join(","), &[]).await;
    for member in members {
        proxy.test_dir.wait_for_log(&format!(r#"{member}","healthy":true"#)).await;
    }
    renew(&proxy, 50).await;
}
