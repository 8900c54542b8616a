//! Corrupts the store of a stopped member, as a faulty disk would. The corruption must be detected and attributed, and
//! the member excluded and replaced.

use std::path::Path;
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use super::{Cluster, PATIENCE};

const RIGHT: &str = "what was written";
const WRONG: &str = "what was w~itten";

/// Corrupts a value in a stopped member's store.
fn change_store(data_dir: &Path) {
    let path = data_dir.join("member/lmdb/data.mdb");
    let mut bytes = std::fs::read(&path).unwrap();
    let places: Vec<usize> =
        (0..bytes.len() - RIGHT.len()).filter(|at| bytes[*at..].starts_with(RIGHT.as_bytes())).collect();
    assert!(!places.is_empty(), "the value is not in the store");
    for at in places {
        bytes[at..at + WRONG.len()].copy_from_slice(WRONG.as_bytes());
    }
    std::fs::write(&path, bytes).unwrap();
}

fn stop(cluster: &mut Cluster, place: usize) {
    cluster.nodes[place].signal(Signal::SIGTERM);
    cluster.nodes[place].ended();
}

/// Writes a few keys, including the one to corrupt, and stops a follower. Returns its index, its ID and that key's
/// revision.
async fn written(cluster: &mut Cluster) -> (usize, u64, i64) {
    let by = cluster.leader().await;
    for key in ["a", "b", "c"] {
        cluster.nodes[by].put(key, "x").await;
    }
    let revision = cluster.nodes[by].put("changed", RIGHT).await;
    cluster.nodes[by].put("d", "x").await;
    cluster.agree().await;
    let place = cluster.follower().await;
    let id = cluster.nodes[place].id().await;
    stop(cluster, place);
    (place, id, revision)
}

async fn alarms(cluster: &Cluster, by: usize) -> Vec<(u64, i32)> {
    let request = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get.into(), ..Default::default() };
    let told = cluster.nodes[by].maintenance().alarm(request).await.unwrap().into_inner();
    told.alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect()
}

async fn wait_for(what: &str, cluster: &Cluster, is_so: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !is_so().await {
        assert!(began.elapsed() < PATIENCE, "{what}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_names_the_member_that_holds_other_data_and_the_cluster_can_be_mended() {
    let mut cluster = Cluster::of_with(3, &["--corrupt-check-time=500ms"]).await;
    let (place, id, revision) = written(&mut cluster).await;
    change_store(&cluster.nodes[place].home.data_dir());
    cluster.nodes[place].start().await;
    let raised = vec![(id, pb::AlarmType::Corrupt.into())];
    wait_for("nobody is accused", &cluster, async || alarms(&cluster, place).await == raised).await;
    let by = cluster.leader_but(Some(place)).await;
    let begins = format!("\"revision\":{revision},\"first_key\":\"changed\",\"last_key\":\"changed\"");
    wait_for("the change is not found", &cluster, async || cluster.nodes[by].home.log().contains(&begins)).await;
    let log = cluster.nodes[by].home.log();
    assert!(
        log.contains("these members hold other data than most") && log.contains(&format!("{id:x} (m{place})")),
        "{log}"
    );
    let home = &cluster.nodes[by].home;
    let metric = format!("\netcd_server_corrupt_revision{{server_id=\"{id:x}\"}} ");
    let named = format!("{{first_key=\"changed\",last_key=\"changed\",server_id=\"{id:x}\"}} {revision}\n");
    home.counts(&format!("\netcd_server_corrupt_revision{named}")).await;
    let put = pb::PutRequest { key: "e".into(), ..Default::default() };
    assert_eq!(cluster.nodes[by].kv().put(put).await.unwrap_err().message(), "etcdserver: corrupt cluster");

    // The documented repair procedure.
    cluster.remove(by, id).await;
    cluster.nodes[place].ended();
    std::fs::remove_dir_all(cluster.nodes[place].home.data_dir()).unwrap();
    cluster.join(by, place, false).await;
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        member_id: id,
        alarm: pb::AlarmType::Corrupt.into(),
    };
    cluster.nodes[by].maintenance().alarm(request).await.unwrap();
    cluster.nodes[place].serves().await;
    cluster.nodes[place].put("e", "x").await;
    cluster.agree().await;
    let calm = format!("{metric}0\n");
    wait_for("it is still accused", &cluster, async || {
        let home = &cluster.nodes[cluster.leader().await].home;
        let metrics = home.get(home.client_port, "/metrics");
        !metrics.contains("\netcd_server_corrupt_revision{") || metrics.contains(&calm)
    })
    .await;
    assert!(alarms(&cluster, by).await.is_empty(), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compactions_tell_who_holds_other_data() {
    let flags = ["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=500ms"];
    let mut cluster = Cluster::of_with(3, &flags).await;
    let (place, id, _) = written(&mut cluster).await;
    change_store(&cluster.nodes[place].home.data_dir());
    cluster.nodes[place].start().await;
    let by = cluster.leader_but(Some(place)).await;
    let revision = cluster.nodes[by].put("f", "x").await;
    cluster.nodes[by].kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    let raised = vec![(id, pb::AlarmType::Corrupt.into())];
    wait_for("nobody is accused", &cluster, async || alarms(&cluster, by).await == raised).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_holds_other_data_does_not_start_and_keeps_no_other_from_it() {
    let mut cluster = Cluster::of_with(3, &["--feature-gates=InitialCorruptCheck=true"]).await;
    let (place, id, _) = written(&mut cluster).await;
    // Restart all members at once, as after a power loss, so that they check against each other.
    let others = [(place + 1) % 3, (place + 2) % 3];
    others.iter().for_each(|other| stop(&mut cluster, *other));
    (0..3).for_each(|node| cluster.nodes[node].spawn());
    for node in &mut cluster.nodes {
        node.serves().await;
    }
    stop(&mut cluster, place);
    change_store(&cluster.nodes[place].home.data_dir());
    cluster.nodes[place].spawn();
    assert_eq!(cluster.nodes[place].ended().code(), Some(1));
    let log = cluster.nodes[place].home.log();
    let last = log.lines().last().unwrap();
    assert!(last.contains(&format!("{id:x} found data inconsistency with peers")), "{last}");
    assert!(last.contains("remove it from the cluster, and add it anew"), "{last}");

    // Healthy members can still restart while a corrupt one is running.
    let flag = "--feature-gates=InitialCorruptCheck=false";
    cluster.nodes[place].home.add(&[flag]);
    cluster.nodes[place].start().await;
    stop(&mut cluster, others[0]);
    cluster.nodes[others[0]].start().await;
    let log = cluster.nodes[others[0]].home.log();
    assert!(log.contains("another member holds other data than most"), "{log}");
}
