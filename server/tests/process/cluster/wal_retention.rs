//! The WAL that a leader keeps for a follower with a hung disk.

use std::process::Command;

use detcd_proto::etcdserverpb as pb;

use super::disk_faults::Tmpfs;
use super::sick::{HANG_MILLIS, delay, start_prepared};

/// Writes more than the leader's WAL volume holds, and returns its log. `script` runs before each member.
#[allow(clippy::print_stdout)]
async fn overfill(script: &str) -> Option<String> {
    let directory = tempfile::tempdir().unwrap();
    let Some(_volume) = Tmpfs::mount(directory.path(), 32) else {
        println!("SKIPPED: a file system cannot be mounted here");
        return None;
    };
    let mut wal_dir = Some(format!("--wal-dir={}/wal", directory.path().display()));
    let (cluster, _) =
        start_prepared(script, |node| node.test_dir.add_args(wal_dir.take().as_deref().as_slice())).await;
    let (leader, sick) = (&cluster.nodes[0], &cluster.nodes[1]);
    let transfer = pb::MoveLeaderRequest { target_id: leader.id().await };
    cluster.nodes[cluster.leader().await].maintenance().move_leader(transfer).await.unwrap();
    sick.put("a", "first").await;
    delay(sick, HANG_MILLIS, 0);
    for mebibytes in 1..=40 {
        let revision = leader.put("a", &"v".repeat(1 << 20)).await;
        // This returns after a commit, so that the writes do not outrun the purge. A full disk may reject it.
        let _ = leader.kv().compact(pb::CompactionRequest { revision, physical: true }).await;
        let log = leader.test_dir.log();
        assert!(16 < mebibytes || !log.contains(r#""purged""#), "the WAL is kept while there is space: {log}");
    }
    let log = leader.test_dir.log();
    delay(sick, 0, 0);
    sick.put("a", "last").await;
    cluster.wait_for_convergence().await;
    Some(log)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_follower_does_not_fill_the_leaders_disk() {
    let Some(log) = overfill("true").await else { return };
    assert!(!log.contains("the disk is full"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(target_env = "gnu")]
async fn leader_frees_a_disk_that_filled_without_warning() {
    let directory = tempfile::tempdir().unwrap();
    let library = directory.path().join("library.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/cluster/no_free_space_report.c");
    assert!(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status().unwrap().success());
    let Some(log) = overfill(&format!("export LD_PRELOAD='{}'", library.display())).await else { return };
    assert!(log.contains("the disk has free space again"), "{log}");
}
