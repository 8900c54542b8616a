//! Key files and CA bundles that etcd starts with. `conformance certificates` compares many more.

use std::fs;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

use super::{TestCa, wait_until_ready, with_client_tls};
use crate::member::TestDir;

#[tokio::test]
async fn member_serves_with_a_mislabelled_ec_key_without_its_public_part() {
    let directory = tempfile::tempdir().unwrap();
    let ca = TestCa::new(directory.path());
    ca.issue("anna", "anna");
    let full = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&full, &ca.issuer).unwrap();
    fs::write(ca.path("server.pem"), certificate.pem()).unwrap();
    let (version_and_algorithm, scalar) = (&full.serialized_der()[3..27], &full.serialized_der()[36..68]);
    // As Java writes it.
    let key = [&[0x30, 65], version_and_algorithm, &[4, 39, 0x30, 37, 2, 1, 1, 4, 32], scalar].concat();
    let key =
        format!("-----BEGIN RSA PRIVATE KEY-----\n{}\n-----END RSA PRIVATE KEY-----\n", BASE64_STANDARD.encode(key));
    fs::write(ca.path("server.key"), key).unwrap();
    let test_dir = with_client_tls(TestDir::new(directory.path()), &ca);
    let _member = test_dir.spawn();
    wait_until_ready(&test_dir).await;
    assert!(ca.get(test_dir.client_port, Some("anna"), "/version").await.unwrap().contains("etcdserver"));
}

#[tokio::test]
async fn truncated_ca_bundle_is_used_at_startup_but_does_not_replace_an_intact_one() {
    let directory = tempfile::tempdir().unwrap();
    let ca = TestCa::new(directory.path());
    ca.issue("server", "server");
    let (intact, bundle) = (ca.issuer.pem(), ca.path("bundle"));
    fs::write(&bundle, [&intact, &intact[..200]].concat()).unwrap();
    let test_dir = with_client_tls(TestDir::new(directory.path()), &ca).with_args(&["--trusted-ca-file", &bundle]);
    let _member = test_dir.spawn();
    wait_until_ready(&test_dir).await;
    test_dir.wait_for_log("the CA bundle is incomplete").await;
    let version = async || ca.get(test_dir.client_port, Some("server"), "/version").await.unwrap();
    assert!(version().await.contains("etcdserver"));
    for (text, line) in [(&intact[..], "reloaded certificates"), (&intact[..200], "keeping the previous ones")] {
        fs::write(&bundle, text).unwrap();
        assert!(version().await.contains("etcdserver"));
        test_dir.wait_for_log(line).await;
    }
}

#[tokio::test]
async fn jwt_keys_may_have_any_label_and_an_unusual_size() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("jwt.pem");
    let both = include_str!("../../certificates/rsa2560.pem");
    fs::write(&path, both.replace("PRIVATE KEY", "KEY").replace("CERTIFICATE", "PUBLIC KEY")).unwrap();
    let option = format!("--auth-token=jwt,sign-method=RS256,priv-key={0},pub-key={0}", path.display());
    TestDir::new(directory.path()).with_args(&[&option]).start().await;
}
