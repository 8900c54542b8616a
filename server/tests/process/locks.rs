//! Tests the lock and election services from a client's point of view.

use std::time::Duration;

use detcd_proto::v3electionpb::election_client::ElectionClient;
use detcd_proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use detcd_proto::v3lockpb::lock_client::LockClient;
use detcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use detcd_proto::{authpb, etcdserverpb as pb};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::member::TestDir;

/// A lease TTL that outlasts every test.
const LEASE_TTL_SECONDS: i64 = 600;

fn channel(test_dir: &TestDir) -> Channel {
    Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap().connect_lazy()
}

async fn grant(test_dir: &TestDir, ids: impl IntoIterator<Item = i64>) {
    for id in ids {
        let request = pb::LeaseGrantRequest { id, ttl: LEASE_TTL_SECONDS };
        LeaseClient::new(channel(test_dir)).lease_grant(request).await.unwrap();
    }
}

/// Requests the lock `job` on a new connection.
fn lock(test_dir: &TestDir, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let channel = channel(test_dir);
    tokio::spawn(async move {
        let request = LockRequest { name: "job".into(), lease };
        LockClient::new(channel).lock(request).await.map(tonic::Response::into_inner)
    })
}

async fn unlock(test_dir: &TestDir, key: &'static str) {
    LockClient::new(channel(test_dir)).unlock(UnlockRequest { key: key.into() }).await.unwrap();
}

async fn keys(client: &mut KvClient<Channel>) -> Vec<String> {
    let range = pb::RangeRequest { key: "job/".into(), range_end: "job0".into(), ..Default::default() };
    let kvs = client.range(range).await.unwrap().into_inner().kvs;
    kvs.into_iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
}

/// Waits until exactly these keys exist, in lexical order.
async fn wait_for_keys(client: &mut KvClient<Channel>, expected: &[&str]) {
    for _ in 0..1_000 {
        if keys(client).await == expected {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(keys(client).await, expected);
}

#[tokio::test]
async fn lock_is_granted_in_order_skipping_cancelled_and_expired_waiters() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    grant(&test_dir, 10..=14).await;
    let first = lock(&test_dir, 10).await.unwrap().unwrap();
    assert_eq!((&first.key[..], first.header.unwrap().revision), (&b"job/a"[..], 2));
    let relock = lock(&test_dir, 10).await.unwrap().unwrap();
    assert_eq!((&relock.key[..], relock.header.unwrap().revision), (&b"job/a"[..], 2), "already held by this lease");
    let second = lock(&test_dir, 11);
    wait_for_keys(&mut client, &["job/a", "job/b"]).await;
    let cancelled = lock(&test_dir, 12);
    wait_for_keys(&mut client, &["job/a", "job/b", "job/c"]).await;
    let expires = lock(&test_dir, 13);
    wait_for_keys(&mut client, &["job/a", "job/b", "job/c", "job/d"]).await;
    let last = lock(&test_dir, 14);
    wait_for_keys(&mut client, &["job/a", "job/b", "job/c", "job/d", "job/e"]).await;

    cancelled.abort();
    wait_for_keys(&mut client, &["job/a", "job/b", "job/d", "job/e"]).await;
    LeaseClient::new(channel(&test_dir)).lease_revoke(pb::LeaseRevokeRequest { id: 13 }).await.unwrap();
    assert!(!second.is_finished() && !last.is_finished(), "the first client holds the lock");

    unlock(&test_dir, "job/a").await;
    let second = second.await.unwrap().unwrap();
    assert_eq!(&second.key[..], b"job/b");
    assert!(!last.is_finished(), "the second client holds the lock");
    unlock(&test_dir, "job/b").await;
    let expired = expires.await.unwrap().unwrap_err();
    assert_eq!((expired.code(), expired.message()), (Code::Unknown, "mutex: session is expired"));
    assert_eq!(&last.await.unwrap().unwrap().key[..], b"job/e");

    let status = lock(&test_dir, 99).await.unwrap().unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, "etcdserver: requested lease not found"));
    let metrics = test_dir.get(test_dir.client_port, "/metrics");
    let handled = r#"grpc_server_handled_total{grpc_code="Unknown",grpc_method="Lock",grpc_service="v3lockpb.Lock",grpc_type="unary"} 2"#;
    assert!(metrics.contains(handled), "{metrics}");
    assert!(!metrics.contains("v3electionpb"), "the election service was never called");
}

/// Campaigns for `team` with this lease and proclaims `value`.
fn campaign(test_dir: &TestDir, lease: i64, value: &'static str) -> JoinHandle<Result<LeaderKey, Status>> {
    let channel = channel(test_dir);
    tokio::spawn(async move {
        let request = CampaignRequest { name: "team".into(), lease, value: value.into() };
        let response = ElectionClient::new(channel).campaign(request).await?.into_inner();
        Ok(response.leader.unwrap())
    })
}

fn proclaimed(response: &LeaderResponse) -> (String, i64) {
    let (header, kv) = (response.header.as_ref().unwrap(), response.kv.as_ref().unwrap());
    assert!(kv.mod_revision <= header.revision);
    (String::from_utf8(kv.value.to_vec()).unwrap(), kv.mod_revision)
}

#[tokio::test]
async fn election_has_one_leader_visible_to_observers() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let mut election = ElectionClient::new(channel(&test_dir));
    let request = LeaderRequest { name: "team".into() };
    let no_leader = election.leader(request.clone()).await.unwrap_err();
    assert_eq!((no_leader.code(), no_leader.message()), (Code::Unknown, "election: no leader"));
    let mut leaders = election.observe(request.clone()).await.unwrap().into_inner();

    grant(&test_dir, [1, 2]).await;
    let first = campaign(&test_dir, 1, "first").await.unwrap().unwrap();
    let expected = LeaderKey { name: "team".into(), key: "team/1".into(), rev: 2, lease: 1 };
    assert_eq!(first, expected);
    assert_eq!(proclaimed(&leaders.message().await.unwrap().unwrap()), ("first".to_owned(), 2));
    let proclaim = |leader: &LeaderKey| ProclaimRequest { leader: Some(leader.clone()), value: "changed".into() };
    let changed = election.proclaim(proclaim(&first)).await.unwrap().into_inner();
    assert_eq!(changed.header.unwrap().revision, 3);
    assert_eq!(proclaimed(&leaders.message().await.unwrap().unwrap()), ("changed".to_owned(), 3));
    assert_eq!(proclaimed(election.leader(request).await.unwrap().get_ref()), ("changed".to_owned(), 3));

    let second = campaign(&test_dir, 2, "second");
    let mut kv = KvClient::new(channel(&test_dir));
    while kv.range(pb::RangeRequest { key: "team/2".into(), ..Default::default() }).await.unwrap().get_ref().count == 0
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!second.is_finished());
    election.resign(ResignRequest { leader: Some(first.clone()) }).await.unwrap();
    assert_eq!(second.await.unwrap().unwrap().rev, 4);
    assert_eq!(proclaimed(&leaders.message().await.unwrap().unwrap()), ("second".to_owned(), 4));
    let deposed = election.proclaim(proclaim(&first)).await.unwrap_err();
    assert_eq!((deposed.code(), deposed.message()), (Code::Unknown, "election: not leader"));
    let missing = election.resign(ResignRequest { leader: None }).await.unwrap_err();
    assert_eq!((missing.code(), missing.message()), (Code::Unknown, "\"leader\" field must be provided"));
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// Adds root, and a worker that may take the lock `job`. Each has its name as its password.
async fn enable_auth(test_dir: &TestDir) {
    let mut auth = AuthClient::new(channel(test_dir));
    for name in ["root", "worker"] {
        let user = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
        auth.user_add(user).await.unwrap();
        auth.role_add(pb::AuthRoleAddRequest { name: name.into() }).await.unwrap();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await.unwrap();
    }
    let perm = authpb::Permission { perm_type: 2, key: "job/".into(), range_end: "job0".into() };
    let permission_request = pb::AuthRoleGrantPermissionRequest { name: "worker".into(), perm: Some(perm) };
    auth.role_grant_permission(permission_request).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

async fn token_of(test_dir: &TestDir, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: name.into() };
    AuthClient::new(channel(test_dir)).authenticate(request).await.unwrap().into_inner().token
}

#[tokio::test]
async fn waiter_that_loses_its_password_or_role_is_refused_and_blocks_nobody() {
    for (changes_password, error) in
        [(true, "etcdserver: invalid auth token"), (false, "etcdserver: permission denied")]
    {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = TestDir::new(directory.path()).with_args(&["--bcrypt-cost=4"]);
        let (_member, mut kv) = test_dir.start().await;
        grant(&test_dir, 1..=3).await;
        enable_auth(&test_dir).await;
        let root = token_of(&test_dir, "root").await;
        let lock = |lease, token: &str| {
            let request = with_token(LockRequest { name: "job".into(), lease }, token);
            let mut client = LockClient::new(channel(&test_dir));
            tokio::spawn(async move { client.lock(request).await })
        };
        let held = lock(1, &root).await.unwrap().unwrap().into_inner();
        let waiter = lock(2, &token_of(&test_dir, "worker").await);
        let waiting_key = || with_token(pb::RangeRequest { key: "job/2".into(), ..Default::default() }, &root);
        while kv.range(waiting_key()).await.unwrap().get_ref().count == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let mut auth = AuthClient::new(channel(&test_dir));
        if changes_password {
            let change = pb::AuthUserChangePasswordRequest {
                name: "worker".into(),
                password: "new".into(),
                ..Default::default()
            };
            auth.user_change_password(with_token(change, &root)).await.unwrap();
        } else {
            let revocation = pb::AuthUserRevokeRoleRequest { name: "worker".into(), role: "worker".into() };
            auth.user_revoke_role(with_token(revocation, &root)).await.unwrap();
        }
        LockClient::new(channel(&test_dir)).unlock(with_token(UnlockRequest { key: held.key }, &root)).await.unwrap();
        assert_eq!(waiter.await.unwrap().unwrap_err().message(), error);
        let next = tokio::time::timeout(Duration::from_secs(60), lock(3, &root)).await;
        next.expect("the refused waiter has left its key").unwrap().unwrap();
    }
}

#[tokio::test]
async fn lock_call_survives_a_concurrent_change_to_another_role() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--bcrypt-cost=4"]);
    let (_member, _client) = test_dir.start().await;
    grant(&test_dir, [1]).await;
    enable_auth(&test_dir).await;
    let (root, worker) = (token_of(&test_dir, "root").await, token_of(&test_dir, "worker").await);
    let (mut auth, mut locks) = (AuthClient::new(channel(&test_dir)), LockClient::new(channel(&test_dir)));
    for round in 0..100 {
        let change = auth.role_add(with_token(pb::AuthRoleAddRequest { name: format!("role-{round}") }, &root));
        let lock = async {
            tokio::time::sleep(Duration::from_millis(round % 3)).await;
            locks.lock(with_token(LockRequest { name: "job".into(), lease: 1 }, &worker)).await
        };
        let (changed, held) = tokio::join!(change, lock);
        changed.unwrap();
        locks.unlock(with_token(UnlockRequest { key: held.unwrap().into_inner().key }, &worker)).await.unwrap();
    }
}

#[tokio::test]
async fn lock_checks_permissions_and_wait_outlives_its_token() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--auth-token-ttl=1", "--bcrypt-cost=4"]);
    let (_member, _client) = test_dir.start().await;
    enable_auth(&test_dir).await;
    let log_in = async |name: &str| token_of(&test_dir, name).await;
    let lock = |name: &'static str, token: String| {
        let mut client = LockClient::new(channel(&test_dir));
        tokio::spawn(async move { client.lock(with_token(LockRequest { name: name.into(), lease: 0 }, &token)).await })
    };

    let held = lock("job", log_in("worker").await).await.unwrap().unwrap().into_inner();
    let status = lock("other", log_in("worker").await).await.unwrap().unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, "etcdserver: permission denied"));
    let token = log_in("worker").await;
    let waiter = lock("job", token.clone());
    let cancelled = lock("job", log_in("worker").await);
    let mut kv = KvClient::new(channel(&test_dir));
    let mut wait_for_count = async |count: i64| loop {
        let range = pb::RangeRequest { key: "job/".into(), range_end: "job0".into(), ..Default::default() };
        let actual = kv.range(with_token(range, &log_in("root").await)).await.unwrap().into_inner().count;
        if actual == count {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    wait_for_count(3).await;
    // An unused token expires some time after its TTL.
    let probe = async || {
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        let range = pb::RangeRequest { key: "job/".into(), ..Default::default() };
        KvClient::new(channel(&test_dir))
            .range(with_token(range, &token))
            .await
            .map_err(|status| status.message().to_owned())
    };
    while probe().await.is_ok() {}
    cancelled.abort();
    wait_for_count(2).await;
    let unlock = UnlockRequest { key: held.key };
    LockClient::new(channel(&test_dir)).unlock(with_token(unlock, &log_in("worker").await)).await.unwrap();
    waiter.await.unwrap().unwrap();
}
