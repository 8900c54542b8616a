//! Tests the import of real etcd data directories by the real binary: kills during the import, logging, and the upgrade
//! to 3.7.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use nix::sys::signal::Signal;

use crate::member::TestDir;

/// Creates a member whose data directory is a copy of a golden case.
pub(crate) fn from_etcd_golden(case: &str, directory: &Path) -> TestDir {
    let test_dir = TestDir::new(directory);
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/etcd").join(case).join("member");
    for part in ["wal", "snap"] {
        let to = test_dir.data_dir().join("member").join(part);
        fs::create_dir_all(&to).unwrap();
        for entry in fs::read_dir(golden.join(part)).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
    test_dir
}

/// etcd's revision for the case, and its hash at that revision.
fn expected(case: &str) -> (i64, u32) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/etcd").join(case).join("expect.json");
    let expect: serde_json::Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    let revision = expect["revision"].as_i64().unwrap();
    (revision, u32::try_from(expect["hashes"][revision.to_string()].as_u64().unwrap()).unwrap())
}

async fn hash(test_dir: &TestDir) -> (i64, u32) {
    let mut maintenance =
        MaintenanceClient::connect(format!("http://127.0.0.1:{}", test_dir.client_port)).await.unwrap();
    let response = maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap().into_inner();
    (response.hash_revision, response.hash)
}

#[tokio::test]
async fn import_survives_repeated_kills() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = from_etcd_golden("killed", directory.path());
    for round in 0..8 {
        let mut member = test_dir.spawn();
        std::thread::sleep(Duration::from_millis(round * 3));
        member.signal(Signal::SIGKILL);
        assert_eq!(member.wait().signal(), Some(9), "{}", test_dir.log());
    }
    let (_member, _client) = test_dir.start().await;
    assert_eq!(hash(&test_dir).await, expected("killed"));
    let member = test_dir.data_dir().join("member");
    assert!(member.join("snap/db.imported").exists() && !member.join("snap/db").exists());
    assert!(!member.join("lmdb.tmp").exists() && !member.join("lmdb/importing").exists());
}

#[tokio::test]
async fn import_is_logged_once_and_upgrades_3_6_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = from_etcd_golden("cluster-3.6", directory.path());
    for _ in 0..2 {
        let (mut member, _client) = test_dir.start().await;
        assert_eq!(hash(&test_dir).await, expected("cluster-3.6"));
        let is_upgraded = (0..400).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            let version = test_dir.get(test_dir.client_port, "/version");
            version.contains(r#""etcdcluster":"3.7.0""#) && version.contains(r#""storage":"3.7.0""#)
        });
        assert!(is_upgraded, "{}", test_dir.get(test_dir.client_port, "/version"));
        member.signal(Signal::SIGTERM);
        member.wait();
    }
    let lines: Vec<String> =
        test_dir.log().lines().filter(|line| line.contains("imported the database")).map(str::to_owned).collect();
    assert_eq!(lines.len(), 1, "{lines:?}");
    for field in [
        "\"from\":\"",
        "/member/snap/db\"",
        "/member/lmdb\"",
        "\"rows\":",
        "\"keys\":",
        "\"revision\":",
        "\"applied\":",
    ] {
        assert!(lines[0].contains(field), "{field} in {}", lines[0]);
    }
}

#[tokio::test]
async fn store_that_is_ahead_of_etcds_wal_is_imported_whole() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = from_etcd_golden("young", directory.path());
    let segment = test_dir.data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let bytes = fs::read(&segment).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    fs::write(segment, &bytes[..end * 3 / 4]).unwrap();
    for _ in 0..2 {
        let (_member, _client) = test_dir.start().await;
        assert_eq!(hash(&test_dir).await, expected("young"));
    }
    assert!(test_dir.log().contains("the WAL ends early"));
}
