//! Tests the results that detcd corrects where etcd's are wrong, and the requests that it keeps from etcd members.

use detcd_proto::etcdserverpb as pb;
use pb::range_request::SortTarget;
use pb::request_op::Request::{RequestDeleteRange, RequestPut};

use crate::cluster::{Cluster, Node};

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

/// Reads a range with the Range and the RangeStream RPC, which must agree.
async fn read(node: &Node, request: pb::RangeRequest) -> pb::RangeResponse {
    let unary = node.kv().range(request.clone()).await.unwrap().into_inner();
    let mut stream = node.kv().range_stream(request).await.unwrap().into_inner();
    let mut merged = pb::RangeResponse::default();
    while let Some(chunk) = stream.message().await.unwrap() {
        let chunk = chunk.range_response.unwrap();
        merged = pb::RangeResponse { kvs: [merged.kvs, chunk.kvs].concat(), ..chunk };
    }
    assert_eq!(merged, unary);
    unary
}

#[tokio::test]
async fn sort_target_without_an_order_sorts_the_whole_range() {
    // The low limit splits the stream into several chunks.
    let cluster = Cluster::start_with_flags(1, &["--max-request-bytes=400"]).await;
    let node = &cluster.nodes[0];
    let keys: Vec<String> = (10..50).rev().map(|number| format!("key-{number}")).collect();
    for key in &keys {
        node.put(key, "value").await;
    }
    let by_creation = pb::RangeRequest { sort_target: SortTarget::Create.into(), ..all_keys() };
    let all = read(node, by_creation.clone()).await;
    assert!(all.kvs.iter().map(|kv| &kv.key).eq(&keys), "{:?}", all.kvs);
    let oldest = read(node, pb::RangeRequest { limit: 1, ..by_creation }).await;
    assert_eq!((&oldest.kvs[..], oldest.more, oldest.count), (&all.kvs[..1], true, 40));
}

#[tokio::test]
async fn keys_only_read_reports_the_lease_at_its_revision() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let mut leases = pb::lease_client::LeaseClient::new(node.channel.clone());
    for id in [7, 8] {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
    }
    let history = [7, 0, 8];
    for lease in history {
        node.kv()
            .put(pb::PutRequest { key: "k".into(), value: "v".into(), lease, ..Default::default() })
            .await
            .unwrap();
    }
    for (revision, lease) in (2..).zip(history) {
        let kvs = read(node, pb::RangeRequest { keys_only: true, revision, ..all_keys() }).await.kvs;
        assert_eq!((kvs[0].lease, kvs[0].value.len()), (lease, 0), "revision {revision}");
    }
}

#[tokio::test]
async fn member_without_a_quorum_does_not_confirm_a_compare() {
    let mut cluster = Cluster::start(2).await;
    cluster.nodes[1].kill();
    let compare = pb::Compare { key: "leader".into(), ..Default::default() };
    let mut request = tonic::Request::new(pb::TxnRequest { compare: vec![compare], ..Default::default() });
    request.set_timeout(std::time::Duration::from_millis(500));
    cluster.nodes[0].kv().txn(request).await.unwrap_err();
    // The gRPC proxy sends an empty transaction to learn a member's revision.
    cluster.nodes[0].kv().txn(pb::TxnRequest::default()).await.unwrap();
}

#[tokio::test]
async fn requests_that_would_crash_an_etcd_member_stay_out_of_the_raft_log() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    node.put("k", "v").await;
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), ..Default::default() };
    let keep = pb::PutRequest { key: "k".into(), ignore_value: true, ..Default::default() };
    let ops = [RequestDeleteRange(delete), RequestPut(keep)].map(|op| pb::RequestOp { request: Some(op) });
    let error = node.kv().txn(pb::TxnRequest { success: ops.to_vec(), ..Default::default() }).await.unwrap_err();
    assert_eq!(error.message(), "etcdserver: key not found");
    let name = "n".repeat(512);
    let mut auth = pb::auth_client::AuthClient::new(node.channel.clone());
    auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await.unwrap_err();
    auth.user_add(pb::AuthUserAddRequest { name: name.clone(), ..Default::default() }).await.unwrap_err();

    let segment = node.test_dir.data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let mut wal = vec![0; 64 << 10];
    std::io::Read::read_exact(&mut std::fs::File::open(segment).unwrap(), &mut wal).unwrap();
    let is_logged = |bytes: &[u8]| wal.windows(bytes.len()).any(|window| window == bytes);
    assert!(is_logged(b"\x0a\x01k\x12\x01v"), "the search finds an ordinary put");
    assert_eq!((is_logged(&prost::Message::encode_to_vec(&ops[1])), is_logged(name.as_bytes())), (false, false));

    let reversed = ops.into_iter().rev().collect();
    node.kv().txn(pb::TxnRequest { success: reversed, ..Default::default() }).await.unwrap();
}
