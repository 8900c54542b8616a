//! Permissions to keep a lease alive.

use detcd_proto::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;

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

/// An unapplied revocation can postpone the expiry of its lease.
#[tokio::test]
async fn denied_lease_revocation_does_not_reach_the_raft_log() {
    const ATTEMPTS: u64 = 20;
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    for (id, key) in [(1, "b"), (2, "r")] {
        root.lease().lease_grant(root.request(pb::LeaseGrantRequest { id, ttl: 600 })).await.unwrap();
        root.put(pb::PutRequest { lease: id, ..put(key) }).await.unwrap();
    }
    let user = anonymous.log_in("u", "secret").await.unwrap();
    let revoke = async |id| error_of(user.lease().lease_revoke(user.request(pb::LeaseRevokeRequest { id })).await);
    let raft_index = async || {
        let mut maintenance = MaintenanceClient::new(root.channel.clone());
        maintenance.status(root.request(pb::StatusRequest {})).await.unwrap().into_inner().raft_index
    };
    let before = raft_index().await;
    for _ in 0..ATTEMPTS {
        assert_eq!(revoke(2).await, DENIED);
    }
    assert!(raft_index().await < before + ATTEMPTS / 2);
    assert_eq!(revoke(1).await, "");
}
