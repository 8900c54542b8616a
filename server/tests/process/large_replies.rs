//! Tests multi-megabyte replies: they are sent in chunks, and their memory is released to the OS.

use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use detcd_proto::etcdserverpb::request_op::Request;
use detcd_proto::etcdserverpb::response_op::Response;
use detcd_proto::mvccpb::KeyValue;
use tonic::transport::Channel;

use crate::member::TestDir;

/// Puts `keys` keys under `prefix`, with values of `bytes` bytes. Returns them as stored.
async fn fill(client: &mut KvClient<Channel>, prefix: char, keys: usize, bytes: usize) -> Vec<KeyValue> {
    let mut stored = Vec::new();
    for number in 0..keys {
        let (key, value) = (format!("{prefix}{number:03}").into(), vec![number as u8; bytes].into());
        let kv = KeyValue { key, value, version: 1, ..KeyValue::default() };
        let put = pb::PutRequest { key: kv.key.clone(), value: kv.value.clone(), ..Default::default() };
        let revision = client.put(put).await.unwrap().into_inner().header.unwrap().revision;
        stored.push(KeyValue { create_revision: revision, mod_revision: revision, ..kv });
    }
    stored
}

fn range(prefix: char) -> pb::RangeRequest {
    pb::RangeRequest { key: prefix.to_string().into(), range_end: format!("{prefix}~").into(), ..Default::default() }
}

fn delete(prefix: char) -> pb::DeleteRangeRequest {
    let pb::RangeRequest { key, range_end, .. } = range(prefix);
    pb::DeleteRangeRequest { key, range_end, prev_kv: true }
}

fn txn(ops: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// The keys returned by each range, put and delete, including nested ones.
fn kv_lists(txn: pb::TxnResponse) -> Vec<Vec<KeyValue>> {
    assert!(txn.succeeded);
    let op_lists = |op: pb::ResponseOp| match op.response.unwrap() {
        Response::ResponseRange(range) => vec![range.kvs],
        Response::ResponseDeleteRange(delete) => vec![delete.prev_kvs],
        Response::ResponseTxn(inner) => kv_lists(inner),
        Response::ResponsePut(put) => vec![Vec::from_iter(put.prev_kv)],
    };
    txn.responses.into_iter().flat_map(op_lists).collect()
}

#[tokio::test]
async fn each_op_in_large_txn_or_delete_returns_its_own_keys() {
    let directory = tempfile::tempdir().unwrap();
    let (_member, mut client) = TestDir::new(directory.path()).start().await;
    let mut stored = Vec::new();
    for (prefix, keys) in [('a', 2), ('b', 1), ('c', 200), ('d', 200), ('e', 200), ('f', 1)] {
        stored.push(fill(&mut client, prefix, keys, 2_000).await);
    }
    let [a, b, c, d, e, f] = stored.try_into().unwrap();
    let descending = pb::RangeRequest { sort_order: pb::range_request::SortOrder::Descend.into(), ..range('c') };
    let put = pb::PutRequest { key: "f000".into(), prev_kv: true, ..Default::default() };
    let inner = txn([Request::RequestRange(range('x')), Request::RequestDeleteRange(delete('d'))]);
    let ops = [
        Request::RequestRange(range('a')),
        Request::RequestDeleteRange(delete('b')),
        Request::RequestRange(descending),
        Request::RequestPut(put),
        Request::RequestTxn(inner),
        Request::RequestRange(range('a')),
    ];
    let response = client.txn(txn(ops)).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, f[0].mod_revision + 1);
    assert!(kv_lists(response) == [a.clone(), b, c.into_iter().rev().collect(), f, Vec::new(), d, a]);

    let deleted = client.delete_range(delete('e')).await.unwrap().into_inner();
    assert!(deleted.deleted == 200 && deleted.prev_kvs == e);
}

#[tokio::test]
async fn idle_member_releases_memory_of_large_reply() {
    const REPLY_KIB: u64 = 100_000;
    let directory = tempfile::tempdir().unwrap();
    let (member, mut client) = TestDir::new(directory.path()).start().await;
    fill(&mut client, 'a', 20, 50 << 10).await;
    let large_txn = txn(vec![Request::RequestRange(range('a')); 100]);
    client.max_decoding_message_size(usize::MAX).txn(large_txn).await.unwrap();
    let kib = |name: &str| -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", member.id())).unwrap();
        status.split_whitespace().skip_while(|word| *word != name).nth(1).unwrap().parse().unwrap()
    };
    let released = async {
        while kib("VmHWM:") < kib("VmRSS:") + REPLY_KIB / 2 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), released).await.expect("half of the memory is released");
}
