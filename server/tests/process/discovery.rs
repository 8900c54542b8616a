//! Tests bootstrap through a discovery cluster. DNS discovery needs its own network, so `make deploy-test` covers it.

use std::path::Path;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::auth_client::AuthClient;

use crate::member::{Home, free_port};

fn founder(directory: &Path, name: &str, endpoints: &str) -> Home {
    let port = free_port();
    let mut home = Home::of_cluster(&directory.join(port.to_string()), name, port, free_port());
    home.discover(&["--discovery-token=t", "--discovery-endpoints", endpoints]);
    home
}

fn size(value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: "/_etcd/registry/t/_config/size".into(), value: value.into(), ..Default::default() }
}

fn assert_refused(home: &Home, error: &str) {
    assert_eq!(home.spawn().wait().code(), Some(1), "{}", home.log());
    let last: serde_json::Value = serde_json::from_str(home.log().lines().last().unwrap()).unwrap();
    assert!(last["error"].as_str().unwrap().contains(error) && last["hint"].is_string(), "{last}");
    assert!(!home.data_dir().exists());
}

#[tokio::test]
async fn a_token_founds_one_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let service = Home::new(directory.path());
    let endpoints = format!("127.0.0.1:{}, HTTP://127.0.0.1:{}/", free_port(), service.client_port);
    let [a, b, twin, mut late] = ["a", "b", "a", "late"].map(|name| founder(directory.path(), name, &endpoints));
    let (registry, mut kv) = service.start().await;
    assert_refused(&a, "size key not found");
    kv.put(size("two")).await.unwrap();
    assert_refused(&a, "size key is bad");
    kv.put(size("2\r\n")).await.unwrap();

    let copy = founder(directory.path(), "copy", &endpoints).with(&["--initial-advertise-peer-urls", &a.peer_url()]);
    let _copy = copy.spawn();
    copy.logs("waiting for peers").await;
    let first = a.spawn();
    copy.logs("the same peer URL").await;
    a.logs("waiting for peers").await;
    assert_refused(&twin, "the same name");
    // Bootstrap tolerates a restarted initial member and a discovery service that starts late.
    drop((first, registry));
    let (mut first, mut second) = (a.spawn(), b.spawn());
    b.logs("retry connecting").await;
    let registry = service.start().await;
    a.serves(&mut first).await.put(size("shared")).await.unwrap();
    let range = pb::RangeRequest { key: size("").key, ..Default::default() };
    assert_eq!(b.serves(&mut second).await.range(range).await.unwrap().get_ref().kvs[0].value, "shared");

    assert_refused(&late, "cluster is full");
    late.add(&["--initial-cluster-state=existing"]);
    assert_refused(&late, "should not be set when joining");
    drop(second);
    let kept = b.directory.join("kept");
    std::fs::rename(b.data_dir(), &kept).unwrap();
    assert_refused(&b, "token was already used");

    // A bootstrapped member does not need the discovery service.
    drop(registry);
    std::fs::rename(kept, b.data_dir()).unwrap();
    let _second = b.start().await;
    assert!(b.get(b.client_port, "/metrics").contains("\netcd_discovery_token_reuse_total 1\n"));
}

#[tokio::test]
async fn a_service_may_have_tls_and_users() {
    let directory = tempfile::tempdir().unwrap();
    let (mut service, secure) = (Home::new(directory.path()), format!("127.0.0.1:{}", free_port()));
    let plain = format!("http://127.0.0.1:{}", service.client_port);
    service.add(&["--auto-tls", "--bcrypt-cost=4", &format!("--listen-client-urls={plain},https://{secure}")]);
    let (_registry, mut kv) = service.start().await;
    kv.put(size("1")).await.unwrap();
    let (mut auth, root) = (AuthClient::connect(plain).await.unwrap(), || "root".to_owned());
    auth.user_add(pb::AuthUserAddRequest { name: root(), password: "s3cret".into(), ..Default::default() })
        .await
        .unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();

    let stranger = directory.path().join("stranger.pem");
    std::fs::write(&stranger, rcgen::generate_simple_self_signed(["other".into()]).unwrap().cert.pem()).unwrap();
    let mut home = founder(directory.path(), "a", &secure).with(&["--discovery-cacert", stranger.to_str().unwrap()]);
    let distrusting = home.spawn();
    home.logs("invalid peer certificate").await;
    drop(distrusting);
    home.add(&["--discovery-insecure-skip-tls-verify"]);
    assert_refused(&home, "user name is empty");
    home.add(&["--discovery-user=root", "--discovery-password=wrong"]);
    assert_refused(&home, "authentication failed");
    home.add(&["--discovery-password=s3cret"]);
    let _member = home.start().await;
    assert!(!home.log().contains("s3cret"));
}
