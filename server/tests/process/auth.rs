//! Tests users, roles and tokens from a client's point of view.

mod keep_alive;
mod revocation;

use std::time::Duration;

use detcd_proto::{authpb, etcdserverpb as pb};
use nix::sys::signal::Signal;
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
use pb::watch_client::WatchClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::cluster::Cluster;
use crate::import::from_etcd_golden;
use crate::member::{Member, TestDir};

const DENIED: &str = "etcdserver: permission denied";
const NO_USER: &str = "etcdserver: user name is empty";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// A client connection to a member. Without a token it is anonymous.
#[derive(Clone)]
struct Session {
    channel: Channel,
    token: Option<String>,
}

impl Session {
    fn new(test_dir: &TestDir) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
        Self { channel: endpoint.connect_lazy(), token: None }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    fn with_token(&self, token: &str) -> Self {
        Self { channel: self.channel.clone(), token: Some(token.to_owned()) }
    }

    async fn log_in(&self, name: &str, password: &str) -> Result<Self, Status> {
        let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let response = self.auth().authenticate(request).await?.into_inner();
        assert!(response.header.is_some());
        Ok(self.with_token(&response.token))
    }

    async fn add_user(&self, name: &str, password: &str) {
        let request = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        self.auth().user_add(self.request(request)).await.unwrap();
    }

    /// Grants a permission to the role `name`.
    async fn grant_permission(&self, name: &str, perm_type: i32, key: &'static str, range_end: &'static str) {
        let permission = authpb::Permission { perm_type, key: key.into(), range_end: range_end.into() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(permission) };
        self.auth().role_grant_permission(self.request(grant)).await.unwrap();
    }

    async fn grant_role(&self, user: &str, role: &str) {
        let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.auth().user_grant_role(self.request(grant)).await.unwrap();
    }

    async fn put(&self, put: pb::PutRequest) -> Result<(), Status> {
        self.kv().put(self.request(put)).await.map(drop)
    }

    async fn txn(&self, op: pb::request_op::Request) -> Result<pb::TxnResponse, Status> {
        let txn = pb::TxnRequest { success: vec![request_op(op)], ..Default::default() };
        self.kv().txn(self.request(txn)).await.map(tonic::Response::into_inner)
    }
}

fn request_op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

fn range(key: &str, range_end: &str) -> pb::RangeRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    pb::RangeRequest { key, range_end, ..Default::default() }
}

/// Enables authentication with two users: `root`, and `u`, who can read and write from `b` to `d` and read `r`.
async fn enable_auth(anonymous: &Session) -> Session {
    for (name, password) in [("root", "top"), ("u", "secret")] {
        anonymous.add_user(name, password).await;
    }
    anonymous.grant_role("root", "root").await;
    anonymous.auth().role_add(pb::AuthRoleAddRequest { name: "u".into() }).await.unwrap();
    anonymous.grant_permission("u", 2, "b", "d").await;
    anonymous.grant_permission("u", 0, "r", "").await;
    anonymous.grant_role("u", "u").await;
    anonymous.auth().auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    anonymous.log_in("root", "top").await.unwrap()
}

async fn start_with_auth(directory: &std::path::Path) -> (TestDir, Member, Session, Session) {
    let test_dir = TestDir::new(directory);
    let (member, _client) = test_dir.start().await;
    let anonymous = Session::new(&test_dir);
    let root = enable_auth(&anonymous).await;
    (test_dir, member, anonymous, root)
}

fn error_of<T>(result: Result<T, Status>) -> String {
    result.map_or_else(|status| status.message().to_owned(), |_| String::new())
}

#[tokio::test]
async fn users_log_in_and_are_limited_by_their_roles() {
    let directory = tempfile::tempdir().unwrap();
    let (test_dir, mut member, anonymous, root) = start_with_auth(directory.path()).await;
    let status = anonymous.log_in("u", "Secret").await.err().unwrap();
    let expected = "etcdserver: authentication failed, invalid user ID or password";
    assert_eq!((status.code(), status.message()), (Code::InvalidArgument, expected));
    assert_eq!(error_of(anonymous.log_in("x", "secret").await), expected);
    let user = anonymous.log_in("u", "secret").await.unwrap();
    assert_eq!(error_of(anonymous.put(put("b")).await), NO_USER);
    assert_eq!(error_of(anonymous.with_token("abc.1").put(put("b")).await), INVALID_TOKEN);
    assert_eq!(error_of(user.put(put("b")).await), "");
    assert_eq!(error_of(user.put(put("d")).await), DENIED);
    assert_eq!(error_of(user.put(put("r")).await), DENIED);
    assert_eq!(error_of(root.put(put("r")).await), "");
    for (key, range_end, expected) in
        [("b", "d", ""), ("r", "", ""), ("b", "e", DENIED), ("b", "\0", DENIED), ("a", "", DENIED)]
    {
        let request = range(key, range_end);
        assert_eq!(error_of(user.kv().range(user.request(request.clone())).await), expected, "{key} {range_end}");
        // The header that a gateway forwards.
        let mut with_header = Request::new(request.clone());
        let bearer = format!("Bearer {}", user.token.as_ref().unwrap());
        with_header.metadata_mut().insert("authorization", bearer.parse().unwrap());
        assert_eq!(error_of(user.kv().range(with_header).await), expected, "{key} {range_end}");
        let stream = user.kv().range_stream(user.request(request)).await;
        assert_eq!(error_of(stream), expected, "{key} {range_end}");
    }
    // Users survive a restart; tokens do not.
    member.signal(Signal::SIGTERM);
    member.wait();
    let (_member, _client) = test_dir.start().await;
    assert_eq!(error_of(user.put(put("b")).await), INVALID_TOKEN);
    assert_eq!(error_of(anonymous.log_in("u", "secret").await.unwrap().put(put("b")).await), "");
    let root = anonymous.log_in("root", "top").await.unwrap();
    root.auth().auth_disable(root.request(pb::AuthDisableRequest {})).await.unwrap();
    assert_eq!(error_of(anonymous.put(put("z")).await), "");
    assert_eq!(error_of(anonymous.log_in("u", "secret").await), "etcdserver: authentication is not enabled");
}

/// Checks each non-key RPC as an anonymous client, a regular user and root. etcd once allowed most of them for anyone
/// (CVE-2026-33413).
#[tokio::test]
async fn non_key_rpcs_require_a_user_or_root() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    let user = anonymous.log_in("u", "secret").await.unwrap();
    macro_rules! check {
        ($client:ident, $method:ident, $message:expr, $user:expr) => {
            for (session, expected) in [(&anonymous, NO_USER), (&user, $user), (&root, "")] {
                let result = $client::new(session.channel.clone()).$method(session.request($message)).await;
                let error = error_of(result);
                let is_refused = [NO_USER, DENIED].contains(&error.as_str());
                assert_eq!(if is_refused { error.as_str() } else { "" }, expected, stringify!($method));
            }
        };
    }
    let alarm = |action| pb::AlarmRequest { action, member_id: 1, alarm: 2 };
    check!(MaintenanceClient, alarm, alarm(0), "");
    check!(MaintenanceClient, alarm, alarm(1), DENIED);
    check!(MaintenanceClient, alarm, alarm(2), DENIED);
    check!(MaintenanceClient, status, pb::StatusRequest {}, "");
    check!(MaintenanceClient, defragment, pb::DefragmentRequest {}, DENIED);
    check!(MaintenanceClient, hash, pb::HashRequest {}, DENIED);
    check!(MaintenanceClient, hash_kv, pb::HashKvRequest { revision: 0 }, DENIED);
    check!(MaintenanceClient, snapshot, pb::SnapshotRequest {}, DENIED);
    check!(MaintenanceClient, move_leader, pb::MoveLeaderRequest { target_id: 9 }, DENIED);
    check!(MaintenanceClient, downgrade, pb::DowngradeRequest { action: 0, version: "3.6".into() }, DENIED);
    check!(KvClient, compact, pb::CompactionRequest { revision: 1, physical: false }, DENIED);
    check!(ClusterClient, member_list, pb::MemberListRequest { linearizable: true }, "");
    let urls = || vec!["http://127.0.0.1:1".to_owned()];
    check!(ClusterClient, member_update, pb::MemberUpdateRequest { id: 9, peer_ur_ls: urls() }, DENIED);
    check!(ClusterClient, member_remove, pb::MemberRemoveRequest { id: 9 }, DENIED);
    check!(ClusterClient, member_promote, pb::MemberPromoteRequest { id: 9 }, DENIED);
    check!(LeaseClient, lease_grant, pb::LeaseGrantRequest { ttl: 60, id: 0 }, "");
    check!(LeaseClient, lease_revoke, pb::LeaseRevokeRequest { id: 9 }, "");
    check!(LeaseClient, lease_leases, pb::LeaseLeasesRequest {}, "");
    check!(LeaseClient, lease_time_to_live, pb::LeaseTimeToLiveRequest { id: 9, keys: true }, "");
    check!(AuthClient, user_list, pb::AuthUserListRequest {}, DENIED);
    check!(AuthClient, user_get, pb::AuthUserGetRequest { name: "u".into() }, "");
    check!(AuthClient, user_get, pb::AuthUserGetRequest { name: "root".into() }, DENIED);
    check!(AuthClient, role_get, pb::AuthRoleGetRequest { role: "u".into() }, "");
    check!(AuthClient, role_list, pb::AuthRoleListRequest {}, DENIED);
    check!(AuthClient, user_add, pb::AuthUserAddRequest { name: "new".into(), ..Default::default() }, DENIED);
    // MemberAdd is checked separately, so that no member is actually added.
    let add = || pb::MemberAddRequest { peer_ur_ls: urls(), is_learner: true };
    assert_eq!(error_of(ClusterClient::new(user.channel.clone()).member_add(user.request(add())).await), DENIED);
    assert_eq!(error_of(anonymous.auth().auth_status(pb::AuthStatusRequest {}).await), "");
}

/// etcd once did not check nested transactions, nor the data that a put in a transaction discloses (CVE-2026-33343,
/// CVE-2026-44283).
#[tokio::test]
async fn nested_txn_and_lease_operations_are_authorized() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    let user = anonymous.log_in("u", "secret").await.unwrap();
    anonymous.log_in("root", "top").await.unwrap().put(put("z")).await.unwrap();
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    root.lease().lease_grant(root.request(grant)).await.unwrap();
    root.put(pb::PutRequest { lease: 7, ..put("z") }).await.unwrap();
    root.grant_permission("u", 1, "w", "").await;
    let nest = |op| RequestTxn(pb::TxnRequest { failure: vec![request_op(op)], ..Default::default() });
    let delete = |key: &'static str| pb::DeleteRangeRequest { key: key.into(), prev_kv: true, ..Default::default() };
    for (op, expected) in [
        (RequestRange(range("b", "")), ""),
        (RequestRange(range("z", "")), DENIED),
        (RequestPut(put("b")), ""),
        (RequestPut(put("z")), DENIED),
        (RequestPut(put("w")), ""),
        (RequestPut(pb::PutRequest { prev_kv: true, ..put("w") }), DENIED),
        (RequestPut(pb::PutRequest { lease: 7, ..put("b") }), DENIED),
        (RequestDeleteRange(delete("c")), ""),
        (RequestDeleteRange(delete("w")), DENIED),
        (RequestDeleteRange(delete("z")), DENIED),
    ] {
        assert_eq!(error_of(user.txn(op.clone()).await), expected, "{op:?}");
        assert_eq!(error_of(user.txn(nest(op.clone())).await), expected, "nested: {op:?}");
        assert_eq!(error_of(user.txn(nest(nest(op.clone()))).await), expected, "nested twice: {op:?}");
    }
    let compare = pb::Compare { key: "z".into(), ..Default::default() };
    let probe = pb::TxnRequest { compare: vec![compare], ..Default::default() };
    assert_eq!(error_of(user.kv().txn(user.request(probe.clone())).await), DENIED);
    let probe = RequestTxn(probe);
    assert_eq!(error_of(user.txn(probe).await), DENIED);
    assert_eq!(error_of(anonymous.kv().txn(pb::TxnRequest::default()).await), "", "an empty txn needs no user");
    assert_eq!(
        error_of(
            anonymous.with_token("x").kv().txn(anonymous.with_token("x").request(pb::TxnRequest::default())).await
        ),
        INVALID_TOKEN
    );

    // Access to a lease requires permission for its attached keys.
    let ttl_request = |keys| pb::LeaseTimeToLiveRequest { id: 7, keys };
    assert_eq!(error_of(user.lease().lease_time_to_live(user.request(ttl_request(false))).await), "");
    assert_eq!(error_of(user.lease().lease_time_to_live(user.request(ttl_request(true))).await), DENIED);
    assert_eq!(error_of(user.lease().lease_leases(user.request(pb::LeaseLeasesRequest {})).await), DENIED);
    assert_eq!(error_of(user.lease().lease_revoke(user.request(pb::LeaseRevokeRequest { id: 7 })).await), DENIED);
    for (session, expected) in [(&user, DENIED), (&root, ""), (&anonymous, NO_USER)] {
        let renewals = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]);
        let mut responses = session.lease().lease_keep_alive(session.request(renewals)).await.unwrap().into_inner();
        assert_eq!(error_of(responses.message().await), expected);
    }
}

/// Creates a watch and returns the first response.
async fn create_watch(session: &Session, key: &'static str, range_end: &'static str) -> pb::WatchResponse {
    let create = pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::iter([create]), tokio_stream::pending());
    let mut responses =
        WatchClient::new(session.channel.clone()).watch(session.request(requests)).await.unwrap().into_inner();
    responses.message().await.unwrap().unwrap()
}

/// In etcd, permission for one key once allowed watching all keys after it, because an open-ended range was reduced to
/// a single key before the check (GHSA-xg4h-6gfc-h4m8).
#[tokio::test]
async fn watch_is_authorized_against_the_requested_range() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    let user = anonymous.log_in("u", "secret").await.unwrap();
    let reason = |code: &str, text: &str| format!("rpc error: code = {code} desc = {text}");
    for (session, key, range_end, expected) in [
        (&user, "r", "", String::new()),
        (&user, "b", "d", String::new()),
        (&user, "r", "\0", reason("PermissionDenied", DENIED)),
        (&user, "", "", reason("PermissionDenied", DENIED)),
        (&user, "", "\0", reason("PermissionDenied", DENIED)),
        (&root, "", "\0", String::new()),
        (&anonymous, "r", "", reason("InvalidArgument", NO_USER)),
        (&anonymous.with_token("x.1"), "r", "", reason("Unauthenticated", INVALID_TOKEN)),
    ] {
        let response = create_watch(session, key, range_end).await;
        assert!(response.created);
        assert_eq!((response.canceled, response.cancel_reason), (!expected.is_empty(), expected.clone()), "{key}");
        assert_eq!(response.watch_id == -1, !expected.is_empty());
    }
}

#[tokio::test]
async fn token_is_valid_on_all_members_until_password_change() {
    let cluster = Cluster::start(3).await;
    let sessions: Vec<Session> =
        cluster.nodes.iter().map(|node| Session { channel: node.channel.clone(), token: None }).collect();
    let root = enable_auth(&sessions[0]).await;
    for session in &sessions {
        // Once a member has responded, it has applied AuthEnable.
        session.auth().auth_status(pb::AuthStatusRequest {}).await.unwrap();
    }
    for round in 0..20 {
        let index = round % 3;
        let token = sessions[index].log_in("u", "secret").await.unwrap().token.unwrap();
        // The token must work immediately, although other members may not have applied the login yet.
        for session in &sessions {
            assert_eq!(error_of(session.with_token(&token).put(put("b")).await), "");
            let serializable = pb::RangeRequest { serializable: true, ..range("b", "") };
            let user = session.with_token(&token);
            assert_eq!(error_of(user.kv().range(user.request(serializable)).await), "");
        }
    }
    let old = sessions[1].log_in("u", "secret").await.unwrap().token.unwrap();
    let change = pb::AuthUserChangePasswordRequest { name: "u".into(), password: "other".into(), ..Default::default() };
    root.auth().user_change_password(root.request(change)).await.unwrap();
    for session in &sessions {
        // Log in first: the member may not have applied the password change yet.
        assert_eq!(
            error_of(session.log_in("u", "secret").await),
            "etcdserver: authentication failed, invalid user ID or password"
        );
        assert_eq!(error_of(session.with_token(&old).put(put("b")).await), INVALID_TOKEN);
        assert_eq!(error_of(session.log_in("u", "other").await.unwrap().put(put("b")).await), "");
    }
}

/// Hundreds of wrong passwords cost only CPU: valid logins still succeed, and other requests are served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_password_flood_does_not_block_valid_logins() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    let flood: Vec<_> = (0..400)
        .map(|number| {
            let anonymous = anonymous.clone();
            tokio::spawn(
                async move { anonymous.log_in("root", &format!("guess {number}")).await.err().unwrap().code() },
            )
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(50)).await;
    // The flood is still queued, because each attempt takes tens of milliseconds.
    let clients: Vec<_> = (0..200)
        .map(|_| {
            let anonymous = anonymous.clone();
            tokio::spawn(async move { anonymous.log_in("u", "secret").await.unwrap().put(put("b")).await.unwrap() })
        })
        .collect();
    for client in clients {
        client.await.unwrap();
    }
    root.put(put("x")).await.unwrap();
    assert!(flood.iter().any(|attempt| !attempt.is_finished()), "valid logins waited for the flood");
    for attempt in flood {
        attempt.abort();
    }
}

/// At a lower priority, logins would time out on a saturated CPU.
#[tokio::test]
async fn valid_logins_run_at_normal_priority() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, member, ..) = start_with_auth(directory.path()).await;
    assert_eq!(member.niceness("detcd-password"), member.niceness("detcd-store"));
}

/// Wrong passwords are delayed on purpose, so a slow-request line for each would mean a thousand lines per second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_logins_are_reported_without_flooding_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--warning-unary-request-duration", "1ms"]);
    let (_member, anonymous) = (test_dir.start().await.0, Session::new(&test_dir));
    enable_auth(&anonymous).await;
    let slow_logins = || test_dir.log().matches("Auth/Authenticate").count();
    test_dir.wait_for_log("Auth/Authenticate").await;
    assert!(test_dir.log().contains("password "), "a slow successful login logs its phases: {}", test_dir.log());
    let mut flood = tokio::task::JoinSet::new();
    for number in 0..200 {
        let anonymous = anonymous.clone();
        flood.spawn(async move { anonymous.log_in("u", &format!("guess {number}")).await.is_ok() });
    }
    for _ in 0..2 {
        assert!(!flood.join_next().await.unwrap().unwrap());
    }
    flood.shutdown().await;
    test_dir.wait_for_log(r#""msg":"login refused","user":"u","cause":"given up while waiting""#).await;
    // Log lines are written in order, so no earlier line is pending once this one appears.
    anonymous.log_in("last", "").await.err().unwrap();
    test_dir.wait_for_log(r#""user":"last""#).await;
    assert!(slow_logins() < 10, "{}", test_dir.log());
}

#[tokio::test]
async fn passwords_are_not_written_to_log_or_wal() {
    let directory = tempfile::tempdir().unwrap();
    let (test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    drop(anonymous.log_in("u", "wrong-word").await);
    let user = anonymous.log_in("u", "secret").await.unwrap();
    let options = Some(authpb::UserAddOptions { no_password: true });
    let request =
        pb::AuthUserAddRequest { name: "n".into(), password: "unused-word".into(), options, ..Default::default() };
    root.auth().user_add(root.request(request)).await.unwrap();
    let status = anonymous.log_in("n", "").await.err().unwrap();
    let expected = "auth: authentication failed, password was given for no password user";
    assert_eq!((status.code(), status.message()), (Code::Unknown, expected));
    let long = pb::AuthUserAddRequest { name: "l".into(), password: "x".repeat(73), ..Default::default() };
    let status = root.auth().user_add(root.request(long)).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, "bcrypt: password length exceeds 72 bytes"));
    let mut texts = vec![test_dir.log().into_bytes()];
    let wal = test_dir.data_dir().join("member/wal");
    texts.extend(std::fs::read_dir(wal).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap()));
    assert!(!test_dir.log().contains(user.token.as_ref().unwrap()));
    for secret in ["wrong-word", "secret", "unused-word"] {
        let contains_secret = |text: &Vec<u8>| text.windows(secret.len()).any(|part| part == secret.as_bytes());
        assert!(!texts.iter().any(contains_secret), "{secret}");
    }
}

#[tokio::test]
async fn auth_failures_are_logged_and_counted() {
    let directory = tempfile::tempdir().unwrap();
    let (test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    for (name, password) in [("u", "Secret"), ("u", "Secret"), ("x\n\u{1b}[2J", "Secret")] {
        anonymous.log_in(name, password).await.err().unwrap();
    }
    let user = anonymous.log_in("u", "secret").await.unwrap();
    assert_eq!(error_of(anonymous.with_token("x").put(put("b")).await), INVALID_TOKEN);
    let nested = pb::TxnRequest { failure: vec![request_op(RequestPut(put("nested")))], ..Default::default() };
    assert_eq!(error_of(user.txn(RequestTxn(nested)).await), DENIED);
    assert_eq!(error_of(user.kv().range(user.request(range("a\0", "e"))).await), DENIED);
    create_watch(&user, "w", "").await;
    let defragment =
        MaintenanceClient::new(user.channel.clone()).defragment(user.request(pb::DefragmentRequest {})).await;
    assert_eq!(error_of(defragment), DENIED);
    let secret_put = |key: &str| pb::PutRequest { value: "hidden".into(), ..put(key) };
    for number in 0..100 {
        assert_eq!(error_of(user.put(secret_put(&format!("storm {}", number / 2))).await), DENIED);
    }
    // This error is unrelated to permissions, so it is not counted.
    assert_eq!(
        error_of(root.auth().user_get(root.request(pb::AuthUserGetRequest { name: "?".into() })).await),
        "etcdserver: user name not found"
    );

    let log = test_dir.log();
    for line in [
        r#""msg":"login refused","user":"u","cause":"wrong password"}"#,
        r#""msg":"login refused","user":"x\\n\\x1b[2J","cause":"unknown user"}"#,
        r#""msg":"permission denied","user":"u","method":"Txn","access":"write","key":"nested","range_end":""}"#,
        r#""msg":"permission denied","user":"u","method":"Range","access":"read","key":"a\\x00","range_end":"e"}"#,
        r#""msg":"permission denied","user":"u","method":"Watch","access":"read","key":"w","range_end":""}"#,
        r#""msg":"permission denied","user":"u","method":"Defragment","access":"administer","key":"","range_end":""}"#,
        r#""msg":"permission denied","user":"u","method":"Put","access":"write","key":"storm 1","range_end":""}"#,
    ] {
        assert_eq!(log.matches(line).count(), 1, "{line}\n{log}");
    }
    assert!(!log.contains("hidden"));
    assert!(log.matches("permission denied").count() <= 32, "{log}");
    let metrics = test_dir.get(test_dir.client_port, "/metrics");
    for metric in [
        r#"logins_total{result="done"} 2"#,
        r#"logins_total{result="wrong password"} 2"#,
        r#"logins_total{result="unknown user"} 1"#,
        r#"refusals_total{cause="permission denied"} 104"#,
        r#"refusals_total{cause="invalid token"} 1"#,
        r#"refusals_total{cause="unknown user"} 0"#,
    ] {
        assert!(metrics.contains(&format!("\netcd_server_auth_{metric}\n")), "{metric}\n{metrics}");
    }
}

/// Data directories written by three etcd versions: users keep exactly the passwords and permissions they had.
#[tokio::test]
async fn imported_etcd_users_keep_their_passwords_and_permissions() {
    for case in ["auth", "auth-of-3.6", "auth-of-3.5"] {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = from_etcd_golden(case, directory.path());
        let (_member, _client) = test_dir.start().await;
        let anonymous = Session::new(&test_dir);
        let root = anonymous.log_in("root", "secret").await.unwrap();
        let writer = anonymous.log_in("writer", "new").await.unwrap();
        let reader = anonymous.log_in("reader", "r").await.unwrap();
        let failed = "etcdserver: authentication failed, invalid user ID or password";
        for (name, password) in [("writer", "w"), ("root", "top"), ("gone", "g")] {
            assert_eq!(error_of(anonymous.log_in(name, password).await), failed, "{case}: {name}");
        }
        for (session, reads, writes) in
            [(&root, "", ""), (&reader, "", DENIED), (&writer, DENIED, ""), (&anonymous, NO_USER, NO_USER)]
        {
            assert_eq!(error_of(session.kv().range(session.request(range("key-1", "key-5"))).await), reads, "{case}");
            assert_eq!(error_of(session.put(put("key-4")).await), writes, "{case}");
        }
        // The writer also sent this put before the migration, so etcd's WAL contains the entry.
        assert_eq!(error_of(writer.put(put("another")).await), DENIED, "{case}");
        let response = root.kv().range(root.request(range("another", ""))).await.unwrap().into_inner();
        assert_eq!(response.count, 0, "{case}");
    }
}

fn root_password_flag(directory: &std::path::Path, contents: &[u8]) -> String {
    let path = directory.join("password");
    std::fs::write(&path, contents).unwrap();
    format!("--initial-root-password-file={}", path.display())
}

#[tokio::test]
async fn initial_root_password_protects_the_first_request_and_never_undoes_a_change() {
    let directory = tempfile::tempdir().unwrap();
    let flag = root_password_flag(directory.path(), b"\xef\xbb\xbffrom the file\r\n");
    let test_dir = TestDir::new(directory.path()).with_args(&["--bcrypt-cost=6", &flag]);
    for password in ["from the file", "changed"] {
        let mut member = test_dir.spawn();
        // The port is bound early, so the request is already waiting when the member starts to serve.
        while std::net::TcpStream::connect(("127.0.0.1", test_dir.client_port)).is_err() {
            assert!(member.is_running(), "{}", test_dir.log());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let anonymous = Session::new(&test_dir);
        let range = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
        assert_eq!(anonymous.kv().range(range).await.unwrap_err().message(), NO_USER);
        let root = anonymous.log_in("root", password).await.unwrap();
        let change =
            pb::AuthUserChangePasswordRequest { name: "root".into(), password: "changed".into(), ..Default::default() };
        root.auth().user_change_password(root.request(change)).await.unwrap();
        assert!(!test_dir.log().contains("from the file"));
        member.signal(Signal::SIGKILL);
        member.wait();
    }
}

#[tokio::test]
async fn initial_root_password_replaces_a_root_created_without_authentication() {
    for no_password in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let mut test_dir = TestDir::new(directory.path()).with_args(&["--bcrypt-cost=4"]);
        let (mut member, _) = test_dir.start().await;
        let options = Some(authpb::UserAddOptions { no_password });
        let add = pb::AuthUserAddRequest { name: "root".into(), password: "old".into(), options, ..Default::default() };
        Session::new(&test_dir).auth().user_add(add).await.unwrap();
        member.signal(Signal::SIGKILL);
        member.wait();
        test_dir.add_args(&[&root_password_flag(directory.path(), b"new")]);
        let _member = test_dir.spawn();
        test_dir.wait_for_log("enabled authentication with the initial root password").await;
        Session::new(&test_dir).log_in("root", "new").await.unwrap();
    }
}

#[test]
fn invalid_initial_root_password_fails_startup() {
    for contents in [&b"\n"[..], b"two\nlines", b"\xff", &[b'x'; 73]] {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = TestDir::new(directory.path()).with_args(&[&root_password_flag(directory.path(), contents)]);
        assert_eq!(test_dir.spawn().wait().code(), Some(1));
        assert!(test_dir.log().contains("one line of 1 to 72 bytes"), "{}", test_dir.log());
        assert!(!test_dir.data_dir().exists());
    }
}
