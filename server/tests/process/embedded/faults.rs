//! Checks what a client sees of each injected fault.

use std::time::Duration;

use detcd_embed::{ErrorKind, Fault, Server, Target, TestCluster};
use detcd_proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::{keys, put};

async fn watch(server: &Server) -> Streaming<pb::WatchResponse> {
    watch_on(server.channel()).await
}

async fn watch_on(channel: Channel) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let mut stream = WatchClient::new(channel).watch(tokio_stream::once(request)).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);
    stream
}

async fn next_response(stream: &mut Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    let response = tokio::time::timeout(Duration::from_mins(1), stream.message()).await;
    response.expect("the watch gets a response").unwrap().unwrap()
}

async fn put_with_lease(server: &Server, id: i64) {
    LeaseClient::new(server.channel()).lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 }).await.unwrap();
    let request = pb::PutRequest { key: id.to_string().into(), lease: id, ..Default::default() };
    KvClient::new(server.channel()).put(request).await.unwrap();
}

#[tokio::test]
async fn ambiguous_writes_commit_and_are_counted_across_members() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.inject(Fault::AmbiguousWrites(2)).await.unwrap();
    let no_op = pb::DeleteRangeRequest { key: "absent".into(), ..Default::default() };
    KvClient::new(cluster.member(0).channel()).delete_range(no_op).await.unwrap();
    for (index, key) in [(0, "a"), (1, "b")] {
        let status = put(cluster.member(index), key).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: request timed out"));
    }
    put(cluster.member(2), "c").await.unwrap();
    assert_eq!(keys(cluster.member(2)).await, ["a", "b", "c"]);
}

#[tokio::test]
async fn stalled_events_are_sent_by_heal_and_dropped_by_compaction() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    let mut stream = watch(cluster.member(0)).await;
    cluster.inject(Fault::StallWatchers).await.unwrap();
    put(cluster.member(0), "a").await.unwrap();
    cluster.heal().await.unwrap();
    assert_eq!(stream.message().await.unwrap().unwrap().events.len(), 1);
    cluster.inject(Fault::StallWatchers).await.unwrap();
    let missed = put(cluster.member(0), "a").await.unwrap();
    let up_to_date = watch(cluster.member(0)).await;
    cluster.inject(Fault::Compact).await.unwrap();
    for mut stream in [stream, up_to_date] {
        let response = next_response(&mut stream).await;
        assert_eq!((response.events.len(), response.canceled, response.compact_revision), (0, true, missed + 2));
    }
}

/// The leader would hold this compaction back for the watches of its silent follower.
#[tokio::test]
async fn compaction_cancels_watchers_while_another_member_is_partitioned() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    cluster.inject(Fault::Partition(Target::Follower)).await.unwrap();
    let mut stream = watch(cluster.member(cluster.leader().await.unwrap())).await;
    cluster.inject(Fault::Compact).await.unwrap();
    assert!(next_response(&mut stream).await.canceled);
}

#[tokio::test]
async fn expired_lease_deletes_only_its_keys() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    put_with_lease(cluster.member(0), 1).await;
    put_with_lease(cluster.member(0), 2).await;
    cluster.inject(Fault::ExpireLease(1)).await.unwrap();
    assert_eq!(keys(cluster.member(0)).await, ["2"]);
    assert_eq!(cluster.inject(Fault::ExpireLease(1)).await.unwrap_err().kind(), ErrorKind::Rejected);
}

#[tokio::test]
async fn partitioned_leader_is_stale_until_healed() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let old = cluster.leader().await.unwrap();
    let mut stream = watch(cluster.member(old)).await;
    cluster.inject(Fault::Partition(Target::Member(old))).await.unwrap();
    put(cluster.member(cluster.leader().await.unwrap()), "a").await.unwrap();
    assert!(keys(cluster.member(old)).await.is_empty());
    cluster.inject(Fault::Compact).await.unwrap();
    cluster.inject(Fault::Kill(Target::Leader)).await.unwrap();
    assert!(cluster.leader().await.unwrap_err().to_string().contains("no quorum"));
    cluster.heal().await.unwrap();
    assert!(next_response(&mut stream).await.canceled);
    for index in 0..3 {
        assert_eq!(keys(cluster.member(index)).await, ["a"]);
    }
}

#[tokio::test]
async fn restore_reuses_revisions() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    put(cluster.member(0), "kept").await.unwrap();
    cluster.backup().await.unwrap();
    let lost = put(cluster.member(1), "lost").await.unwrap();
    for _ in 0..2 {
        cluster.inject(Fault::Restore).await.unwrap();
        assert_eq!(put(cluster.member(2), "new").await.unwrap(), lost);
        assert_eq!(keys(cluster.member(2)).await, ["kept", "new"]);
    }
}

#[tokio::test]
async fn reset_clears_keys_leases_auth_and_nospace() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    // The second round fails if anything of the first remains.
    for _ in 0..2 {
        assert!(keys(cluster.member(0)).await.is_empty());
        put(cluster.member(0), "a").await.unwrap();
        put_with_lease(cluster.member(0), 1).await;
        let (mut auth, root) = (AuthClient::new(cluster.member(0).channel()), || "root".to_owned());
        auth.user_add(pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() }).await.unwrap();
        auth.role_add(pb::AuthRoleAddRequest { name: root() }).await.unwrap();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
        cluster.inject(Fault::NoSpace).await.unwrap();
        assert_eq!(put(cluster.member(0), "b").await.unwrap_err().code(), Code::ResourceExhausted);
        auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        let read = KvClient::new(cluster.member(0).channel())
            .range(pb::RangeRequest { key: "a".into(), ..Default::default() })
            .await;
        assert!(read.is_err(), "an in-process client must not bypass authentication");
        cluster.reset().await.unwrap();
    }
}

/// With its default window, h2 closes a connection that has about 13,000 unread small frames.
#[tokio::test]
async fn channel_stays_open_while_its_watches_are_not_read() {
    let cluster = TestCluster::start(1).await.unwrap();
    let channel = cluster.member(0).channel();
    let streams = futures_util::future::join_all((0..200).map(|_| watch_on(channel.clone()))).await;
    let mut pacer = watch_on(channel).await;
    for _ in 0..150 {
        put(cluster.member(0), "a").await.unwrap();
        pacer.message().await.unwrap().unwrap();
    }
    for mut stream in streams {
        let mut events = 0;
        while events < 150 {
            events += stream.message().await.unwrap().unwrap().events.len();
        }
    }
}
