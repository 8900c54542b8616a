//! Real members on small loop-mounted file systems that fill up. Needs root; skipped with a message without it.

mod campaign;
mod disk;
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
use crate::member::{Home, Member, free_port};

const LEFT_OUT: &str = "left out: cannot mount a loop device (needs root and mkfs)";
/// Generous, for a debug build on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const MEBIBYTE: u64 = 1 << 20;

/// A member whose data directory and server log are on a dedicated disk.
struct Node {
    // Dropped before the disk.
    process: Option<Member>,
    home: Home,
    channel: Channel,
    disk: LoopDisk,
}

impl Node {
    fn new(directory: &Path, name: &str, mebibytes: u64) -> Option<Self> {
        let home = Home::of_cluster(&directory.join(name), name, free_port(), free_port());
        let disk = LoopDisk::mount(&home.directory, mebibytes)?;
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", home.client_port)).unwrap();
        Some(Self { process: None, home, channel: endpoint.timeout(TIMEOUT / 4).connect_lazy(), disk })
    }

    fn spawn(&mut self) {
        let mut command = self.home.command();
        command.arg("--data-dir").arg(self.disk.path.join("data")).args(["--max-wals=2", "--snapshot-count=100"]);
        command.arg(format!("--log-outputs=stderr,{}", self.disk.path.join("detcd.log").display()));
        self.process = Some(Member::run(command));
    }

    fn stop(&mut self, signal: Signal) {
        self.assert_running();
        let mut process = self.process.take().unwrap();
        process.signal(signal);
        let status = std::os::unix::process::ExitStatusExt::signal(&process.wait());
        assert_eq!(status, Some(signal as i32), "{}", self.last_log());
    }

    fn last_log(&self) -> String {
        let log = self.home.log();
        let lines: Vec<_> =
            log.lines().filter(|line| !line.contains("took too long") && !line.contains("request stats")).collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    fn assert_running(&mut self) {
        assert!(self.process.as_mut().unwrap().is_running(), "the member exited\n{}", self.last_log());
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    /// Retries a request until it succeeds. The member must not exit meanwhile.
    async fn eventually<T>(&mut self, what: &str, request: impl AsyncFn(&Self) -> Result<T, Status>) -> T {
        let began = Instant::now();
        loop {
            match request(self).await {
                Ok(response) => return response,
                Err(status) => assert!(began.elapsed() < TIMEOUT, "{what}: {status}\n{}", self.last_log()),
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

    async fn accepts_writes(&mut self) {
        self.eventually("put", async |node| node.kv().put(put("probe", 1)).await).await;
    }

    async fn status(&mut self) -> pb::StatusResponse {
        let status =
            async |node: &Self| MaintenanceClient::new(node.channel.clone()).status(pb::StatusRequest {}).await;
        self.eventually("status", status).await.into_inner()
    }

    fn gauge_is_set(&self, name: &str) -> bool {
        self.home.get(self.home.client_port, "/metrics").contains(&format!("\n{name} 1\n"))
    }

    /// Puts large values, with a compaction after each `compact_every`, until one is refused. Returns their number.
    async fn put_until_refused(&self, key: impl Fn(i64) -> String, compact_every: i64) -> i64 {
        for number in 0..1_000 {
            if let Err(status) = self.kv().put(put(key(number), MEBIBYTE)).await {
                let cause = status.metadata().get("detcd-cause").map(|cause| cause.to_str().unwrap());
                let refusal = (status.code(), status.message(), cause);
                let expected =
                    (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", Some("disk-full"));
                assert_eq!(refusal, expected, "{}", self.last_log());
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
    let cluster = nodes.iter().map(|node| node.home.in_cluster()).collect::<Vec<_>>().join(",");
    for node in nodes.iter_mut() {
        node.home.place(&cluster, "new");
        node.spawn();
    }
    for node in nodes {
        node.accepts_writes().await;
    }
}

/// The store has free pages, so the WAL is the first to run out.
#[tokio::test]
async fn the_end_of_a_wal_segment_and_a_torn_tail_on_a_full_disk_do_not_stop_the_member() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut node) = Node::new(directory.path(), "a", 400) else { return eprintln!("{LEFT_OUT}") };
    node.spawn();
    node.accepts_writes().await;
    for _ in 0..30 {
        node.kv().put(put("k/0", MEBIBYTE)).await.unwrap();
    }
    compact(&node.channel, true).await.unwrap();
    node.disk.fill();
    node.put_until_refused(|_| "k/0".to_owned(), 4).await;
    assert!(node.home.log().contains("created a new WAL segment"), "{}", node.last_log());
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
    node.accepts_writes().await;
    assert!(!node.gauge_is_set("etcd_disk_full"));
}

#[tokio::test]
async fn a_store_that_fills_its_disk_is_emptied_by_delete_compaction_and_defragmentation() {
    let directory = tempfile::tempdir().unwrap();
    let Some(mut node) = Node::new(directory.path(), "a", 400) else { return eprintln!("{LEFT_OUT}") };
    node.spawn();
    node.accepts_writes().await;
    node.eventually("reserve", async |node| {
        let length = node.disk.path.join("data/member/lmdb/data.mdb").metadata().unwrap().len();
        if 64 * MEBIBYTE < length { Ok(()) } else { Err(Status::unavailable("not allocated yet")) }
    })
    .await;
    node.disk.fill();
    node.disk.free(30 * MEBIBYTE);
    let written = node.put_until_refused(|number| format!("k/{number}"), i64::MAX).await;
    assert_eq!(node.count(false).await, written);
    node.disk.fill();
    node.delete_and_compact().await;
    node.accepts_writes().await;
    MaintenanceClient::new(node.channel.clone()).defragment(pb::DefragmentRequest {}).await.unwrap();
    assert!(node.status().await.db_size < MEBIBYTE.cast_signed());
    node.accepts_writes().await;
}

/// Replication uses up the follower's reserve, and no other file can be removed.
#[tokio::test]
async fn a_follower_that_replicates_onto_its_reserve_recovers_by_compaction_and_defragmentation() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = ["a", "b", "c"].map(|name| Node::new(directory.path(), name, 640));
    let Some(mut nodes) = nodes.into_iter().collect::<Option<Vec<_>>>() else { return eprintln!("{LEFT_OUT}") };
    start_cluster(&mut nodes).await;
    let status = nodes[0].status().await;
    let position = usize::from(status.leader == status.header.unwrap().member_id);
    let (mut follower, mut other) = (nodes.remove(position), nodes.remove(0));
    follower.disk.fill();
    let mut number = 0;
    while !follower.gauge_is_set("etcd_disk_reserve_exhausted") {
        assert!(number < 90, "the store has stalled, and no metric shows it\n{}", follower.last_log());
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
    let defragmented = MaintenanceClient::new(follower.channel.clone()).defragment(pb::DefragmentRequest {}).await;
    assert!(defragmented.is_ok(), "{defragmented:?}\n{}", follower.last_log());
    assert!(follower.status().await.db_size < MEBIBYTE.cast_signed());
    // The space freed with the old file is enough for the next delete, whatever takes the rest of it.
    follower
        .eventually("delete", async |node| {
            node.kv().delete_range(pb::DeleteRangeRequest { key: "probe".into(), ..Default::default() }).await
        })
        .await;
    compact(&follower.channel, true).await.unwrap();
}
