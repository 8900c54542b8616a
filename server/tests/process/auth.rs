//! Tests users, roles and tokens from a client's point of view.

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
use crate::import::home_of;
use crate::member::{Home, Member};

const DENIED: &str = "etcdserver: permission denied";
const NOBODY: &str = "etcdserver: user name is empty";
const INVALID: &str = "etcdserver: invalid auth token";

/// A client connection to a member. Without a token it is anonymous.
#[derive(Clone)]
struct Session {
    channel: Channel,
    token: Option<String>,
}

impl Session {
    fn new(home: &Home) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", home.client_port)).unwrap();
        Self { channel: endpoint.connect_lazy(), token: None }
    }

    fn of<T>(&self, message: T) -> Request<T> {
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

    fn with(&self, token: &str) -> Self {
        Self { channel: self.channel.clone(), token: Some(token.to_owned()) }
    }

    async fn log_in(&self, name: &str, password: &str) -> Result<Self, Status> {
        let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let answer = self.auth().authenticate(request).await?.into_inner();
        assert!(answer.header.is_some());
        Ok(self.with(&answer.token))
    }

    async fn add_user(&self, name: &str, password: &str) {
        let request = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
        self.auth().user_add(self.of(request)).await.unwrap();
    }

    /// Grants a permission to the role `name`.
    async fn allow(&self, name: &str, perm_type: i32, key: &'static str, range_end: &'static str) {
        let permission = authpb::Permission { perm_type, key: key.into(), range_end: range_end.into() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(permission) };
        self.auth().role_grant_permission(self.of(grant)).await.unwrap();
    }

    async fn grant_role(&self, user: &str, role: &str) {
        let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.auth().user_grant_role(self.of(grant)).await.unwrap();
    }

    async fn put(&self, put: pb::PutRequest) -> Result<(), Status> {
        self.kv().put(self.of(put)).await.map(drop)
    }

    async fn txn(&self, op: pb::request_op::Request) -> Result<pb::TxnResponse, Status> {
        let txn = pb::TxnRequest { success: vec![of(op)], ..Default::default() };
        self.kv().txn(self.of(txn)).await.map(tonic::Response::into_inner)
    }
}

fn of(request: pb::request_op::Request) -> pb::RequestOp {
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
async fn guard(nobody: &Session) -> Session {
    for (name, password) in [("root", "top"), ("u", "secret")] {
        nobody.add_user(name, password).await;
    }
    nobody.grant_role("root", "root").await;
    nobody.auth().role_add(pb::AuthRoleAddRequest { name: "u".into() }).await.unwrap();
    nobody.allow("u", 2, "b", "d").await;
    nobody.allow("u", 0, "r", "").await;
    nobody.grant_role("u", "u").await;
    nobody.auth().auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    nobody.log_in("root", "top").await.unwrap()
}

async fn guarded(directory: &std::path::Path) -> (Home, Member, Session, Session) {
    let home = Home::new(directory);
    let (member, _client) = home.start().await;
    let nobody = Session::new(&home);
    let root = guard(&nobody).await;
    (home, member, nobody, root)
}

fn said<T>(answered: Result<T, Status>) -> String {
    answered.map_or_else(|status| status.message().to_owned(), |_| String::new())
}

#[tokio::test]
async fn users_get_in_with_their_password_and_as_far_as_their_roles_reach() {
    let directory = tempfile::tempdir().unwrap();
    let (home, mut member, nobody, root) = guarded(directory.path()).await;
    let refused = nobody.log_in("u", "Secret").await.err().unwrap();
    let expected = "etcdserver: authentication failed, invalid user ID or password";
    assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, expected));
    assert_eq!(said(nobody.log_in("x", "secret").await), expected);
    let user = nobody.log_in("u", "secret").await.unwrap();
    assert_eq!(said(nobody.put(put("b")).await), NOBODY);
    assert_eq!(said(nobody.with("abc.1").put(put("b")).await), INVALID);
    assert_eq!(said(user.put(put("b")).await), "");
    assert_eq!(said(user.put(put("d")).await), DENIED);
    assert_eq!(said(user.put(put("r")).await), DENIED);
    assert_eq!(said(root.put(put("r")).await), "");
    for (key, range_end, expected) in
        [("b", "d", ""), ("r", "", ""), ("b", "e", DENIED), ("b", "\0", DENIED), ("a", "", DENIED)]
    {
        let request = range(key, range_end);
        assert_eq!(said(user.kv().range(user.of(request.clone())).await), expected, "{key} {range_end}");
        // The header that a gateway forwards.
        let mut as_header = Request::new(request.clone());
        let bearer = format!("Bearer {}", user.token.as_ref().unwrap());
        as_header.metadata_mut().insert("authorization", bearer.parse().unwrap());
        assert_eq!(said(user.kv().range(as_header).await), expected, "{key} {range_end}");
        let stream = user.kv().range_stream(user.of(request)).await;
        assert_eq!(said(stream), expected, "{key} {range_end}");
    }
    // Users survive a restart; tokens do not.
    member.signal(Signal::SIGTERM);
    member.wait();
    let (_member, _client) = home.start().await;
    assert_eq!(said(user.put(put("b")).await), INVALID);
    assert_eq!(said(nobody.log_in("u", "secret").await.unwrap().put(put("b")).await), "");
    let root = nobody.log_in("root", "top").await.unwrap();
    root.auth().auth_disable(root.of(pb::AuthDisableRequest {})).await.unwrap();
    assert_eq!(said(nobody.put(put("z")).await), "");
    assert_eq!(said(nobody.log_in("u", "secret").await), "etcdserver: authentication is not enabled");
}

/// Checks each non-key RPC as an anonymous client, a regular user and root. etcd once allowed most of them for anyone
/// (CVE-2026-33413).
#[tokio::test]
async fn what_is_about_no_key_asks_for_a_name_or_for_an_administrator() {
    let directory = tempfile::tempdir().unwrap();
    let (_home, _member, nobody, root) = guarded(directory.path()).await;
    let user = nobody.log_in("u", "secret").await.unwrap();
    macro_rules! check {
        ($client:ident, $method:ident, $message:expr, $user:expr) => {
            for (who, expected) in [(&nobody, NOBODY), (&user, $user), (&root, "")] {
                let answered = $client::new(who.channel.clone()).$method(who.of($message)).await;
                let said = said(answered);
                let is_refused = [NOBODY, DENIED].contains(&said.as_str());
                assert_eq!(if is_refused { said.as_str() } else { "" }, expected, stringify!($method));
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
    assert_eq!(said(ClusterClient::new(user.channel.clone()).member_add(user.of(add())).await), DENIED);
    assert_eq!(said(nobody.auth().auth_status(pb::AuthStatusRequest {}).await), "");
}

/// etcd once did not check nested transactions, nor the data that a put in a transaction discloses (CVE-2026-33343,
/// CVE-2026-44283).
#[tokio::test]
async fn a_transaction_hides_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let (_home, _member, nobody, root) = guarded(directory.path()).await;
    let user = nobody.log_in("u", "secret").await.unwrap();
    nobody.log_in("root", "top").await.unwrap().put(put("z")).await.unwrap();
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    root.lease().lease_grant(root.of(grant)).await.unwrap();
    root.put(pb::PutRequest { lease: 7, ..put("z") }).await.unwrap();
    root.allow("u", 1, "w", "").await;
    let inside = |op| RequestTxn(pb::TxnRequest { failure: vec![of(op)], ..Default::default() });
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
        assert_eq!(said(user.txn(op.clone()).await), expected, "{op:?}");
        assert_eq!(said(user.txn(inside(op.clone())).await), expected, "inside: {op:?}");
        assert_eq!(said(user.txn(inside(inside(op.clone()))).await), expected, "deep inside: {op:?}");
    }
    let compare = pb::Compare { key: "z".into(), ..Default::default() };
    let guess = pb::TxnRequest { compare: vec![compare], ..Default::default() };
    assert_eq!(said(user.kv().txn(user.of(guess.clone())).await), DENIED);
    let guess = RequestTxn(guess);
    assert_eq!(said(user.txn(guess).await), DENIED);
    assert_eq!(said(nobody.kv().txn(pb::TxnRequest::default()).await), "", "nothing is nobody's");
    assert_eq!(said(nobody.with("x").kv().txn(nobody.with("x").of(pb::TxnRequest::default())).await), INVALID);

    // Access to a lease requires permission for its attached keys.
    let ask = |keys| pb::LeaseTimeToLiveRequest { id: 7, keys };
    assert_eq!(said(user.lease().lease_time_to_live(user.of(ask(false))).await), "");
    assert_eq!(said(user.lease().lease_time_to_live(user.of(ask(true))).await), DENIED);
    assert_eq!(said(user.lease().lease_leases(user.of(pb::LeaseLeasesRequest {})).await), DENIED);
    assert_eq!(said(user.lease().lease_revoke(user.of(pb::LeaseRevokeRequest { id: 7 })).await), DENIED);
    for (who, expected) in [(&user, DENIED), (&root, ""), (&nobody, NOBODY)] {
        let renewals = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]);
        let mut answers = who.lease().lease_keep_alive(who.of(renewals)).await.unwrap().into_inner();
        assert_eq!(said(answers.message().await), expected);
    }
}

/// Creates a watch and returns the first response.
async fn watched(who: &Session, key: &'static str, range_end: &'static str) -> pb::WatchResponse {
    let create = pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::iter([create]), tokio_stream::pending());
    let mut answers = WatchClient::new(who.channel.clone()).watch(who.of(requests)).await.unwrap().into_inner();
    answers.message().await.unwrap().unwrap()
}

/// In etcd, permission for one key once allowed watching all keys after it, because an open-ended range was reduced to
/// a single key before the check (GHSA-xg4h-6gfc-h4m8).
#[tokio::test]
async fn a_watch_is_judged_by_what_was_asked_for() {
    let directory = tempfile::tempdir().unwrap();
    let (_home, _member, nobody, root) = guarded(directory.path()).await;
    let user = nobody.log_in("u", "secret").await.unwrap();
    let reason = |code: &str, text: &str| format!("rpc error: code = {code} desc = {text}");
    for (who, key, range_end, expected) in [
        (&user, "r", "", String::new()),
        (&user, "b", "d", String::new()),
        (&user, "r", "\0", reason("PermissionDenied", DENIED)),
        (&user, "", "", reason("PermissionDenied", DENIED)),
        (&user, "", "\0", reason("PermissionDenied", DENIED)),
        (&root, "", "\0", String::new()),
        (&nobody, "r", "", reason("InvalidArgument", NOBODY)),
        (&nobody.with("x.1"), "r", "", reason("Unauthenticated", INVALID)),
    ] {
        let answer = watched(who, key, range_end).await;
        assert!(answer.created);
        assert_eq!((answer.canceled, answer.cancel_reason), (!expected.is_empty(), expected.clone()), "{key}");
        assert_eq!(answer.watch_id == -1, !expected.is_empty());
    }
}

#[tokio::test]
async fn a_token_is_good_at_all_members_until_its_password_changes() {
    let cluster = Cluster::of(3).await;
    let sessions: Vec<Session> =
        cluster.nodes.iter().map(|node| Session { channel: node.channel.clone(), token: None }).collect();
    let root = guard(&sessions[0]).await;
    for session in &sessions {
        // Once a member has responded, it has applied AuthEnable.
        session.auth().auth_status(pb::AuthStatusRequest {}).await.unwrap();
    }
    for round in 0..20 {
        let at = round % 3;
        let token = sessions[at].log_in("u", "secret").await.unwrap().token.unwrap();
        // The token must work immediately, although other members may not have applied the login yet.
        for session in &sessions {
            assert_eq!(said(session.with(&token).put(put("b")).await), "");
            let serializable = pb::RangeRequest { serializable: true, ..range("b", "") };
            let who = session.with(&token);
            assert_eq!(said(who.kv().range(who.of(serializable)).await), "");
        }
    }
    let old = sessions[1].log_in("u", "secret").await.unwrap().token.unwrap();
    let change = pb::AuthUserChangePasswordRequest { name: "u".into(), password: "other".into(), ..Default::default() };
    root.auth().user_change_password(root.of(change)).await.unwrap();
    for session in &sessions {
        // Log in first: the member may not have applied the password change yet.
        assert_eq!(
            said(session.log_in("u", "secret").await),
            "etcdserver: authentication failed, invalid user ID or password"
        );
        assert_eq!(said(session.with(&old).put(put("b")).await), INVALID);
        assert_eq!(said(session.log_in("u", "other").await.unwrap().put(put("b")).await), "");
    }
}

/// Hundreds of wrong passwords cost only CPU: valid logins still succeed, and other requests are served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storm_of_wrong_passwords_keeps_nobody_out() {
    let directory = tempfile::tempdir().unwrap();
    let (_home, _member, nobody, root) = guarded(directory.path()).await;
    let storm: Vec<_> = (0..400)
        .map(|number| {
            let nobody = nobody.clone();
            tokio::spawn(async move { nobody.log_in("root", &format!("guess {number}")).await.err().unwrap().code() })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(50)).await;
    // The flood is still queued, because each attempt takes tens of milliseconds.
    let fleet: Vec<_> = (0..200)
        .map(|_| {
            let nobody = nobody.clone();
            tokio::spawn(async move { nobody.log_in("u", "secret").await.unwrap().put(put("b")).await.unwrap() })
        })
        .collect();
    for client in fleet {
        client.await.unwrap();
    }
    root.put(put("x")).await.unwrap();
    assert!(storm.iter().any(|guess| !guess.is_finished()), "the fleet waited for the storm");
    for guess in storm {
        guess.abort();
    }
}

/// Wrong passwords are delayed on purpose, so a slow-request line for each would mean a thousand lines per second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guesses_that_are_given_up_are_counted_and_do_not_fill_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path()).with(&["--warning-unary-request-duration", "1ms"]);
    let (_member, nobody) = (home.start().await.0, Session::new(&home));
    guard(&nobody).await;
    let slow_logins = || home.log().matches("Auth/Authenticate").count();
    home.logs("Auth/Authenticate").await;
    assert!(home.log().contains("password "), "one that gets in tells where its time went: {}", home.log());
    let mut storm = tokio::task::JoinSet::new();
    for number in 0..200 {
        let nobody = nobody.clone();
        storm.spawn(async move { nobody.log_in("u", &format!("guess {number}")).await.is_ok() });
    }
    for _ in 0..2 {
        assert!(!storm.join_next().await.unwrap().unwrap());
    }
    storm.shutdown().await;
    home.logs(r#""msg":"login refused","user":"u","cause":"given up while waiting""#).await;
    // Log lines are written in order, so no earlier line is pending once this one appears.
    nobody.log_in("last", "").await.err().unwrap();
    home.logs(r#""user":"last""#).await;
    assert!(slow_logins() < 10, "{}", home.log());
}

#[tokio::test]
async fn no_password_is_written_anywhere() {
    let directory = tempfile::tempdir().unwrap();
    let (home, _member, nobody, root) = guarded(directory.path()).await;
    drop(nobody.log_in("u", "wrong-word").await);
    let user = nobody.log_in("u", "secret").await.unwrap();
    let options = Some(authpb::UserAddOptions { no_password: true });
    let request =
        pb::AuthUserAddRequest { name: "n".into(), password: "unused-word".into(), options, ..Default::default() };
    root.auth().user_add(root.of(request)).await.unwrap();
    let refused = nobody.log_in("n", "").await.err().unwrap();
    let expected = "auth: authentication failed, password was given for no password user";
    assert_eq!((refused.code(), refused.message()), (Code::Unknown, expected));
    let long = pb::AuthUserAddRequest { name: "l".into(), password: "x".repeat(73), ..Default::default() };
    let refused = root.auth().user_add(root.of(long)).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unknown, "bcrypt: password length exceeds 72 bytes"));
    let mut texts = vec![home.log().into_bytes()];
    let wal = home.data_dir().join("member/wal");
    texts.extend(std::fs::read_dir(wal).unwrap().map(|file| std::fs::read(file.unwrap().path()).unwrap()));
    assert!(!home.log().contains(user.token.as_ref().unwrap()));
    for secret in ["wrong-word", "secret", "unused-word"] {
        let is_told = |text: &Vec<u8>| text.windows(secret.len()).any(|part| part == secret.as_bytes());
        assert!(!texts.iter().any(is_told), "{secret}");
    }
}

#[tokio::test]
async fn who_was_refused_what_is_told_and_counted() {
    let directory = tempfile::tempdir().unwrap();
    let (home, _member, nobody, root) = guarded(directory.path()).await;
    for (name, password) in [("u", "Secret"), ("u", "Secret"), ("x\n\u{1b}[2J", "Secret")] {
        nobody.log_in(name, password).await.err().unwrap();
    }
    let user = nobody.log_in("u", "secret").await.unwrap();
    assert_eq!(said(nobody.with("x").put(put("b")).await), INVALID);
    let nested = pb::TxnRequest { failure: vec![of(RequestPut(put("nested")))], ..Default::default() };
    assert_eq!(said(user.txn(RequestTxn(nested)).await), DENIED);
    assert_eq!(said(user.kv().range(user.of(range("a\0", "e"))).await), DENIED);
    watched(&user, "w", "").await;
    let defragment = MaintenanceClient::new(user.channel.clone()).defragment(user.of(pb::DefragmentRequest {})).await;
    assert_eq!(said(defragment), DENIED);
    let hidden = |key: &str| pb::PutRequest { value: "hidden".into(), ..put(key) };
    for number in 0..100 {
        assert_eq!(said(user.put(hidden(&format!("storm {}", number / 2))).await), DENIED);
    }
    // This error is unrelated to permissions, so it is not counted.
    assert_eq!(
        said(root.auth().user_get(root.of(pb::AuthUserGetRequest { name: "?".into() })).await),
        "etcdserver: user name not found"
    );

    let log = home.log();
    for told in [
        r#""msg":"login refused","user":"u","cause":"wrong password"}"#,
        r#""msg":"login refused","user":"x\\n\\x1b[2J","cause":"unknown user"}"#,
        r#""msg":"permission denied","user":"u","method":"Txn","access":"write","key":"nested","range_end":""}"#,
        r#""msg":"permission denied","user":"u","method":"Range","access":"read","key":"a\\x00","range_end":"e"}"#,
        r#""msg":"permission denied","user":"u","method":"Watch","access":"read","key":"w","range_end":""}"#,
        r#""msg":"permission denied","user":"u","method":"Defragment","access":"administer","key":"","range_end":""}"#,
        r#""msg":"permission denied","user":"u","method":"Put","access":"write","key":"storm 1","range_end":""}"#,
    ] {
        assert_eq!(log.matches(told).count(), 1, "{told}\n{log}");
    }
    assert!(!log.contains("hidden"));
    assert!(log.matches("permission denied").count() <= 32, "{log}");
    let metrics = home.get(home.client_port, "/metrics");
    for counted in [
        r#"logins_total{result="done"} 2"#,
        r#"logins_total{result="wrong password"} 2"#,
        r#"logins_total{result="unknown user"} 1"#,
        r#"refusals_total{cause="permission denied"} 104"#,
        r#"refusals_total{cause="invalid token"} 1"#,
        r#"refusals_total{cause="unknown user"} 0"#,
    ] {
        assert!(metrics.contains(&format!("\netcd_server_auth_{counted}\n")), "{counted}\n{metrics}");
    }
}

/// Data directories written by three etcd versions: users keep exactly the passwords and permissions they had.
#[tokio::test]
async fn the_users_of_an_etcd_stay_who_they_are() {
    for case in ["auth", "auth-of-3.6", "auth-of-3.5"] {
        let directory = tempfile::tempdir().unwrap();
        let home = home_of(case, directory.path());
        let (_member, _client) = home.start().await;
        let nobody = Session::new(&home);
        let root = nobody.log_in("root", "secret").await.unwrap();
        let writer = nobody.log_in("writer", "new").await.unwrap();
        let reader = nobody.log_in("reader", "r").await.unwrap();
        let failed = "etcdserver: authentication failed, invalid user ID or password";
        for (name, password) in [("writer", "w"), ("root", "top"), ("gone", "g")] {
            assert_eq!(said(nobody.log_in(name, password).await), failed, "{case}: {name}");
        }
        for (who, reads, writes) in
            [(&root, "", ""), (&reader, "", DENIED), (&writer, DENIED, ""), (&nobody, NOBODY, NOBODY)]
        {
            assert_eq!(said(who.kv().range(who.of(range("key-1", "key-5"))).await), reads, "{case}");
            assert_eq!(said(who.put(put("key-4")).await), writes, "{case}");
        }
        // The writer also sent this put before the migration, so etcd's WAL contains the entry.
        assert_eq!(said(writer.put(put("another")).await), DENIED, "{case}");
        let found = root.kv().range(root.of(range("another", ""))).await.unwrap().into_inner();
        assert_eq!(found.count, 0, "{case}");
    }
}
