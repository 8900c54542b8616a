//! Tests that data written by released versions still opens. `tests/golden/detcd` holds small data directories of each
//! format version, with the responses that version gave.
//!
//! Format version 1 was written by commit 7559d16: a member that shut down gracefully, one that was killed with its WAL
//! ahead of its store, and a snapshot restored by `etcdutl`.
//!
//! Format version 2 is the first of these after its migration. Version 3 adds a compressed row, a split one, and one
//! that is both.

use std::fs;
use std::path::{Path, PathBuf};

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::cluster_client::ClusterClient;
use detcd_proto::etcdserverpb::lease_client::LeaseClient;
use detcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use nix::sys::signal::Signal;

use crate::member::TestDir;

/// The compact revision of the golden data.
const COMPACTED: i64 = 20;

/// The files of a golden case, and the expected responses.
fn golden(case: &str) -> (PathBuf, serde_json::Value) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/detcd").join(case);
    let expected = serde_json::from_slice(&fs::read(directory.join("expect.json")).unwrap()).unwrap();
    (directory.join("member"), expected)
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to)
        } else {
            assert!(fs::copy(entry.path(), to).is_ok())
        }
    }
}

async fn assert_opens_intact(case: &str) {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (files, expected) = golden(case);
    copy(&files, &test_dir.data_dir().join("member"));
    // The second start opens the files as the first one left them, migrated to the current format.
    for _ in 0..2 {
        let (mut member, mut kv) = test_dir.start().await;
        let address = format!("http://127.0.0.1:{}", test_dir.client_port);

        let mut maintenance = MaintenanceClient::connect(address.clone()).await.unwrap();
        let hash = maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap().into_inner();
        assert_eq!(
            (hash.hash_revision, i64::from(hash.hash), hash.compact_revision),
            (expected["revision"].as_i64().unwrap(), expected["hash"].as_i64().unwrap(), COMPACTED)
        );

        let range_at = |revision| pb::RangeRequest { key: "key/3".into(), revision, ..Default::default() };
        let before = kv.range(range_at(COMPACTED + 10)).await.unwrap().into_inner();
        assert_eq!(before.kvs[0].value, "value-23", "overwritten values are still readable");
        assert_eq!(kv.range(range_at(0)).await.unwrap().into_inner().kvs[0].value, "again");
        assert!(kv.range(range_at(COMPACTED - 1)).await.unwrap_err().message().contains("compacted"));

        let mut leases = LeaseClient::connect(address.clone()).await.unwrap();
        let id = expected["lease"].as_i64().unwrap();
        let lease =
            leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().into_inner();
        assert_eq!((lease.granted_ttl, lease.keys), (315_360_000, vec!["leased".into()]));
        assert!(315_000_000 < lease.ttl);

        let mut cluster = ClusterClient::connect(address).await.unwrap();
        let members = cluster.member_list(pb::MemberListRequest::default()).await.unwrap().into_inner().members;
        assert_eq!((members.len(), &*members[0].peer_ur_ls[0]), (1, "http://127.0.0.1:23800"));

        test_dir.wait_for_metric("\netcd_store_format_version 3\n").await;
        member.signal(Signal::SIGTERM);
        member.wait();
    }
}

#[tokio::test]
async fn format_1_data_dir_opens_intact() {
    assert_opens_intact("format-1-stopped").await;
}

#[tokio::test]
async fn format_1_data_dir_of_killed_member_opens_intact() {
    assert_opens_intact("format-1-killed").await;
}

#[tokio::test]
async fn format_1_snapshot_opens_intact() {
    assert_opens_intact("format-1-snapshot").await;
}

#[tokio::test]
async fn format_2_data_dir_opens_intact() {
    assert_opens_intact("format-2-stopped").await;
}

#[tokio::test]
async fn format_3_data_dir_opens_intact() {
    assert_opens_intact("format-3-stopped").await;
}
