//! Permissions on a pipelined keep-alive stream.

use detcd_proto::etcdserverpb as pb;

use super::{DENIED, error_of, put, start_with_auth};

#[tokio::test]
async fn denied_lease_renewal_ends_the_stream_after_the_earlier_responses() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    for (id, key) in [(1, "b"), (2, "r")] {
        root.lease().lease_grant(root.request(pb::LeaseGrantRequest { id, ttl: 600 })).await.unwrap();
        root.put(pb::PutRequest { lease: id, ..put(key) }).await.unwrap();
    }
    let user = anonymous.log_in("u", "secret").await.unwrap();
    let requests = tokio_stream::iter([1, 404, 1, 2, 1].map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut responses = user.lease().lease_keep_alive(user.request(requests)).await.unwrap().into_inner();
    for expected in [(1, 600), (404, 0), (1, 600)] {
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!((response.id, response.ttl), expected);
    }
    assert_eq!(error_of(responses.message().await), DENIED);
}
