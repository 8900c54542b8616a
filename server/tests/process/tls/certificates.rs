//! Certificates that a real member must accept or reject as etcd does. `tests/certificates/generate.sh` generates them.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use detcd_common::tls::client;
use detcd_common::tls::settings::KeyFiles;
use detcd_common::tls::verify::Verifier;
use detcd_proto::etcdserverpb as pb;
use hyper_util::rt::TokioIo;
use pb::auth_client::AuthClient;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, HandshakeKind, NamedGroup};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::Endpoint;

use crate::member::{Member, TestDir};

fn fixture(name: &str) -> String {
    format!("{}/tests/certificates/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn key_files(name: &str) -> KeyFiles {
    let path = fixture(&format!("{name}.pem"));
    KeyFiles { certificate: path.clone().into(), key: path.into() }
}

fn config(name: &str) -> ClientConfig {
    client::config(Some(&key_files(name)), Some(Path::new(&fixture("trusted.crt"))), false).unwrap()
}

async fn connect(port: u16, config: ClientConfig) -> io::Result<TlsStream<TcpStream>> {
    let socket = TcpStream::connect(("127.0.0.1", port)).await?;
    TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("127.0.0.1").unwrap(), socket).await
}

async fn is_accepted(port: u16, config: ClientConfig) -> bool {
    let mut response = String::new();
    if let Ok(mut stream) = connect(port, config).await {
        let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await;
        let _ = stream.read_to_string(&mut response).await;
    }
    response.starts_with("HTTP/1.1 200 ")
}

/// Both ports require client certificates.
fn with_mutual_tls(directory: &Path, certificate: &str) -> TestDir {
    let mut test_dir = TestDir::new(directory);
    let [client, peer] = [test_dir.client_port, test_dir.peer_port].map(|port| format!("https://127.0.0.1:{port}"));
    test_dir.add_args(&["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    test_dir.add_args(&["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    test_dir.add_args(&[&format!("--initial-cluster=a={peer}"), "--peer-skip-client-san-verification"]);
    let (certificate, trusted) = (fixture(&format!("{certificate}.pem")), fixture("trusted.crt"));
    for port in ["", "peer-"] {
        test_dir.add_args(&[&format!("--{port}cert-file={certificate}"), &format!("--{port}key-file={certificate}")]);
        test_dir.add_args(&[&format!("--{port}trusted-ca-file={trusted}"), &format!("--{port}client-cert-auth")]);
    }
    test_dir
}

struct Server {
    _member: Member,
    test_dir: TestDir,
    _directory: TempDir,
}

impl Server {
    async fn start(certificate: &str, args: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = with_mutual_tls(directory.path(), certificate).with_args(args);
        let member = test_dir.spawn();
        test_dir.wait_for_log("ready to serve client requests").await;
        Self { _member: member, test_dir, _directory: directory }
    }

    /// Has authentication enabled, and allows only peers named `root`.
    async fn with_root() -> Self {
        let server = Self::start("server", &["--peer-cert-allowed-cn=root"]).await;
        let mut auth = server.auth("server").await.unwrap();
        let options = Some(detcd_proto::authpb::UserAddOptions { no_password: true });
        auth.user_add(pb::AuthUserAddRequest { name: "root".into(), options, ..Default::default() }).await.unwrap();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
        auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        server
    }

    async fn auth(&self, name: &str) -> Option<AuthClient<tonic::transport::Channel>> {
        let (port, mut config) = (self.test_dir.client_port, config(name));
        config.alpn_protocols = vec![b"h2".into()];
        let connector = tower::service_fn(move |_: http::Uri| {
            let config = config.clone();
            async move { connect(port, config).await.map(TokioIo::new) }
        });
        Endpoint::from_static("http://localhost").connect_with_connector(connector).await.ok().map(AuthClient::new)
    }

    /// Whether the certificate counts as `root` on the client port and on the peer port.
    async fn is_root(&self, name: &str) -> [bool; 2] {
        let as_client = match self.auth(name).await {
            Some(mut auth) => auth.user_list(pb::AuthUserListRequest {}).await.is_ok(),
            None => false,
        };
        [as_client, is_accepted(self.test_dir.peer_port, config(name)).await]
    }
}

#[tokio::test]
async fn a_pinned_leaf_authenticates_itself_but_cannot_sign() {
    let server = Server::with_root().await;
    assert!(is_accepted(server.test_dir.client_port, config("pinned")).await);
    assert_eq!(server.is_root("pinned").await, [false; 2]);
    assert_eq!(server.is_root("signed-by-pinned").await, [false; 2]);
    server.test_dir.wait_for_log("is not a CA, so it cannot sign certificates").await;
}

#[tokio::test]
async fn the_path_length_of_a_trusted_ca_applies() {
    let server = Server::with_root().await;
    assert_eq!(server.is_root("below-pathlen0").await, [true; 2]);
    assert_eq!(server.is_root("beyond-pathlen0").await, [false; 2]);
    server.test_dir.wait_for_log("exceeds the path length constraint").await;
}

#[tokio::test]
async fn a_version_1_certificate_is_accepted() {
    assert_eq!(Server::with_root().await.is_root("v1").await, [true; 2]);
}

#[tokio::test]
async fn a_p521_ca_may_sign_with_sha256() {
    assert_eq!(Server::with_root().await.is_root("signed-by-p521").await, [true; 2]);
}

#[tokio::test]
async fn any_extended_key_usage_covers_client_authentication() {
    assert_eq!(Server::with_root().await.is_root("any-usage").await, [true; 2]);
}

#[tokio::test]
async fn a_bmpstring_common_name_is_a_user_name() {
    assert_eq!(Server::with_root().await.is_root("bmp").await, [true; 2]);
}

#[tokio::test]
async fn a_wildcard_may_be_followed_by_a_single_label() {
    let flags = ["--client-cert-allowed-hostname=etcd-0.etcd", "--peer-cert-allowed-hostname=etcd-0.etcd"];
    let server = Server::start("server", &flags).await;
    for port in [server.test_dir.client_port, server.test_dir.peer_port] {
        assert!(is_accepted(port, config("wildcard")).await);
        assert!(!is_accepted(port, config("server")).await);
    }
    let trusted_ca = Some(fixture("trusted.crt").into());
    let port = detcd_common::tls::settings::PortTls { trusted_ca, ..Default::default() };
    let (verifier, _) = Verifier::new(&port).unwrap();
    let wildcard = CertificateDer::from_pem_file(fixture("wildcard.pem")).unwrap();
    for (host, is_valid) in [("etcd-0.etcd", true), ("etcd", false), ("a.etcd-0.etcd", false)] {
        let verdict = verifier.verify_server_cert(&wildcard, &[], &host.try_into().unwrap(), &[], UnixTime::now());
        assert_eq!(verdict.is_ok(), is_valid, "{host}");
    }
}

#[tokio::test]
async fn a_member_serves_with_a_version_1_certificate_or_an_unusual_rsa_key() {
    for (certificate, version) in [("v1", "TLS1.3"), ("rsa2560", "TLS1.3"), ("rsa2560", "TLS1.2")] {
        let server = Server::start(certificate, &["--tls-max-version", version]).await;
        // A version 1 certificate cannot name a host. The handshake signature is verified nonetheless.
        let config = client::config(Some(&key_files(certificate)), None, true).unwrap();
        assert!(is_accepted(server.test_dir.client_port, config).await, "{certificate} {version}");
    }
}

#[tokio::test]
async fn a_certificate_without_its_private_key_is_refused() {
    let identity = |name| detcd_common::tls::files::load_identity(&key_files(name)).unwrap().certified;
    for version in ["TLS1.2", "TLS1.3"] {
        let server = Server::start("server", &["--tls-max-version", version]).await;
        for (certificate, key, is_valid) in [("bmp", "bmp", true), ("bmp", "pinned", false), ("v1", "rsa2560", false)] {
            let mut config = config(certificate);
            let presented = CertifiedKey::new(identity(certificate).cert.clone(), identity(key).key.clone());
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(presented));
            assert_eq!(
                is_accepted(server.test_dir.client_port, config).await,
                is_valid,
                "{version} {certificate} {key}"
            );
        }
    }
}

#[tokio::test]
async fn the_first_key_share_of_a_client_is_used_without_a_hello_retry_request() {
    use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
    let server = Server::start("server", &[]).await;
    let default_config = config("server");
    let all = default_config.crypto_provider().kx_groups.clone();
    for (kx_groups, expected) in [
        (all, NamedGroup::X25519MLKEM768),
        (vec![X25519, SECP256R1, SECP384R1], NamedGroup::X25519),
        (vec![SECP256R1, SECP384R1], NamedGroup::secp256r1),
        (vec![SECP384R1, X25519], NamedGroup::secp384r1),
    ] {
        let provider =
            Arc::new(CryptoProvider { kx_groups, ..CryptoProvider::clone(default_config.crypto_provider()) });
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(Verifier::accept_any()));
        let config = builder.with_client_cert_resolver(Arc::clone(&default_config.client_auth_cert_resolver));
        let stream = connect(server.test_dir.client_port, config).await.unwrap();
        let connection = stream.get_ref().1;
        assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), expected);
        assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
    }
}

/// The parser reads unauthenticated input, and a panic would abort the member.
#[test]
fn corrupt_certificate_is_rejected_without_a_panic() {
    let trusted_ca = Some(fixture("trusted.crt").into());
    let (verifier, _) =
        Verifier::new(&detcd_common::tls::settings::PortTls { trusted_ca, ..Default::default() }).unwrap();
    let is_valid = |der: &[u8]| verifier.verify_client_cert(&der.into(), &[], UnixTime::now()).is_ok();
    let intact = CertificateDer::from_pem_file(fixture("extensions.pem")).unwrap();
    assert!(is_valid(&intact));
    for position in 0..intact.len() {
        assert!(!is_valid(&intact[..position]));
        for byte in [0, 0x80, 0xFF, intact[position] ^ 1].into_iter().filter(|byte| *byte != intact[position]) {
            let mut corrupt = intact.to_vec();
            corrupt[position] = byte;
            assert!(!is_valid(&corrupt), "byte {position} set to {byte}");
        }
    }
}

/// Relays the member's connections to a peer that rejects its certificate, and counts them.
#[tokio::test]
async fn a_rejected_peer_backs_off_and_logs_why() {
    let rejecting = Server::start("server", &[]).await;
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let mut test_dir = with_mutual_tls(directory.path(), "signed-by-pinned");
    let cluster = format!("a=https://127.0.0.1:{},b=https://{}", test_dir.peer_port, relay.local_addr().unwrap());
    test_dir.add_args(&["--initial-cluster", &cluster]);
    let (target, (count, counted)) = (rejecting.test_dir.peer_port, tokio::sync::watch::channel(0));
    tokio::spawn(async move {
        while let Ok((mut inbound, _)) = relay.accept().await {
            count.send_modify(|count| *count += 1);
            let mut outbound = TcpStream::connect(("127.0.0.1", target)).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await });
        }
    });
    let _member = test_dir.spawn();
    test_dir.wait_for_log("the peer rejected our certificate").await;
    // Without backoff the two streams alone dial 20 times a second. A slow machine only lowers the count, and an
    // overslept wait raises the limit.
    let (start, before) = (std::time::Instant::now(), *counted.borrow());
    tokio::time::sleep(Duration::from_secs(4)).await;
    let attempts = *counted.borrow() - before;
    assert!(attempts <= 20 + 3 * start.elapsed().as_secs(), "{attempts} attempts");
}
