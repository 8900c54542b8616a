//! Tests members whose fsyncs are slow or hang. `make sick-drill` measures what etcd's client sees.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use detcd_common::status::HEALTH_PROBE_KEY;
use detcd_core::backup::segment::Segment;
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use tonic::Request;

use super::{Cluster, Node};
use crate::member::{Member, free_port};
use crate::proxy::Server;

const WRAPPER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/conformance/internal/slow/testdata/slowdisk.c");
pub(super) const REFUSAL: &str = "there is no connection available";
pub(super) const HANG_MILLIS: u64 = 3_600_000;

/// Also returns the metrics ports.
async fn start() -> (Cluster, Vec<u16>) {
    start_with(&[]).await
}

async fn start_with(args: &[&str]) -> (Cluster, Vec<u16>) {
    start_prepared("true", |node| node.test_dir.add_args(args)).await
}

/// `script` runs in the shell that starts a member.
pub(super) async fn start_prepared(script: &str, mut prepare: impl FnMut(&mut Node)) -> (Cluster, Vec<u16>) {
    let mut ports = Vec::new();
    let cluster = Cluster::start_with(3, |node| {
        let port = free_port();
        ports.push(port);
        prepare(node);
        node.test_dir.add_args(&[&format!("--listen-metrics-urls=http://127.0.0.1:{port}")]);
        let wrapper = node.test_dir.directory.join("slowdisk");
        assert!(Command::new("cc").args(["-pthread", WRAPPER, "-o"]).arg(&wrapper).status().unwrap().success());
        let script = format!(r#"{script}; exec '{0}' '{0}.delays' "$0" "$@""#, wrapper.display());
        node.process = Some(Member::run(node.test_dir.command_after_shell(&script)));
    })
    .await;
    // A follower receives entries without waiting for its disk only after it has acknowledged one.
    let leader = &cluster.nodes[cluster.leader().await];
    for node in cluster.nodes.iter().filter(|node| !std::ptr::eq(*node, leader)) {
        let id = node.id().await;
        leader.test_dir.wait_for_metric(&format!(r#"etcd_server_follower_lag_entries{{server_id="{id:x}"}} 0"#)).await;
    }
    (cluster, ports)
}

async fn start_with_hung_leader() -> (Cluster, usize) {
    let (cluster, _) = start().await;
    let sick = cluster.leader().await;
    delay(&cluster.nodes[sick], HANG_MILLIS, 0);
    cluster.nodes[sick].put("a", "1").await;
    (cluster, sick)
}

pub(super) fn delay(node: &Node, wal_millis: u64, store_millis: u64) {
    std::fs::write(node.test_dir.directory.join("slowdisk.delays"), format!("{wal_millis} {store_millis}")).unwrap();
}

/// Writes so many entries that a follower with a hung WAL sends its clients away.
pub(super) async fn fill_window_of_appends(leader: &Node) {
    for _ in 0..300 {
        leader.put("filler", "").await;
    }
}

pub(super) fn as_go_client<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("client-api-version", "3.7".parse().unwrap());
    request
}

async fn count(node: &Node, serializable: bool) -> Result<i64, String> {
    let request = as_go_client(pb::RangeRequest { key: "a".into(), serializable, ..Default::default() });
    let result = node.kv().range(request).await;
    result.map(|response| response.get_ref().count).map_err(|status| status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_a_hung_wal_responds_is_named_and_recovers() {
    let (cluster, ports) = start().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let sick = &cluster.nodes[follower];
    let id = sick.id().await;
    delay(sick, HANG_MILLIS, 0);
    sick.put("a", "1").await;
    for index in [follower, leader] {
        let test_dir = &cluster.nodes[index].test_dir;
        test_dir.wait_for_metric(&format!(r#"etcd_server_member_sick{{cause="disk",server_id="{id:x}"}} 1"#)).await;
        test_dir.wait_for_log("a member is sick").await;
        assert!(test_dir.get(ports[index], "/").contains(&format!("Member {id:x} is sick (disk)")));
    }
    assert!(sick.test_dir.get(sick.test_dir.client_port, "/readyz?verbose").contains("this member is sick (disk)"));
    assert_eq!(count(sick, false).await, Ok(1), "the member can serve, so it does");
    fill_window_of_appends(&cluster.nodes[leader]).await;
    sick.test_dir.wait_for_log("sending clients to other members").await;
    let mut list = as_go_client(pb::MemberListRequest { linearizable: true });
    list.metadata_mut().insert(HEALTH_PROBE_KEY, "true".parse().unwrap());
    assert_eq!(sick.cluster().member_list(list).await.unwrap_err().message(), REFUSAL);
    assert_eq!(count(sick, true).await, Ok(1));
    assert_eq!(count(sick, false).await.unwrap_err(), REFUSAL);
    // Unlike gRPC's Go library, hyper can still send a request on a connection that is closing.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(count(sick, false).await, Ok(1), "a request that returns is served");
    delay(sick, 0, 0);
    sick.test_dir.wait_for_log("no longer sending clients").await;
    assert_eq!(count(sick, false).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_a_hung_wal_is_not_ready_although_it_serves() {
    let (cluster, _) = start().await;
    let sick = &cluster.nodes[cluster.follower().await];
    let wait_for_readiness = async |expected: &str| {
        let started = Instant::now();
        loop {
            let response = sick.test_dir.get(sick.test_dir.client_port, "/readyz?verbose");
            if response.contains(expected) {
                return;
            }
            assert!(started.elapsed() < super::TIMEOUT, "{response}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    delay(sick, HANG_MILLIS, 0);
    sick.put("a", "1").await;
    wait_for_readiness("[-]linearizable_read failed: this member is sick (disk)").await;
    sick.put("a", "2").await;
    delay(sick, 0, 0);
    wait_for_readiness("[+]linearizable_read ok").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_waits_for_a_slow_wal() {
    let (cluster, _) = start().await;
    let slow = &cluster.nodes[cluster.follower().await];
    let syncs = || {
        let metrics = slow.test_dir.get(slow.test_dir.client_port, "/metrics");
        crate::monitoring::value(&metrics, "etcd_disk_wal_fsync_duration_seconds_count")
    };
    delay(slow, 1_200, 0);
    let before = syncs();
    slow.put("a", "1").await;
    let response = slow.test_dir.get(slow.test_dir.client_port, "/readyz?verbose");
    assert!(response.contains("[+]linearizable_read ok"), "{response}");
    assert!(before < syncs(), "the member was ready before it had synced the put");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_hung_wal_or_store_hands_over_and_restarts_with_all_writes() {
    for (wal_millis, store_millis, signal) in [(HANG_MILLIS, 0, Signal::SIGKILL), (0, HANG_MILLIS, Signal::SIGTERM)] {
        let (mut cluster, _) = start().await;
        let sick = cluster.leader().await;
        delay(&cluster.nodes[sick], wal_millis, store_millis);
        cluster.nodes[sick].put("a", "1").await;
        let revision = cluster.nodes[cluster.leader_except(Some(sick)).await].put("a", "2").await;
        cluster.nodes[sick].signal(signal);
        delay(&cluster.nodes[sick], 0, 0);
        cluster.nodes[sick].wait_for_exit();
        cluster.nodes[sick].start().await;
        assert_eq!(cluster.wait_for_convergence().await, revision);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_were_forwarded_to_a_paused_leader_are_applied_once_by_its_successor() {
    // A longer election timeout also lengthens the request timeout, and the time for which writes are held.
    let cluster = Cluster::start_with_flags(3, &["--election-timeout=2000"]).await;
    let (paused, follower) = (cluster.leader().await, &cluster.nodes[cluster.follower().await]);
    let before = follower.put("a", "0").await;
    cluster.nodes[paused].pause();
    let put = async |_| follower.kv().put(pb::PutRequest { key: "a".into(), ..Default::default() }).await;
    let resume = async {
        cluster.leader_except(Some(paused)).await;
        cluster.nodes[paused].signal(Signal::SIGCONT);
    };
    let (results, ()) = futures_util::future::join(futures_util::future::join_all((0..10).map(put)), resume).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(cluster.wait_for_convergence().await, before + 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_that_times_out_on_a_stalled_member_is_retryable() {
    let (cluster, sick) = start_with_hung_leader().await;
    let leader = &cluster.nodes[cluster.leader_except(Some(sick)).await];
    // More than a follower receives before it has acknowledged the leader's first probe.
    for _ in 0..4 {
        leader.put("a", &"2".repeat(1_200_000)).await;
    }
    let mut auth = pb::auth_client::AuthClient::new(cluster.nodes[sick].channel.clone());
    assert_eq!(auth.authenticate(pb::AuthenticateRequest::default()).await.unwrap_err().message(), REFUSAL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_leader_responds_before_it_has_acknowledged_its_successor() {
    let (cluster, sick) = start_with_hung_leader().await;
    let revision = cluster.nodes[cluster.leader_except(Some(sick)).await].put("a", "2").await;
    assert_eq!(cluster.nodes[sick].put("a", "3").await, revision + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_backup_does_not_claim_a_revision_that_the_store_could_not_commit() {
    let archive = tempfile::tempdir().unwrap();
    let (mut cluster, _) =
        start_with(&[&format!("--backup-url={}", archive.path().display()), "--backup-interval=1h"]).await;
    let (leader, sick) = (cluster.leader().await, cluster.follower().await);
    cluster.nodes[leader].test_dir.wait_for_metric("\netcd_backup_revision 1\n").await;
    // The first changes are uploaded at once, and the next after the interval.
    cluster.nodes[sick].put("a", "0").await;
    let started = Instant::now();
    while uploaded_changes(archive.path()).is_empty() {
        assert!(started.elapsed() < Duration::from_secs(30), "no changes were uploaded");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.nodes[sick].put("a", "0").await;
    // This returns after a commit.
    cluster.nodes[sick].kv().compact(pb::CompactionRequest { revision: 1, physical: true }).await.unwrap();
    delay(&cluster.nodes[sick], HANG_MILLIS, 0);
    cluster.nodes[sick].put("a", "1").await;
    // The follower learns the time of that revision from the leader.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let outdated_millis = detcd_io::clock::wall_millis();
    for other in (0..3).filter(|other| *other != sick) {
        cluster.nodes[other].process = None;
    }
    cluster.nodes[sick].signal(Signal::SIGTERM);
    let test_dir = &cluster.nodes[sick].test_dir;
    test_dir.wait_for_log("the last changes before shutdown").await;
    assert!(test_dir.log().contains("committed only up to revision 3"), "{}", test_dir.log());
    let segments = uploaded_changes(archive.path());
    assert!(segments.iter().all(|segment| segment.millis <= outdated_millis), "{segments:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_proposals_wait_for_a_leader_that_cannot_apply() {
    // With this timeout, the leader does not hand over during the test.
    let (cluster, _) = start_with(&["--election-timeout=20000", "--memory-budget=64MiB"]).await;
    let (leader, follower) = (&cluster.nodes[cluster.leader().await], &cluster.nodes[cluster.follower().await]);
    delay(leader, 0, HANG_MILLIS);
    for _ in 0..10 {
        follower.put("a", &"1".repeat(1_000_000)).await;
    }
    let writer = async |_| {
        for _ in 0..40 {
            let (mut kv, put) = (follower.kv(), pb::PutRequest { key: "a".into(), ..Default::default() });
            if tokio::time::timeout(Duration::from_secs(3), kv.put(put)).await.is_err() {
                break;
            }
        }
    };
    futures_util::future::join_all((0..200).map(writer)).await;
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(leader.channel.clone());
    let status = maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert!((1..5_000).contains(&(status.raft_index - status.raft_applied_index)), "{status:?}");
    delay(leader, 0, 0);
    follower.put("a", "2").await;
}

fn uploaded_changes(archive: &Path) -> Vec<Segment> {
    let timelines = archive.read_dir().unwrap().flatten();
    let objects = timelines.flat_map(|timeline| timeline.path().join("changes").read_dir()).flatten().flatten();
    objects.filter_map(|object| Some(Segment::parse(&format!("changes/{}", object.file_name().display()))?.0)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_avoids_a_sick_member_until_it_recovers() {
    let (cluster, _) = start().await;
    let address = |node: &Node| format!("127.0.0.1:{}", node.test_dir.client_port);
    let proxy = Server::proxy(&cluster.nodes.iter().map(address).collect::<Vec<_>>().join(","), &[]).await;
    let sick = &cluster.nodes[cluster.follower().await];
    let id = sick.id().await;
    let wait_until_used = async |is_used: bool| {
        let started = Instant::now();
        loop {
            let mut members = Vec::new();
            for _ in 0..6 {
                let put = proxy.kv().put(pb::PutRequest { key: "a".into(), ..Default::default() }).await;
                members.extend(put.ok().map(|response| response.into_inner().header.unwrap().member_id));
            }
            if members.len() == 6 && members.contains(&id) == is_used {
                return;
            }
            assert!(started.elapsed() < super::TIMEOUT, "{id} in {members:?}");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    wait_until_used(true).await;
    delay(sick, HANG_MILLIS, 0);
    fill_window_of_appends(&cluster.nodes[cluster.leader().await]).await;
    wait_until_used(false).await;
    delay(sick, 0, 0);
    wait_until_used(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_holds_back_the_proposals_of_its_last_follower_stays_the_leader() {
    let (cluster, _) = start_with(&["--memory-limit=128MiB"]).await;
    let index = cluster.leader().await;
    let (leader, follower) = (&cluster.nodes[index], &cluster.nodes[(index + 1) % 3]);
    let term = leader.status().await.unwrap().raft_term;
    cluster.nodes[(index + 2) % 3].pause();
    delay(leader, HANG_MILLIS, 0);
    let put = |node: &Node| {
        let mut kv = node.kv();
        let put = pb::PutRequest { key: "k".into(), value: vec![7; 1_100_000].into(), ..Default::default() };
        tokio::spawn(async move { kv.put(put).await })
    };
    // The first six fill the leader's log, and the next two its inbox.
    let mut puts: Vec<_> = (0..6).map(|_| put(leader)).collect();
    tokio::time::sleep(Duration::from_millis(500)).await;
    puts.extend((0..6).map(|_| put(follower)));
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    delay(leader, 0, 0);
    for put in puts {
        put.await.unwrap().unwrap();
    }
    assert_eq!(follower.status().await.unwrap().raft_term, term, "{}", cluster.logs());
}
