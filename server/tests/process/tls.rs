//! TLS in the real binary: client certificates, certificate reloading, and rolling migration to TLS and back.

mod certificates;
mod files;
mod server_names;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use hyper_util::rt::TokioIo;
use nix::sys::signal::Signal;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::{Cluster, Node};
use crate::member::{TestDir, free_port};

/// A test CA. It writes certificates and keys to its directory as `NAME.pem` and `NAME.key`.
struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: PathBuf,
}

impl TestCa {
    fn new(directory: &Path) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        fs::write(directory.join("ca.pem"), issuer.pem()).unwrap();
        Self { issuer, directory: directory.to_owned() }
    }

    fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Issues a certificate for localhost. Each file is replaced atomically, the key first, as a careful operator would
    /// do.
    fn issue(&self, name: &str, file: &str) {
        let mut params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        for (extension, text) in [("key", key.serialize_pem()), ("pem", certificate.pem())] {
            fs::write(self.path("new"), text).unwrap();
            fs::rename(self.path("new"), self.path(&format!("{file}.{extension}"))).unwrap();
        }
    }

    /// Connects to `port`, presenting the certificate in `file` if one is given.
    async fn connect(&self, port: u16, file: Option<&str>, alpn: &[u8]) -> io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path("ca.pem")).unwrap()).unwrap();
        #[expect(deprecated, reason = "the test needs none of the features that it lacks")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let builder = builder.with_root_certificates(roots);
        let mut config = match file {
            None => builder.with_no_client_auth(),
            Some(file) => {
                let certificate = CertificateDer::from_pem_file(self.path(&format!("{file}.pem"))).unwrap();
                let key = PrivateKeyDer::from_pem_file(self.path(&format!("{file}.key"))).unwrap();
                builder.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        config.alpn_protocols = vec![alpn.to_vec()];
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("localhost").unwrap(), socket).await
    }

    /// Sends an HTTP/1.1 GET, presenting the certificate in `file`.
    async fn get(&self, port: u16, file: Option<&str>, path: &str) -> io::Result<String> {
        let mut stream = self.connect(port, file, b"http/1.1").await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }
}

/// Adds the flags for a client port with mutual TLS.
fn with_client_tls(test_dir: TestDir, ca: &TestCa) -> TestDir {
    let url = format!("https://127.0.0.1:{}", test_dir.client_port);
    test_dir.with_args(&[
        &format!("--listen-client-urls={url}"),
        &format!("--advertise-client-urls={url}"),
        &format!("--cert-file={}", ca.path("server.pem")),
        &format!("--key-file={}", ca.path("server.key")),
        &format!("--trusted-ca-file={}", ca.path("ca.pem")),
        "--client-cert-auth",
    ])
}

async fn wait_until_ready(test_dir: &TestDir) {
    let started = Instant::now();
    while !test_dir.log().contains("ready to serve client requests") {
        assert!(started.elapsed() < Duration::from_secs(30), "{}", test_dir.log());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn client_tls_works_and_certificates_reload_at_runtime() {
    let directory = tempfile::tempdir().unwrap();
    let ca = Arc::new(TestCa::new(directory.path()));
    ca.issue("first", "server");
    ca.issue("anna", "anna");
    let test_dir = with_client_tls(TestDir::new(directory.path()), &ca);
    let port = test_dir.client_port;
    let _member = test_dir.spawn();
    wait_until_ready(&test_dir).await;

    let connector_ca = Arc::clone(&ca);
    let connector = tower::service_fn(move |_: http::Uri| {
        let connector_ca = Arc::clone(&connector_ca);
        async move { connector_ca.connect(port, Some("anna"), b"h2").await.map(TokioIo::new) }
    });
    let channel: Channel = Endpoint::from_static("http://localhost").connect_with_connector(connector).await.unwrap();
    let mut client = KvClient::new(channel.clone()).max_decoding_message_size(64 << 20);
    // Larger than every buffer on the path.
    let value = vec![b'v'; 1 << 20];
    for key in 0..8 {
        let put = pb::PutRequest { key: format!("k{key}").into(), value: value.clone().into(), ..Default::default() };
        client.put(put).await.unwrap();
    }
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let pairs = client.range(all).await.unwrap().into_inner().kvs;
    assert!(pairs.len() == 8 && pairs.iter().all(|pair| pair.value == value));

    assert!(ca.get(port, None, "/metrics").await.is_err(), "without a certificate");
    let server_certificate = async || {
        let stream = ca.connect(port, Some("anna"), b"h2").await.unwrap();
        stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
    };
    // With authentication enabled, the certificate's common name is the user name.
    let mut users = AuthClient::new(channel);
    for name in ["root", "anna"] {
        let request = pb::AuthUserAddRequest { name: name.into(), password: "p".into(), ..Default::default() };
        users.user_add(request).await.unwrap();
    }
    let root = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    users.user_grant_role(root).await.unwrap();
    users.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    users.user_get(pb::AuthUserGetRequest { name: "anna".into() }).await.unwrap();
    let range = pb::RangeRequest { key: "k1".into(), ..Default::default() };
    assert_eq!(client.range(range).await.unwrap_err().message(), "etcdserver: permission denied");

    let first = server_certificate().await;
    ca.issue("second", "server");
    let second = server_certificate().await;
    assert_ne!(second, first);
    fs::write(ca.path("server.pem"), "an accident").unwrap();
    assert_eq!(server_certificate().await, second);
    let metrics = ca.get(port, Some("anna"), "/metrics").await.unwrap();
    assert!(metrics.contains("\netcd_network_tls_files_unusable{port=\"client\"} 1\n"), "{metrics}");
    let failure = "\netcd_network_tls_handshake_failures_total{cause=\"no certificate\",port=\"client\"} 1\n";
    assert!(metrics.contains(failure), "{metrics}");
    assert!(metrics.contains("subject=\"CN=second\""), "{metrics}");
    let log = test_dir.log();
    assert!(log.contains("failed to reload certificates") && log.contains("the file contains no certificate"), "{log}");
}

/// Uses the flags that kubeadm writes into a control plane's etcd manifest.
#[tokio::test]
async fn member_starts_with_kubeadm_flags() {
    let directory = tempfile::tempdir().unwrap();
    let ca = TestCa::new(directory.path());
    ca.issue("server", "server");
    let test_dir = with_client_tls(TestDir::new(directory.path()), &ca);
    let (metrics, peer) = (free_port(), format!("https://127.0.0.1:{}", test_dir.peer_port));
    let test_dir = test_dir.with_args(&[
        "--client-cert-auth=true",
        "--feature-gates=InitialCorruptCheck=true",
        &format!("--initial-advertise-peer-urls={peer}"),
        &format!("--initial-cluster=a={peer}"),
        &format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        &format!("--listen-peer-urls={peer}"),
        &format!("--peer-cert-file={}", ca.path("server.pem")),
        "--peer-client-cert-auth=true",
        &format!("--peer-key-file={}", ca.path("server.key")),
        &format!("--peer-trusted-ca-file={}", ca.path("ca.pem")),
        "--snapshot-count=10000",
        "--watch-progress-notify-interval=5s",
    ]);
    for _ in 0..2 {
        let mut member = test_dir.spawn();
        let started = Instant::now();
        let is_ready = || {
            let is_bound = std::net::TcpStream::connect(("127.0.0.1", metrics)).is_ok();
            is_bound && test_dir.get(metrics, "/readyz").starts_with("HTTP/1.1 200 ")
        };
        while !is_ready() {
            assert!(started.elapsed() < Duration::from_secs(30) && member.is_running(), "{}", test_dir.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        member.signal(Signal::SIGTERM);
        member.wait();
    }
}

#[test]
fn mismatched_key_fails_startup_and_creates_no_directory() {
    let directory = tempfile::tempdir().unwrap();
    let ca = TestCa::new(directory.path());
    ca.issue("server", "server");
    ca.issue("anna", "anna");
    let test_dir = with_client_tls(TestDir::new(directory.path()), &ca)
        .with_args(&[&format!("--key-file={}", ca.path("anna.key"))]);
    assert_eq!(test_dir.spawn().wait().code(), Some(1));
    let log = test_dir.log();
    assert!(log.contains("anna.key: the key does not match any certificate in"), "{log}");
    assert!(log.contains("use the key that the certificate was issued for"), "{log}");
    assert!(!test_dir.data_dir().exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_migration_to_peer_tls_and_back() {
    let directory = tempfile::tempdir().unwrap();
    let ca = TestCa::new(directory.path());
    ca.issue("member", "server");
    let mut cluster = Cluster::start_with_flags(3, &["--snapshot-catchup-entries=5"]).await;
    let flags = [
        format!("--peer-cert-file={}", ca.path("server.pem")),
        format!("--peer-key-file={}", ca.path("server.key")),
        format!("--peer-trusted-ca-file={}", ca.path("ca.pem")),
        "--peer-client-cert-auth".to_owned(),
    ];
    // First give every member the files to dial over TLS, then switch the peer URLs one member at a time.
    for scheme in ["", "https", "http"] {
        for node in &mut cluster.nodes {
            let url = format!("{scheme}://127.0.0.1:{}", node.test_dir.peer_port);
            if scheme.is_empty() {
                node.test_dir.add_args(&flags.each_ref().map(String::as_str));
            } else {
                let update = pb::MemberUpdateRequest { id: node.id().await, peer_ur_ls: vec![url.clone()] };
                node.cluster().member_update(update).await.unwrap();
                node.test_dir
                    .add_args(&[&format!("--listen-peer-urls={url}"), &format!("--initial-advertise-peer-urls={url}")]);
            }
            node.signal(Signal::SIGTERM);
            node.wait_for_exit();
            node.start().await;
            node.put("url", &url).await;
        }
        if scheme == "https" {
            let snapshots_received =
                |node: &Node| node.test_dir.log().matches("received and saved database snapshot").count();
            let lagging = cluster.follower().await;
            cluster.miss_entries(lagging, "a value").await;
            let before = snapshots_received(&cluster.nodes[lagging]);
            cluster.nodes[lagging].start().await;
            cluster.wait_for_convergence().await;
            assert!(before < snapshots_received(&cluster.nodes[lagging]), "a snapshot is transferred over TLS");
        }
        cluster.wait_for_convergence().await;
    }
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.test_dir.client_port).collect();
    for (node, port) in cluster.nodes.iter().zip(ports) {
        assert!(node.test_dir.get(port, "/metrics").contains("etcd_network_tls_certificate_expiry_timestamp_seconds{"));
    }
}
