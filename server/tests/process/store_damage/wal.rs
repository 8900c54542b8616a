//! Damage to the WAL. `WAL_DAMAGES=200` runs a longer campaign.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use detcd_io::entropy::Entropy;
use detcd_io::wal::{WATERMARK_FILE, Watermark};
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use crate::cluster::{Cluster, Node};

/// The store lags, so that only the WAL has the newest writes.
const LAZY_STORE: [&str; 1] = ["--backend-batch-interval=1h"];

fn wal_files(node: &Node, suffix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(node.test_dir.data_dir().join("member/wal")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path()).filter(|path| path.to_str().unwrap().ends_with(suffix));
    paths.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// The last segment, and its synced bytes.
fn tail(node: &Node) -> (File, Vec<u8>) {
    // A read that races with the member's write may be torn.
    let path = wal_files(node, WATERMARK_FILE).remove(0);
    let watermark = node.test_dir.wait_for("no valid watermark", || Watermark::decode(&fs::read(&path).unwrap()));
    let file = File::options().read(true).write(true).open(wal_files(node, ".wal").pop().unwrap()).unwrap();
    let mut bytes = vec![0; watermark.offset as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    (file, bytes)
}

/// A random segment before the last one. A restart most likely needs the newest of them, so that is favored.
fn older_segment(node: &Node, rng: &mut Entropy) -> (File, Vec<u8>) {
    let paths = wal_files(node, ".wal");
    let newest = paths.len() as u64 - 2;
    let path = &paths[rng.draw(0, 2 * newest).min(newest) as usize];
    (File::options().write(true).open(path).unwrap(), fs::read(path).unwrap())
}

async fn fill_segment(node: &Node) {
    let last = wal_files(node, ".wal").pop();
    while wal_files(node, ".wal").pop() == last {
        let revision = node.put("filler", &"x".repeat(1_400_000)).await;
        node.kv().compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    }
}

fn replace_watermark_with_copy(node: &Node) {
    let watermark = wal_files(node, WATERMARK_FILE).remove(0);
    fs::copy(&watermark, watermark.with_extension("copy")).unwrap();
    fs::rename(watermark.with_extension("copy"), watermark).unwrap();
}

/// Returns the offset of `key` in the last segment. A member responds once a quorum has synced, which need not include
/// itself.
fn wait_until_synced(node: &Node, key: &str) -> usize {
    let offset = || tail(node).1.windows(key.len()).position(|window| window == key.as_bytes());
    node.test_dir.wait_for(&format!("{key} was not synced"), offset)
}

fn flip_bit_of(node: &Node, key: &str) {
    let offset = wait_until_synced(node, key);
    let (file, bytes) = tail(node);
    file.write_all_at(&[bytes[offset] ^ 1], offset as u64).unwrap();
}

/// A record with a sector of zeros looks like a torn write when its checksum fails.
async fn put_zeros(node: &Node, keys: &[&str]) {
    for key in keys {
        node.put(key, &"\0".repeat(2000)).await;
    }
}

async fn count(node: &Node) -> i64 {
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..Default::default() };
    node.kv().range(all).await.unwrap().into_inner().count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_lost_acknowledged_writes_forms_no_quorum_with_a_stale_member() {
    let mut cluster = Cluster::start_with_flags(3, &LAZY_STORE).await;
    let leader = cluster.leader().await;
    let (damaged, stale) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = cluster.nodes[damaged].id().await;
    cluster.nodes[stale].kill();
    put_zeros(&cluster.nodes[leader], &["key-1", "key-2", "key-3"]).await;
    cluster.nodes[damaged].kill();
    cluster.nodes[leader].kill();
    flip_bit_of(&cluster.nodes[damaged], "key-1");
    cluster.nodes[damaged].spawn();
    cluster.nodes[stale].spawn();
    let test_dir = &cluster.nodes[damaged].test_dir;
    test_dir.wait_for_log("--force-new-cluster").await;
    assert!(test_dir.get(test_dir.client_port, "/readyz").starts_with("HTTP/1.1 503"));

    cluster.nodes[leader].spawn();
    cluster.nodes[damaged].test_dir.wait_for_log("repaired the WAL").await;
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
        assert_eq!(count(node).await, 3);
    }
    assert_eq!(cluster.nodes[damaged].id().await, id);
    assert_eq!(wal_files(&cluster.nodes[damaged], ".broken").len(), 1);
}

/// A power loss can leave the watermark behind the store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applied_index_proves_that_a_record_was_synced() {
    let mut cluster = Cluster::start(3).await;
    let node = &mut cluster.nodes[0];
    let watermark = wal_files(node, WATERMARK_FILE).remove(0);
    node.kill();
    let stale = fs::read(&watermark).unwrap();
    node.start().await;
    put_zeros(node, &["key-1"]).await;
    node.signal(Signal::SIGTERM);
    node.wait_for_exit();
    flip_bit_of(node, "key-1");
    fs::write(&watermark, stale).unwrap();
    node.start().await;
    node.test_dir.wait_for_log("but the store has applied entry").await;
    node.test_dir.wait_for_log("repaired the WAL").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_survivor_starts_with_the_intact_entries_only_when_forced() {
    for members in [1, 3] {
        let mut cluster = Cluster::start_with_flags(members, &LAZY_STORE).await;
        put_zeros(&cluster.nodes[0], &["key-1", "key-2", "key-3", "key-4"]).await;
        wait_until_synced(&cluster.nodes[0], "key-4");
        cluster.nodes.iter_mut().for_each(Node::kill);
        let node = &mut cluster.nodes[0];
        flip_bit_of(node, "key-3");
        if members == 1 {
            node.spawn();
            assert_eq!(node.wait_for_exit().code(), Some(1));
            assert!(node.test_dir.log().contains("--force-new-cluster"));
        }
        node.test_dir.force_new_cluster();
        for expected in [2, 3] {
            node.start().await;
            assert_eq!(count(node).await, expected);
            node.put("key-5", "new").await;
            node.kill();
        }
        assert_eq!(wal_files(node, ".broken").len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_wal_damage_loses_no_write() {
    let rounds = std::env::var("WAL_DAMAGES").map_or(5, |rounds| rounds.parse().unwrap());
    let mut cluster = Cluster::start_with_flags(5, &["--snapshot-count=30"]).await;
    for round in 0..rounds {
        let mut rng = Entropy::seeded(round);
        let damaged = rng.draw(0, 4) as usize;
        let down = (damaged + rng.draw(1, 4) as usize) % 5;
        let is_in_older_segment = round % 3 == 2;
        if is_in_older_segment {
            fill_segment(&cluster.nodes[damaged]).await;
        }
        put_zeros(&cluster.nodes[damaged], &[&format!("key-{round}")]).await;
        if round % 2 == 0 {
            cluster.nodes[down].kill();
        }
        let node = &mut cluster.nodes[damaged];
        node.kill();
        let (file, bytes) = if is_in_older_segment { older_segment(node, &mut rng) } else { tail(node) };
        let offset = rng.draw(0, bytes.len() as u64 - 1);
        match round % 5 {
            0 => file.write_all_at(&[bytes[offset as usize] ^ 1 << rng.draw(0, 7)], offset),
            1 => file.write_all_at(&[0; 512], offset / 512 * 512),
            2 => file.set_len(offset),
            3 => file.write_all_at(&vec![0; bytes.len()], offset),
            _ => file.write_all_at(&vec![0xa5; bytes.len()], 0),
        }
        .unwrap();
        // Lifts the limit of three repairs per hour.
        let _ = fs::remove_file(node.test_dir.data_dir().join("member/repairs.json"));
        node.start().await;
        wal_files(node, ".broken").iter().for_each(|path| fs::remove_file(path).unwrap());
        if round % 2 == 0 {
            cluster.nodes[down].start().await;
        }
        cluster.wait_for_convergence().await;
        assert_eq!(count(&cluster.nodes[damaged]).await, round as i64 + 1, "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_snapshots_past_wal_damage_so_that_a_restart_loses_nothing() {
    for members in [1, 3] {
        let mut cluster = Cluster::start_with_flags(members, &["--store-scrub-interval=200ms"]).await;
        put_zeros(&cluster.nodes[0], &["key-1", "key-2", "key-3", "key-4"]).await;
        cluster.wait_for_convergence().await;
        cluster.nodes.iter().for_each(|node| flip_bit_of(node, "key-1"));
        for node in &cluster.nodes {
            node.test_dir.wait_for_log("found corruption in the WAL").await;
            node.test_dir.wait_for_log("is intact again").await;
            // etcd and the tools read every segment.
            let dir = node.test_dir.data_dir().join("member/wal");
            detcd_io::wal::snapshot_records(&detcd_io::disk::RealDisk::default(), &dir).await.unwrap();
            assert_eq!(wal_files(node, ".broken").len(), 1);
        }
        for node in &mut cluster.nodes {
            node.kill();
            // A torn write makes the start search the WAL for its newest snapshot record.
            let (file, bytes) = tail(node);
            file.set_len(bytes.len() as u64 + 3).unwrap();
        }
        cluster.nodes.iter_mut().for_each(Node::spawn);
        for node in &mut cluster.nodes {
            node.wait_until_serving().await;
            assert_eq!(count(node).await, 4);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_does_not_replace_a_store_that_is_ahead_of_wiped_peers() {
    let mut cluster = Cluster::start(3).await;
    put_zeros(&cluster.nodes[0], &["key-1"; 20]).await;
    cluster.nodes[0].signal(Signal::SIGTERM);
    cluster.nodes[0].wait_for_exit();
    flip_bit_of(&cluster.nodes[0], "key-1");
    for node in &mut cluster.nodes[1..] {
        node.kill();
        fs::remove_dir_all(node.test_dir.data_dir()).unwrap();
    }
    cluster.nodes[1..].iter_mut().for_each(Node::spawn);
    cluster.nodes[1].wait_until_serving().await;
    // More entries, but fewer revisions.
    for _ in 0..40 {
        cluster.nodes[1].maintenance().alarm(pb::AlarmRequest::default()).await.unwrap();
    }
    let node = &mut cluster.nodes[0];
    node.spawn();
    node.test_dir.wait_for_log("was it wiped or restored?").await;
    node.kill();
    node.test_dir.force_new_cluster();
    node.start().await;
    assert_eq!(count(node).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_accepts_a_short_wal_only_in_a_copy() {
    for (signal, keys) in [(Signal::SIGKILL, 1), (Signal::SIGTERM, 2)] {
        let mut cluster = Cluster::start_with_flags(1, &LAZY_STORE).await;
        let node = &mut cluster.nodes[0];
        put_zeros(node, &["key-1"]).await;
        let (file, copied) = tail(node);
        put_zeros(node, &["key-2"]).await;
        node.signal(signal);
        node.wait_for_exit();
        file.set_len(copied.len() as u64).unwrap();
        node.spawn();
        assert_eq!(node.wait_for_exit().code(), Some(1));

        replace_watermark_with_copy(node);
        node.start().await;
        assert_eq!(count(node).await, keys);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_skips_damage_in_entries_that_the_store_has() {
    let mut cluster = Cluster::start_with_flags(1, &LAZY_STORE).await;
    let node = &mut cluster.nodes[0];
    put_zeros(node, &["key-1"]).await;
    node.signal(Signal::SIGTERM);
    node.wait_for_exit();
    node.start().await;
    put_zeros(node, &["key-2", "key-3"]).await;
    node.kill();
    flip_bit_of(node, "key-1");
    node.test_dir.force_new_cluster();
    node.start().await;
    assert_eq!(count(node).await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_read_of_the_watermark_truncates_nothing() {
    let mut cluster = Cluster::start_with_flags(1, &LAZY_STORE).await;
    let node = &mut cluster.nodes[0];
    put_zeros(node, &["key-1", "key-2"]).await;
    node.kill();
    flip_bit_of(node, "key-1");
    let segment = wal_files(node, ".wal").remove(0);
    let before = fs::read(&segment).unwrap();
    let watermark = wal_files(node, WATERMARK_FILE).remove(0);
    fs::remove_file(&watermark).unwrap();
    std::os::unix::fs::symlink(&watermark, &watermark).unwrap();
    node.spawn();
    assert!(!node.wait_for_exit().success());
    assert!(fs::read(&segment).unwrap() == before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_import_does_not_excuse_a_short_wal() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    let (file, copied) = tail(node);
    put_zeros(node, &["key-1"]).await;
    node.signal(Signal::SIGTERM);
    node.wait_for_exit();
    file.set_len(copied.len() as u64).unwrap();
    fs::remove_file(&wal_files(node, WATERMARK_FILE)[0]).unwrap();
    let imported = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/etcd/killed/member/snap/db");
    fs::copy(imported, node.test_dir.data_dir().join("member/snap/db.imported")).unwrap();
    node.spawn();
    node.test_dir.wait_for_log("--force-new-cluster").await;
    assert_eq!(node.wait_for_exit().code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_does_not_excuse_an_entry_that_is_misread_as_a_hard_state() {
    let mut cluster = Cluster::start_with_flags(1, &LAZY_STORE).await;
    let node = &mut cluster.nodes[0];
    node.test_dir.wait_for_metric("etcd_cluster_version{").await;
    put_zeros(node, &["key-1"]).await;
    node.kill();
    let (file, bytes) = tail(node);
    // A record starts with its type, which no checksum covers, and the tag of its CRC.
    let entry = bytes.chunks(8).rposition(|word| word.starts_with(&[8, 2, 16])).unwrap();
    file.write_all_at(&[3], entry as u64 * 8 + 1).unwrap();
    replace_watermark_with_copy(node);
    node.spawn();
    assert!(!node.wait_for_exit().success());
    assert!(!node.test_dir.log().contains("the WAL ends early"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_all_start_from_live_copies_name_the_cause_and_the_way_out() {
    let mut cluster = Cluster::start_with_flags(3, &LAZY_STORE).await;
    put_zeros(&cluster.nodes[0], &["key-1"]).await;
    let copy_wal = |node: &Node| {
        wait_until_synced(node, "key-1");
        tail(node)
    };
    let copies: Vec<_> = cluster.nodes.iter().map(copy_wal).collect();
    put_zeros(&cluster.nodes[0], &["key-2"]).await;
    for node in &cluster.nodes {
        wait_until_synced(node, "key-2");
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (node, (file, copied)) in cluster.nodes.iter_mut().zip(copies) {
        file.set_len(copied.len() as u64).unwrap();
        replace_watermark_with_copy(node);
        node.spawn();
    }
    for Node { test_dir, .. } in &cluster.nodes {
        test_dir.wait_for_log("cannot repair the WAL yet").await;
        let log = test_dir.log();
        assert!(!log.contains("disk and memory"), "{log}");
        let waiting = log.lines().find(|line| line.contains("cannot repair the WAL yet")).unwrap();
        assert!(waiting.contains("copied while the member ran") && waiting.contains("--force-new-cluster"), "{log}");
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    let node = &mut cluster.nodes[0];
    node.test_dir.force_new_cluster();
    node.start().await;
    assert_eq!(count(node).await, 1);
}
