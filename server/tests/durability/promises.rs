//! Tests the promises about writes and renewals that need a disk or a response to wait at an exact point.

use std::time::Duration;

use detcd_core::ids::LeaseId;
use detcd_io::memory::{Consumer, Priority};
use detcd_proto::etcdserverpb as pb;
use detcd_services::grpc::kv::KvService;
use detcd_services::grpc::lease::LeaseService;
use detcd_services::lease::Leases;
use detcd_services::peers::renewals::Lane;
use detcd_services::request::caller::Caller;
use pb::kv_server::Kv as _;
use pb::lease_server::Lease as _;
use tonic::Request;

use crate::member::{Storage, settle};
use crate::value;

#[tokio::test(start_paused = true)]
async fn write_whose_response_outlasts_a_compaction_reports_that_it_was_applied() {
    use pb::request_op::Request::{RequestPut, RequestRange};
    let node = Storage::new().start().await;
    node.put(vec![0; 64 << 10]).await.unwrap().unwrap();
    // While the share for responses is full, the range waits before the put's previous value is read.
    let mut other_responses = node.member.driver().memory().open(Consumer::Responses);
    assert!(other_responses.try_grow(other_responses.limit(Priority::High), Priority::High));
    let range = RequestRange(pb::RangeRequest { key: "k".into(), ..Default::default() });
    let put = RequestPut(pb::PutRequest { key: "k".into(), value: "new".into(), prev_kv: true, ..Default::default() });
    let success = [range, put].map(|op| pb::RequestOp { request: Some(op) }).into();
    let service = KvService::new(node.member.clone());
    let txn = pb::TxnRequest { success, ..Default::default() };
    let write = tokio::spawn(async move { service.txn(Request::new(txn)).await.map(drop) });
    tokio::time::sleep(Duration::from_millis(100)).await;

    let compaction = pb::CompactionRequest { revision: 3, physical: true };
    KvService::new(node.member.clone()).compact(Request::new(compaction)).await.unwrap();
    drop(other_responses);

    let status = write.await.unwrap().unwrap_err();
    assert_eq!(node.get().await.unwrap(), "new");
    assert!(status.message().contains("applied at revision 3"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn renewal_does_not_wait_for_a_blocked_sync() {
    let storage = Storage::new();
    let node = storage.start().await;
    let grant = Request::new(pb::LeaseGrantRequest { id: 7, ttl: 60 });
    LeaseService::new(node.member.clone()).lease_grant(grant).await.unwrap();
    let leases = Leases::new(&node.member);
    // The first renewal promotes the lessor, which may wait for the disk.
    leases.renew(&Caller::MEMBER, &[LeaseId(7)], &mut Lane::Confirm).await.unwrap();
    storage.disk.block_syncs();
    let put = node.put(value(0));
    settle().await;

    let ttls = leases.renew(&Caller::MEMBER, &[LeaseId(7)], &mut Lane::Confirm).await.unwrap();
    assert_eq!(ttls, [Some(60)]);
    assert!(!put.is_finished(), "the sync is still blocked");
}
