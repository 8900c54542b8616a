//! Keep-alives through the proxy.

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
