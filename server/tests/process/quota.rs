//! The backend quota and its alarm, through the real binary.

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use detcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use nix::sys::signal::Signal;
use tonic::Code;
use tonic::transport::Channel;

use crate::member::TestDir;

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

async fn put(client: &mut KvClient<Channel>, bytes: usize) -> Result<(), tonic::Status> {
    let request =
        pb::PutRequest { key: "k".into(), value: detcd_tests::incompressible(bytes).into(), ..Default::default() };
    client.put(request).await.map(drop)
}

async fn alarm(
    test_dir: &TestDir,
    action: pb::alarm_request::AlarmAction,
    member_id: u64,
) -> Result<Vec<pb::AlarmMember>, tonic::Status> {
    let mut maintenance = maintenance(test_dir).await;
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    maintenance.alarm(request).await.map(|response| response.into_inner().alarms)
}

async fn maintenance(test_dir: &TestDir) -> MaintenanceClient<Channel> {
    MaintenanceClient::connect(format!("http://127.0.0.1:{}", test_dir.client_port)).await.unwrap()
}

#[tokio::test]
async fn exceeded_quota_rejects_writes_until_alarm_is_disarmed() {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate, Get};
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--quota-backend-bytes=1048576"]);
    let (mut member, mut client) = test_dir.start().await;
    let id =
        maintenance(&test_dir).await.status(pb::StatusRequest {}).await.unwrap().into_inner().header.unwrap().member_id;
    assert_eq!(alarm(&test_dir, Get, 0).await.unwrap(), []);
    let mut rejection = None;
    for _ in 0..400 {
        if let Err(status) = put(&mut client, 20_000).await {
            rejection = Some((status.code(), status.message().to_owned()));
            break;
        }
    }
    let no_space = (Code::ResourceExhausted, NO_SPACE.to_owned());
    assert_eq!(rejection, Some(no_space.clone()));
    let active_alarms = vec![pb::AlarmMember { member_id: id, alarm: pb::AlarmType::Nospace.into() }];
    assert_eq!(alarm(&test_dir, Get, 0).await.unwrap(), active_alarms);
    let status = maintenance(&test_dir).await.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.errors, status.db_size_quota), (vec![format!("memberID:{id} alarm:NOSPACE")], 1 << 20));
    assert!(
        test_dir
            .get(test_dir.client_port, "/health")
            .ends_with("{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n")
    );
    assert!(
        test_dir
            .get(test_dir.client_port, "/health?exclude=NOSPACE")
            .ends_with("{\"health\":\"true\",\"reason\":\"\"}")
    );
    assert!(test_dir.get(test_dir.client_port, "/readyz").ends_with("ok\n"));
    // Requests that do not grow the store still succeed.
    client.delete_range(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    client.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    // After a restart without a quota, only the persisted alarm still rejects writes.
    member.signal(Signal::SIGKILL);
    member.wait();
    let test_dir = test_dir.with_args(&["--quota-backend-bytes=-1"]);
    let (_member, mut client) = test_dir.start().await;
    let error = put(&mut client, 1).await.unwrap_err();
    assert_eq!((error.code(), error.message().to_owned()), no_space);
    assert_eq!(alarm(&test_dir, Deactivate, 0).await.unwrap(), [], "member ID zero is not a wildcard");
    assert_eq!(alarm(&test_dir, Deactivate, id).await.unwrap(), active_alarms);
    put(&mut client, 1).await.unwrap();
    assert_eq!(alarm(&test_dir, Activate, id + 1).await.unwrap()[0].member_id, id + 1);
    assert_eq!(put(&mut client, 1).await.unwrap_err().message(), NO_SPACE);
    let mut maintenance = maintenance(&test_dir).await;
    let unknown = maintenance.alarm(pb::AlarmRequest { action: 7, ..Default::default() }).await.unwrap_err();
    assert_eq!(unknown.code(), Code::InvalidArgument);
}

/// Sends requests that are also invalid for another reason, and returns their errors. Some use a missing lease, which
/// only apply detects.
async fn invalid_request_errors(test_dir: &TestDir, client: &mut KvClient<Channel>) -> Vec<(Code, String)> {
    let put = |key: &str| pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    let put_op = |request| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(request)) };
    let txn = |success| pb::TxnRequest { success, ..Default::default() };
    let mut leases =
        pb::lease_client::LeaseClient::connect(format!("http://127.0.0.1:{}", test_dir.client_port)).await.unwrap();
    let results = [
        client.put(put("")).await.map(drop),
        client.put(pb::PutRequest { ignore_value: true, value: "v".into(), ..put("k") }).await.map(drop),
        client.put(pb::PutRequest { ignore_lease: true, lease: 7, ..put("k") }).await.map(drop),
        client.txn(txn(vec![put_op(put(""))])).await.map(drop),
        client.txn(txn(vec![put_op(put("k")), put_op(put("k"))])).await.map(drop),
        client.txn(txn(vec![put_op(put("k")); 129])).await.map(drop),
        // This request has no quota cost.
        client.txn(txn(vec![pb::RequestOp::default()])).await.map(drop),
        client.put(pb::PutRequest { lease: 7, ..put("k") }).await.map(drop),
        client.txn(txn(vec![put_op(pb::PutRequest { lease: 7, ..put("k") })])).await.map(drop),
        leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 9_000_000_001 }).await.map(drop),
    ];
    results.map(|result| result.map_err(|result| (result.code(), result.message().to_owned())).unwrap_err()).into()
}

/// Matches etcd 3.7.5: an exceeded quota takes precedence over validation errors, but validation errors take precedence
/// over an alarm alone.
#[tokio::test]
async fn quota_and_validation_error_precedence_matches_etcd() {
    let no_space = (Code::ResourceExhausted, NO_SPACE.to_owned());
    let invalid = |text: &str| (Code::InvalidArgument, format!("etcdserver: {text}"));
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--quota-backend-bytes=1"]);
    let (_member, mut client) = test_dir.start().await;
    let mut expected = vec![no_space.clone(); 10];
    expected[6] = invalid("key not found");
    assert_eq!(invalid_request_errors(&test_dir, &mut client).await, expected);

    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    alarm(&test_dir, pb::alarm_request::AlarmAction::Activate, 1).await.unwrap();
    let expected = [
        invalid("key is not provided"),
        invalid("value is provided"),
        invalid("lease is provided"),
        invalid("key is not provided"),
        invalid("duplicate key given in txn request"),
        invalid("too many operations in txn request"),
        invalid("key not found"),
        no_space.clone(),
        no_space.clone(),
        no_space,
    ];
    assert_eq!(invalid_request_errors(&test_dir, &mut client).await, expected);
}
