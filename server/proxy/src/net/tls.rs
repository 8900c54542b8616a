//! The TLS settings towards clients and towards members.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use detcd_common::tls::error::with_description;
use detcd_common::tls::files::{TlsFileError, load_identity};
use detcd_common::tls::settings::{Certificate, KeyFiles, PortTls, Protocol};
use detcd_common::tls::{client, x509};
use detcd_io::boot::url::split_host_port;
use detcd_node::frontend::{Socket, select_cipher_suites};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;

use super::flags::Flags;

fn key_files(flags: &Flags, certificate: &str, key: &str) -> Result<Option<KeyFiles>, String> {
    match (flags.path(certificate), flags.path(key)) {
        (Some(certificate), Some(key)) => Ok(Some(KeyFiles { certificate, key })),
        (None, None) => Ok(None),
        _ => Err(format!("only one of --{certificate} and --{key} is set; set both")),
    }
}

/// The settings of the proxy's listeners; `None` for plaintext.
pub(super) fn listener(flags: &Flags) -> Result<(Option<PortTls>, Protocol), String> {
    let mut protocol = versions(flags)?;
    let trusted_ca = flags.path("trusted-ca-file");
    let certificate = match key_files(flags, "cert-file", "key-file")? {
        Some(files) => Certificate::Files(files),
        None if trusted_ca.is_some() => return Err("--trusted-ca-file needs --cert-file and --key-file".to_owned()),
        None if flags.boolean("auto-tls") => Certificate::Generated {
            directory: Path::new(flags.text("data-dir")).join("fixtures/proxy"),
            hosts: vec![split_host_port(flags.text("listen-addr"))?.0.to_owned()],
            years: match flags.integer("self-signed-cert-validity") {
                years @ 1..=7_000 => years as u32,
                _ => return Err("--self-signed-cert-validity must be between 1 and 7000 years".to_owned()),
            },
        },
        None => return Ok((None, protocol)),
    };
    protocol.cipher_suites = select_cipher_suites(&flags.list("listen-cipher-suites"))?;
    protocol.has_tls12 &= protocol.cipher_suites.as_ref().is_none_or(|suites| !suites.is_empty());
    if !protocol.has_tls12 && !protocol.has_tls13 {
        return Err("--listen-cipher-suites has no supported suite; add an ECDHE suite with GCM".to_owned());
    }
    let requires_client_cert = trusted_ca.is_some();
    let crl_file = flags.path("client-crl-file");
    Ok((Some(PortTls { certificate, trusted_ca, requires_client_cert, crl_file, ..PortTls::default() }), protocol))
}

fn versions(flags: &Flags) -> Result<Protocol, String> {
    let version = |name| match flags.text(name) {
        version @ ("" | "TLS1.2" | "TLS1.3") => Ok(version),
        other => Err(format!("{name} is invalid: unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)")),
    };
    match (version("tls-min-version")? != "TLS1.3", version("tls-max-version")? != "TLS1.2") {
        (false, false) => Err("min version (TLS1.3) is greater than max version (TLS1.2)".to_owned()),
        (false, _) if !flags.list("listen-cipher-suites").is_empty() => {
            Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned())
        }
        (has_tls12, has_tls13) => Ok(Protocol { has_tls12, has_tls13, cipher_suites: None }),
    }
}

/// TLS towards members. The files are read for each connection, so they can be rotated.
#[derive(Default, Eq, PartialEq)]
pub(super) struct ClientTls {
    identity: Option<KeyFiles>,
    trusted_ca: Option<PathBuf>,
    skips_verification: bool,
}

impl ClientTls {
    pub(super) fn trusting(trusted_ca: Option<PathBuf>) -> Self {
        Self { trusted_ca, ..Self::default() }
    }

    pub(super) fn new(flags: &Flags) -> Result<Self, String> {
        let skips_verification = flags.boolean("insecure-skip-tls-verify");
        if skips_verification {
            tracing::warn!(hint = "replace --insecure-skip-tls-verify with --cacert", "members are not authenticated");
        }
        let tls =
            Self { identity: key_files(flags, "cert", "key")?, trusted_ca: flags.path("cacert"), skips_verification };
        if tls.is_configured() {
            tls.load().map_err(|error| format!("{error}; {}", error.hint))?;
        }
        Ok(tls)
    }

    pub(super) fn is_configured(&self) -> bool {
        *self != Self::default()
    }

    fn load(&self) -> Result<ClientConfig, TlsFileError> {
        let mut config = client::config(None, self.trusted_ca.as_deref(), self.skips_verification)?;
        let Some(files) = &self.identity else { return Ok(config) };
        let certified = load_identity(files)?.certified;
        let leaf = certified.cert.first().and_then(|leaf| x509::certificate::Certificate::parse(leaf).ok());
        if let Some(name) = leaf.map(|leaf| leaf.subject.common_name).filter(|name| !name.is_empty()) {
            let hint = "use a certificate without one, or every client without a token would act as that user";
            return Err(TlsFileError::new(
                &files.certificate,
                format!("cert has non empty Common Name ({name})"),
                hint,
            ));
        }
        config.client_auth_cert_resolver = Arc::new(rustls::sign::SingleCertAndKey::from(certified));
        Ok(config)
    }

    pub(super) async fn connect(&self, socket: Box<dyn Socket>, name: &str, alpn: &str) -> io::Result<Box<dyn Socket>> {
        let mut config = self.load().map_err(io::Error::other)?;
        config.alpn_protocols = vec![alpn.into()];
        let name = ServerName::try_from(name.trim_end_matches('.').to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, socket).await.map_err(with_description)?))
    }
}
