//! Tests defragmentation and snapshots of the real binary, under concurrent writes and across kills.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::bbolt::read::Reader;
use detcd_io::disk::{Access, Disk as _, RealDisk};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use detcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use nix::sys::signal::Signal;
use sha2::{Digest as _, Sha256};
use tonic::transport::Channel;

use crate::load::Load;
use crate::member::TestDir;

async fn maintenance(test_dir: &TestDir) -> MaintenanceClient<Channel> {
    MaintenanceClient::connect(format!("http://127.0.0.1:{}", test_dir.client_port)).await.unwrap()
}

/// Writes 8 kB values to ten keys.
async fn fill(client: &mut KvClient<Channel>, puts: u32) {
    for number in 0..puts {
        let value = Bytes::from(format!("{number:08}{}", detcd_tests::incompressible(7_992)));
        let key = format!("big-{}", number % 10).into();
        client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
    }
}

/// Downloads a snapshot and validates its chunks. Returns the file and the reported version.
async fn snapshot(test_dir: &TestDir) -> (Vec<u8>, String) {
    let mut stream = maintenance(test_dir).await.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let (mut file, mut chunks) = (Vec::new(), Vec::new());
    while let Some(chunk) = stream.message().await.unwrap() {
        assert!(chunk.blob.len() <= 32 * 1024 && chunk.header.is_none());
        chunks.push(chunk);
    }
    let hash = chunks.pop().unwrap();
    for chunk in &chunks {
        file.extend_from_slice(&chunk.blob);
    }
    let mut remaining = file.len() as u64;
    for chunk in &chunks {
        remaining -= chunk.blob.len() as u64;
        assert_eq!(chunk.remaining_bytes, remaining);
    }
    assert_eq!((hash.remaining_bytes, hash.blob.as_ref()), (0, Sha256::digest(&file).as_slice()));
    (file, hash.version)
}

/// Reads the rows of a bucket from a snapshot file.
async fn rows(file: &[u8], bucket: &str) -> Vec<(Bytes, Bytes)> {
    let directory = tempfile::tempdir().unwrap();
    let path: PathBuf = directory.path().join("db");
    std::fs::write(&path, file).unwrap();
    let reader = Reader::open(RealDisk::default().open(&path, Access::Read).await.unwrap(), path).await.unwrap();
    let buckets = reader.buckets().await.unwrap();
    let bucket = buckets.iter().find(|candidate| candidate.name == bucket.as_bytes()).unwrap();
    let (mut cursor, mut rows) = (reader.rows(bucket), Vec::new());
    while let Some(row) = cursor.next().await.unwrap() {
        rows.push(row);
    }
    rows
}

#[tokio::test]
async fn snapshot_is_a_bbolt_file_with_all_acknowledged_writes() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    fill(&mut client, 600).await;
    client.delete_range(pb::DeleteRangeRequest { key: "big-3".into(), ..Default::default() }).await.unwrap();
    let (file, version) = snapshot(&test_dir).await;
    assert_eq!(version, "3.7.0");
    // One row per put and one for the delete, including those that were still in the open batch.
    let keys = rows(&file, "key").await;
    assert_eq!(keys.len(), 601);
    assert_eq!(keys[600].0.last(), Some(&b't'));
    assert!(rows(&file, "meta").await.iter().any(|(key, _)| key == "consistent_index"));
    assert_eq!(rows(&file, "members").await.len(), 1);
    let files: Vec<_> = std::fs::read_dir(test_dir.data_dir().join("member/snap"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(files, ["README"], "a snapshot copy leaves no file behind");
}

#[tokio::test]
async fn concurrent_snapshot_requests_are_all_served() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    fill(&mut client, 300).await;
    // Request more snapshots than can exist at once, and never read some of them.
    let mut stuck = Vec::new();
    for _ in 0..7 {
        stuck.push(maintenance(&test_dir).await.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner());
    }
    let downloads =
        async { tokio::join!(snapshot(&test_dir), snapshot(&test_dir), snapshot(&test_dir), snapshot(&test_dir)) };
    let snapshots = tokio::time::timeout(Duration::from_secs(20), downloads).await.unwrap();
    let snapshots = [snapshots.0, snapshots.1, snapshots.2, snapshots.3];
    assert!(snapshots.iter().all(|(file, _)| file == &snapshots[0].0), "nothing changed in between");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragmentation_frees_space_under_load_and_survives_kills() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let mut load = Load::default();
    let (mut member, mut client) = test_dir.start().await;
    fill(&mut client, 1_500).await;
    load.run(&client, Duration::from_millis(50), || ()).await;
    let size = |status: &pb::StatusResponse| (status.db_size, status.db_size_in_use);
    for kill_after_ms in [3, 30, 80, 150] {
        // Kill the member roughly in the middle of the defragmentation.
        let mut maintenance_client = maintenance(&test_dir).await;
        let task = tokio::spawn(async move { maintenance_client.defragment(pb::DefragmentRequest {}).await });
        load.run(&client, Duration::from_millis(kill_after_ms), || member.signal(Signal::SIGKILL)).await;
        member.wait();
        let _ = task.await.unwrap();
        (member, client) = test_dir.start().await;
        load.check(&client).await;
        let names =
            std::fs::read_dir(test_dir.data_dir().join("member")).unwrap().map(|entry| entry.unwrap().file_name());
        let copies = names.filter(|name| name.to_string_lossy().contains("copy")).count();
        assert_eq!(copies, 0, "startup must remove leftover copies");
    }
    let revision = client.put(pb::PutRequest { key: "last".into(), ..Default::default() }).await.unwrap();
    let revision = revision.into_inner().header.unwrap().revision;
    let first_big = client.range(pb::RangeRequest { key: "big-9".into(), ..Default::default() }).await.unwrap();
    let compacted = first_big.into_inner().kvs[0].mod_revision;
    client.compact(pb::CompactionRequest { revision: compacted, physical: true }).await.unwrap();
    let mut maintenance_client = maintenance(&test_dir).await;
    // The sizes are those of the last commit, and the sweep's last batch may still be in flight.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let before = maintenance_client.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert!(size(&before).1 * 4 < size(&before).0, "most of the file should be free: {:?}", size(&before));
    let hash = |revision| pb::HashKvRequest { revision };
    let expected = maintenance_client.hash_kv(hash(revision)).await.unwrap().into_inner();
    let mut defrag_client = maintenance_client.clone();
    let defragmenting = async {
        let response = defrag_client.defragment(pb::DefragmentRequest {}).await.unwrap().into_inner();
        assert_eq!(response.header, None, "etcd sends no header");
    };
    tokio::join!(defragmenting, load.run(&client, Duration::from_millis(200), || ()));
    let after = maintenance_client.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert!(after.db_size * 3 < before.db_size, "{} of {}", after.db_size, before.db_size);
    let file = std::fs::metadata(test_dir.data_dir().join("member/lmdb/data.mdb")).unwrap();
    assert!(file.len() < before.db_size.cast_unsigned() + (64 << 20), "the file has 64 MiB of reserve");
    assert_eq!(maintenance_client.hash_kv(hash(revision)).await.unwrap().into_inner().hash, expected.hash);
    member.signal(Signal::SIGKILL);
    member.wait();
    let (_member, client) = test_dir.start().await;
    load.check_since(&client, compacted).await;
    let mut maintenance_client = maintenance(&test_dir).await;
    assert_eq!(maintenance_client.hash_kv(hash(revision)).await.unwrap().into_inner().hash, expected.hash);
}
