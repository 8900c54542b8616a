//! Real members on small loop-mounted file systems that fill up. Needs root; skipped with a message without it.

mod campaign;
pub(super) mod disk;
mod workload;

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use self::disk::LoopDisk;
use self::workload::{compact, put};
use crate::member::{Member, TestDir, free_port};

const SKIPPED: &str = "left out: cannot mount a loop device (needs root and mkfs)";
/// Generous, for a debug build on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const MEBIBYTE: u64 = 1 << 20;
/// Large enough for the default reserves.
const DISK_MEBIBYTES: u64 = 1024;

/// A member whose data directory and server log are on a dedicated disk.
struct Node {
    // Dropped before the disk.
    process: Option<Member>,
    test_dir: TestDir,
    channel: Channel,
    disk: LoopDisk,
}

impl Node {
    fn new(directory: &Path, name: &str, mebibytes: u64) -> Option<Self> {
        let test_dir = TestDir::cluster_member(&directory.join(name), name, free_port(), free_port());
        let disk = LoopDisk::mount(&test_dir.directory, mebibytes)?;
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
        Some(Self { process: None, test_dir, channel: endpoint.timeout(TIMEOUT / 4).connect_lazy(), disk })
    }

    fn spawn(&mut self) {
        let mut command = self.test_dir.command();
        command.arg("--data-dir").arg(self.disk.path.join("data")).args(["--max-wals=2", "--snapshot-count=100"]);
        command.arg(format!("--log-outputs=stderr,{}", self.disk.path.join("detcd.log").display()));
        self.process = Some(Member::run(command));
    }

    fn stop(&mut self, signal: Signal) {
        self.assert_running();
        let mut process = self.process.take().unwrap();
        process.signal(signal);
        let status = std::os::unix::process::ExitStatusExt::signal(&process.wait());
        assert_eq!(status, Some(signal as i32), "{}", self.log_tail());
    }

    fn log_tail(&self) -> String {
        let log = self.test_dir.log();
        let lines: Vec<_> =
            log.lines().filter(|line| !line.contains("took too long") && !line.contains("request stats")).collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    fn assert_running(&mut self) {
        assert!(self.process.as_mut().unwrap().is_running(), "the member exited\n{}", self.log_tail());
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    /// Retries a request until it succeeds. The member must not exit meanwhile.
    async fn eventually<T>(&mut self, operation: &str, request: impl AsyncFn(&Self) -> Result<T, Status>) -> T {
        let started = Instant::now();
        loop {
            match request(self).await {
                Ok(response) => return response,
                Err(status) => assert!(started.elapsed() < TIMEOUT, "{operation}: {status}\n{}", self.log_tail()),
            }
            self.assert_running();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn count(&mut self, serializable: bool) -> i64 {
        let (key, range_end) = ("k/".into(), "k0".into());
        let range = pb::RangeRequest { key, range_end, count_only: true, serializable, ..Default::default() };
        self.eventually("read", async |node| node.kv().range(range.clone()).await).await.into_inner().count
    }

    async fn wait_until_writable(&mut self) {
        self.eventually("put", async |node| node.kv().put(put("probe", 1)).await).await;
    }

    async fn status(&mut self) -> pb::StatusResponse {
        let status =
            async |node: &Self| MaintenanceClient::new(node.channel.clone()).status(pb::StatusRequest {}).await;
        self.eventually("status", status).await.into_inner()
    }

    fn gauge_is_set(&self, name: &str) -> bool {
        self.test_dir.get(self.test_dir.client_port, "/metrics").contains(&format!("\n{name} 1\n"))
    }

    /// Puts large values, with a compaction after each `compact_every`, until one is refused. Returns their number.
    async fn put_until_refused(&self, key: impl Fn(i64) -> String, compact_every: i64) -> i64 {
        for number in 0..1_000 {
            if let Err(status) = self.kv().put(put(key(number), MEBIBYTE)).await {
                let cause = status.metadata().get("detcd-cause").map(|cause| cause.to_str().unwrap());
                let refusal = (status.code(), status.message(), cause);
                let expected =
                    (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", Some("disk-full"));
                assert_eq!(refusal, expected, "{}", self.log_tail());
                return number;
            }
            if (number + 1) % compact_every == 0 {
                compact(&self.channel, true).await.unwrap();
            }
        }
        panic!("the disk never filled up");
    }

    async fn delete_and_compact(&self) {
        let delete = pb::DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), ..Default::default() };
        self.kv().delete_range(delete).await.unwrap();
        compact(&self.channel, true).await.unwrap();
    }
}

async fn start_cluster(nodes: &mut [Node]) {
    let cluster = nodes.iter().map(|node| node.test_dir.initial_cluster_entry()).collect::<Vec<_>>().join(",");
    for node in nodes.iter_mut() {
        node.test_dir.set_initial_cluster(&cluster, "new");
        node.spawn();
    }
    for node in nodes {
        node.wait_until_writable().await;
    }
}

/// The store has free pages, so the WAL is the first to run out.
#[tokio::test]
async fn member_survives_wal_rotation_and_torn_tail_on_full_disk() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut node) = Node::new(directory.path(), "a", DISK_MEBIBYTES) else { return eprintln!("{SKIPPED}") };
    node.spawn();
    node.wait_until_writable().await;
    for _ in 0..30 {
        node.kv().put(put("k/0", MEBIBYTE)).await.unwrap();
    }
    compact(&node.channel, true).await.unwrap();
    node.disk.fill();
    node.put_until_refused(|_| "k/0".to_owned(), 4).await;
    assert!(node.test_dir.log().contains("created a new WAL segment"), "{}", node.log_tail());
    assert_eq!(node.count(false).await, 1);
    assert!(node.gauge_is_set("etcd_disk_full"));
    assert_eq!(node.status().await.errors, ["etcdserver: disk is full"]);

    for is_torn in [true, false] {
        node.stop(Signal::SIGKILL);
        let wal = std::fs::read_dir(node.disk.path.join("data/member/wal")).unwrap().map(|name| name.unwrap().path());
        let tail = wal.filter(|path| path.extension().is_some_and(|extension| extension == "wal")).max().unwrap();
        if is_torn {
            // A power failure may persist a later sector of a write, but not its first.
            std::fs::File::options().write(true).open(tail).unwrap().write_all_at(b"torn", 60_000_000).unwrap();
        }
        node.disk.fill();
        node.spawn();
        assert_eq!(node.count(false).await, 1);
    }
    node.delete_and_compact().await;
    node.disk.free(u64::MAX);
    node.wait_until_writable().await;
    assert!(!node.gauge_is_set("etcd_disk_full"));
}

#[tokio::test]
async fn full_store_is_reclaimed_by_delete_compaction_and_defrag() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut node) = Node::new(directory.path(), "a", DISK_MEBIBYTES) else { return eprintln!("{SKIPPED}") };
    node.spawn();
    node.wait_until_writable().await;
    // After this much data, both reserves have their full size, so the store is the first to run out.
    let earlier = 24;
    for number in 0..earlier {
        node.kv().put(put(format!("k/earlier-{number}"), MEBIBYTE)).await.unwrap();
    }
    node.eventually("reserve", async |node| {
        let length = node.disk.path.join("data/member/lmdb/data.mdb").metadata().unwrap().len();
        if (24 + 64) * MEBIBYTE < length { Ok(()) } else { Err(Status::unavailable("not allocated yet")) }
    })
    .await;
    node.disk.fill();
    node.disk.free(20 * MEBIBYTE);
    let written = node.put_until_refused(|number| format!("k/{number}"), i64::MAX).await;
    assert_eq!(node.count(false).await, earlier + written);
    node.disk.fill();
    node.delete_and_compact().await;
    node.wait_until_writable().await;
    MaintenanceClient::new(node.channel.clone()).defragment(pb::DefragmentRequest {}).await.unwrap();
    assert!(node.status().await.db_size < MEBIBYTE.cast_signed());
    node.wait_until_writable().await;
}

#[tokio::test]
async fn new_member_serves_a_light_load_while_another_program_fills_its_disk() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut node) = Node::new(directory.path(), "a", DISK_MEBIBYTES) else { return eprintln!("{SKIPPED}") };
    node.spawn();
    node.wait_until_writable().await;
    compact(&node.channel, true).await.unwrap();
    node.disk.fill();
    for _ in 0..100 {
        node.kv().put(put("k/0", 32 << 10)).await.unwrap();
        compact(&node.channel, true).await.unwrap();
    }
    node.stop(Signal::SIGKILL);
    node.disk.fill();
    node.spawn();
    node.wait_until_writable().await;
}

#[tokio::test]
async fn small_store_resumes_after_a_compaction() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut node) = Node::new(directory.path(), "a", DISK_MEBIBYTES) else { return eprintln!("{SKIPPED}") };
    node.spawn();
    node.wait_until_writable().await;
    node.disk.fill();
    node.disk.free(40 * MEBIBYTE);
    // Each compaction commits the store. Otherwise the WAL could take all of the free space before the store grows.
    let written = node.put_until_refused(|number| format!("k/{number}"), 1).await;
    assert_eq!(node.count(false).await, written);
    node.disk.fill();
    node.delete_and_compact().await;
    node.wait_until_writable().await;
}

#[tokio::test]
async fn store_that_could_never_grow_resumes_after_a_defrag() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut node) = Node::new(directory.path(), "a", DISK_MEBIBYTES) else { return eprintln!("{SKIPPED}") };
    node.spawn();
    node.wait_until_writable().await;
    compact(&node.channel, true).await.unwrap();
    node.disk.fill();
    let written = node.put_until_refused(|number| format!("k/{number}"), 1).await;
    assert_eq!(node.count(false).await, written);
    node.delete_and_compact().await;
    MaintenanceClient::new(node.channel.clone()).defragment(pb::DefragmentRequest {}).await.unwrap();
    assert!(node.status().await.db_size < MEBIBYTE.cast_signed());
    node.wait_until_writable().await;
}

/// Replication uses up the follower's reserve, and no other file can be removed.
#[tokio::test]
async fn follower_with_exhausted_reserve_recovers_by_compaction_and_defrag() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = ["a", "b", "c"].map(|name| Node::new(directory.path(), name, DISK_MEBIBYTES));
    let Some(mut nodes) = nodes.into_iter().collect::<Option<Vec<_>>>() else { return eprintln!("{SKIPPED}") };
    start_cluster(&mut nodes).await;
    let status = nodes[0].status().await;
    let position = usize::from(status.leader == status.header.unwrap().member_id);
    let (mut follower, mut other) = (nodes.remove(position), nodes.remove(0));
    follower.disk.fill();
    let mut number = 0;
    while !follower.gauge_is_set("etcd_disk_reserve_exhausted") {
        assert!(number < 90, "the store has stalled, and no metric shows it\n{}", follower.log_tail());
        number += 1;
        other.eventually("put", async |node| node.kv().put(put(format!("k/{number}"), MEBIBYTE)).await).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Free only enough space for the writes that are already committed.
    while follower.gauge_is_set("etcd_disk_reserve_exhausted") {
        follower.disk.free(MEBIBYTE);
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
    assert_eq!(follower.count(false).await, number);
    follower.disk.fill();
    follower.delete_and_compact().await;
    follower.disk.fill();
    let result = MaintenanceClient::new(follower.channel.clone()).defragment(pb::DefragmentRequest {}).await;
    assert!(result.is_ok(), "{result:?}\n{}", follower.log_tail());
    assert!(follower.status().await.db_size < MEBIBYTE.cast_signed());
    // The space freed with the old file is enough for the next delete, whatever takes the rest of it.
    follower
        .eventually("delete", async |node| {
            node.kv().delete_range(pb::DeleteRangeRequest { key: "probe".into(), ..Default::default() }).await
        })
        .await;
    compact(&follower.channel, true).await.unwrap();
}
