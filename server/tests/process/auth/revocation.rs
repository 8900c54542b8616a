//! Tests that a changed password and a reduced permission take effect.

use std::time::Duration;

use detcd_config::jwt::{Claims, Jwt};
use detcd_core::auth::AuthInfo;
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request::{RequestPut, RequestRange};
use tonic::Status;

use super::{DENIED, Session, enable_auth, error_of, put, range, request_op, start_with_auth};
use crate::cluster::Cluster;
use crate::member::TestDir;

const OLD_REVISION: &str = "etcdserver: revision of auth store is old";
const JWT_KEY: &[u8] = b"signing key";
const READ: i32 = 0;
const READ_WRITE: i32 = 2;

impl Session {
    async fn change_password(&self, name: &str, password: &str) -> Result<(), Status> {
        let request =
            pb::AuthUserChangePasswordRequest { name: name.into(), password: password.into(), ..Default::default() };
        self.auth().user_change_password(self.request(request)).await.map(drop)
    }

    async fn download_snapshot(&self) -> Result<(), Status> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let mut stream = client.snapshot(self.request(pb::SnapshotRequest {})).await?.into_inner();
        while stream.message().await?.is_some() {}
        Ok(())
    }

    /// Signs a token for root without logging in, as etcd or an operator would.
    async fn with_foreign_root_token(&self) -> Self {
        let revision = self.auth().auth_status(pb::AuthStatusRequest {}).await.unwrap().into_inner().auth_revision;
        let claims = Claims { info: AuthInfo { username: "root".into(), revision }, credential: None };
        let now = std::time::UNIX_EPOCH.elapsed().unwrap();
        self.with_token(&Jwt::new("HS256", Duration::from_hours(1), b"", JWT_KEY).unwrap().sign(&claims, now).unwrap())
    }
}

fn with_jwt(directory: &std::path::Path) -> TestDir {
    let key = directory.join("key");
    std::fs::write(&key, JWT_KEY).unwrap();
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=1h", key.display());
    TestDir::new(directory).with_args(&[&flag, "--bcrypt-cost=4"])
}

#[tokio::test]
async fn jwt_survives_unrelated_changes_but_not_a_new_password() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = with_jwt(directory.path());
    let (mut member, _client) = test_dir.start().await;
    let anonymous = Session::new(&test_dir);
    let root = enable_auth(&anonymous).await;
    let foreign = anonymous.with_foreign_root_token().await;
    foreign.change_password("u", "other").await.unwrap();
    for session in [&root, &foreign] {
        session.download_snapshot().await.unwrap();
    }
    let survivor = anonymous.log_in("root", "top").await.unwrap();
    survivor.change_password("root", "new").await.unwrap();
    for session in [&root, &foreign] {
        assert_eq!(error_of(session.download_snapshot().await), OLD_REVISION);
        assert_eq!(error_of(session.change_password("root", "stolen").await), OLD_REVISION);
    }

    let current = anonymous.log_in("root", "new").await.unwrap();
    current.change_password("u", "third").await.unwrap();
    member.signal(Signal::SIGTERM);
    member.wait();
    let _member = test_dir.spawn();
    let started = std::time::Instant::now();
    while let Err(status) = current.download_snapshot().await {
        assert!(started.elapsed() < Duration::from_secs(30), "the token did not survive a restart: {status}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for session in [&root, &foreign] {
        assert_eq!(error_of(session.download_snapshot().await), OLD_REVISION);
    }
}

#[tokio::test]
async fn grant_replaces_the_permission_on_its_range() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    root.grant_permission("u", READ, "/app/", "").await;
    root.grant_permission("u", READ_WRITE, "/app/", "/app0").await;
    let user = anonymous.log_in("u", "secret").await.unwrap();
    user.put(put("/app/x")).await.unwrap();
    root.grant_permission("u", READ, "/app/", "/app0").await;
    assert_eq!(error_of(user.put(put("/app/x")).await), DENIED);
    user.kv().range(user.request(range("/app/", "/app0"))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrator_downloads_a_snapshot_without_a_quorum() {
    let mut cluster = Cluster::start(2).await;
    let leader = cluster.leader().await;
    let root = enable_auth(&Session::new(&cluster.nodes[leader].test_dir)).await;
    cluster.nodes[1 - leader].kill();
    root.download_snapshot().await.unwrap();
}

#[tokio::test]
async fn jwt_of_a_deleted_user_grants_and_revokes_no_lease() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = with_jwt(directory.path());
    let (_member, _client) = test_dir.start().await;
    let anonymous = Session::new(&test_dir);
    let root = enable_auth(&anonymous).await;
    let user = anonymous.log_in("u", "secret").await.unwrap();
    root.lease().lease_grant(root.request(pb::LeaseGrantRequest { id: 7, ttl: 600 })).await.unwrap();
    root.auth().user_delete(root.request(pb::AuthUserDeleteRequest { name: "u".into() })).await.unwrap();

    assert!(user.lease().lease_grant(user.request(pb::LeaseGrantRequest { id: 8, ttl: 600 })).await.is_err());
    assert!(user.lease().lease_revoke(user.request(pb::LeaseRevokeRequest { id: 7 })).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_read_is_not_failed_by_a_change_of_other_roles() {
    let directory = tempfile::tempdir().unwrap();
    let (_test_dir, _member, anonymous, root) = start_with_auth(directory.path()).await;
    for batch in 0..200 {
        let puts = (0..100).map(|number| request_op(RequestPut(put(&format!("c/{batch}/{number}")))));
        root.kv().txn(root.request(pb::TxnRequest { success: puts.collect(), ..Default::default() })).await.unwrap();
    }
    let user = anonymous.log_in("u", "secret").await.unwrap();
    let add_roles = async {
        for number in 0..u64::MAX {
            root.auth().role_add(root.request(pb::AuthRoleAddRequest { name: number.to_string() })).await.unwrap();
        }
    };
    let read = async {
        for _ in 0..10 {
            let list = pb::RangeRequest { keys_only: true, ..range("b", "d") };
            assert_eq!(user.kv().range(user.request(list.clone())).await.unwrap().into_inner().count, 20_000);
            let mut chunks = user.kv().range_stream(user.request(list.clone())).await.unwrap().into_inner();
            while chunks.message().await.unwrap().is_some() {}
            user.txn(RequestRange(list)).await.unwrap();
        }
    };
    tokio::select! {
        () = add_roles => unreachable!("the reads end first"),
        () = read => {}
    }
}
