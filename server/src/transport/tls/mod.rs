//! TLS for one port, for both accepted and outgoing connections, with optional client certificates.
//!
//! Invariants:
//!
//! - Every handshake uses the current contents of the certificate files.
//! - No handshake takes longer than [`HANDSHAKE_PATIENCE`].
//! - Sessions are never resumed, so a certificate that was revoked in the meantime is not accepted.
//!
//! The library's `tls` module parses the files and verifies certificates. Submodules:
//!
//! - [`reload`]: reloading changed files
//! - [`address`]: checking a peer's source address
//! - [`failures`]: metrics and logs for failed handshakes
//! - [`generate`]: auto-generated certificates

mod address;
mod failures;
mod generate;
mod reload;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use detcd_server::config::tls::{self as asked, Certificate, KeyFiles, Protocol};
use detcd_server::tls::crypto;
use detcd_server::tls::error::describe;
use detcd_server::tls::files;
pub(crate) use detcd_server::tls::files::{CertificateEnd, Unusable};
use detcd_server::tls::verify::Verifier;
use detcd_server::tls::x509;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{Acceptor, ClientHello, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, NamedGroup, ServerConfig, client, server};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

pub(crate) use self::failures::Failures;
use self::reload::FromFiles;
use super::resolver::Names;

/// Same as etcd's.
const HANDSHAKE_PATIENCE: Duration = Duration::from_secs(10);

/// The TLS state of one port.
pub(crate) struct PortTls {
    asked: asked::PortTls,
    protocol: Protocol,
    /// The config for accepted connections; `None` without a certificate.
    accepting: Option<FromFiles<Side<ServerConfigs>>>,
    /// The config for outgoing connections, built on first use.
    calling: OnceLock<FromFiles<Side<ClientConfig>>>,
    pub(crate) failures: Failures,
    names: Names,
}

/// An outgoing handshake that one of the two sides aborted.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct HandshakeFailed(String);

/// A server or client config, with the expiry times of its certificates.
struct Side<T> {
    config: Arc<T>,
    ends: Vec<CertificateEnd>,
}

/// rustls ranks P-384 above X25519 and P-256 even if the client has sent no key share for it, which costs a
/// HelloRetryRequest and a slow key exchange. So P-384 is enabled only for clients that prefer it.
struct ServerConfigs {
    without_p384: Arc<ServerConfig>,
    with_p384: Arc<ServerConfig>,
}

impl ServerConfigs {
    fn select(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let classical = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];
        let preferred = hello.named_groups().unwrap_or_default().iter().find(|group| classical.contains(group));
        Arc::clone(if preferred == Some(&NamedGroup::secp384r1) { &self.with_p384 } else { &self.without_p384 })
    }
}

impl fmt::Debug for PortTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PortTls").field("asked", &self.asked).finish_non_exhaustive()
    }
}

impl PortTls {
    /// Sets up TLS for the port named `port`, which offers the `alpn` protocols.
    pub(crate) fn new(
        port: &'static str,
        asked: &asked::PortTls,
        protocol: &Protocol,
        alpn: &'static [&'static [u8]],
    ) -> Result<Arc<Self>, Unusable> {
        if let Certificate::Generated { directory, hosts, years } = &asked.certificate {
            generate::keep_certificate(directory, hosts, *years)?;
        }
        let accepting = match key_files(asked) {
            Some(own) => {
                let paths = paths(asked, Some(&own));
                let (asked, protocol) = (asked.clone(), protocol.clone());
                Some(FromFiles::new(port, paths, move || accepting(&asked, &own, &protocol, alpn))?)
            }
            None => None,
        };
        let tls = Self {
            asked: asked.clone(),
            protocol: protocol.clone(),
            accepting,
            calling: OnceLock::new(),
            failures: Failures::new(port),
            names: Names::default(),
        };
        Ok(Arc::new(tls))
    }

    /// Loads the client config if any of its files are configured, so that file errors are detected at startup.
    pub(crate) fn check_calls(&self) -> Result<(), Unusable> {
        let asked = &self.asked;
        if key_files(asked).is_some() || asked.call_certificate.is_some() || asked.trusted.is_some() {
            self.calling()?;
        }
        Ok(())
    }

    /// Whether the port has a server certificate.
    pub(crate) const fn accepts(&self) -> bool {
        self.accepting.is_some()
    }

    fn calling(&self) -> Result<&FromFiles<Side<ClientConfig>>, Unusable> {
        if let Some(calling) = self.calling.get() {
            return Ok(calling);
        }
        let (asked, protocol) = (self.asked.clone(), self.protocol.clone());
        let shown = asked.call_certificate.clone().or_else(|| key_files(&asked));
        let paths = paths(&asked, shown.as_ref());
        let made = FromFiles::new(self.failures.port, paths, move || calling(&asked, shown.as_ref(), &protocol))?;
        Ok(self.calling.get_or_init(|| made))
    }

    /// Performs the server-side handshake. A failure is counted and logged, and returns `None`.
    pub(crate) async fn accept<S>(&self, socket: S, from: SocketAddr) -> Option<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let configs = Arc::clone(&self.accepting.as_ref()?.current().await.0.config);
        let shaking = async {
            let start = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
            let config = configs.select(&start.client_hello());
            let stream = start.into_stream(config).await?;
            if self.asked.compares_address
                && let Some([shown, ..]) = stream.get_ref().1.peer_certificates()
            {
                address::check(shown, from.ip(), &self.names).await?;
            }
            Ok(stream)
        };
        let shaken = timeout(HANDSHAKE_PATIENCE, shaking).await;
        match shaken.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => Some(stream.into()),
            Err(error) => {
                self.failures.add(from, &error);
                None
            }
        }
    }

    /// Performs the client-side handshake with another member.
    pub(crate) async fn call<S>(&self, socket: S, host: &str) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let config = Arc::clone(&self.calling().map_err(io::Error::other)?.current().await.0.config);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let shaken = timeout(HANDSHAKE_PATIENCE, TlsConnector::from(config).connect(name, socket)).await;
        let shaken = shaken.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        shaken.map(TlsStream::from).map_err(|error| io::Error::new(error.kind(), HandshakeFailed(describe(&error))))
    }

    /// Returns the expiry times of the certificates in use, and whether a reload has failed so that older ones are
    /// still in use.
    pub(crate) async fn state(&self) -> (Vec<CertificateEnd>, bool) {
        let (mut ends, mut is_outdated) = (Vec::new(), false);
        if let Some(accepting) = &self.accepting {
            let (side, is_old) = accepting.current().await;
            ends.extend(side.ends.iter().cloned());
            is_outdated |= is_old;
        }
        if let Some(calling) = self.calling.get() {
            let (side, is_old) = calling.current().await;
            ends.extend(side.ends.iter().cloned());
            is_outdated |= is_old;
        }
        ends.sort_unstable();
        ends.dedup();
        (ends, is_outdated)
    }
}

/// The common name in the peer's certificate, if one was verified.
pub(crate) fn common_name<S>(stream: &TlsStream<S>) -> Option<String> {
    let [shown, ..] = stream.get_ref().1.peer_certificates()? else { return None };
    Some(x509::certificate::Certificate::parse(shown).ok()?.subject.common_name)
}

/// The certificate and key files of a port.
fn key_files(asked: &asked::PortTls) -> Option<KeyFiles> {
    match &asked.certificate {
        Certificate::None => None,
        Certificate::Files(files) => Some(files.clone()),
        Certificate::Generated { directory, .. } => Some(generate::files_in(directory)),
    }
}

/// All files that a server or client config depends on.
fn paths(asked: &asked::PortTls, shown: Option<&KeyFiles>) -> Vec<PathBuf> {
    let shown = shown.into_iter().flat_map(|files| [files.certificate.clone(), files.key.clone()]);
    shown.chain(asked.trusted.clone()).chain(asked.revoked.clone()).collect()
}

/// etcd starts with an expired certificate, which may well be unused.
fn check_expiry(own: &KeyFiles, is_strict: bool) -> Result<(), Unusable> {
    match files::check_expiry(own) {
        Err(error) if !is_strict => {
            tracing::warn!(%error, hint = error.hint.as_str(), "clients and peers will reject a certificate");
            Ok(())
        }
        checked => checked,
    }
}

fn accepting(
    asked: &asked::PortTls,
    own: &KeyFiles,
    protocol: &Protocol,
    alpn: &[&[u8]],
) -> Result<Side<ServerConfigs>, Unusable> {
    let identity = files::identity(own)?;
    check_expiry(own, asked.refuses_expired)?;
    let mut ends = identity.ends;
    let verifier: Arc<dyn ClientCertVerifier> = if asked.asks_for_certificate {
        let (verifier, others) = Verifier::new(asked)?;
        ends.extend(others);
        Arc::new(verifier)
    } else {
        WebPkiClientVerifier::no_client_auth()
    };
    let shown: Arc<dyn server::ResolvesServerCert> = Arc::new(SingleCertAndKey::from(identity.certified));
    let build = |provider: Arc<CryptoProvider>| {
        let builder = ServerConfig::builder_with_provider(provider);
        let builder = builder.with_protocol_versions(&crypto::versions(protocol)).expect("each version has ciphers");
        let mut config =
            builder.with_client_cert_verifier(Arc::clone(&verifier)).with_cert_resolver(Arc::clone(&shown));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    };
    let provider = crypto::provider(protocol);
    let mut reduced = CryptoProvider::clone(&provider);
    reduced.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    let configs = ServerConfigs { without_p384: build(Arc::new(reduced)), with_p384: build(provider) };
    Ok(Side { config: Arc::new(configs), ends })
}

fn calling(
    asked: &asked::PortTls,
    shown: Option<&KeyFiles>,
    protocol: &Protocol,
) -> Result<Side<ClientConfig>, Unusable> {
    let (verifier, mut ends) = match asked.certificate {
        Certificate::Generated { .. } => (Verifier::of_anybody(), Vec::new()),
        Certificate::None | Certificate::Files(_) => Verifier::new(asked)?,
    };
    let builder = ClientConfig::builder_with_provider(crypto::provider(protocol));
    let builder = builder.with_protocol_versions(&crypto::versions(protocol)).expect("each version has ciphers");
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match shown.map(files::identity).transpose()? {
        Some(identity) => {
            if let Some(own) = shown {
                check_expiry(own, asked.refuses_expired)?;
            }
            ends.extend(identity.ends);
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified)))
        }
        None => builder.with_no_client_auth(),
    };
    config.resumption = client::Resumption::disabled();
    Ok(Side { config: Arc::new(config), ends })
}
