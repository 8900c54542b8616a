//! Tests manual and automatic compaction in the real binary, including across a kill, and that of the Raft log.

use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use detcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use nix::sys::signal::Signal;
use tonic::Code;
use tonic::transport::Channel;

use crate::member::TestDir;

async fn put(client: &mut KvClient<Channel>, key: &str, value: &str) -> i64 {
    let request = pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
    client.put(request).await.unwrap().into_inner().header.unwrap().revision
}

async fn get(client: &mut KvClient<Channel>, key: &str, revision: i64) -> Result<pb::RangeResponse, tonic::Status> {
    let request = pb::RangeRequest { key: key.to_owned().into(), revision, ..Default::default() };
    client.range(request).await.map(tonic::Response::into_inner)
}

async fn hash(test_dir: &TestDir, revision: i64) -> (u32, i64, i64) {
    let address = format!("http://127.0.0.1:{}", test_dir.client_port);
    let mut maintenance = MaintenanceClient::connect(address).await.unwrap();
    let response = maintenance.hash_kv(pb::HashKvRequest { revision }).await.unwrap().into_inner();
    (response.hash, response.compact_revision, response.hash_revision)
}

#[tokio::test]
async fn compaction_removes_history_and_survives_a_kill() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, mut client) = test_dir.start().await;
    for round in 0..5 {
        for key in ["a", "b", "c"] {
            put(&mut client, key, &format!("{round}")).await;
        }
    }
    client.delete_range(pb::DeleteRangeRequest { key: "c".into(), ..Default::default() }).await.unwrap();
    let current = put(&mut client, "a", "last").await;
    let compact = |revision, physical| pb::CompactionRequest { revision, physical };
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    let future = client.compact(compact(current + 1, false)).await.unwrap_err();
    assert_eq!(
        (future.code(), future.message()),
        (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision")
    );
    let response = client.compact(compact(current - 1, true)).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, current);
    let again = client.compact(compact(current - 1, true)).await.unwrap_err();
    assert_eq!((again.code(), again.message()), (Code::OutOfRange, compacted));
    let past = get(&mut client, "a", current - 2).await.unwrap_err();
    assert_eq!((past.code(), past.message()), (Code::OutOfRange, compacted));
    assert_eq!(get(&mut client, "a", current - 1).await.unwrap().kvs[0].value, "4");
    // The hash computed during the compaction reports the previous compact revision, and there was none.
    assert_eq!(hash(&test_dir, current - 1).await.1, -1);
    let now = hash(&test_dir, 0).await;
    assert_eq!((now.1, now.2), (current - 1, current));
    member.signal(Signal::SIGKILL);
    member.wait();
    let (_member, mut client) = test_dir.start().await;
    assert_eq!(get(&mut client, "a", current - 2).await.unwrap_err().message(), compacted);
    assert_eq!(hash(&test_dir, 0).await, now);
    assert_eq!(hash(&test_dir, current - 1).await.1, current - 1, "a restart drops the cached compaction hash");
    assert_eq!(put(&mut client, "a", "more").await, current + 1);
}

#[tokio::test]
async fn auto_compaction_removes_history() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--auto-compaction-retention=300ms"]);
    let (_member, mut client) = test_dir.start().await;
    let mut is_compacted = false;
    for round in 0..200 {
        put(&mut client, "k", &round.to_string()).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        is_compacted = get(&mut client, "k", 2).await.is_err_and(|status| status.code() == Code::OutOfRange);
        if is_compacted {
            break;
        }
    }
    assert!(is_compacted, "{}", test_dir.log());
}

#[tokio::test]
async fn entries_that_write_nothing_lead_to_log_snapshots() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--snapshot-count=5"]);
    let (_member, mut client) = test_dir.start().await;
    let snapshots = || test_dir.log().matches("saved snapshot to disk").count();
    // The writes of the start can account for the first rounds.
    for _ in 0..4 {
        let before = snapshots();
        for _ in 0..12 {
            let request = pb::DeleteRangeRequest { key: "absent".into(), ..Default::default() };
            client.delete_range(request).await.unwrap();
        }
        test_dir.wait_until("no log snapshot", || before < snapshots());
    }
}
