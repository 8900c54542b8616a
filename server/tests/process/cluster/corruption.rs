//! Changes the store of a stopped member without breaking a checksum, as a bug in apply would. Comparisons between the
//! members must detect that.

use std::path::Path;
use std::time::{Duration, Instant};

use detcd_io::store::backend::{Backend as _, RawRow, ScanRange, Visit};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::lmdb::Lmdb;
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use super::{Cluster, TIMEOUT};

const ORIGINAL: &str = "what was written";
const CORRUPTED: &str = "what was w~itten";

/// Changes a value in a stopped member's store, with valid checksums.
async fn corrupt_store(data_dir: &Path) {
    let (store, mut rows) = (Lmdb::open(&data_dir.join("member/lmdb")).unwrap(), Vec::new());
    let mut visit = |key: &[u8], value: &[u8]| {
        if let Some(head) = value.strip_suffix(ORIGINAL.as_bytes()) {
            let value = Some([head, CORRUPTED.as_bytes()].concat().into());
            rows.push(RawRow { bucket: Bucket::Key, key: key.to_vec().into(), value });
        }
        Visit::Continue
    };
    store.scan(ScanRange::all(Bucket::Key), &mut visit).unwrap();
    assert_eq!(rows.len(), 1, "the value is not in the store");
    store.load(&rows).await.unwrap();
}

fn stop(cluster: &mut Cluster, index: usize) {
    cluster.nodes[index].signal(Signal::SIGTERM);
    cluster.nodes[index].wait_for_exit();
}

/// Writes a few keys, including the one to corrupt, and stops a follower. Returns its index, its ID and that key's
/// revision.
async fn write_and_stop_follower(cluster: &mut Cluster) -> (usize, u64, i64) {
    let via = cluster.leader().await;
    for key in ["a", "b", "c"] {
        cluster.nodes[via].put(key, "x").await;
    }
    let revision = cluster.nodes[via].put("changed", ORIGINAL).await;
    cluster.nodes[via].put("d", "x").await;
    cluster.wait_for_convergence().await;
    let index = cluster.follower().await;
    let id = cluster.nodes[index].id().await;
    stop(cluster, index);
    (index, id, revision)
}

async fn alarms(cluster: &Cluster, via: usize) -> Vec<(u64, i32)> {
    let request = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get.into(), ..Default::default() };
    let response = cluster.nodes[via].maintenance().alarm(request).await.unwrap().into_inner();
    response.alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect()
}

async fn wait_for(message: &str, cluster: &Cluster, condition: impl AsyncFn() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < TIMEOUT, "{message}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_identifies_corrupt_member_and_replacement_repairs_cluster() {
    let mut cluster = Cluster::start_with_flags(3, &["--corrupt-check-time=500ms"]).await;
    let (index, id, revision) = write_and_stop_follower(&mut cluster).await;
    corrupt_store(&cluster.nodes[index].test_dir.data_dir()).await;
    cluster.nodes[index].start().await;
    let expected_alarms = vec![(id, pb::AlarmType::Corrupt.into())];
    wait_for("no CORRUPT alarm", &cluster, async || alarms(&cluster, index).await == expected_alarms).await;
    let leader = cluster.leader_except(Some(index)).await;
    let location = format!("\"revision\":{revision},\"first_key\":\"changed\",\"last_key\":\"changed\"");
    wait_for("corrupt key not logged", &cluster, async || cluster.nodes[leader].test_dir.log().contains(&location))
        .await;
    let log = cluster.nodes[leader].test_dir.log();
    assert!(
        log.contains("members' data differs from the majority") && log.contains(&format!("{id:x} (m{index})")),
        "{log}"
    );
    let test_dir = &cluster.nodes[leader].test_dir;
    let metric = format!("\netcd_server_corrupt_revision{{server_id=\"{id:x}\"}} ");
    let series = format!("{{first_key=\"changed\",last_key=\"changed\",server_id=\"{id:x}\"}} {revision}\n");
    test_dir.wait_for_metric(&format!("\netcd_server_corrupt_revision{series}")).await;
    let put = pb::PutRequest { key: "e".into(), ..Default::default() };
    assert_eq!(cluster.nodes[leader].kv().put(put).await.unwrap_err().message(), "etcdserver: corrupt cluster");

    // The documented repair procedure.
    cluster.remove(leader, id).await;
    cluster.nodes[index].wait_for_exit();
    std::fs::remove_dir_all(cluster.nodes[index].test_dir.data_dir()).unwrap();
    cluster.join(leader, index, false).await;
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        member_id: id,
        alarm: pb::AlarmType::Corrupt.into(),
    };
    cluster.nodes[leader].maintenance().alarm(request).await.unwrap();
    cluster.nodes[index].wait_until_serving().await;
    cluster.nodes[index].put("e", "x").await;
    cluster.wait_for_convergence().await;
    let cleared = format!("{metric}0\n");
    wait_for("the corruption metric is still set", &cluster, async || {
        let test_dir = &cluster.nodes[cluster.leader().await].test_dir;
        let metrics = test_dir.get(test_dir.client_port, "/metrics");
        !metrics.contains("\netcd_server_corrupt_revision{") || metrics.contains(&cleared)
    })
    .await;
    assert!(alarms(&cluster, leader).await.is_empty(), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compact_hash_check_identifies_corrupt_member() {
    let flags = ["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=500ms"];
    let mut cluster = Cluster::start_with_flags(3, &flags).await;
    let (index, id, _) = write_and_stop_follower(&mut cluster).await;
    corrupt_store(&cluster.nodes[index].test_dir.data_dir()).await;
    cluster.nodes[index].start().await;
    let leader = cluster.leader_except(Some(index)).await;
    let revision = cluster.nodes[leader].put("f", "x").await;
    cluster.nodes[leader].kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    let expected_alarms = vec![(id, pb::AlarmType::Corrupt.into())];
    wait_for("no CORRUPT alarm", &cluster, async || alarms(&cluster, leader).await == expected_alarms).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_corrupt_check_stops_only_the_corrupt_member() {
    let mut cluster = Cluster::start_with_flags(3, &["--feature-gates=InitialCorruptCheck=true"]).await;
    let (index, id, _) = write_and_stop_follower(&mut cluster).await;
    // Restart all members at once, as after a power loss, so that they check against each other.
    let others = [(index + 1) % 3, (index + 2) % 3];
    others.iter().for_each(|other| stop(&mut cluster, *other));
    (0..3).for_each(|node| cluster.nodes[node].spawn());
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
    }
    stop(&mut cluster, index);
    corrupt_store(&cluster.nodes[index].test_dir.data_dir()).await;
    cluster.nodes[index].spawn();
    assert_eq!(cluster.nodes[index].wait_for_exit().code(), Some(1));
    let log = cluster.nodes[index].test_dir.log();
    let last = log.lines().last().unwrap();
    assert!(last.contains(&format!("{id:x} found data inconsistency with peers")), "{last}");
    assert!(last.contains("remove it from the cluster and re-add it"), "{last}");

    // Healthy members can still restart while a corrupt one is running.
    let flag = "--feature-gates=InitialCorruptCheck=false";
    cluster.nodes[index].test_dir.add_args(&[flag]);
    cluster.nodes[index].start().await;
    stop(&mut cluster, others[0]);
    cluster.nodes[others[0]].start().await;
    let log = cluster.nodes[others[0]].test_dir.log();
    assert!(log.contains("peer's data differs from the majority"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_comparison_raises_the_alarm_without_accusing_or_repairing_a_member() {
    let mut cluster = Cluster::start_with_flags(3, &["--store-scrub-interval=500ms"]).await;
    let (index, id, _) = write_and_stop_follower(&mut cluster).await;
    corrupt_store(&cluster.nodes[index].test_dir.data_dir()).await;
    cluster.nodes[index].start().await;
    let expected_alarms = vec![(0, pb::AlarmType::Corrupt.into())];
    wait_for("no CORRUPT alarm", &cluster, async || alarms(&cluster, index).await == expected_alarms).await;
    let leader = cluster.leader_except(Some(index)).await;
    cluster.nodes[leader].test_dir.wait_for_log(&format!("\"minority\":\"{id:x} (m{index})\"")).await;
    cluster.nodes[index].test_dir.wait_for_metric("\netcd_store_repairs_total 0\n").await;
    let digest = |node: usize| {
        let test_dir = &cluster.nodes[node].test_dir;
        test_dir.get(test_dir.peer_port, "/members/digest/1/6").rsplit_once("\r\n").unwrap().1.to_owned()
    };
    assert!(digest((index + 1) % 3) == digest((index + 2) % 3) && digest(index) != digest(leader), "{}", digest(index));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_lease_or_role_is_reported_without_an_alarm() {
    let mut cluster = Cluster::start_with_flags(3, &["--store-scrub-interval=100ms"]).await;
    let channel = cluster.nodes[0].channel.clone();
    pb::auth_client::AuthClient::new(channel.clone())
        .role_add(pb::AuthRoleAddRequest { name: "r".into() })
        .await
        .unwrap();
    for id in 1..300 {
        pb::lease_client::LeaseClient::new(channel.clone())
            .lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 })
            .await
            .unwrap();
    }
    assert!(!cluster.logs().contains("roles differ"));
    for (bucket, key, fields) in [
        (Bucket::Lease, &1_i64.to_be_bytes()[..], r#""leases_differ":true,"auth_differs":false"#),
        (Bucket::AuthRoles, b"r", r#""auth_differs":true"#),
    ] {
        let (index, ..) = write_and_stop_follower(&mut cluster).await;
        let store = Lmdb::open(&cluster.nodes[index].test_dir.data_dir().join("member/lmdb")).unwrap();
        store.load(&[RawRow { bucket, key: key.to_vec().into(), value: None }]).await.unwrap();
        drop(store);
        cluster.nodes[index].start().await;
        let leader = &cluster.nodes[cluster.leader().await].test_dir;
        leader.wait_for_log(fields).await;
        if bucket == Bucket::Lease {
            leader.wait_for_metric("\netcd_server_metadata_mismatches 1\n").await;
        }
        assert_eq!(alarms(&cluster, index).await, []);
    }
}
