//! Tests a member whose file system is frozen, as for a volume snapshot.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;

use super::full::disk::LoopDisk;
use crate::member::TestDir;

/// Thaws when dropped. Until then, a process that writes cannot even be killed.
struct Freeze<'a>(&'a Path);

impl Freeze<'_> {
    fn set(&self, flag: &str) {
        assert!(Command::new("fsfreeze").arg(flag).arg(self.0).status().unwrap().success());
    }
}

impl Drop for Freeze<'_> {
    fn drop(&mut self) {
        self.set("--unfreeze");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_file_system_blocks_neither_reads_nor_probes() {
    let directory = tempfile::tempdir().unwrap();
    let Some(disk) = LoopDisk::mount(directory.path(), 512) else {
        return println!("SKIPPED: a file system cannot be mounted here");
    };
    let test_dir = TestDir::new(directory.path());
    std::os::unix::fs::symlink(&disk.path, test_dir.data_dir()).unwrap();
    let (_member, mut kv) = test_dir.start().await;
    kv.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    // This returns after a commit, so the read below comes from LMDB.
    kv.compact(pb::CompactionRequest { revision: 2, physical: true }).await.unwrap();
    let freeze = Freeze(&disk.path);
    freeze.set("--freeze");
    let range = kv.range(pb::RangeRequest { key: "a".into(), ..Default::default() });
    let response = tokio::time::timeout(Duration::from_secs(30), range).await.expect("the read hangs");
    assert_eq!(response.unwrap().get_ref().count, 1);
    for path in ["/metrics", "/livez"] {
        assert!(test_dir.get(test_dir.client_port, path).starts_with("HTTP/1.1 200"));
    }
}
