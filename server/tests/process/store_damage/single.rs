//! A corrupt value in the store of a member without peers.

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{SHORT_WAL, replace_in_store};
use crate::member::TestDir;

async fn put(kv: &mut KvClient<Channel>, key: &'static str, value: &'static str) -> Result<(), Status> {
    kv.put(pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await.map(drop)
}

async fn get(kv: &mut KvClient<Channel>, key: &'static str) -> Result<bytes::Bytes, Status> {
    Ok(kv.range(pb::RangeRequest { key: key.into(), ..Default::default() }).await?.into_inner().kvs.remove(0).value)
}

async fn write_and_corrupt(test_dir: &TestDir) {
    let (mut member, mut kv) = test_dir.start().await;
    put(&mut kv, "account", "balance=1000").await.unwrap();
    for _ in 0..20 {
        put(&mut kv, "other", "intact").await.unwrap();
    }
    member.signal(Signal::SIGTERM);
    member.wait();
    replace_in_store(test_dir, "balance=1000", "balance=9000");
}

#[tokio::test]
async fn single_member_serves_intact_keys_and_rejects_writes() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&SHORT_WAL);
    write_and_corrupt(&test_dir).await;
    for _ in 0..2 {
        let (_member, mut kv) = test_dir.start().await;
        assert_eq!(get(&mut kv, "account").await.unwrap_err().code(), Code::DataLoss);
        assert_eq!(get(&mut kv, "other").await.unwrap(), "intact");
        assert_eq!(put(&mut kv, "other", "x").await.unwrap_err().message(), "etcdserver: corrupt cluster");
        assert!(test_dir.get(test_dir.client_port, "/readyz").starts_with("HTTP/1.1 503"));
        test_dir.wait_for_metric("\netcd_store_corrupt 1\n").await;
        test_dir.wait_for_log(r#""key":"account","revision":2"#).await;

        let address = format!("http://127.0.0.1:{}", test_dir.client_port);
        let mut maintenance = MaintenanceClient::connect(address).await.unwrap();
        let mut backup = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
        assert_eq!(backup.message().await.unwrap_err().code(), Code::DataLoss);
        let alarm = maintenance.alarm(pb::AlarmRequest::default()).await.unwrap().into_inner().alarms[0];
        let action = pb::alarm_request::AlarmAction::Deactivate.into();
        let disarm = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        assert_eq!(maintenance.alarm(disarm).await.unwrap_err().code(), Code::FailedPrecondition);
    }
}

#[tokio::test]
async fn complete_wal_rebuilds_the_store() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    write_and_corrupt(&test_dir).await;
    let (_member, mut kv) = test_dir.start().await;
    assert_eq!(get(&mut kv, "account").await.unwrap(), "balance=1000");
    put(&mut kv, "other", "x").await.unwrap();
    test_dir.wait_for_metric("\netcd_store_repairs_total 1\n").await;
}

#[tokio::test]
async fn marker_is_removed_if_the_store_turns_out_to_be_intact() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&SHORT_WAL);
    write_and_corrupt(&test_dir).await;
    replace_in_store(&test_dir, "balance=9000", "balance=1000");
    let marker = test_dir.data_dir().join("member/corrupt");
    std::fs::write(&marker, "").unwrap();
    let (_member, mut kv) = test_dir.start().await;
    put(&mut kv, "other", "x").await.unwrap();
    assert!(!marker.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_index_of_a_similar_store_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let path = test_dir.data_dir().join("member/key-index");
    let put = |key: &'static str, bytes| pb::PutRequest {
        key: key.into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };
    let mut files = Vec::new();
    for first in ["a", "b"] {
        let _ = std::fs::remove_dir_all(test_dir.data_dir());
        let (mut member, mut client) = test_dir.start().await;
        client.put(put(first, 1)).await.unwrap();
        for _ in 0..70 {
            client.put(put("same", 1 << 20)).await.unwrap();
        }
        member.signal(Signal::SIGTERM);
        member.wait();
        files.push(std::fs::read(&path).unwrap());
    }
    for (file, is_used) in files.iter().zip([false, true]) {
        std::fs::write(&path, file).unwrap();
        let (_member, mut client) = test_dir.start().await;
        assert_eq!(
            client.range(pb::RangeRequest { key: "b".into(), ..Default::default() }).await.unwrap().get_ref().count,
            1
        );
        assert_eq!(test_dir.log().contains(r#""index_from":"file""#), is_used);
    }
}
