//! Tests leases in a real process with a real clock: keys expire on time and never early, across renewals and a crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use detcd_proto::etcdserverpb::lease_client::LeaseClient;
use nix::sys::signal::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::member::TestDir;

/// Extra expiry delay tolerated on a busy machine.
const SLACK: Duration = Duration::from_millis(1500);

async fn lease_client(test_dir: &TestDir) -> LeaseClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
    LeaseClient::new(endpoint.connect().await.unwrap())
}

async fn grant(client: &mut LeaseClient<Channel>, id: i64, ttl: i64) -> pb::LeaseGrantResponse {
    client.lease_grant(pb::LeaseGrantRequest { id, ttl }).await.unwrap().into_inner()
}

async fn attach(client: &mut KvClient<Channel>, key: &'static str, lease: i64) {
    client.put(pb::PutRequest { key: key.into(), lease, ..Default::default() }).await.unwrap();
}

async fn key_exists(client: &mut KvClient<Channel>, key: &'static str) -> bool {
    let range = pb::RangeRequest { key: key.into(), ..Default::default() };
    client.range(range).await.unwrap().into_inner().count == 1
}

/// Waits until the key is deleted. Returns when it was last seen and when it was first missing, relative to `since`.
async fn wait_for_expiry(client: &mut KvClient<Channel>, key: &'static str, since: Instant) -> (Duration, Duration) {
    let mut last_seen = Duration::ZERO;
    while key_exists(client, key).await {
        last_seen = since.elapsed();
        assert!(last_seen < Duration::from_secs(30), "the key did not expire");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    (last_seen, since.elapsed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_expires_with_its_lease_and_not_before() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut kv) = test_dir.start().await;
    let mut client = lease_client(&test_dir).await;
    let requested_at = Instant::now();
    let granted = grant(&mut client, 0, 1).await;
    assert!(granted.id > 0 && granted.ttl == 2, "TTL is raised to the minimum: {granted:?}");
    attach(&mut kv, "short", granted.id).await;
    grant(&mut client, 7, 2).await;
    attach(&mut kv, "held", 7).await;
    attach(&mut kv, "freed", 7).await;
    attach(&mut kv, "freed", 0).await;
    let (renewals, requests) = mpsc::channel(1);
    let mut responses = client.lease_keep_alive(ReceiverStream::new(requests)).await.unwrap().into_inner();
    let keep_alive = tokio::spawn(async move {
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_millis(400)).await;
            renewals.send(pb::LeaseKeepAliveRequest { id: 7 }).await.unwrap();
            let response = responses.message().await.unwrap().unwrap();
            assert_eq!((response.id, response.ttl), (7, 2));
        }
        renewals.send(pb::LeaseKeepAliveRequest { id: 99 }).await.unwrap();
        assert_eq!(responses.message().await.unwrap().unwrap().ttl, 0, "an unknown lease");
        drop(renewals);
        assert_eq!(responses.message().await.unwrap(), None, "the client closed the stream");
        Instant::now()
    });
    let (last_seen, expired_after) = wait_for_expiry(&mut kv, "short", requested_at).await;
    assert!(Duration::from_millis(2_000) <= expired_after, "expired after {expired_after:?}");
    assert!(last_seen < Duration::from_millis(2_000) + SLACK, "not expired after {last_seen:?}");
    let last = keep_alive.await.unwrap();
    let (last_seen, _) = wait_for_expiry(&mut kv, "held", last).await;
    assert!(last_seen < Duration::from_millis(2_000) + SLACK, "not expired {last_seen:?} after the last renewal");
    assert!(Duration::from_millis(5_800) <= requested_at.elapsed(), "renewals extend the lease");
    assert!(key_exists(&mut kv, "freed").await, "a detached key does not expire");
    // The lessor collects the results of its revocations on its next tick.
    let metrics = test_dir.wait_for_metric("etcd_debugging_server_lease_expired_total 2").await;
    for line in [
        "etcd_debugging_lease_granted_total 2",
        "etcd_debugging_lease_revoked_total 2",
        "etcd_debugging_lease_renewed_total 10",
        "etcd_debugging_server_lease_expired_total 2",
        "etcd_debugging_lease_ttl_total_bucket{le=\"1\"} 0",
        "etcd_debugging_lease_ttl_total_bucket{le=\"2\"} 2",
        "etcd_debugging_lease_ttl_total_sum 4",
    ] {
        assert!(metrics.contains(line), "{line}\n{metrics}");
    }
}

/// Keeps `FLOOD` puts in flight. The counter is the number of completed puts.
fn flood(client: &KvClient<Channel>) -> (Vec<tokio::task::JoinHandle<()>>, Arc<AtomicU64>) {
    const FLOOD: usize = 400;
    let completed = Arc::new(AtomicU64::new(0));
    let spawn_writer = |i: usize| {
        let (mut client, completed) = (client.clone(), Arc::clone(&completed));
        tokio::spawn(async move {
            loop {
                let put = pb::PutRequest { key: format!("flood{i}").into(), ..Default::default() };
                client.put(put).await.unwrap();
                completed.fetch_add(1, Ordering::Relaxed);
            }
        })
    };
    ((0..FLOOD).map(spawn_writer).collect(), completed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_and_expiry_work_under_heavy_writes() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut kv) = test_dir.start().await;
    let mut client = lease_client(&test_dir).await;
    for (id, key) in [(1, "ends"), (2, "held")] {
        grant(&mut client, id, 2).await;
        attach(&mut kv, key, id).await;
    }
    let (writers, completed) = flood(&kv);
    let (renewals, requests) = mpsc::channel(1);
    let mut responses = client.lease_keep_alive(ReceiverStream::new(requests)).await.unwrap().into_inner();
    let started = Instant::now();
    // Three TTLs, with several renewals in each. The other lease expires meanwhile.
    while started.elapsed() < Duration::from_secs(6) {
        renewals.send(pb::LeaseKeepAliveRequest { id: 2 }).await.unwrap();
        assert_eq!(responses.message().await.unwrap().unwrap().ttl, 2);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(key_exists(&mut kv, "held").await, "a renewed lease does not expire");
    assert!(!key_exists(&mut kv, "ends").await, "an unrenewed lease expires");
    let before = completed.load(Ordering::Relaxed);
    wait_for_expiry(&mut kv, "held", Instant::now()).await;
    assert!(before < completed.load(Ordering::Relaxed), "writes continued throughout");
    for writer in writers {
        assert!(!writer.is_finished());
        writer.abort();
    }
}

#[tokio::test]
async fn leases_and_their_keys_survive_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, mut kv) = test_dir.start().await;
    let mut client = lease_client(&test_dir).await;
    let requested_at = Instant::now();
    grant(&mut client, -5, 3).await;
    attach(&mut kv, "k", -5).await;
    member.signal(Signal::SIGKILL);
    member.wait();
    let (_member, mut kv) = test_dir.start().await;
    let restarted_at = Instant::now();
    let mut client = lease_client(&test_dir).await;
    let request = pb::LeaseTimeToLiveRequest { id: -5, keys: true };
    let response = client.lease_time_to_live(request).await.unwrap().into_inner();
    assert_eq!((response.granted_ttl, response.keys.as_slice()), (3, &[bytes::Bytes::from("k")][..]));
    assert!((2..=4).contains(&response.ttl), "a new leader adds an election timeout: {response:?}");
    let listed = client.lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert_eq!(listed, [pb::LeaseStatus { id: -5 }]);
    let (_, expired_after) = wait_for_expiry(&mut kv, "k", requested_at).await;
    assert!(Duration::from_secs(3) <= expired_after, "expired after {expired_after:?}");
    // The TTL, the new leader's extension, and the time to become leader.
    assert!(
        restarted_at.elapsed() < Duration::from_millis(3_000 + 1_000 + 500) + SLACK,
        "{:?}",
        restarted_at.elapsed()
    );
    let request = pb::LeaseTimeToLiveRequest { id: -5, keys: true };
    let response = client.lease_time_to_live(request).await.unwrap().into_inner();
    assert_eq!((response.id, response.ttl, response.granted_ttl, response.keys.len()), (-5, -1, 0, 0));
}

/// A graceful shutdown preserves a lease's remaining TTL; a kill resets it to the full TTL.
///
/// The client's connection must close while the test waits for the member to exit. Otherwise the member would keep
/// serving it for longer than the TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_expires_despite_repeated_graceful_restarts() {
    const TTL: i64 = 4;
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, mut kv) = test_dir.start().await;
    let granted_at = Instant::now();
    grant(&mut lease_client(&test_dir).await, 7, TTL).await;
    attach(&mut kv, "k", 7).await;
    // Each run of the process uses up at least one second of the TTL, but is shorter than the TTL.
    for restarts in 0..10 {
        tokio::time::sleep(Duration::from_millis(1_700)).await;
        if !key_exists(&mut kv, "k").await {
            assert!(
                Duration::from_secs(TTL as u64) <= granted_at.elapsed(),
                "expired after {:?}",
                granted_at.elapsed()
            );
            assert!(0 < restarts, "the lease expired before the first restart");
            return;
        }
        member.signal(Signal::SIGTERM);
        member.wait();
        (member, kv) = test_dir.start().await;
    }
    panic!("the lease has not expired after {:?}\n{}", granted_at.elapsed(), test_dir.log());
}

#[tokio::test]
async fn lease_errors_match_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut kv) = test_dir.start().await;
    let mut client = lease_client(&test_dir).await;
    grant(&mut client, 1, 60).await;
    for (request, code, text) in [
        ((1, 60), Code::FailedPrecondition, "etcdserver: lease already exists"),
        ((1, 9_000_000_001), Code::OutOfRange, "etcdserver: too large lease TTL"),
    ] {
        let request = pb::LeaseGrantRequest { id: request.0, ttl: request.1 };
        let status = client.lease_grant(request).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (code, text));
    }
    let before = kv.put(pb::PutRequest { key: "k".into(), lease: 1, ..Default::default() }).await.unwrap();
    let revision = before.into_inner().header.unwrap().revision;
    let revoked = client.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.unwrap().into_inner();
    assert_eq!(revoked.header.unwrap().revision, revision + 1, "the revoke deleted the key");
    let status = client.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::NotFound, "etcdserver: requested lease not found"));
    let put = pb::PutRequest { key: "k".into(), lease: 1, ..Default::default() };
    let status = kv.put(put).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::NotFound, "etcdserver: requested lease not found"));
}

/// Puts with `lease` until it exists, and returns the revision of the first put that succeeds.
async fn first_put_with(mut kv: KvClient<Channel>, lease: i64) -> i64 {
    loop {
        match kv.put(pb::PutRequest { key: "leased".into(), lease, ..Default::default() }).await {
            Ok(response) => return response.into_inner().header.unwrap().revision,
            Err(status) => assert_eq!(status.code(), Code::NotFound),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_and_revoke_headers_have_the_applied_revision_under_concurrent_writes() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut kv) = test_dir.start().await;
    let mut client = lease_client(&test_dir).await;
    let mut writers = tokio::task::JoinSet::new();
    for mut kv in std::iter::repeat_n(kv.clone(), 8) {
        writers.spawn(async move {
            loop {
                attach(&mut kv, "background", 0).await;
            }
        });
    }
    for id in 1..=40 {
        let racers: Vec<_> = (0..4).map(|_| tokio::spawn(first_put_with(kv.clone(), id))).collect();
        tokio::task::yield_now().await;
        let granted = grant(&mut client, id, 600).await.header.unwrap().revision;
        for racer in racers {
            let put = racer.await.unwrap();
            assert!(granted < put, "lease {id} was granted at revision {granted}, but used by a put at {put}");
        }
        let revoked = client.lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap().into_inner();
        let revoked = revoked.header.unwrap().revision;
        for (revision, count) in [(revoked - 1, 1), (revoked, 0)] {
            let range = kv.range(pb::RangeRequest { key: "leased".into(), revision, ..Default::default() });
            assert_eq!(range.await.unwrap().into_inner().count, count, "lease {id} was revoked at {revoked}");
        }
    }
}
