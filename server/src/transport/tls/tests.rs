//! Tests handshakes between two members with separate files, and the loading of real-world file formats.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::routing::get;
use axum::{Extension, Router};
use detcd_server::certificate::ClientCertificate;
use detcd_server::config::Keepalive;
use detcd_server::config::tls::Allowed;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DistinguishedName, DnType,
    IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::*;
use crate::transport::connection_limit::Listener;
use crate::transport::connections::{self, Answering, Rules, Speaks};

/// A self-signed P-521 CA certificate, like those that etcd generates for `--peer-auto-tls`. Valid until 2126.
const P521_CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIICDjCCAW+gAwIBAgIUbAGP9H5IqLly/i/lKpAsgRZt6ZAwCgYIKoZIzj0EAwQw
DzENMAsGA1UECgwEZXRjZDAgFw0yNjEyMjIwMzI1MDdaGA8yMTI2MTEyODAzMjUw
N1owDzENMAsGA1UECgwEZXRjZDCBmzAQBgcqhkjOPQIBBgUrgQQAIwOBhgAEAapY
z9PPm7Kt/OmacfsVITCB6uRD8B0JIAZwnWAu+bJv5pZPLk8rGqaxS85jl7rgOvfU
9LezF7foCTppZ9OFd4ZkAMWtO670yqgd863yJfPROlCe72xOlUSMAAXbhpBBnFY8
uKZYTyQEQij3iw4eIUuNZoKao04rFkWBw482h90RpVWmo2QwYjAdBgNVHQ4EFgQU
rEy7o9wtV7mGgStOtBnHjt7/s3AwHwYDVR0jBBgwFoAUrEy7o9wtV7mGgStOtBnH
jt7/s3AwDwYDVR0TAQH/BAUwAwEB/zAPBgNVHREECDAGhwR/AAABMAoGCCqGSM49
BAMEA4GMADCBiAJCAMEC+g8+QqoYBJYZLVP5N9KrfEcO13GyFxz01rfmtvePorW5
q00H8XMLNAZpiWjrlM0Kr+4C5KSx5yMdW3L3c53AAkIBG5+naadgXOnNgUnusGdN
n62doR0ocK1xbgngCtaLnmYvT5omWJJvQ6wUagtiaW8xRxeY64G9n2ttuOV3TDcT
jZg=
-----END CERTIFICATE-----
";
const P521_KEY: &str = "\
-----BEGIN EC PRIVATE KEY-----
MIHcAgEBBEIB+RDYboCHRamGSjBnI72ja5CT4z2vVXoRj0NbaSRg9+53BFl4dVQK
31E8Su/ERJFW8k5KMEcQe1JaLtc7w87XZgagBwYFK4EEACOhgYkDgYYABAGqWM/T
z5uyrfzpmnH7FSEwgerkQ/AdCSAGcJ1gLvmyb+aWTy5PKxqmsUvOY5e64Dr31PS3
sxe36Ak6aWfThXeGZADFrTuu9MqoHfOt8iXz0TpQnu9sTpVEjAAF24aQQZxWPLim
WE8kBEIo94sOHiFLjWaCmqNOKxZFgcOPNofdEaVVpg==
-----END EC PRIVATE KEY-----
";
/// ring cannot generate RSA keys.
const RSA_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIIEvgIBADANBgkqhkiG9w0BAQEFAASCBKgwggSkAgEAAoIBAQCbT+qUTV37pwTO
2eyuv2dKy1zG/FObvQ7J0omz4dPw/oJzKNZ2jin6yHwGnozoFLZZ/h06rEfPjA8s
TMthvLeaKV0J5xOpsmlklrj5Y7rUPMqEva5+ng4vUGDL/URmzDGET14cgolCVlSb
ec+z+8S7sx7/tc4IlGYQPFXDrimtuTG55HidTM1Dvh2EACEuAsjLgiHKThqIUCgc
YUGr0mtIz4zHDLkDpmkVbaZ/1eQl26nLQgYyIvFMne67XCRLfSPwkduWQ+fevgt+
tP9T1iUkXW5xPHURdqXXj3XZKAkzsdHXV7eMIb0MKQEAdKHdRZBpoXlGRhn+efek
++oRgVFTAgMBAAECggEAF3Vp26OXRfrzWsuyGFpDCkTkNbldZuEWpOee3U4yBS0U
BrviL38H7+AB/RKhUC6iCmlmVdCOz4D6tmNqYXqv4Az5B2q2iW5axT2Pdo/DOOpu
YRVbZWGPMpij6OZ6GJglWd7juqUBgW++ZiDEfWLSU32EeaAmx3H5ZotjyDjRWnKp
vKAUbcO6JKO8GUu3LaAi1ElMx6MFtmghXQ0BnjLTA7aBvQaCfBH1i/7p9s5tErx6
EQxFzbEoaD3psXi+5ZhzgtzM4+ykCvZ0CPztPfaij3W6gu2YU7pqN7LA6fiRSlw+
vFIjQWa1QWJdc/JAwlWIru84P2s+w3GxP8JPRSrABQKBgQDPJmRz76sWwRaUKBQi
u/Zgz9y3t25CdWdYDIGMvmxpOJCdm4pXjKtrWvtKZoQ4CzX426NJNnnXvY5L7vvJ
ZeBYcE8BA0oTlC2tmiq9R85pRUvVstViYamNUJPs1+RIwSpBi/9RbwiIJuNljs4m
deBibQi0tpydQRji1ePfIL4AlwKBgQC/8BXMgI84TgMOAcTIt779lOUAiLa3CrGc
2wiFSgpnqyXZiBQzhzORrN22YoGISBJn137NjXph7k9QMekmNlbVBvh8h/ZcP1yU
MwosHEzkPkQ9IRIUrIyceYbRl721XPxjBHu/8FDQTwaPjW7uJTh9gxWFBjC/XPE8
1veev7qQpQKBgQCPVh2EK37TS+B3vBPSxQUCkFJFvWNKETrlLiImZU1WsZE/vXTI
h8nFizr+jFlI/ljmTfR6oHtG0R85Y7BN93R5PZ0tMj17tri0u0x/lMQ7C3wh7pDA
dpt/8RWqeOi5fw/iMyEEFDRvIZmPmHUFH+OXt6KiiQlttrGlpCL9LgbLGQKBgHDs
sgaVhK3dyBJPnBVzddz/4xPDW6ypkAH3JDY3b5O6sBQh6bC/VOnaSL9riUZDEQEj
WilZma1QZj2Kf9/JjKDc7wllfN6dMLzIoq19IQgQUlmcwWSEeF3/agCaRDUWNi+T
jbNJkmJcfEGtNpzKLUg6/Ug8ciXEavIej6VIrF05AoGBAJ2oz3kc0E6d98LJoU7c
AGakjS0VgLJHKXXGNZ3H78lDEx/SROWieppmwFqXkWeUmjZJpKIEZc5Wzfc19EOM
Jb89kuwUUUUlC0bGYhmwwJjwS/KYk74tizNur+kdpZmybXlczyQn/szCf2hwfwT3
gtr1/ZCDjVs1mJKtMBfSfNzp
-----END PRIVATE KEY-----
";

type Authority = CertifiedIssuer<'static, KeyPair>;

fn named(name: &str, hosts: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn authority_params(name: &str) -> CertificateParams {
    let mut params = named(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn authority(name: &str) -> Authority {
    CertifiedIssuer::self_signed(authority_params(name), KeyPair::generate().unwrap()).unwrap()
}

/// Files in a temporary directory.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, text).unwrap();
        path
    }

    /// Issues a certificate and key for `localhost`.
    fn signed(&self, name: &str, by: &Issuer<'_, KeyPair>) -> KeyFiles {
        self.signed_for(named(name, &["localhost"]), by)
    }

    fn signed_for(&self, params: CertificateParams, by: &Issuer<'_, KeyPair>) -> KeyFiles {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, by).unwrap();
        let number = fs::read_dir(self.0.path()).unwrap().count();
        KeyFiles {
            certificate: self.write(&format!("{number}.pem"), certificate.pem()),
            key: self.write(&format!("{number}.key"), key.serialize_pem()),
        }
    }

    /// Port settings that present a certificate from this CA, and trust it.
    fn port(&self, name: &str, by: &Authority) -> asked::PortTls {
        asked::PortTls {
            certificate: Certificate::Files(self.signed(name, by)),
            trusted: Some(self.write(&format!("{name}.ca"), by.pem())),
            asks_for_certificate: true,
            ..asked::PortTls::default()
        }
    }
}

fn port(asked: &asked::PortTls, protocol: &Protocol) -> Arc<PortTls> {
    PortTls::new("tests", asked, protocol, &[b"h2"]).unwrap()
}

/// Performs a handshake. Returns the client's common name, or the cause of the failure.
async fn shake_as(server: &PortTls, client: &PortTls) -> Result<Option<String>, String> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let from: SocketAddr = "127.0.0.1:7".parse().unwrap();
    let before: Vec<u64> = server.failures.counts().map(|(_, count)| count).collect();
    let (accepted, called) = tokio::join!(server.accept(near, from), client.call(far, "localhost"));
    match (accepted, called) {
        (Some(mut accepted), Ok(mut called)) => {
            called.write_all(b"there").await.unwrap();
            called.flush().await.unwrap();
            let mut read = [0; 5];
            accepted.read_exact(&mut read).await.unwrap();
            assert_eq!(&read, b"there");
            Ok(common_name(&accepted))
        }
        (None, called) => {
            let mut counts = server.failures.counts().zip(before);
            let cause = counts.find(|((_, now), before)| now > before).expect("it is counted").0.0;
            // In TLS 1.3 the client finishes its handshake before the server has verified the client certificate.
            Err(called.map_or_else(|error| format!("{cause}; client: {error}"), |_| cause.to_owned()))
        }
        (Some(_), Err(error)) => panic!("only one side is through: {error}"),
    }
}

async fn shake(server: &asked::PortTls, client: &asked::PortTls) -> Result<Option<String>, String> {
    shake_as(&port(server, &Protocol::default()), &port(client, &Protocol::default())).await
}

fn revocations(of: &Path) -> CertificateRevocationListParams {
    let certificate = CertificateDer::from_pem_slice(&fs::read(of).unwrap()).unwrap();
    let serial_number = SerialNumber::from_slice(files::parsed(&certificate).unwrap().raw_serial());
    let (then, later) = (rcgen::date_time_ymd(2020, 1, 1), rcgen::date_time_ymd(2100, 1, 1));
    let revoked = RevokedCertParams { serial_number, revocation_time: then, reason_code: None, invalidity_date: None };
    CertificateRevocationListParams {
        this_update: then,
        next_update: later,
        crl_number: SerialNumber::from_slice(&[1]),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

#[tokio::test]
async fn only_those_come_in_whom_the_files_allow() {
    let (files, ours, others) = (Files::new(), authority("ours"), authority("others"));
    let server = files.port("server", &ours);
    let client = files.port("anna", &ours);
    assert_eq!(shake(&server, &client).await, Ok(Some("anna".to_owned())));
    let open = asked::PortTls { asks_for_certificate: false, ..server.clone() };
    let unknown = asked::PortTls { certificate: Certificate::None, ..client.clone() };
    assert_eq!(shake(&open, &unknown).await, Ok(None));
    assert_eq!(shake(&server, &unknown).await, Err("no certificate".to_owned()));
    let stranger = asked::PortTls { trusted: client.trusted.clone(), ..files.port("stranger", &others) };
    assert_eq!(shake(&server, &stranger).await, Err("unknown authority".to_owned()));
    let deceived = files.port("bert", &others);
    let refused = shake(&server, &deceived).await.unwrap_err();
    assert!(
        refused.starts_with(
            "refused by the client; client: invalid peer certificate: certificate signed by unknown authority"
        ),
        "{refused}"
    );

    let allowed = |allowed| asked::PortTls { allowed, ..server.clone() };
    let names = |name: &str| Allowed::Names(vec!["bert".to_owned(), name.to_owned()]);
    let hosts = |name: &str| Allowed::Hosts(vec!["elsewhere".to_owned(), name.to_owned()]);
    shake(&allowed(names("anna")), &client).await.unwrap();
    assert_eq!(shake(&allowed(names("ann")), &client).await, Err("not allowed".to_owned()));
    shake(&allowed(hosts("localhost")), &client).await.unwrap();
    assert_eq!(shake(&allowed(hosts("local")), &client).await, Err("not allowed".to_owned()));
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_whichever_form_the_list_has() {
    let (files, ours) = (Files::new(), authority("ours"));
    let (server, client) = (files.port("server", &ours), files.port("anna", &ours));
    let Certificate::Files(shown) = &client.certificate else { unreachable!("it has files") };
    let list = revocations(&shown.certificate).signed_by(&ours).unwrap();
    for text in [list.der().to_vec(), list.pem().unwrap().into_bytes()] {
        let server = asked::PortTls { revoked: Some(files.write("crl", text)), ..server.clone() };
        assert_eq!(shake(&server, &client).await, Err("revoked".to_owned()));
        shake(&server, &files.port("bert", &ours)).await.unwrap();
    }
}

#[tokio::test]
async fn a_certificate_that_is_trusted_itself_needs_no_authority() {
    let files = Files::new();
    let mut params = authority_params("alone");
    params.subject_alt_names = named("", &["localhost"]).subject_alt_names;
    let itself = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let certificate = files.write("alone.pem", itself.pem());
    let own =
        KeyFiles { key: files.write("alone.key", itself.key().serialize_pem()), certificate: certificate.clone() };
    let port = asked::PortTls {
        certificate: Certificate::Files(own),
        trusted: Some(certificate),
        asks_for_certificate: true,
        ..asked::PortTls::default()
    };
    assert_eq!(shake(&port, &port).await, Ok(Some("alone".to_owned())));
    let other = files.port("anna", &authority("alone"));
    let refused = shake(&port, &other).await.unwrap_err();
    assert!(refused.starts_with("refused by the client"), "{refused}");
}

#[test]
fn certificates_and_authorities_end() {
    let (files, ours) = (Files::new(), authority("ours"));
    let end = |year| rcgen::date_time_ymd(year, 1, 1);
    let at = |year| UnixTime::since_unix_epoch(Duration::from_secs(end(year).unix_timestamp() as u64));
    let mut short = authority_params("short");
    short.not_after = end(2050);
    let short = CertifiedIssuer::self_signed(short, KeyPair::generate().unwrap()).unwrap();
    let by = |authority: &Authority, year| {
        let mut params = named("anna", &[]);
        params.not_after = end(year);
        let shown = params.signed_by(&KeyPair::generate().unwrap(), authority).unwrap().der().clone();
        let trusted = Some(files.write("ca", authority.pem()));
        let (verifier, _) = Verifier::new(&asked::PortTls { trusted, ..asked::PortTls::default() }).unwrap();
        move |year| match verifier.verify_client_cert(&shown, &[], at(year)) {
            Ok(_) => "taken",
            Err(rustls::Error::InvalidCertificate(rustls::CertificateError::ExpiredContext { .. })) => "expired",
            Err(_) => "refused",
        }
    };
    let usual = by(&ours, 2050);
    assert_eq!((usual(2049), usual(2051)), ("taken", "expired"));
    let longer_than_its_authority = by(&short, 2090);
    assert_eq!((longer_than_its_authority(2049), longer_than_its_authority(2051)), ("taken", "expired"));
}

#[tokio::test]
async fn versions_and_ciphers_are_those_that_were_asked_for() {
    let (files, ours) = (Files::new(), authority("ours"));
    let asked = files.port("server", &ours);
    let tls12 = Protocol { has_tls13: false, ..Protocol::default() };
    let tls13 = Protocol { has_tls12: false, ..Protocol::default() };
    let refused = shake_as(&port(&asked, &tls13), &port(&asked, &tls12)).await.unwrap_err();
    assert!(refused.starts_with("no common version or cipher"), "{refused}");
    let cipher_suites = Some(vec!["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"]);
    let chosen = Protocol { cipher_suites, ..tls12.clone() };
    shake_as(&port(&asked, &chosen), &port(&asked, &tls12)).await.unwrap();
    let (near, far) = tokio::io::duplex(1 << 16);
    let (server, client) = (port(&asked, &chosen), port(&asked, &Protocol::default()));
    let (accepted, _called) =
        tokio::join!(server.accept(near, "127.0.0.1:7".parse().unwrap()), client.call(far, "localhost"));
    let suite = accepted.unwrap().get_ref().1.negotiated_cipher_suite().unwrap();
    assert_eq!(suite.suite().as_str(), Some("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"));
    let no_suite = Protocol { cipher_suites: Some(Vec::new()), ..Protocol::default() };
    shake_as(&port(&asked, &no_suite), &port(&asked, &tls13)).await.unwrap();
    shake_as(&port(&asked, &no_suite), &port(&asked, &tls12)).await.unwrap_err();
}

#[tokio::test]
async fn members_that_make_their_certificates_talk_with_each_other_and_with_etcds() {
    let files = Files::new();
    let generated = |name: &str| asked::PortTls {
        certificate: Certificate::Generated {
            directory: files.0.path().join(name),
            hosts: vec!["0.0.0.0".to_owned(), "a".to_owned()],
            years: 1,
        },
        ..asked::PortTls::default()
    };
    let ours = generated("ours");
    shake(&ours, &generated("others")).await.unwrap();
    fs::create_dir(files.0.path().join("etcd")).unwrap();
    let etcds = files_of_etcd(&files);
    for has_tls13 in [true, false] {
        let protocol = Protocol { has_tls13, ..Protocol::default() };
        let (ours, etcds) = (port(&ours, &protocol), port(&generated("etcd"), &protocol));
        shake_as(&ours, &etcds).await.unwrap();
        shake_as(&etcds, &ours).await.unwrap();
    }
    assert_eq!(fs::read_to_string(etcds).unwrap(), P521_CERTIFICATE, "it was kept");
    let certificate = files.0.path().join("ours/cert.pem");
    let before = fs::read(&certificate).unwrap();
    port(&ours, &Protocol::default());
    assert_eq!(fs::read(&certificate).unwrap(), before, "a start makes no new one");
}

fn files_of_etcd(files: &Files) -> PathBuf {
    files.write("etcd/key.pem", P521_KEY);
    files.write("etcd/cert.pem", P521_CERTIFICATE)
}

#[tokio::test]
async fn strict_mode_refuses_an_expired_certificate_at_startup_and_on_reload() {
    let (files, ours) = (Files::new(), authority("ours"));
    let mut params = named("expired", &["localhost"]);
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = files.signed_for(params, &ours);
    for (refuses_expired, subject) in [(false, "CN=expired"), (true, "CN=server")] {
        let config = asked::PortTls { refuses_expired, ..files.port("server", &ours) };
        let Certificate::Files(own) = &config.certificate else { unreachable!("it has files") };
        let server = port(&config, &Protocol::default());
        fs::copy(&expired.certificate, &own.certificate).unwrap();
        fs::copy(&expired.key, &own.key).unwrap();
        let (expiries, is_outdated) = server.state().await;
        assert!(expiries.iter().any(|expiry| expiry.subject == subject), "{expiries:?}");
        assert_eq!(is_outdated, refuses_expired);
        assert_eq!(PortTls::new("tests", &config, &Protocol::default(), &[]).is_err(), refuses_expired);
    }
}

#[tokio::test]
async fn files_are_read_again_and_broken_ones_change_nothing() {
    let (files, ours) = (Files::new(), authority("ours"));
    let (asked, client) = (files.port("server", &ours), files.port("anna", &ours));
    let Certificate::Files(own) = &asked.certificate else { unreachable!("it has files") };
    let (server, client) = (port(&asked, &Protocol::default()), port(&client, &Protocol::default()));
    let shown = async || {
        let (near, far) = tokio::io::duplex(1 << 16);
        let from = "127.0.0.1:7".parse().unwrap();
        let (_accepted, called) = tokio::join!(server.accept(near, from), client.call(far, "localhost"));
        common_name(&called.unwrap()).unwrap()
    };
    assert_eq!(shown().await, "server");
    let renewed = files.signed("renewed", &ours);
    fs::copy(&renewed.certificate, &own.certificate).unwrap();
    assert_eq!(shown().await, "server", "its key is not there yet");
    assert!(server.state().await.1);
    fs::copy(&renewed.key, &own.key).unwrap();
    assert_eq!(shown().await, "renewed");
    let (ends, is_outdated) = server.state().await;
    assert!(!is_outdated);
    assert_eq!(ends.iter().map(|end| end.subject.as_str()).collect::<Vec<_>>(), ["CN=renewed", "CN=ours"]);
    fs::remove_file(&own.certificate).unwrap();
    assert_eq!(shown().await, "renewed");
    assert!(server.state().await.1);
}

#[tokio::test]
async fn a_file_system_that_hangs_holds_nobody_up() {
    let (files, ours) = (Files::new(), authority("ours"));
    let (asked, client) = (files.port("server", &ours), files.port("anna", &ours));
    let Certificate::Files(own) = &asked.certificate else { unreachable!("it has files") };
    let server = port(&asked, &Protocol::default());
    fs::remove_file(&own.certificate).unwrap();
    // Reading a FIFO blocks until there is a writer.
    nix::unistd::mkfifo(&own.certificate, nix::sys::stat::Mode::S_IRWXU).unwrap();
    for _ in 0..3 {
        shake_as(&server, &port(&client, &Protocol::default())).await.unwrap();
        assert!(server.state().await.1, "the earlier certificate is in use");
    }
    let (renewed, hanging) = (files.signed("renewed", &ours), files.0.path().join("hanging"));
    fs::rename(&own.certificate, &hanging).unwrap();
    fs::copy(&renewed.certificate, &own.certificate).unwrap();
    fs::copy(&renewed.key, &own.key).unwrap();
    fs::write(&hanging, "too late").unwrap();
    while server.state().await.1 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(server.state().await.0.iter().any(|end| end.subject == "CN=renewed"));
}

#[tokio::test]
async fn a_member_must_come_from_where_its_certificate_says() {
    let (files, ours) = (Files::new(), authority("ours"));
    let from = "127.0.0.1".parse().unwrap();
    let names = Names::told(&["m0.clients.example", "m0.peers.example"]).await;
    let rows: [(&[&str], bool); 8] = [
        (&[], true),
        (&["127.0.0.1"], true),
        (&["127.0.0.2"], false),
        (&["localhost"], true),
        (&["127.0.0.2", "localhost"], true),
        (&["*.others.example"], false),
        // The address's second name, which the system resolver does not return.
        (&["*.peers.example"], true),
        (&["m0.peers.example"], true),
    ];
    for (hosts, is_right) in rows {
        let shown = files.signed_for(named("member", hosts), &ours);
        let shown = CertificateDer::from_pem_slice(&fs::read(shown.certificate).unwrap()).unwrap();
        let checked = address::check(&shown, from, &names).await;
        assert_eq!(checked.is_ok(), is_right, "{hosts:?}: {checked:?}");
    }
    let asked = asked::PortTls { compares_address: true, ..files.port("server", &ours) };
    let elsewhere = files.signed_for(named("member", &["127.0.0.2"]), &ours);
    let client = asked::PortTls { call_certificate: Some(elsewhere), ..files.port("anna", &ours) };
    assert_eq!(shake(&asked, &client).await, Err("wrong address".to_owned()));
}

#[tokio::test]
async fn requests_say_which_user_the_certificate_names_only_if_it_stands_for_one() {
    let (files, ours) = (Files::new(), authority("ours"));
    let server = port(&files.port("server", &ours), &Protocol::default());
    let client = port(&files.port("anna", &ours), &Protocol::default());
    let named = async |certificate: Option<Extension<ClientCertificate>>| {
        certificate.map_or_else(|| "nobody".to_owned(), |Extension(certificate)| certificate.common_name.to_string())
    };
    let answering = Answering::http_only(Router::new().route("/", get(named)));
    let time = Duration::from_secs(100);
    let keepalive = Keepalive { interval: time, timeout: time, client_interval: time };
    for (certificates_name_users, expected) in [(true, "anna"), (false, "nobody")] {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let mut listener = Listener::of(socket);
        listener.socket = listener.socket.secured(&server);
        let rules = Rules { speaks: Speaks::Both, streams_max: 1, keepalive, certificates_name_users };
        let (_close, closed) = watch::channel(false);
        tokio::spawn(connections::serve(listener, answering.clone(), rules, closed));
        let mut called = client.call(TcpStream::connect(address).await.unwrap(), "localhost").await.unwrap();
        called.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        called.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with(&format!("\r\n\r\n{expected}")), "{answer}");
    }
}

#[tokio::test]
async fn who_speaks_no_tls_is_told_apart_from_who_goes_away() {
    let (files, ours) = (Files::new(), authority("ours"));
    let server = port(&files.port("server", &ours), &Protocol::default());
    for said in [&b"GET / HTTP/1.1\r\n\r\n"[..], b""] {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        far.write_all(said).await.unwrap();
        drop(far);
        assert!(server.accept(near, "127.0.0.1:7".parse().unwrap()).await.is_none());
    }
    let counts: Vec<_> = server.failures.counts().filter(|(_, count)| *count > 0).collect();
    assert_eq!(counts, [("disconnected", 1), ("no TLS", 1)]);
}

/// Variants of a file as editors, mail programs and shells may leave it.
fn variants(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{FEFF}{text}").encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    vec![
        ("as it is", text.into()),
        ("with Windows line ends", text.replace('\n', "\r\n").into()),
        ("with line ends of old", text.replace('\n', "\r").into()),
        ("with a byte order mark", format!("\u{FEFF}{text}").into()),
        ("as UTF-16", utf16(u16::to_le_bytes)),
        ("as UTF-16 the other way round", utf16(u16::to_be_bytes)),
        (
            "indented, and with blanks at the ends",
            text.lines().map(|line| format!("    {line}  \n")).collect::<String>().into(),
        ),
        ("without a last line end", text.trim_end().into()),
        ("with text around it", [b"subject=/CN=M\xFCller\n", text.as_bytes(), b"\n-- \nsent by mail\n"].concat()),
    ]
}

fn base64(bytes: &[u8]) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::new();
    for part in bytes.chunks(3) {
        let bits = part.iter().fold(0, |bits, byte| bits << 8 | usize::from(*byte)) << (8 * (3 - part.len()));
        let letter = |at: usize| if at <= part.len() { LETTERS[bits >> (18 - 6 * at) & 63] as char } else { '=' };
        text.extend((0..4).map(letter));
    }
    text
}

/// Unwraps a PKCS#8 key into its algorithm's legacy format (PKCS#1 or SEC1).
fn older(pkcs8: &str, label: &str) -> String {
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from_pem_slice(pkcs8.as_bytes()).unwrap();
    let (_, wrapped) = x509_parser::der_parser::parse_der(key.secret_pkcs8_der()).unwrap();
    let inner = wrapped.as_sequence().unwrap()[2].as_slice().unwrap();
    let (begin, end) = (format!("-----BEGIN {label}-----\n"), format!("\n-----END {label}-----\n"));
    let bare = [begin, base64(inner), end].concat();
    assert_ne!(bare, pkcs8);
    bare
}

#[test]
fn files_are_taken_as_people_have_them() {
    let (files, root) = (Files::new(), authority("root"));
    let middle = CertifiedIssuer::signed_by(authority_params("middle"), KeyPair::generate().unwrap(), &root).unwrap();
    for (key, label) in [
        (KeyPair::generate().unwrap(), "EC PRIVATE KEY"),
        (KeyPair::from_pkcs8_pem_and_sign_algo(RSA_KEY, &rcgen::PKCS_RSA_SHA256).unwrap(), "RSA PRIVATE KEY"),
    ] {
        let own = named("own", &["localhost"]).signed_by(&key, &middle).unwrap().pem();
        let (pkcs8, older) = (key.serialize_pem(), older(&key.serialize_pem(), label));
        let chains = [
            [&own, &middle.pem(), &root.pem()],
            [&root.pem(), &own, &middle.pem()],
            [&middle.pem(), &root.pem(), &own],
        ]
        .map(|parts| parts.map(String::as_str).concat());
        for (chain, key) in chains.iter().zip([&pkcs8, &older, &format!("{older}{own}")]) {
            for ((what, chain), (_, key)) in variants(chain).into_iter().zip(variants(key)) {
                let written = KeyFiles { certificate: files.write("chain", chain), key: files.write("key", key) };
                let identity = files::identity(&written).unwrap_or_else(|error| panic!("{what}: {error}"));
                let subjects: Vec<_> = identity.ends.iter().map(|end| end.subject.as_str()).collect();
                assert_eq!(subjects, ["CN=own", "CN=middle", "CN=root"], "{what}");
            }
        }
    }
}

#[test]
fn files_that_cannot_be_used_are_refused_with_cause_and_next_step() {
    let (files, ours) = (Files::new(), authority("ours"));
    let own = files.signed("own", &ours);
    let other = files.signed("other", &ours);
    let text = |path: &Path| fs::read_to_string(path).unwrap();
    let (certificate, key) = (text(&own.certificate), text(&own.key));
    let mut old = named("old", &[]);
    old.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let old = files.signed_for(old, &ours);
    let encrypted = key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    let rows = [
        (files.0.path().join("gone"), own.key.clone(), "gone: no such file or directory", "check the path"),
        (files.0.path().to_owned(), own.key.clone(), "is a directory", "check the path"),
        (
            own.key.clone(),
            own.key.clone(),
            "there is no certificate in it",
            "it holds PRIVATE KEY: are two files mixed up?",
        ),
        (own.certificate.clone(), own.certificate.clone(), "there is no private key in it", "it holds CERTIFICATE"),
        (own.certificate.clone(), files.write("1", encrypted), "1: the key is encrypted", "openssl pkey -in"),
        (own.certificate.clone(), files.write("2", "Proc-Type: 4,ENCRYPTED\n"), "the key is encrypted", "openssl pkey"),
        (own.certificate.clone(), other.key, "this key belongs to another certificate than what is in", "give the key"),
        (old.certificate, old.key, "the certificate expired on Jan  1 00:00:00 2020", "have its CA renew it"),
        (files.write("3", &certificate[..200]), own.key.clone(), "its last block has no end", "copy the file anew"),
        (files.write("4", certificate.replace("MII", "M?I")), own.key.clone(), "one of its blocks is damaged", "copy"),
        (
            files.write("5", certificate.replace("MII", "MIM")),
            own.key.clone(),
            "one of its certificates is damaged",
            "copy",
        ),
        (files.write("6", b"0\x82\x01"), own.key.clone(), "there is no certificate in it", "openssl x509 -inform der"),
        (files.write("7", ""), own.key, "there is no certificate in it", "give a PEM file"),
    ];
    for (certificate, key, cause, hint) in rows {
        let refused = files::check_expiry(&KeyFiles { certificate, key }).unwrap_err();
        assert!(refused.to_string().contains(cause), "{refused}");
        assert!(refused.hint.contains(hint), "{refused}: {}", refused.hint);
    }
}
