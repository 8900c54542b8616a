//! Growth up to the memory limit. With `MEMORY_CGROUP` set, each member runs in a real cgroup under that directory.
//! Otherwise it is only told a limit. `MEMORY_LIMIT_MIB` and `KEY_BYTES` set the sizes.

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use pb::request_op::Request;
use tonic::{Code, Status};

use crate::cluster::{Cluster, Node};

const BATCH: usize = 128;

fn limit() -> usize {
    std::env::var("MEMORY_LIMIT_MIB").map_or(64, |mib| mib.parse().unwrap()) << 20
}

/// Removed on drop, so it must outlive its members.
struct Cgroup(PathBuf);

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

async fn start(members: usize, flags: &[&str]) -> (Vec<Cgroup>, Cluster) {
    let mut cluster =
        Cluster::start_with_flags(members, &[&["--quota-backend-bytes=8000000000"], flags].concat()).await;
    let mut cgroups = Vec::new();
    for node in &mut cluster.nodes {
        node.kill();
        if let Some(parent) = std::env::var_os("MEMORY_CGROUP") {
            let path = PathBuf::from(parent).join(format!("detcd-test-{}", node.test_dir.client_port));
            fs::create_dir(&path).unwrap();
            let file = ["memory.max", "memory.limit_in_bytes"].into_iter().find(|name| path.join(name).exists());
            fs::write(path.join(file.expect("no memory controller")), limit().to_string()).unwrap();
            node.test_dir.prelude = Some(format!("echo $$ > '{}/cgroup.procs' || exit", path.display()));
            cgroups.push(Cgroup(path));
        } else {
            node.test_dir.add_args(&[&format!("--memory-limit={}", limit())]);
        }
        node.start().await;
    }
    (cgroups, cluster)
}

/// Neighbors share no more than the number.
fn key(number: usize) -> Bytes {
    let bytes = std::env::var("KEY_BYTES").map_or(500, |bytes| bytes.parse().unwrap());
    format!("k{number:09}{}", "x".repeat(bytes - 10)).into()
}

async fn put(node: &Node, keys: impl Iterator<Item = Bytes>, lease: i64) -> Result<i64, Status> {
    let op =
        |key| pb::RequestOp { request: Some(Request::RequestPut(pb::PutRequest { key, lease, ..Default::default() })) };
    let txn = pb::TxnRequest { success: keys.map(op).collect(), ..Default::default() };
    Ok(node.kv().txn(txn).await?.into_inner().header.unwrap().revision)
}

fn is_refused<T>(result: Result<T, Status>) -> bool {
    let Err(status) = result else { return false };
    assert!(status.code() == Code::ResourceExhausted && status.message().contains("not enough memory"), "{status}");
    true
}

/// Adds keys until they are refused, and returns their number.
async fn fill(node: &Node) -> usize {
    let (keys, refusal) = fill_until_refused(node, 0).await;
    assert!(is_refused(Err::<(), _>(refusal)));
    keys
}

async fn fill_until_refused(node: &Node, lease: i64) -> (usize, Status) {
    for first in (0..limit() / key(0).len()).step_by(BATCH) {
        if let Err(status) = put(node, (first..first + BATCH).map(key), lease).await {
            return (first, status);
        }
    }
    panic!("the keys exceed the limit");
}

async fn delete(node: &Node, from: usize, to: usize) -> Result<(), Status> {
    node.kv()
        .delete_range(pb::DeleteRangeRequest { key: key(from), range_end: key(to), prev_kv: false })
        .await
        .map(drop)
}

async fn grant(node: &Node, id: i64) -> Result<(), Status> {
    pb::lease_client::LeaseClient::new(node.channel.clone())
        .lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 })
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_member_restarts_and_can_be_emptied() {
    let (_cgroups, mut cluster) = start(1, &[]).await;
    let node = &mut cluster.nodes[0];
    let keys = fill(node).await;
    node.test_dir.wait_for_log("memory usage is near the limit").await;
    assert!(is_refused(delete(node, 0, keys).await));
    let tenths = (0..10).map(|tenth| delete(node, keys / 10 * tenth, keys / 10 * (tenth + 1)));
    assert!(futures_util::future::join_all(tenths).await.into_iter().any(is_refused));
    node.kill();
    let _ = fs::remove_file(node.test_dir.data_dir().join("member/key-index"));
    node.start().await;
    let url = format!("http://127.0.0.1:{}", node.test_dir.client_port);
    let mut without_timeout = pb::kv_client::KvClient::connect(url).await.unwrap();
    let mut deleted = 0;
    while deleted < keys {
        let mut step = keys - deleted;
        while 0 < step && is_refused(delete(node, deleted, deleted + step).await) {
            step = step * 9 / 10;
        }
        deleted += step;
        let revision = put(node, std::iter::once("compact_rev_key".into()), 0).await.unwrap();
        without_timeout.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    }
    node.put("new", "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_lease_can_be_revoked() {
    let (_cgroups, cluster) = start(1, &[]).await;
    let node = &cluster.nodes[0];
    grant(node, 1).await.unwrap();
    let (_, refusal) = fill_until_refused(node, 1).await;
    assert!(refusal.message().contains("fewer keys to one lease"), "{refusal}");
    pb::lease_client::LeaseClient::new(node.channel.clone())
        .lease_revoke(pb::LeaseRevokeRequest { id: 1 })
        .await
        .unwrap();
    node.maintenance().defragment(pb::DefragmentRequest {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_leases_and_watchers_stop_growing() {
    let (_cgroups, cluster) = start(1, &[]).await;
    let node = &cluster.nodes[0];
    let keys = fill(node).await;
    let mut batches = (0..keys).step_by(BATCH).cycle().take(limit() / 16 / BATCH);
    while !is_refused(put(node, (batches.next().unwrap()..).take(BATCH).map(key), 0).await) {}
    assert!(is_refused(grant(node, 1).await));
    assert!(is_refused(
        pb::watch_client::WatchClient::new(node.channel.clone()).watch(futures_util::stream::pending()).await
    ));
    delete(node, 0, 100).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_follower_catches_up_from_a_snapshot() {
    let (_cgroups, mut cluster) = start(3, &["--snapshot-count=100", "--snapshot-catchup-entries=10"]).await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    fill(&cluster.nodes[leader]).await;
    cluster.nodes[lagging].kill();
    for number in 0..1000 {
        delete(&cluster.nodes[leader], number, number + 1).await.unwrap();
    }
    // A running leader could send the entries from its WAL.
    for other in [leader, (leader + 2) % 3] {
        cluster.nodes[other].kill();
        cluster.nodes[other].start().await;
    }
    // A full cluster still accepts this key.
    let write = |mut kv: pb::kv_client::KvClient<_>| async move {
        let put =
            pb::PutRequest { key: "compact_rev_key".into(), value: vec![0; 256 << 10].into(), ..Default::default() };
        for _ in 0..64 {
            let _ = kv.put(put.clone()).await;
        }
    };
    let writers = [(); 8].map(|()| write(cluster.nodes[leader].kv()));
    let node = &mut cluster.nodes[lagging];
    node.spawn();
    futures_util::future::join_all(writers).await;
    // The transfer takes longer with the limit.
    let deadline = Instant::now() + Duration::from_secs(limit() as u64 >> 20);
    while !node.test_dir.log().contains("restarting the member to load a snapshot") {
        assert!(Instant::now() < deadline, "{}", node.test_dir.log());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    node.wait_until_serving().await;
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_lock_out_neither_operators_nor_writes_through_a_peer() {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    let (_cgroups, mut cluster) = start(2, &[]).await;
    let connect = |_| std::net::TcpStream::connect(("127.0.0.1", cluster.nodes[0].test_dir.client_port)).unwrap();
    let speak = |mut socket: std::net::TcpStream| {
        let _ = socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
        socket.read_exact(&mut [0]).ok().map(|()| socket)
    };
    let silent: Vec<_> = (0..(limit() / 20_000).min(files as usize / 2)).map(connect).collect();
    let idle: Vec<_> = silent.into_iter().filter_map(speak).collect();
    assert!(idle.len() * 40_000 < limit(), "{} silent connections were kept", idle.len());
    // This opens a new connection.
    cluster.nodes[0].wait_until_serving().await;
    fill(&cluster.nodes[1]).await;
    cluster.nodes[0].test_dir.wait_for_log("closing connections for lack of memory").await;
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_deletes_count_until_they_are_applied() {
    let (_cgroups, cluster) = start(2, &["--election-timeout=3000"]).await;
    let leader = cluster.leader().await;
    let (node, follower) = (&cluster.nodes[leader], &cluster.nodes[1 - leader]);
    let keys = fill(node).await;
    follower.pause();
    for part in 0..50 {
        let delete = delete(node, keys / 50 * part, keys / 50 * (part + 1));
        let _ = tokio::time::timeout(Duration::from_millis(30), delete).await;
    }
    follower.signal(Signal::SIGCONT);
    cluster.wait_for_convergence().await;
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..Default::default() };
    let left = node.kv().range(all).await.unwrap().into_inner().count;
    assert!(keys / 2 < left as usize, "{left} of {keys} keys are left");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_waits_for_a_repair_limits_its_connections() {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    let mut cluster = Cluster::start_with_flags(2, &["--memory-limit=64MiB"]).await;
    let node = &mut cluster.nodes[0];
    node.kill();
    fs::write(node.test_dir.data_dir().join("member/wal-corrupt"), "").unwrap();
    node.spawn();
    node.test_dir.wait_for_log("repairing the WAL").await;
    let connect = |_| std::net::TcpStream::connect(("127.0.0.1", node.test_dir.client_port)).unwrap();
    let _idle: Vec<_> = (0..3000).map(connect).collect();
    node.test_dir.wait_for_log("closing connections for lack of memory").await;
}

/// With a limit of 256 MiB, the share of responses is 38 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_read_borrows_free_memory_unless_the_budget_is_explicit() {
    for (budget, is_served) in [("--memory-budget=0", true), ("--memory-budget=128MiB", false)] {
        let cluster = Cluster::start_with_flags(1, &["--memory-limit=256MiB", budget]).await;
        let node = &cluster.nodes[0];
        for number in 0..42 {
            node.put(&format!("k{number}"), &"x".repeat(1_000_000)).await;
        }
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let result = node.kv().max_decoding_message_size(usize::MAX).range(all).await;
        let expected = if is_served { Ok(42) } else { Err(Code::ResourceExhausted) };
        assert_eq!(result.map(|response| response.get_ref().kvs.len()).map_err(|status| status.code()), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_lists_wait_for_memory() {
    let cluster = Cluster::start_with_flags(1, &["--memory-budget=64MiB"]).await;
    let node = &cluster.nodes[0];
    node.put("k", &"x".repeat(500_000)).await;
    let list = async |_| node.kv().range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.map(drop);
    let results = futures_util::future::join_all((0..300).map(list)).await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
}
