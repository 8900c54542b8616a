//! Members on volumes that are too small for the default reserves.

use std::fs;

use detcd_proto::etcdserverpb as pb;

use super::{SKIPPED, SmallDisk, count, fill, run_wrapped};
use crate::member::TestDir;

#[tokio::test]
async fn small_volume_takes_more_writes_than_its_size_and_recovers_when_full() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let Some(disk) = SmallDisk::mount(&test_dir.data_dir(), 48) else { return println!("{SKIPPED}") };
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    let mut client = test_dir.wait_until_serving(&mut member).await;
    for puts in [3; 17].into_iter().chain([48]) {
        let (_, error) = fill(&mut client, puts).await;
        assert_eq!(error.is_some(), puts == 48, "{error:?}\n{}", test_dir.log());
        assert!(test_dir.get(test_dir.client_port, "/readyz").ends_with("ok\n"));
        let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let revision = client.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
        client.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    }
    let response = test_dir.request(test_dir.client_port, "POST /v3/maintenance/defragment", "", b"{}");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    test_dir.wait_for_metric("\netcd_disk_full 0\n").await;
    assert_eq!(fill(&mut client, 1).await.0, 1, "{}", test_dir.log());
}

/// etcd leaves such files too.
#[tokio::test]
async fn full_size_wal_segments_leave_space_for_writes_on_a_small_volume() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let Some(disk) = SmallDisk::mount(&test_dir.data_dir(), 128) else { return println!("{SKIPPED}") };
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/etcd/young/member");
    let script =
        "cp -r \"$0\" \"$1\" && cd \"$1/member/wal\" && for f in *.wal 1.tmp; do fallocate -l 64000000 $f; done";
    assert!(disk.command("sh").args(["-c", script, golden]).arg(test_dir.data_dir()).status().unwrap().success());
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    let mut client = test_dir.wait_until_serving(&mut member).await;
    let before = count(&mut client).await;
    test_dir.wait_for_metric("\netcd_disk_full 0\n").await;
    fill(&mut client, 10).await;
    assert_eq!(count(&mut client).await, before + 10, "{}", test_dir.log());
}

#[tokio::test]
async fn member_without_space_for_its_first_write_is_not_ready() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let Some(disk) = SmallDisk::mount(&test_dir.data_dir(), 24) else { return println!("{SKIPPED}") };
    fs::write(disk.path("filler"), vec![1; 16 << 20]).unwrap();
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    test_dir.wait_until_serving(&mut member).await;
    test_dir.wait_for_metric("\netcd_disk_full 1\n").await;
    let get = |path| test_dir.get(test_dir.client_port, path);
    assert!(get("/readyz").contains("[-]disk_space failed"), "{}", get("/readyz"));
    assert!(get("/livez").ends_with("ok\n") && get("/readyz?exclude=disk_space").ends_with("ok\n"));
    fs::remove_file(disk.path("filler")).unwrap();
    test_dir.wait_for_metric("\netcd_disk_full 0\n").await;
    let verbose = get("/readyz?verbose");
    assert!(verbose.starts_with("HTTP/1.1 200") && !verbose.contains("disk_space"), "{verbose}");
}

#[tokio::test]
async fn small_volume_spools_a_backup_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let mut test_dir = TestDir::new(directory.path());
    let Some(disk) = SmallDisk::mount(&test_dir.data_dir(), 200) else { return println!("{SKIPPED}") };
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    assert_eq!(fill(&mut test_dir.wait_until_serving(&mut member).await, 26).await.0, 26);
    drop(member);
    test_dir.add_args(&[&format!("--backup-url={}", directory.path().join("archive").display())]);
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    test_dir.wait_until_serving(&mut member).await;
    test_dir.wait_for_metric("\netcd_backup_revision 27\n").await;
}

#[tokio::test]
async fn snapshot_is_streamed_if_its_file_does_not_fit() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let Some(disk) = SmallDisk::mount(&test_dir.data_dir(), 32) else { return println!("{SKIPPED}") };
    let mut member = run_wrapped(&test_dir, disk.command("env"));
    assert!(fill(&mut test_dir.wait_until_serving(&mut member).await, 32).await.1.is_some());
    let url = format!("http://127.0.0.1:{}", test_dir.client_port);
    let channel = tonic::transport::Endpoint::from_shared(url).unwrap().connect_lazy();
    let mut client = pb::maintenance_client::MaintenanceClient::new(channel);
    let (mut chunks, mut bytes) = (client.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner(), 0);
    while let Some(chunk) = chunks.message().await.unwrap() {
        bytes += chunk.blob.len();
    }
    assert!(4 << 20 < bytes && bytes % 4096 == 32, "{bytes} bytes are not the pages and their hash");
}
