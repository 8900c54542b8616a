//! Runs the `apply` fuzz target on its seeds and on single-byte mutations of them. Each input is a sequence of logged
//! requests, applied by both the engine and the reference implementation.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use detcd_core::auth::AuthInfo;
use detcd_core::ids::Ticket;
use detcd_io::codec::entry::{self, Field};
use detcd_io::codec::fuzz::{commands, input};
use detcd_proto::etcdserverpb as pb;
use detcd_tests::apply::fuzz::{self, Tally};
use pb::request_op::Request;
use proptest::collection::vec;
use proptest::prelude::*;

fn seed_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/seeds/apply")
}

fn payload(field: Field, message: &impl prost::Message) -> Bytes {
    entry::encode(Ticket(7), AuthInfo::default(), field, message)
}

fn put(key: &'static str, value: &'static str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), lease, prev_kv: true, ..pb::PutRequest::default() }
}

fn delete(key: &'static str, range_end: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true }
}

fn range(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..pb::RangeRequest::default() }
}

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// One of each kind of key operation.
fn keys() -> Vec<Bytes> {
    let sorted = pb::RangeRequest { sort_order: 2, sort_target: 3, limit: 2, min_mod_revision: 2, ..range("a", "\0") };
    let earlier = pb::RangeRequest { revision: 3, keys_only: true, ..range("\0", "\0") };
    let keep_lease = pb::PutRequest { ignore_lease: true, ..put("a", "3", 0) };
    vec![
        payload(Field::Put, &put("a", "1", 0)),
        payload(Field::Put, &put("b", "2", 1)),
        payload(Field::Put, &keep_lease),
        payload(Field::DeleteRange, &delete("b", "")),
        payload(Field::Put, &put("b", "4", -2)),
        payload(Field::Compaction, &pb::CompactionRequest { revision: 4, physical: true }),
        payload(Field::DeleteRange, &delete("a", "c")),
        payload(Field::Compaction, &pb::CompactionRequest { revision: 7, physical: false }),
        payload(
            Field::Txn,
            &pb::TxnRequest {
                success: vec![op(Request::RequestRange(sorted)), op(Request::RequestRange(earlier))],
                ..pb::TxnRequest::default()
            },
        ),
    ]
}

/// Compares and nested transactions.
fn transactions() -> Vec<Bytes> {
    use pb::compare::TargetUnion;
    let compare = |key: &'static str, result, target, operand| pb::Compare {
        result,
        target,
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(operand),
    };
    let inner = pb::TxnRequest {
        compare: vec![compare("a", 1, 0, TargetUnion::Version(0))],
        success: vec![op(Request::RequestPut(put("d", "then", 1)))],
        failure: vec![op(Request::RequestPut(put("d", "else", 0)))],
    };
    let outer = pb::TxnRequest {
        compare: vec![
            compare("a", 0, 3, TargetUnion::Value("1".into())),
            compare("a", 3, 2, TargetUnion::ModRevision(9)),
        ],
        success: vec![
            op(Request::RequestPut(put("c", "x", 0))),
            op(Request::RequestTxn(inner)),
            op(Request::RequestRange(range("a", "\0"))),
            op(Request::RequestDeleteRange(delete("a", "b"))),
        ],
        failure: vec![op(Request::RequestRange(pb::RangeRequest { count_only: true, ..range("a", "") }))],
    };
    vec![
        payload(Field::Txn, &outer),
        payload(Field::Put, &put("a", "1", 0)),
        payload(Field::Txn, &outer),
        payload(Field::Txn, &outer),
    ]
}

/// Leases and their attached keys.
fn leases() -> Vec<Bytes> {
    let checkpoint = pb::LeaseCheckpointRequest { checkpoints: vec![pb::LeaseCheckpoint { id: 5, remaining_ttl: 3 }] };
    vec![
        payload(Field::LeaseGrant, &pb::LeaseGrantRequest { ttl: 10, id: 5 }),
        payload(Field::LeaseGrant, &pb::LeaseGrantRequest { ttl: 10, id: 5 }),
        payload(Field::Put, &put("a", "1", 5)),
        payload(Field::Put, &put("b", "2", 5)),
        payload(Field::Put, &put("b", "3", 1)),
        payload(Field::LeaseCheckpoint, &checkpoint),
        payload(Field::LeaseRevoke, &pb::LeaseRevokeRequest { id: 5 }),
        payload(Field::LeaseRevoke, &pb::LeaseRevokeRequest { id: 5 }),
        payload(Field::Put, &put("a", "4", 5)),
        payload(Field::Alarm, &pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 }),
    ]
}

/// Cluster metadata requests, and one auth request, which the harness treats as invalid.
fn cluster() -> Vec<Bytes> {
    use detcd_proto::membershippb as members;
    let version = || "3.7.0".to_owned();
    let attributes = members::Attributes { name: "a".to_owned(), client_urls: vec!["http://a:2379".to_owned()] };
    let attr_set = members::ClusterMemberAttrSetRequest { member_id: 1, member_attributes: Some(attributes) };
    let test = pb::DowngradeVersionTestRequest { ver: version() };
    let others = [
        pb::InternalRaftRequest { downgrade_version_test: Some(test), ..Default::default() },
        pb::InternalRaftRequest { auth_enable: Some(pb::AuthEnableRequest {}), ..Default::default() },
    ];
    let others = others.iter().map(|request| prost::Message::encode_to_vec(request).into());
    let set = [
        payload(Field::ClusterVersionSet, &members::ClusterVersionSetRequest { ver: version() }),
        payload(Field::ClusterMemberAttrSet, &attr_set),
        payload(Field::DowngradeInfoSet, &members::DowngradeInfoSetRequest { enabled: true, ver: version() }),
    ];
    set.into_iter().chain(others).collect()
}

fn expected_seeds() -> [(&'static str, Bytes, Tally); 5] {
    let tally = |applied, rejected| Tally { applied, rejected, invalid: 0 };
    let choices: Vec<u8> = (0..400_u32).map(|index| (index * index / 3 % 251) as u8).collect();
    [
        ("choices", fuzz::generator_input(3, &choices).into(), Tally { applied: 26, rejected: 9, invalid: 1 }),
        ("cluster", input(0, &cluster()), Tally { applied: 4, rejected: 0, invalid: 1 }),
        ("keys", input(1, &keys()), tally(8, 1)),
        ("leases", input(0, &leases()), tally(7, 3)),
        ("transactions", input(9, &transactions()), tally(4, 0)),
    ]
}

fn replay(bytes: &[u8]) -> Tally {
    fuzz::replay(bytes, commands)
}

/// `WRITE_SEEDS=1` regenerates the seed files.
#[test]
fn seed_files_are_up_to_date_and_give_expected_results() {
    for (name, bytes, tally) in expected_seeds() {
        let path = seed_dir().join(name);
        if std::env::var_os("WRITE_SEEDS").is_some() {
            fs::create_dir_all(seed_dir()).unwrap();
            fs::write(&path, &bytes).unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), bytes, "{name}");
        assert_eq!(replay(&bytes), tally, "{name}");
    }
}

#[test]
fn whole_seed_corpus_matches_reference() {
    for file in fs::read_dir(seed_dir()).unwrap() {
        replay(&fs::read(file.unwrap().path()).unwrap());
    }
}

#[test]
fn single_byte_mutations_match_reference() {
    for (_, bytes, _) in expected_seeds() {
        for offset in 0..bytes.len() {
            for mask in [1, 2, 8, 0x40, 0x80, 0xff] {
                let mut mutated = bytes.to_vec();
                mutated[offset] ^= mask;
                replay(&mutated);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn generated_requests_match_reference(pace in 0_u8..128, choices in vec(any::<u8>(), 0..600)) {
        replay(&fuzz::generator_input(pace, &choices));
    }
}
