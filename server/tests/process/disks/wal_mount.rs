//! A WAL directory that is the root of its own file system.

use std::fs;

use super::{SKIPPED, SmallDisk, count, fill, run_wrapped};
use crate::member::TestDir;

#[tokio::test]
async fn wal_dir_can_be_a_mount_point() {
    let directory = tempfile::tempdir().unwrap();
    let wal_dir = directory.path().join("wal");
    let test_dir = TestDir::new(directory.path()).with_args(&["--wal-dir", wal_dir.to_str().unwrap()]);
    let Some(disk) = SmallDisk::mount(&wal_dir, 200) else { return println!("{SKIPPED}") };
    fs::remove_file(disk.path("mounted")).unwrap();
    fs::create_dir(disk.path("lost+found")).unwrap();
    fs::write(disk.path("0.tmp"), "left by an interrupted first start".repeat(100)).unwrap();
    for keys in 0..2 {
        let mut member = run_wrapped(&test_dir, disk.command("env"));
        let mut client = test_dir.wait_until_serving(&mut member).await;
        assert_eq!(count(&mut client).await, keys);
        fill(&mut client, 1).await;
    }
    assert!(disk.path("lost+found").exists() && !test_dir.log().contains("lost+found"), "{}", test_dir.log());
}
