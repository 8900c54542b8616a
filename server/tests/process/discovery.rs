//! Tests bootstrap through a discovery cluster. DNS discovery needs its own network, so `make deploy-test` covers it.

use std::path::Path;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::auth_client::AuthClient;

use crate::member::{TestDir, free_port};

fn initial_member(directory: &Path, name: &str, endpoints: &str) -> TestDir {
    let port = free_port();
    let mut test_dir = TestDir::cluster_member(&directory.join(port.to_string()), name, port, free_port());
    test_dir.use_discovery(&["--discovery-token=t", "--discovery-endpoints", endpoints]);
    test_dir
}

fn size_request(value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: "/_etcd/registry/t/_config/size".into(), value: value.into(), ..Default::default() }
}

fn assert_start_fails(test_dir: &TestDir, error: &str) {
    assert_eq!(test_dir.spawn().wait().code(), Some(1), "{}", test_dir.log());
    let last: serde_json::Value = serde_json::from_str(test_dir.log().lines().last().unwrap()).unwrap();
    assert!(last["error"].as_str().unwrap().contains(error) && last["hint"].is_string(), "{last}");
    assert!(!test_dir.data_dir().exists());
}

#[tokio::test]
async fn discovery_token_bootstraps_exactly_one_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let service = TestDir::new(directory.path());
    let endpoints = format!("127.0.0.1:{}, HTTP://127.0.0.1:{}/", free_port(), service.client_port);
    let [a, b, same_name, mut late] =
        ["a", "b", "a", "late"].map(|name| initial_member(directory.path(), name, &endpoints));
    let (registry, mut kv) = service.start().await;
    assert_start_fails(&a, "size key not found");
    kv.put(size_request("two")).await.unwrap();
    assert_start_fails(&a, "size key is bad");
    kv.put(size_request("2\r\n")).await.unwrap();

    let same_url = initial_member(directory.path(), "copy", &endpoints)
        .with_args(&["--initial-advertise-peer-urls", &a.peer_url()]);
    let _same_url = same_url.spawn();
    same_url.wait_for_log("waiting for peers").await;
    let first = a.spawn();
    same_url.wait_for_log("the same peer URL").await;
    a.wait_for_log("waiting for peers").await;
    assert_start_fails(&same_name, "the same name");
    // Bootstrap tolerates a restarted initial member and a discovery service that starts late.
    drop((first, registry));
    let (mut first, mut second) = (a.spawn(), b.spawn());
    b.wait_for_log("retry connecting").await;
    let registry = service.start().await;
    a.wait_until_serving(&mut first).await.put(size_request("shared")).await.unwrap();
    let range = pb::RangeRequest { key: size_request("").key, ..Default::default() };
    assert_eq!(b.wait_until_serving(&mut second).await.range(range).await.unwrap().get_ref().kvs[0].value, "shared");

    assert_start_fails(&late, "cluster is full");
    late.add_args(&["--initial-cluster-state=existing"]);
    assert_start_fails(&late, "should not be set when joining");
    drop(second);
    let backup = b.directory.join("kept");
    std::fs::rename(b.data_dir(), &backup).unwrap();
    assert_start_fails(&b, "token was already used");

    // A bootstrapped member does not need the discovery service.
    drop(registry);
    std::fs::rename(backup, b.data_dir()).unwrap();
    let _second = b.start().await;
    assert!(b.get(b.client_port, "/metrics").contains("\netcd_discovery_token_reuse_total 1\n"));
}

#[tokio::test]
async fn discovery_service_can_use_tls_and_auth() {
    let directory = tempfile::tempdir().unwrap();
    let (mut service, secure) = (TestDir::new(directory.path()), format!("127.0.0.1:{}", free_port()));
    let plain = format!("http://127.0.0.1:{}", service.client_port);
    service.add_args(&["--auto-tls", "--bcrypt-cost=4", &format!("--listen-client-urls={plain},https://{secure}")]);
    let (_registry, mut kv) = service.start().await;
    kv.put(size_request("1")).await.unwrap();
    let (mut auth, root) = (AuthClient::connect(plain).await.unwrap(), || "root".to_owned());
    auth.user_add(pb::AuthUserAddRequest { name: root(), password: "s3cret".into(), ..Default::default() })
        .await
        .unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();

    let wrong_ca = directory.path().join("stranger.pem");
    std::fs::write(&wrong_ca, rcgen::generate_simple_self_signed(["other".into()]).unwrap().cert.pem()).unwrap();
    let mut test_dir =
        initial_member(directory.path(), "a", &secure).with_args(&["--discovery-cacert", wrong_ca.to_str().unwrap()]);
    let process = test_dir.spawn();
    test_dir.wait_for_log("invalid peer certificate").await;
    drop(process);
    test_dir.add_args(&["--discovery-insecure-skip-tls-verify"]);
    assert_start_fails(&test_dir, "user name is empty");
    test_dir.add_args(&["--discovery-user=root", "--discovery-password=wrong"]);
    assert_start_fails(&test_dir, "authentication failed");
    test_dir.add_args(&["--discovery-password=s3cret"]);
    let _member = test_dir.start().await;
    assert!(!test_dir.log().contains("s3cret"));
}
