//! Tests `--auto-cluster` and `--auto-promote-learners`.

use std::fs;
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use super::load::Load;
use super::{Cluster, Node, TIMEOUT};
use crate::member::Member;
use crate::store_damage::replace_in_store;

/// Stopped members with the same cluster flags.
fn prepare(slots: usize, size: usize) -> Cluster {
    let directory = tempfile::tempdir().unwrap();
    let mut nodes: Vec<_> = (0..slots).map(|number| Node::new(&directory, number)).collect();
    let list = nodes.iter().map(|node| node.test_dir.initial_cluster_entry()).collect::<Vec<_>>().join(",");
    for node in &mut nodes {
        node.test_dir.use_discovery(&[
            &format!("--auto-cluster={list}"),
            &format!("--auto-cluster-size-file={}/size", directory.path().display()),
            &format!("--auto-cluster-recovery-file={}/recovery", directory.path().display()),
            &format!("--auto-cluster-secret-file={}/secret", directory.path().display()),
        ]);
    }
    let cluster = Cluster { nodes, directory };
    write(&cluster, "size", &size.to_string());
    write(&cluster, "secret", "0123456789abcdef\n");
    cluster
}

fn write(cluster: &Cluster, file: &str, text: &str) {
    fs::write(cluster.directory.path().join(file), text).unwrap();
}

fn wipe(node: &mut Node) {
    node.kill();
    fs::remove_dir_all(node.test_dir.data_dir()).unwrap();
}

/// Waits until the cluster consists of `size` serving voters, and returns their IDs.
async fn wait_for_size(cluster: &mut Cluster, size: usize) -> Vec<u64> {
    let mut ids = Vec::new();
    for node in &mut cluster.nodes[..size] {
        node.wait_until_serving().await;
    }
    let started = Instant::now();
    while ids.len() != size {
        assert!(started.elapsed() < TIMEOUT, "{ids:x?}\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(50)).await;
        let list = cluster.nodes[0].cluster().member_list(pb::MemberListRequest { linearizable: true }).await;
        ids = list.map(|list| list.get_ref().members.iter().map(|member| member.id).collect()).unwrap_or_default();
    }
    ids
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_scales_with_leftover_volumes_and_replaces_a_wiped_member_under_load() {
    let mut cluster = prepare(5, 3);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 3).await;
    let load = Load::start(&cluster, 0);
    write(&cluster, "size", "5");
    let first = wait_for_size(&mut cluster, 5).await;

    // One surplus member is removed while it is stopped, and the other while it runs.
    cluster.nodes[4].signal(Signal::SIGTERM);
    cluster.nodes[4].wait_for_exit();
    write(&cluster, "size", "3");
    wait_for_size(&mut cluster, 3).await;
    cluster.nodes[3].test_dir.wait_for_log("set the data of the removed member aside").await;

    write(&cluster, "size", "5");
    wipe(&mut cluster.nodes[1]);
    cluster.nodes[1].spawn();
    cluster.nodes[4].spawn();
    let second = wait_for_size(&mut cluster, 5).await;
    assert_eq!(second.iter().filter(|id| first.contains(id)).count(), 2);
    assert!(cluster.nodes[3].test_dir.data_dir().join("member.removed").exists());
    load.wait_for_writes(20).await;
    load.check(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_members_bootstrap_neither_as_a_majority_nor_beside_a_backup() {
    let mut cluster = prepare(3, 3);
    let archive = cluster.directory.path().join("archive");
    for node in &mut cluster.nodes {
        node.test_dir.add_args(&[&format!("--backup-url={}", archive.display()), "--backup-interval=100ms"]);
        node.spawn();
    }
    cluster.nodes[0].test_dir.wait_for_log("cannot check --backup-url").await;
    fs::create_dir(&archive).unwrap();
    wait_for_size(&mut cluster, 3).await;
    cluster.nodes[cluster.leader().await].test_dir.wait_for_log("uploaded a full backup snapshot").await;
    cluster.nodes[2].kill();
    cluster.nodes[..2].iter_mut().for_each(wipe);
    fs::remove_file(cluster.nodes[0].test_dir.directory.join("log")).unwrap();
    cluster.nodes[..2].iter_mut().for_each(Node::spawn);
    cluster.nodes[0].test_dir.wait_for_log("no report from m2").await;
    cluster.nodes[2].spawn();
    cluster.nodes[0].test_dir.wait_for_log("m2 has data, but the cluster has no leader").await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    write(&cluster, "size", "1");
    cluster.nodes[0].test_dir.wait_for_log("m0 has seen a cluster").await;
    cluster.nodes[0].kill();
    cluster.nodes.iter().for_each(|node| fs::remove_dir_all(node.test_dir.data_dir()).unwrap());
    cluster.nodes.iter_mut().for_each(Node::spawn);
    let first = &cluster.nodes[0].test_dir;
    first.wait_for_log("a backup exists").await;
    assert!(first.get(first.client_port, "/livez").starts_with("HTTP/1.1 200"));
    assert!(first.get(first.client_port, "/readyz").starts_with("HTTP/1.1 503"));
    assert!(!first.data_dir().join("member/wal").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_needs_the_secret_but_no_user() {
    let mut cluster = prepare(2, 1);
    cluster.nodes[0].start().await;
    let mut auth = pb::auth_client::AuthClient::new(cluster.nodes[0].channel.clone());
    let options = Some(detcd_proto::authpb::UserAddOptions { no_password: true });
    auth.user_add(pb::AuthUserAddRequest { name: "root".into(), options, ..Default::default() }).await.unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    write(&cluster, "size", "many");
    cluster.nodes[0].test_dir.wait_for_log("failed to read the desired cluster size").await;
    write(&cluster, "size", "\u{feff}2\r\n");
    write(&cluster, "secret", "another secret, long enough");
    cluster.nodes[1].spawn();
    cluster.nodes[1].test_dir.wait_for_log("no report from m0: invalid signature").await;
    cluster.nodes[1].kill();
    assert!(!cluster.nodes[0].test_dir.log().contains("add a learner"));
    write(&cluster, "secret", "\u{feff}0123456789abcdef\r\n");
    cluster.nodes[1].start().await;
    cluster.nodes[0].test_dir.wait_for_log("promote a learner").await;
}

#[tokio::test]
async fn unsafe_auto_cluster_flags_are_refused() {
    for (flag, error) in [
        ("--auto-cluster-secret-file=", "members must authenticate each other"),
        ("--auto-cluster-secret-file=/dev/null", "at least 16 bytes"),
        ("--auto-cluster-size-file=/dev/null", "/dev/null: the size must be"),
        ("--auto-cluster-size=1", "exactly one of"),
        ("--force-new-cluster", "cannot be combined with --force-new-cluster"),
        ("--name=other", "such as m0"),
        ("--auto-cluster=m{n}=http://127.0.0.1:1", "m1=http://127.0.0.1:1 repeats"),
    ] {
        let mut cluster = prepare(1, 1);
        let node = &mut cluster.nodes[0];
        node.test_dir.add_args(&[flag]);
        node.spawn();
        assert_eq!(node.wait_for_exit().code(), Some(1));
        assert!(node.test_dir.log().contains(error), "{}", node.test_dir.log());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_is_promoted_without_auto_cluster() {
    let mut cluster = Cluster::start_with_flags(1, &["--auto-promote-learners"]).await;
    cluster.add(0, true).await;
    cluster.nodes[1].wait_until_serving().await;
    assert!(!cluster.nodes[1].status().await.unwrap().is_learner);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_member_that_has_seen_a_cluster_prevents_a_bootstrap_after_its_restart() {
    let mut cluster = prepare(2, 1);
    cluster.nodes[0].start().await;
    cluster.nodes[1].spawn();
    cluster.nodes[1].test_dir.wait_for_log("beyond the desired size").await;
    cluster.nodes[1].kill();
    wipe(&mut cluster.nodes[0]);
    write(&cluster, "size", "2");
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.nodes[0].test_dir.wait_for_log("has seen a cluster").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_another_cluster_keeps_the_data_of_the_removed_member() {
    let mut cluster = prepare(2, 2);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 2).await;
    write(&cluster, "size", "1");
    cluster.nodes[1].test_dir.wait_for_log("set the data of the removed member aside").await;
    cluster.nodes[1].kill();
    wipe(&mut cluster.nodes[0]);
    cluster.nodes[0].start().await;
    write(&cluster, "size", "2");
    cluster.nodes[1].start().await;
    let data_dir = cluster.nodes[1].test_dir.data_dir();
    assert!(data_dir.join("member.removed/wal").exists());

    fs::write(data_dir.join("member.removed/first"), "").unwrap();
    fs::create_dir(data_dir.join("member.removed.1")).unwrap();
    write(&cluster, "size", "1");
    cluster.nodes[1].test_dir.wait_for_log("member.removed.2").await;
    write(&cluster, "size", "2");
    wait_for_size(&mut cluster, 2).await;
    assert!(data_dir.join("member.removed.2/first").exists());
    assert!(data_dir.join("member.removed").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_warns_about_members_whose_settings_block_a_change() {
    let mut cluster = prepare(3, 3);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 3).await;
    cluster.nodes[1].test_dir.add_args(&["--auto-cluster-size=3", "--auto-cluster-size-file="]);
    cluster.nodes[2].test_dir.add_args(&["--initial-cluster-token=other"]);
    for node in &mut cluster.nodes[1..] {
        node.kill();
        node.start().await;
    }
    write(&cluster, "size", "2");
    let first = cluster.nodes[0].id().await;
    let mut leader = cluster.nodes[cluster.leader().await].maintenance();
    leader.move_leader(pb::MoveLeaderRequest { target_id: first }).await.unwrap();
    cluster.nodes[0].test_dir.wait_for_log("m1 has the desired size 3 instead of 2").await;
    cluster.nodes[0].test_dir.wait_for_log("no report from m2: invalid signature").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_an_unreadable_wal_takes_a_new_id_only_if_the_others_have_a_quorum() {
    let mut cluster = prepare(3, 3);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    let ids = wait_for_size(&mut cluster, 3).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let data_dir = cluster.nodes[2].test_dir.data_dir();
    for file in fs::read_dir(data_dir.join("member/wal")).unwrap() {
        fs::write(file.unwrap().path(), [0xa5; 4096]).unwrap();
    }
    cluster.nodes[2].spawn();
    assert_eq!(cluster.nodes[2].wait_for_exit().code(), Some(1));
    assert!(!data_dir.join("member.removed").exists());

    cluster.nodes[1].start().await;
    cluster.nodes[2].start().await;
    assert!(!ids.contains(&cluster.nodes[2].id().await));
    assert!(data_dir.join("member.removed/wal").exists());
}

/// Waits until the ranking of `node` has all of `parts`, and returns it.
async fn wait_for_ranking(node: &Node, parts: &[&str]) -> String {
    let started = Instant::now();
    loop {
        let ranking = node.test_dir.get(node.test_dir.client_port, "/survivors");
        if parts.iter().all(|part| ranking.contains(part)) {
            return ranking;
        }
        assert!(started.elapsed() < TIMEOUT, "{ranking}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn record_of(name: &str, ranking: &str) -> String {
    ranking.lines().find(|line| line.starts_with(name)).unwrap().rsplit("  ").next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_member_ranks_the_backup_archive_with_the_survivors() {
    let mut cluster = prepare(3, 3);
    let archive = tempfile::tempdir().unwrap();
    let url = format!("--backup-url={}", archive.path().display());
    for node in &mut cluster.nodes {
        node.test_dir.add_args(&[&url, "--backup-interval=100ms"]);
        node.spawn();
    }
    wait_for_size(&mut cluster, 3).await;
    cluster.nodes[0].test_dir.wait_for_metric("\netcd_backup_revision 1\n").await;
    cluster.nodes[0].signal(Signal::SIGTERM);
    cluster.nodes[0].wait_for_exit();
    let revision = cluster.nodes[1].put("new", "value").await;
    cluster.nodes[1].test_dir.wait_for_metric(&format!("\netcd_backup_revision {revision}\n")).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    write(&cluster, "recovery", "1");
    cluster.nodes[0].spawn();
    cluster.nodes[0].test_dir.wait_for_log("fenced by recovery 1").await;
    wait_for_ranking(&cluster.nodes[0], &["RECORD\n(backup)", "Best survivor: m0", "\nBackup: ahead."]).await;
    cluster.nodes[1].spawn();
    wait_for_ranking(&cluster.nodes[0], &["Best survivor: m1", "\nBackup: not ahead."]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_forces_only_the_best_survivor_once_and_fences_a_returning_quorum() {
    let mut cluster = prepare(5, 5);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 5).await;
    cluster.nodes[0].signal(Signal::SIGTERM);
    cluster.nodes[0].wait_for_exit();
    let revision = cluster.nodes[1].put("new", "value").await;
    cluster.nodes[2..].iter_mut().for_each(Node::kill);
    write(&cluster, "recovery", "\u{feff}1\r\n");
    cluster.nodes[0].spawn();
    cluster.nodes[1].test_dir.wait_for_log("fenced by recovery 1").await;
    let ranking = wait_for_ranking(&cluster.nodes[1], &["m0    intact", "Best survivor: m1", "3 of 5 voters"]).await;
    write(&cluster, "recovery", &record_of("m0", &ranking));
    cluster.nodes[0].test_dir.wait_for_log("m1 has data that this member lacks").await;
    cluster.nodes[0].kill();
    wait_for_ranking(&cluster.nodes[1], &["Warning: m0 no longer responds"]).await;

    write(&cluster, "recovery", "2");
    write(&cluster, "recovery", &record_of("m1", &wait_for_ranking(&cluster.nodes[1], &["RECORD"]).await));
    cluster.nodes[1].wait_until_serving().await;
    cluster.nodes[1].kill();
    for node in &mut cluster.nodes[2..] {
        node.spawn();
        node.test_dir.wait_for_log("fenced by recovery 2").await;
        node.test_dir.wait_for_metric("etcd_auto_cluster_state{state=\"fenced\"} 1").await;
    }
    cluster.nodes[..2].iter_mut().for_each(Node::spawn);
    let ids = wait_for_size(&mut cluster, 5).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    assert_eq!(wait_for_size(&mut cluster, 5).await, ids);
    assert_eq!(cluster.nodes[0].put("next", "value").await, revision + 1);
    cluster.nodes[0].test_dir.wait_for_metric("etcd_auto_cluster_set_aside_directories 1").await;
    let is_set_aside = |node: &&Node| node.test_dir.data_dir().join("member.removed/wal").exists();
    assert_eq!(cluster.nodes.iter().filter(is_set_aside).count(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_that_waits_for_a_wal_repair_can_be_fenced_and_forced() {
    let mut cluster = prepare(2, 2);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 2).await;
    let revision = cluster.nodes[0].put("key", "value").await;
    cluster.nodes[0].kill();
    wipe(&mut cluster.nodes[1]);
    fs::write(cluster.nodes[0].test_dir.data_dir().join("member/wal-corrupt"), "").unwrap();
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.nodes[0].test_dir.wait_for_log("repairing the WAL").await;
    write(&cluster, "recovery", "1");
    cluster.nodes[0].test_dir.wait_for_log("fenced by recovery 1").await;
    write(&cluster, "recovery", &record_of("m0", &wait_for_ranking(&cluster.nodes[0], &["m0    damaged"]).await));
    wait_for_size(&mut cluster, 2).await;
    assert_eq!(cluster.nodes[1].put("next", "value").await, revision + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_member_finds_a_corrupt_value_before_its_index_checkpoint() {
    let mut cluster = prepare(2, 2);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 2).await;
    let node = &mut cluster.nodes[0];
    node.put("account", "balance=1000").await;
    for _ in 0..70 {
        node.put("filler", &"x".repeat(1 << 20)).await;
    }
    let checkpoint = node.test_dir.data_dir().join("member/key-index");
    node.test_dir.wait_until("no index checkpoint", || checkpoint.exists());
    cluster.nodes.iter_mut().for_each(Node::kill);
    replace_in_store(&cluster.nodes[0].test_dir, "balance=1000", "balance=9000");
    write(&cluster, "recovery", "1");
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.nodes[0].test_dir.wait_for_log("fenced by recovery 1").await;
    cluster.nodes[0].test_dir.wait_for_log(r#""index_from":"file""#).await;
    wait_for_ranking(&cluster.nodes[0], &["m0    damaged", "m1    intact"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_member_is_unready_until_its_peers_reach_it() {
    let mut cluster = prepare(3, 3);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 3).await;
    let node = &mut cluster.nodes[0];
    for (host, status) in [("127.0.0.2", "HTTP/1.1 503"), ("127.0.0.1", "HTTP/1.1 200")] {
        node.kill();
        node.test_dir.add_args(&[&format!("--listen-peer-urls=http://{host}:{}", node.test_dir.peer_port)]);
        node.start().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let started = Instant::now();
        while !node.test_dir.get(node.test_dir.client_port, "/readyz/reached_by_peers").starts_with(status) {
            assert!(started.elapsed() < TIMEOUT, "{host}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reused_recovery_number_fences_the_survivor_of_the_earlier_attempt() {
    let mut cluster = prepare(2, 2);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 2).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (slot, name) in ["m0", "m1"].into_iter().enumerate() {
        write(&cluster, "recovery", "1");
        cluster.nodes[slot].spawn();
        cluster.nodes[slot].test_dir.wait_for_log("fenced by recovery 1").await;
        write(&cluster, "recovery", &record_of(name, &wait_for_ranking(&cluster.nodes[slot], &["RECORD"]).await));
        cluster.nodes[slot].wait_until_serving().await;
        cluster.nodes[slot].kill();
    }
    cluster.nodes[0].spawn();
    cluster.nodes[0].test_dir.wait_for_log("fenced by recovery 1 ").await;
    cluster.nodes[1].spawn();
    wait_for_size(&mut cluster, 2).await;
    assert!(cluster.nodes[0].test_dir.data_dir().join("member.removed/wal").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_member_does_not_bootstrap_empty_if_another_has_an_initial_snapshot() {
    let mut cluster = prepare(2, 2);
    cluster.nodes[1].test_dir.add_args(&["--auto-cluster-initial-snapshot=/snapshot/etcd.db"]);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.nodes[0].test_dir.wait_for_log("m1 has an initial snapshot").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_member_checks_its_archive_despite_an_invalid_ca_bundle() {
    let storage = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = prepare(1, 1);
    let test_dir = &mut cluster.nodes[0].test_dir;
    test_dir.add_args(&[&format!("--backup-url=s3://b?endpoint=http://{}", storage.local_addr().unwrap())]);
    let variables = "export AWS_CA_BUNDLE=absent AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b";
    let _member = Member::run(test_dir.command_after_shell(variables));
    assert!(tokio::time::timeout(TIMEOUT, storage.accept()).await.is_ok(), "{}", test_dir.log());
}

/// Forces the running member in `slot` under this number, through `file`. Returns the record.
async fn force(cluster: &mut Cluster, slot: usize, file: &str, number: u64) -> String {
    cluster.nodes[slot].test_dir.wait_for_log(&format!("fenced by recovery {number}")).await;
    let record = record_of(&format!("m{slot}"), &wait_for_ranking(&cluster.nodes[slot], &["RECORD"]).await);
    write(cluster, file, &record);
    cluster.nodes[slot].wait_until_serving().await;
    record
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_host_with_an_old_recovery_file_stops_when_a_majority_has_a_later_one() {
    let mut cluster = prepare(3, 3);
    let own_file = format!("--auto-cluster-recovery-file={}/recovery-m0", cluster.directory.path().display());
    cluster.nodes[0].test_dir.add_args(&[&own_file]);
    cluster.nodes.iter_mut().for_each(Node::spawn);
    wait_for_size(&mut cluster, 3).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    write(&cluster, "recovery-m0", "1");
    cluster.nodes[0].spawn();
    force(&mut cluster, 0, "recovery-m0", 1).await;
    cluster.nodes[0].kill();
    write(&cluster, "recovery", "2");
    cluster.nodes[1].spawn();
    let record = force(&mut cluster, 1, "recovery", 2).await;

    // One of three hosts is not a majority.
    cluster.nodes[0].start().await;
    cluster.nodes[0].test_dir.wait_for_log(&format!("m1 has recovery {record}")).await;
    cluster.nodes[0].put("key", "value").await;

    cluster.nodes[2].spawn();
    let stale = &mut cluster.nodes[0];
    stale.test_dir.wait_for_log("superseded by another recovery").await;
    stale.kill();
    fs::remove_file(stale.test_dir.directory.join("log")).unwrap();
    stale.spawn();
    stale.test_dir.wait_for_log("superseded by another recovery").await;
    assert!(!stale.test_dir.log().contains("became leader"), "{}", stale.test_dir.log());
    assert!(stale.test_dir.get(stale.test_dir.client_port, "/readyz").starts_with("HTTP/1.1 503"));
    let data_dir = stale.test_dir.data_dir();
    assert!(data_dir.join("member/wal").exists() && !data_dir.join("member.removed").exists());

    write(&cluster, "recovery-m0", &record);
    wait_for_size(&mut cluster, 3).await;
    assert!(data_dir.join("member.removed/wal").exists());
}
