//! Corrupt values on several members at once. `VALUE_DAMAGES=100` runs a longer campaign.

use detcd_proto::etcdserverpb as pb;
use futures_util::StreamExt as _;
use nix::sys::signal::Signal;
use pb::watch_request::RequestUnion;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{SHORT_WAL, commit_to_stable_pages, replace_in_store, store_file, wait_for_commit};
use crate::cluster::{Cluster, Node};
use crate::member::Member;

const RESTORED_ONE: &str = "\netcd_store_restored_values_total 1\n";

async fn start(members: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_with_flags(members, &[&SHORT_WAL, flags].concat()).await;
    write_history(&cluster).await;
    for node in &cluster.nodes {
        node.test_dir.wait_for_log("saved snapshot to disk").await;
    }
    cluster
}

/// Writes `value-0` to `value-2` to one key, at revisions 2 to 4.
async fn write_history(cluster: &Cluster) {
    for number in 0..3 {
        cluster.nodes[0].put("key", &format!("value-{number}")).await;
    }
    commit_to_stable_pages(cluster).await;
}

fn damage(node: &Node, number: usize) {
    replace_in_store(&node.test_dir, &format!("value-{number}"), "garbage");
}

/// The first `count` values of a key's history, from a watch.
async fn history(
    channel: &Channel,
    key: &'static str,
    start_revision: i64,
    count: usize,
) -> Result<Vec<bytes::Bytes>, Status> {
    let create = pb::WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = futures_util::stream::iter([request]).chain(futures_util::stream::pending());
    let mut responses = pb::watch_client::WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
    let mut values = Vec::new();
    while values.len() < count {
        values.extend(responses.message().await?.unwrap().events.into_iter().map(|event| event.kv.unwrap().value));
    }
    Ok(values)
}

async fn assert_healed_in_place(node: &Node) {
    assert_eq!(history(&node.channel, "key", 2, 3).await.unwrap(), ["value-0", "value-1", "value-2"]);
    node.test_dir.wait_for_metric(RESTORED_ONE).await;
    node.maintenance().hash(pb::HashRequest {}).await.unwrap();
    assert!(!node.test_dir.log().contains("repairing the store"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn different_corrupt_values_on_all_members_heal() {
    for round in 0..std::env::var("VALUE_DAMAGES").map_or(3, |rounds| rounds.parse().unwrap()) {
        let finder = ["start", "scrub", "watch"][round % 3];
        let mut cluster = start(3, if finder == "scrub" { &["--store-scrub-interval=100ms"] } else { &[] }).await;
        if finder == "start" {
            cluster.nodes.iter_mut().for_each(Node::kill);
        }
        cluster
            .nodes
            .iter()
            .enumerate()
            .for_each(|(number, node)| damage(node, (number * (1 + round / 9 % 2) + round / 3) % 3));
        cluster.nodes.iter_mut().filter(|node| !node.is_running()).for_each(Node::spawn);
        for node in &mut cluster.nodes {
            node.wait_until_serving().await;
            if finder != "watch" {
                node.test_dir.wait_for_metric(RESTORED_ONE).await;
            }
            assert_healed_in_place(node).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn different_corrupt_values_heal_beside_exports() {
    let mut cluster = start(3, &[]).await;
    let mut members = Vec::new();
    for node in &mut cluster.nodes {
        node.kill();
        let mut command = node.test_dir.command();
        command.env("DETCD_EXPORT_ON_STOP", "true");
        members.push(Member::run(command));
    }
    for (node, member) in cluster.nodes.iter().zip(&mut members) {
        node.test_dir.wait_until_serving(member).await;
    }
    for (number, (node, member)) in cluster.nodes.iter().zip(&mut members).enumerate() {
        member.signal(Signal::SIGTERM);
        member.wait();
        damage(node, number);
    }
    cluster.nodes.iter_mut().for_each(Node::spawn);
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
        node.test_dir.wait_for_metric(RESTORED_ONE).await;
        assert_healed_in_place(node).await;
        assert!(node.test_dir.data_dir().join("member/snap/db.exported").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_waits_for_a_corrupt_value_while_another_member_is_down() {
    let mut cluster = start(3, &[]).await;
    let leader = cluster.leader().await;
    cluster.nodes[(leader + 1) % 3].kill();
    let node = &cluster.nodes[leader];
    damage(node, 2);
    let put = pb::PutRequest { key: "key".into(), ignore_value: true, ..Default::default() };
    let revision = node.kv().put(put).await.unwrap().into_inner().header.unwrap().revision;
    assert_eq!(history(&node.channel, "key", revision, 1).await.unwrap(), ["value-2"]);
    node.test_dir.wait_for_metric(RESTORED_ONE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_that_is_corrupt_everywhere_stops_nothing_and_can_be_compacted() {
    let mut cluster = start(3, &[]).await;
    cluster.nodes.iter().for_each(|node| damage(node, 0));
    // The restart empties the cache of recent revisions.
    cluster.nodes[0].kill();
    cluster.nodes[0].start().await;
    let channel = &cluster.nodes[0].channel;
    let later = async {
        for _ in 0..3 {
            history(channel, "other", 5, 10).await.unwrap();
        }
    };
    tokio::select! {
        result = history(channel, "key", 2, 1) => panic!("the watch passed a corrupt value: {result:?}"),
        result = tokio::time::timeout(std::time::Duration::from_secs(60), later) => result.unwrap(),
    }
    let old = pb::RangeRequest { key: "key".into(), revision: 2, ..Default::default() };
    assert_eq!(cluster.nodes[0].kv().range(old).await.unwrap_err().code(), Code::Unavailable);
    for node in &cluster.nodes {
        node.test_dir.wait_for_metric("\netcd_store_corrupt 1\n").await;
    }
    let revision = cluster.nodes[0].put("other", "new").await;
    cluster.nodes[0].kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    for node in &cluster.nodes {
        node.test_dir.wait_for_metric("\netcd_store_corrupt 0\n").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_value_on_a_read_only_member_ends_only_the_watch_that_reaches_it() {
    let mut cluster = start(1, &[]).await;
    let node = &mut cluster.nodes[0];
    node.kill();
    damage(node, 0);
    node.start().await;
    assert_eq!(history(&node.channel, "key", 2, 3).await.unwrap_err().code(), Code::DataLoss);
    assert_eq!(history(&node.channel, "key", 3, 2).await.unwrap(), ["value-1", "value-2"]);
}

/// The header of an overflow page says how many pages a write to its row frees.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_value_on_an_unsound_page_replaces_the_store() {
    use std::os::unix::fs::FileExt as _;
    let cluster = start(3, &[]).await;
    let node = &cluster.nodes[0];
    let value = detcd_tests::incompressible(20_000);
    node.put("large", &value).await;
    let middle = &value.as_bytes()[10_000..10_016];
    wait_for_commit(node, middle).await;
    node.maintenance().defragment(pb::DefragmentRequest {}).await.unwrap();
    let path = store_file(&node.test_dir);
    let page = wait_for_commit(node, middle).await / 4096 * 4096;
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(&[0; 4096], page).unwrap();
    node.maintenance().hash(pb::HashRequest {}).await.unwrap_err();
    node.test_dir.wait_for_log("repaired the store").await;
    let log = node.test_dir.log();
    assert!(log.contains("found a corrupt value") && !log.contains("restored a value"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_that_blocks_apply_everywhere_is_rebuilt_from_the_wal() {
    let mut cluster = Cluster::start(3).await;
    write_history(&cluster).await;
    cluster.nodes.iter().for_each(|node| damage(node, 2));
    let put = pb::PutRequest { key: "key".into(), ignore_value: true, ..Default::default() };
    cluster.nodes[0].kv().put(put).await.unwrap_err();
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
        assert_eq!(history(&node.channel, "key", 4, 2).await.unwrap(), ["value-2"; 2]);
    }
}
