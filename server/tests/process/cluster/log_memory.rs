//! The Raft log and WAL replay stay within the memory budget, however much is written.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use tokio::task::JoinHandle;

use super::{Cluster, Node};

const VALUE_BYTES: usize = 1_000_000;
const PUTS_PER_COMPACTION: u64 = 20;
const SNAPSHOT_RECEIVED: &str = "receiving database snapshot";

/// Samples the anonymous memory of one process.
struct Sampler {
    peak_mib: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Sampler {
    fn start(node: &Node) -> Self {
        let path = format!("/proc/{}/status", node.process.as_ref().unwrap().id());
        let peak_mib = Arc::new(AtomicU64::new(0));
        let peak = Arc::clone(&peak_mib);
        let task = tokio::spawn(async move {
            while let Ok(status) = std::fs::read_to_string(&path) {
                let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
                peak.fetch_max(kib.map_or(0, |kib| kib.parse::<u64>().unwrap() >> 10), Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Self { peak_mib, task }
    }

    /// Asserts that the peak stayed within twice the budget.
    fn check(self, phase: &str, budget_mib: u64) {
        self.task.abort();
        let peak_mib = self.peak_mib.load(Ordering::Relaxed);
        eprintln!("{phase}: {peak_mib} MiB");
        assert!((1..=2 * budget_mib).contains(&peak_mib), "{phase}: {peak_mib} MiB of anonymous memory");
    }
}

/// Overwrites one key with a different value each time, and compacts along the way.
async fn overwrite(node: &Node, puts: u64) {
    for number in 1..=puts {
        let revision = node.put("k", &format!("{number:010}").repeat(VALUE_BYTES / 10)).await;
        if number.is_multiple_of(PUTS_PER_COMPACTION) {
            node.kv().compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        }
    }
}

/// Starts a member, and waits until it has applied the last of `puts` values.
async fn start_and_catch_up(node: &mut Node, puts: u64) -> Sampler {
    node.spawn();
    let sampler = Sampler::start(node);
    let last = Bytes::from(format!("{puts:010}").repeat(VALUE_BYTES / 10));
    let range = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    // The time grows with the size of the WAL.
    let timeout = super::TIMEOUT * u32::try_from(2 + puts / 100).unwrap();
    let caught_up = async {
        loop {
            let response = node.kv().range(range.clone()).await;
            if response.is_ok_and(|response| response.get_ref().kvs.first().is_some_and(|kv| kv.value == last)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    assert!(tokio::time::timeout(timeout, caught_up).await.is_ok(), "{}", node.test_dir.log());
    sampler
}

async fn single_member(budget_mib: u64, puts: u64) {
    let mut cluster = Cluster::start_with_flags(1, &[&format!("--memory-budget={budget_mib}MiB")]).await;
    let node = &mut cluster.nodes[0];
    let sampler = Sampler::start(node);
    overwrite(node, puts).await;
    sampler.check("writes", budget_mib);
    node.kill();
    start_and_catch_up(node, puts).await.check("restart after SIGKILL", budget_mib);
    node.signal(Signal::SIGTERM);
    node.wait_for_exit();
    start_and_catch_up(node, puts).await.check("restart after SIGTERM", budget_mib);
    node.kill();
    // Without a snapshot record in the WAL, the store is rebuilt from the first entry.
    if std::fs::read_dir(node.test_dir.data_dir().join("member/snap")).unwrap().next().is_none() {
        std::fs::remove_dir_all(node.test_dir.data_dir().join("member/lmdb")).unwrap();
        start_and_catch_up(node, puts).await.check("replay of the whole WAL", budget_mib);
    }
}

/// Returns whether the follower that missed the writes was sent a snapshot.
async fn stopped_follower(budget_mib: u64, puts: u64, flags: &[&str]) -> bool {
    let budget = format!("--memory-budget={budget_mib}MiB");
    let mut cluster = Cluster::start_with_flags(3, &[&[budget.as_str()], flags].concat()).await;
    let leader = cluster.leader().await;
    let (follower, stopped) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[stopped].kill();
    let samplers =
        [("leader", leader), ("follower", follower)].map(|(role, index)| (role, Sampler::start(&cluster.nodes[index])));
    overwrite(&cluster.nodes[leader], puts).await;
    start_and_catch_up(&mut cluster.nodes[stopped], puts).await.check("follower that catches up", budget_mib);
    for (role, sampler) in samplers {
        sampler.check(role, budget_mib);
    }
    cluster.wait_for_convergence().await;
    cluster.nodes[stopped].test_dir.log().contains(SNAPSHOT_RECEIVED)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_and_their_replay_stay_within_the_budget() {
    single_member(64, 160).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_follower_catches_up_from_the_wal_within_the_budget() {
    assert!(!stopped_follower(64, 160, &[]).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes gigabytes; LOG_MEMORY_PUTS sets how many values of 1 MB (default 1200)"]
async fn gigabytes_of_writes_stay_within_the_budget() {
    let puts = std::env::var("LOG_MEMORY_PUTS").map_or(1_200, |puts| puts.parse().unwrap());
    single_member(256, puts).await;
    let is_beyond_catch_up_entries = 4_700 < puts;
    assert!(!stopped_follower(256, puts, &[]).await || is_beyond_catch_up_entries);
    assert!(stopped_follower(256, 400, &["--snapshot-count=50", "--max-wals=2"]).await, "the WAL was purged");
}
