//! TLS of a port: who connects is shown a certificate, and shows one where that is asked for; and the same where this member connects to others.
//!
//! Invariants: every handshake is judged by what the files say at that moment; none of them takes longer than [`HANDSHAKE_PATIENCE`]; and none is resumed, so that nobody comes in by a certificate that was revoked since.
//!
//! Reading order: this file, [`reload`] (files that change), the library's `tls` (what is in them, and whose certificates are taken), [`address`] (from where), [`failures`] (for those who watch), [`generate`].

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

/// For a handshake, as in etcd.
const HANDSHAKE_PATIENCE: Duration = Duration::from_secs(10);

/// TLS of one port.
pub(crate) struct PortTls {
    asked: asked::PortTls,
    protocol: Protocol,
    /// What those who connect get; `None` where there is no certificate.
    accepting: Option<FromFiles<Side<ServerConfigs>>>,
    /// What this member uses where it connects; made when it is needed.
    calling: OnceLock<FromFiles<Side<ClientConfig>>>,
    /// Handshakes that came to nothing.
    pub(crate) failures: Failures,
    names: Names,
}

/// An outgoing handshake that one of the two sides aborted.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct HandshakeFailed(String);

/// One side of handshakes, and when its certificates end.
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
    /// TLS of the port called `port`. `alpn` are the protocols that are spoken on it.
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

    /// Makes ready for calls, if anything was said of them: what is wrong with the files is to be found at the start.
    pub(crate) fn check_calls(&self) -> Result<(), Unusable> {
        let asked = &self.asked;
        if key_files(asked).is_some() || asked.call_certificate.is_some() || asked.trusted.is_some() {
            self.calling()?;
        }
        Ok(())
    }

    /// Whether there is a certificate for those who connect.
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

    /// The handshake with somebody who has connected. Whoever does not come through is counted and told.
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

    /// The handshake with a member to which this one has connected.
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

    /// When the certificates in use end, and whether files are there that cannot be used.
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

/// The common name in the certificate of who is at the other end, if one was verified.
pub(crate) fn common_name<S>(stream: &TlsStream<S>) -> Option<String> {
    let [shown, ..] = stream.get_ref().1.peer_certificates()? else { return None };
    Some(x509::certificate::Certificate::parse(shown).ok()?.subject.common_name)
}

/// The files of a port's own certificate.
fn key_files(asked: &asked::PortTls) -> Option<KeyFiles> {
    match &asked.certificate {
        Certificate::None => None,
        Certificate::Files(files) => Some(files.clone()),
        Certificate::Generated { directory, .. } => Some(generate::files_in(directory)),
    }
}

/// All files on which one side depends.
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
