//! Tests replay of WALs written by other versions and other members.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::apply::Write as Change;
use detcd_core::auth::AuthStore;
use detcd_core::command::{Permission, PermissionKind};
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::membership::Member as ClusterMember;
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};
use detcd_io::codec::conf_change::{ProposedChange, encode};
use detcd_io::disk::RealDisk;
use detcd_io::store::backend::{Backend as _, ScanRange, Visit};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::leases::LeaseSettings;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::store::{Store, auth};
use detcd_io::wal::{self, Metadata, Options, Wal};
use detcd_proto::{authpb, etcdserverpb as pb, membershippb};
use nix::sys::signal::Signal;
use prost::Message as _;
use prost_reflect::DescriptorPool;
use tonic::Code;

use crate::cluster::Cluster;
use crate::import::from_etcd_golden;
use crate::member::TestDir;

const MEMBER: MemberId = MemberId(0x8e9e_05c5_2164_694d);
const METADATA: Metadata = Metadata { member: MEMBER, cluster: 0xcdf8_1819_4e3a_8c32 };

fn entry(index: u64, kind: EntryKind, payload: Bytes) -> Entry {
    Entry { term: Term(1), index: Index(index), kind, payload }
}

/// The conf change entry that adds an initial member.
fn bootstrap_entry(index: u64, id: MemberId, url: String) -> Entry {
    let member = ClusterMember { id, peer_urls: vec![url], ..ClusterMember::default() };
    entry(index, EntryKind::ConfChange, encode(Ticket(0), id, &ProposedChange::AddVoter(&member)))
}

/// Writes the WAL of a single member with these payloads, all committed.
async fn write_wal(test_dir: &TestDir, payloads: Vec<Bytes>) {
    let others = payloads.into_iter().zip(2..).map(|(payload, index)| entry(index, EntryKind::Normal, payload));
    let entries = [bootstrap_entry(1, MEMBER, test_dir.peer_url())].into_iter().chain(others).collect();
    write_entries(&test_dir.data_dir().join("member/wal"), METADATA, entries).await;
}

async fn write_entries(directory: &Path, metadata: Metadata, entries: Vec<Entry>) {
    let commit = entries.last().unwrap().index;
    let hard_state = Some(HardState { term: entries.last().unwrap().term, vote: Some(metadata.member), commit });
    let write = Write { snapshot: None, entries, hard_state, sync: Sync::Required };
    std::fs::create_dir_all(directory.parent().unwrap()).unwrap();
    drop(Wal::create(RealDisk::default(), Options::new(directory), metadata, &write).await.unwrap());
}

/// Encodes an internal request from `username`, as etcd does.
fn request(username: &str, auth_revision: u64, body: pb::InternalRaftRequest) -> Bytes {
    let header = Some(pb::RequestHeader { id: 7, username: username.to_owned(), auth_revision });
    pb::InternalRaftRequest { header, ..body }.encode_to_vec().into()
}

/// Builds a list of internal requests, each paired with the name of its field.
macro_rules! requests {
    ($($field:ident: $message:expr),* $(,)?) => {
        vec![$((stringify!($field), pb::InternalRaftRequest { $field: Some($message), ..Default::default() })),*]
    };
}

/// Sixty bytes, the length of a bcrypt hash, base64-encoded as in the log.
const HASH: &str = "JDJhJDEwJGFiY2RlZmdoaWprbG1ub3BxcnN0dXZ3eHl6QUJDREVGR0hJSktMTU5PUFFSU1RVVldYWVow";

fn user(name: &str) -> pb::AuthUserAddRequest {
    pb::AuthUserAddRequest { name: name.to_owned(), hashed_password: HASH.to_owned(), ..Default::default() }
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

/// One request of every kind, ordered so that most of them find their target.
fn every_kind() -> Vec<(&'static str, pb::InternalRaftRequest)> {
    let (name, role) = (|| "u".to_owned(), || "r".to_owned());
    let permission = authpb::Permission { perm_type: 2, key: "a".into(), range_end: "c".into() };
    let attributes = membershippb::Attributes { name: "a".to_owned(), client_urls: vec!["http://127.0.0.1:1".into()] };
    requests! {
        cluster_member_attr_set: membershippb::ClusterMemberAttrSetRequest { member_id: MEMBER.0, member_attributes: Some(attributes) },
        cluster_version_set: membershippb::ClusterVersionSetRequest { ver: "3.7.0".to_owned() },
        downgrade_info_set: membershippb::DowngradeInfoSetRequest { enabled: false, ver: "3.6.0".to_owned() },
        downgrade_version_test: pb::DowngradeVersionTestRequest { ver: "3.6.0".to_owned() },
        range: pb::RangeRequest { key: "a".into(), ..Default::default() },
        put: put("a"),
        txn: pb::TxnRequest { success: vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("b"))) }], ..Default::default() },
        delete_range: pb::DeleteRangeRequest { key: "a".into(), ..Default::default() },
        compaction: pb::CompactionRequest { revision: 3, physical: false },
        lease_grant: pb::LeaseGrantRequest { id: 5, ttl: 60 },
        lease_checkpoint: pb::LeaseCheckpointRequest { checkpoints: vec![pb::LeaseCheckpoint { id: 5, remaining_ttl: 9 }] },
        lease_revoke: pb::LeaseRevokeRequest { id: 5 },
        alarm: pb::AlarmRequest { action: 9, member_id: MEMBER.0, alarm: 1 },
        auth_status: pb::AuthStatusRequest {},
        auth_enable: pb::AuthEnableRequest {},
        auth_disable: pb::AuthDisableRequest {},
        authenticate: pb::InternalAuthenticateRequest { name: name(), password: String::new(), simple_token: "t".to_owned() },
        auth_user_add: user("u"),
        auth_user_add: user("gone"),
        auth_user_change_password: pb::AuthUserChangePasswordRequest { name: name(), password: String::new(), hashed_password: HASH.to_owned() },
        auth_user_delete: pb::AuthUserDeleteRequest { name: "gone".to_owned() },
        auth_role_add: pb::AuthRoleAddRequest { name: role() },
        auth_role_add: pb::AuthRoleAddRequest { name: "gone".to_owned() },
        auth_role_grant_permission: pb::AuthRoleGrantPermissionRequest { name: role(), perm: Some(permission.clone()) },
        auth_role_grant_permission: pb::AuthRoleGrantPermissionRequest { name: role(), perm: Some(authpb::Permission { key: "b".into(), ..permission }) },
        auth_role_revoke_permission: pb::AuthRoleRevokePermissionRequest { role: role(), key: "b".into(), range_end: "c".into() },
        auth_user_grant_role: pb::AuthUserGrantRoleRequest { user: name(), role: role() },
        auth_user_grant_role: pb::AuthUserGrantRoleRequest { user: name(), role: "gone".to_owned() },
        auth_user_revoke_role: pb::AuthUserRevokeRoleRequest { name: name(), role: "gone".to_owned() },
        auth_user_grant_role: pb::AuthUserGrantRoleRequest { user: name(), role: "gone".to_owned() },
        auth_role_delete: pb::AuthRoleDeleteRequest { role: "gone".to_owned() },
        auth_user_get: pb::AuthUserGetRequest { name: name() },
        auth_user_list: pb::AuthUserListRequest {},
        auth_role_get: pb::AuthRoleGetRequest { role: role() },
        auth_role_list: pb::AuthRoleListRequest {},
    }
}

/// A put nested in the maximum number of transactions that etcd allows.
fn deeply_nested_put(key: &str) -> pb::InternalRaftRequest {
    use pb::request_op::Request::{RequestPut, RequestTxn};
    let wrap = |op| pb::TxnRequest { success: vec![pb::RequestOp { request: Some(op) }], ..Default::default() };
    let txn = (1..128).fold(wrap(RequestPut(put(key))), |txn, _| wrap(RequestTxn(txn)));
    pb::InternalRaftRequest { txn: Some(txn), ..Default::default() }
}

/// Reads the users and roles from a stopped member's store.
fn read_auth_store(test_dir: &TestDir) -> AuthStore {
    let (lmdb, mut store) = (Lmdb::open(&test_dir.data_dir().join("member/lmdb")).unwrap(), AuthStore::default());
    for bucket in [Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles] {
        let all = ScanRange { bucket, start: std::ops::Bound::Unbounded, end: std::ops::Bound::Unbounded };
        let mut visit = |key: &[u8], value: &[u8]| {
            store.on_write(&Change::Auth(auth::parse(bucket, key, value).unwrap()));
            Visit::Continue
        };
        lmdb.scan(all, &mut visit).unwrap();
    }
    store
}

/// A detcd member must apply every request that etcd members can write to a shared Raft log. This test fails when the
/// request message gains a field.
#[tokio::test]
async fn every_internal_request_kind_is_applied() {
    let pool = DescriptorPool::decode(detcd_proto::FILE_DESCRIPTOR_SET).unwrap();
    let request_fields = pool.get_message_by_name("etcdserverpb.InternalRaftRequest").unwrap();
    let known: BTreeSet<String> = request_fields.fields().map(|field| field.name().to_owned()).collect();
    let covered = every_kind().into_iter().map(|(name, _)| name).chain(["header", "ID"]);
    assert_eq!(covered.map(str::to_owned).collect::<BTreeSet<_>>(), known);

    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let bodies = every_kind().into_iter().map(|(_, body)| body).chain([deeply_nested_put("c")]);
    write_wal(&test_dir, bodies.map(|body| request("", 0, body)).collect()).await;
    for _ in 0..2 {
        let (mut member, mut client) = test_dir.start().await;
        let both = pb::RangeRequest { key: "b".into(), range_end: "d".into(), ..Default::default() };
        let range = client.range(both).await.unwrap().into_inner();
        assert_eq!((range.count, range.header.unwrap().revision), (2, 5));
        member.signal(Signal::SIGTERM);
        member.wait();
    }
    let auth = read_auth_store(&test_dir);
    let names = |names: Vec<&String>| names.into_iter().cloned().collect::<Vec<_>>();
    assert_eq!(names(auth.users().map(|user| &user.name).collect()), ["u"]);
    assert_eq!(names(auth.roles().map(|role| &role.name).collect()), ["r"]);
    let user = auth.user("u").unwrap();
    assert_eq!((user.roles.as_slice(), user.password.len()), (&["r".to_owned()][..], 60));
    let permission = Permission { kind: PermissionKind::ReadWrite, key: "a".into(), range_end: "c".into() };
    assert_eq!(auth.role("r").unwrap().permissions, [permission]);
    // Rejected and no-op requests do not advance the auth revision.
    assert_eq!((auth.is_enabled(), auth.revision()), (false, 15));
}

/// The other members run etcd, where auth was enabled. This member must enforce it too, and end up with the same data.
#[tokio::test]
async fn entries_rejected_by_auth_change_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let root = || "root".to_owned();
    let anonymous = requests! {
        auth_user_add: user("root"),
        auth_user_grant_role: pb::AuthUserGrantRoleRequest { user: root(), role: root() },
        put: put("before"),
        auth_enable: pb::AuthEnableRequest {},
        put: put("nobody"),
    };
    let mut log: Vec<Bytes> = anonymous.into_iter().map(|(_, body)| request("", 0, body)).collect();
    for (revision, key) in [(3, "root"), (2, "late")] {
        log.push(request("root", revision, pb::InternalRaftRequest { put: Some(put(key)), ..Default::default() }));
    }
    write_wal(&test_dir, log.clone()).await;
    for _ in 0..2 {
        let (mut member, mut client) = test_dir.start().await;
        let range = pb::RangeRequest { key: "before".into(), ..Default::default() };
        assert_eq!(client.range(range).await.unwrap_err().message(), "etcdserver: user name is empty");
        member.signal(Signal::SIGTERM);
        member.wait();
    }
    assert!(read_auth_store(&test_dir).is_enabled());

    // The same history, followed by AuthDisable.
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let disable = pb::InternalRaftRequest { auth_disable: Some(pb::AuthDisableRequest {}), ..Default::default() };
    log.push(request("root", 3, disable));
    write_wal(&test_dir, log).await;
    let (_member, mut client) = test_dir.start().await;
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let kvs = client.range(all).await.unwrap().into_inner().kvs;
    assert_eq!(kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>(), ["before", "root"]);
}

async fn applied_index(store: &Path) -> Index {
    if !store.join("data.mdb").exists() {
        return Index::ZERO;
    }
    let settings = LeaseSettings::new(Duration::from_millis(100), 10);
    Store::load(Lmdb::open(store).unwrap(), settings).await.unwrap().applied().index
}

/// The WAL has lost its tail. New entries would reuse indexes that the store has already applied.
#[tokio::test]
async fn force_new_cluster_fails_if_store_is_ahead_of_wal() {
    let directory = tempfile::tempdir().unwrap();
    let mut test_dir = TestDir::new(directory.path());
    let (wal_dir, store) = (test_dir.data_dir().join("member/wal"), test_dir.data_dir().join("member/lmdb"));
    let (second, third) = ("http://127.0.0.1:1".to_owned(), "http://127.0.0.1:2".to_owned());
    let mut entries = vec![
        bootstrap_entry(1, MEMBER, test_dir.peer_url()),
        bootstrap_entry(2, MemberId(2), second),
        bootstrap_entry(3, MemberId(3), third),
    ];
    let body = |key: &str| pb::InternalRaftRequest { put: Some(put(key)), ..Default::default() };
    entries.extend((4..=6).map(|index| entry(index, EntryKind::Normal, request("", 0, body(&index.to_string())))));
    write_entries(&wal_dir, METADATA, entries.clone()).await;
    // Without quorum the member cannot lead, but it applies the committed entries and persists them by shutdown at the
    // latest.
    let mut starts = 0;
    while applied_index(&store).await < Index(6) {
        let mut member = test_dir.spawn();
        tokio::time::sleep(Duration::from_millis(300)).await;
        member.signal(Signal::SIGTERM);
        member.wait();
        starts += 1;
        assert!(starts < 50, "{}", test_dir.log());
    }
    std::fs::remove_dir_all(&wal_dir).unwrap();
    write_entries(&wal_dir, METADATA, entries[..4].to_vec()).await;
    let segments = || std::fs::read_dir(&wal_dir).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap());
    let before: Vec<_> = segments().collect();
    test_dir.force_new_cluster();
    assert_eq!(test_dir.spawn().wait().code(), Some(1));
    assert!(
        test_dir.log().contains("the log ends at entry 4, but the store has applied entry 6"),
        "{}",
        test_dir.log()
    );
    assert!(segments().eq(before), "the WAL is unchanged");
}

/// A v2 store request, as etcd 3.5 wrote it.
fn v2_request(path: &str) -> Bytes {
    let field = |tag: u8, text: &str| [&[tag, u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let value = r#"{"name":"a","clientURLs":["http://127.0.0.1:1"]}"#;
    [&[8, 7][..], &field(0x12, "PUT"), &field(0x1a, path), &field(0x22, value), &[0x28, 0]].concat().into()
}

/// etcd 3.5 exited without closing its WAL, a later version continued it, and now detcd opens it.
#[tokio::test]
async fn only_v2_metadata_requests_from_etcd_3_5_are_skipped() {
    let attributes = format!("/0/members/{MEMBER}/attributes");
    let log = |last: &str| vec![v2_request(&attributes), v2_request("/0/version"), v2_request(last)];
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    write_wal(&test_dir, log("/0/version")).await;
    let (_member, _client) = test_dir.start().await;
    assert_eq!(test_dir.log().matches("dropping a request for the removed v2 store").count(), 3, "{}", test_dir.log());

    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    write_wal(&test_dir, log("/1/key")).await;
    assert_eq!(test_dir.spawn().wait().code(), Some(1));
    assert!(test_dir.log().contains("cannot decode Raft log entry 4 of term 1"), "{}", test_dir.log());
}

/// The same entries in an etcd data directory, which is validated before anything in it is changed.
#[tokio::test]
async fn import_accepts_only_v2_metadata_requests() {
    for (path, is_accepted) in [("/0/version", true), ("/1/key", false)] {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = from_etcd_golden("young", directory.path());
        let wal_dir = test_dir.data_dir().join("member/wal");
        let contents = wal::read(&RealDisk::default(), &wal_dir, LogPosition::ZERO).await.unwrap();
        let mut entries = contents.entries;
        let last = entries.last().unwrap().clone();
        entries.push(Entry { index: last.index.next(), kind: EntryKind::Normal, payload: v2_request(path), ..last });
        std::fs::remove_dir_all(&wal_dir).unwrap();
        write_entries(&wal_dir, contents.metadata, entries).await;
        if is_accepted {
            let (_member, _client) = test_dir.start().await;
            assert!(test_dir.log().contains("imported the database of etcd"), "{}", test_dir.log());
        } else {
            assert_eq!(test_dir.spawn().wait().code(), Some(1));
            assert!(test_dir.log().contains("not an internal request"), "{}", test_dir.log());
            assert!(!test_dir.data_dir().join("member/lmdb").exists(), "the directory is unchanged");
        }
    }
}

/// After a snapshot install, the active alarms are those of the snapshot, not of the previous store.
#[tokio::test]
async fn installed_snapshot_restores_alarms() {
    let mut cluster = Cluster::start_with_flags(1, &["--snapshot-count=10", "--snapshot-catchup-entries=1"]).await;
    for number in 0..200 {
        cluster.nodes[0].put("k", &number.to_string()).await;
    }
    let alarm = pb::AlarmType::Nospace as i32;
    let activate = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Activate as i32, member_id: 7, alarm };
    cluster.nodes[0].maintenance().alarm(activate).await.unwrap();
    cluster.add(0, false).await;
    cluster.nodes[1].wait_until_serving().await;
    cluster.nodes[1].test_dir.wait_for_log("applied snapshot").await;
    let errors = cluster.nodes[1].status().await.unwrap().errors;
    assert!(errors.iter().any(|error| error.contains("alarm:NOSPACE")), "{errors:?}");
    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    assert_eq!(cluster.nodes[1].kv().put(put).await.unwrap_err().code(), Code::ResourceExhausted);
}
