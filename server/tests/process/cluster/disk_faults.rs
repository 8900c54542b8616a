//! Disk faults on one member: a torn WAL tail, a corrupt WAL byte and a full disk. The other members keep serving.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use super::load::Load;
use super::{Cluster, TIMEOUT};

/// The newest WAL segment and the number of bytes used in it.
fn wal_tail(data_dir: &Path) -> (PathBuf, u64) {
    let names = std::fs::read_dir(data_dir.join("member/wal")).unwrap().map(|entry| entry.unwrap().path());
    let newest = names.filter(|path| path.extension().is_some_and(|suffix| suffix == "wal")).max().unwrap();
    let used = std::fs::read(&newest).unwrap().iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    (newest, used)
}

/// Kills a follower under load, then waits for the others to make progress.
async fn kill_follower(cluster: &mut Cluster, load: &Load) -> usize {
    load.wait_for_writes(100).await;
    let lost = cluster.follower().await;
    cluster.nodes[lost].kill();
    load.wait_for_writes(20).await;
    lost
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn torn_wal_is_truncated_and_corrupt_wal_is_replaced() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster, 0);

    let lost = kill_follower(&mut cluster, &load).await;
    let (torn, used) = wal_tail(&cluster.nodes[lost].test_dir.data_dir());
    // A partial record, as if the member was killed while writing it. It was never acknowledged.
    let wal = std::fs::File::options().write(true).open(&torn).unwrap();
    let end = used.next_multiple_of(8);
    wal.set_len(end).unwrap();
    wal.write_all_at(&[&[96, 0, 0, 0, 0, 0, 0, 0][..], &[8, 2, 16, 7, 26, 90, 1, 2]].concat(), end).unwrap();
    cluster.nodes[lost].start().await;
    let copy = PathBuf::from(format!("{}.broken", torn.display()));
    assert!(copy.exists(), "a copy of the torn segment is kept: {}", cluster.logs());
    load.wait_for_writes(20).await;

    let lost = kill_follower(&mut cluster, &load).await;
    // Corrupt a key byte in the middle of the segment, which a checksum covers.
    let (file, used) = wal_tail(&cluster.nodes[lost].test_dir.data_dir());
    let bytes = std::fs::read(&file).unwrap();
    let half = usize::try_from(used / 2).unwrap();
    let offset = half + bytes[half..].windows(4).position(|bytes| bytes == b"key-").unwrap();
    let wal = std::fs::File::options().write(true).open(&file).unwrap();
    wal.write_all_at(b"K", offset as u64).unwrap();
    cluster.nodes[lost].start().await;
    cluster.nodes[lost].test_dir.wait_for_log("repaired the WAL").await;
    load.wait_for_writes(20).await;
    load.check(&cluster).await;
}

/// A small tmpfs, unmounted on drop.
pub(super) struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Returns `None` if this user cannot mount.
    pub(super) fn mount(path: &Path, mebibytes: u32) -> Option<Self> {
        std::fs::create_dir_all(path).unwrap();
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "none"]).arg(path).output();
        mounted.is_ok_and(|output| output.status.success()).then(|| Self(path.to_owned()))
    }

    /// Uses up all free space. Returns the path of the ballast file.
    fn fill(&self) -> PathBuf {
        use std::io::Write as _;
        let path = self.0.join("ballast");
        let mut file = std::fs::File::create(&path).unwrap();
        let block = vec![1; 64 << 10];
        while file.write_all(&block).is_ok() {}
        while file.write_all(&[1]).is_ok() {}
        path
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_full_disk_does_not_block_cluster_and_catches_up_later() {
    let mut cluster = Cluster::start(3).await;
    let full = cluster.follower().await;
    let id = cluster.nodes[full].id().await;
    cluster.nodes[full].kill();
    let via = cluster.leader_except(Some(full)).await;
    cluster.remove(via, id).await;
    std::fs::remove_dir_all(cluster.nodes[full].test_dir.data_dir()).unwrap();
    let Some(tmpfs) = Tmpfs::mount(&cluster.nodes[full].test_dir.data_dir(), 324) else {
        println!("SKIPPED: a file system cannot be mounted here");
        return;
    };
    cluster.join(via, full, false).await;
    cluster.nodes[full].wait_until_serving().await;
    let load = Load::start(&cluster, via);
    load.wait_for_writes(30).await;
    let ballast = tmpfs.fill();
    let mut written = 0;
    let message = "the reserve is used up";
    let started = Instant::now();
    while !cluster.nodes[full].test_dir.log().contains(message) {
        assert!(started.elapsed() < TIMEOUT, "{}", cluster.logs());
        cluster.nodes[via].put(&format!("big-{written}"), &detcd_tests::incompressible(256 << 10)).await;
        written += 1;
    }
    // The other members keep accepting writes, and the full one keeps serving reads.
    load.wait_for_writes(50).await;
    assert!(cluster.nodes[full].status().await.is_some(), "{}", cluster.logs());
    std::fs::remove_file(ballast).unwrap();
    load.wait_for_writes(50).await;
    load.check(&cluster).await;
    cluster.nodes[full].kill();
    drop(tmpfs);
}
