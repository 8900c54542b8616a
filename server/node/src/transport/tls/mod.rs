//! TLS for one port, for both accepted and outgoing connections, with optional client certificates.
//!
//! Invariants:
//!
//! - Every handshake uses the current contents of the certificate files.
//! - No handshake takes longer than [`HANDSHAKE_TIMEOUT`].
//! - Sessions are never resumed, so a certificate that was revoked in the meantime is not accepted.
//!
//! The library's `tls` module parses the files and verifies certificates. Submodules:
//!
//! - [`reload`]: reloading changed files
//! - [`address`]: checking a peer's source address
//! - [`any_name`]: accepting a server name that is not a host name
//! - [`failures`]: metrics and logs for failed handshakes
//! - [`generate`]: auto-generated certificates

mod address;
mod any_name;
mod failures;
mod generate;
mod reload;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use detcd_common::tls::error::describe;
use detcd_common::tls::settings as tls_config;
use detcd_common::tls::settings::{Certificate, KeyFiles, Protocol};
use detcd_common::tls::{crypto, files};

pub(crate) use detcd_common::tls::files::{CertificateExpiry, TlsFileError};
use detcd_common::tls::verify::Verifier;
use detcd_common::tls::x509;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, NamedGroup, ServerConfig, client, server};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};

pub(crate) use self::failures::HandshakeFailures;
use self::reload::Reloadable;
use super::resolver::Resolver;

/// Same as etcd's.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The TLS state of one port.
pub(crate) struct PortTls {
    settings: tls_config::PortTls,
    protocol: Protocol,
    /// The config for accepted connections; `None` without a certificate.
    server: Option<Reloadable<LoadedConfig<PortConfigs>>>,
    /// The config for outgoing connections, built on first use.
    client: OnceLock<Reloadable<LoadedConfig<ClientConfig>>>,
    pub(crate) failures: HandshakeFailures,
    resolver: Resolver,
}

/// An outgoing handshake that one of the two sides aborted.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct HandshakeFailed(String);

/// A server or client config, with the expiry times of its certificates.
struct LoadedConfig<T> {
    config: Arc<T>,
    expiries: Vec<CertificateExpiry>,
}

struct PortConfigs {
    regular: ServerConfigs,
    /// See [`any_name`].
    hidden_name: ServerConfigs,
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
        f.debug_struct("PortTls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl PortTls {
    /// Sets up TLS for the port named `port`, which offers the `alpn` protocols.
    pub(crate) fn new(
        port: &'static str,
        settings: &tls_config::PortTls,
        protocol: &Protocol,
        alpn: &'static [&'static [u8]],
    ) -> Result<Arc<Self>, TlsFileError> {
        if let Certificate::Generated { directory, hosts, years } = &settings.certificate {
            generate::ensure_certificate(directory, hosts, *years)?;
        }
        let server = match key_files(settings) {
            Some(own_files) => {
                let paths = watched_paths(settings, Some(&own_files));
                let settings = settings.clone();
                let protocol = protocol.clone();
                let loader = VerifierLoader::default();
                Some(Reloadable::new(port, paths, move || {
                    load_server_config(&settings, &loader, &own_files, &protocol, alpn)
                })?)
            }
            None => None,
        };
        let tls = Self {
            settings: settings.clone(),
            protocol: protocol.clone(),
            server,
            client: OnceLock::new(),
            failures: HandshakeFailures::new(port),
            resolver: Resolver::default(),
        };
        Ok(Arc::new(tls))
    }

    /// Loads the client config if any of its files are configured, so that file errors are detected at startup.
    pub(crate) fn check_client_config(&self) -> Result<(), TlsFileError> {
        let settings = &self.settings;
        if key_files(settings).is_some() || settings.client_certificate.is_some() || settings.trusted_ca.is_some() {
            self.client_config()?;
        }
        Ok(())
    }

    /// Whether the port has a server certificate.
    pub(crate) const fn has_server_certificate(&self) -> bool {
        self.server.is_some()
    }

    fn client_config(&self) -> Result<&Reloadable<LoadedConfig<ClientConfig>>, TlsFileError> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let settings = self.settings.clone();
        let protocol = self.protocol.clone();
        let loader = VerifierLoader::default();
        let client_files = settings.client_certificate.clone().or_else(|| key_files(&settings));
        let paths = watched_paths(&settings, client_files.as_ref());
        let loaded = Reloadable::new(self.failures.port, paths, move || {
            load_client_config(&settings, &loader, client_files.as_ref(), &protocol)
        })?;
        Ok(self.client.get_or_init(|| loaded))
    }

    /// Performs the server-side handshake. A failure is counted and logged, and returns `None`.
    pub(crate) async fn accept<S>(&self, socket: S, from: SocketAddr) -> Option<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let configs = Arc::clone(&self.server.as_ref()?.current().await.0.config);
        let handshake = async {
            let select = |hello: &ClientHello<'_>, is_name_hidden| match is_name_hidden {
                true => configs.hidden_name.select(hello),
                false => configs.regular.select(hello),
            };
            // Boxed, so that the connection's task does not keep the size of a handshake.
            let stream = Box::pin(any_name::accept(socket, select)).await?;
            if self.settings.verifies_client_san
                && let Some([leaf, ..]) = stream.get_ref().1.peer_certificates()
            {
                address::check(leaf, from.ip(), &self.resolver).await?;
            }
            Ok(stream)
        };
        let result = timeout(HANDSHAKE_TIMEOUT, handshake).await;
        match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => Some(stream.into()),
            Err(error) => {
                self.failures.record(from, &error);
                None
            }
        }
    }

    /// Performs the client-side handshake with another member.
    pub(crate) async fn connect<S>(&self, socket: S, host: &str) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let config = Arc::clone(&self.client_config().map_err(io::Error::other)?.current().await.0.config);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let result = timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(config).connect(name, socket)).await;
        let result = result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        result.map(TlsStream::from).map_err(|error| io::Error::new(error.kind(), HandshakeFailed(describe(&error))))
    }

    /// Returns the expiry times of the certificates in use, and whether a reload has failed so that older ones are
    /// still in use.
    pub(crate) async fn state(&self) -> (Vec<CertificateExpiry>, bool) {
        let mut expiries = Vec::new();
        let mut is_outdated = false;
        if let Some(server) = &self.server {
            let (loaded, is_stale) = server.current().await;
            expiries.extend(loaded.expiries.iter().cloned());
            is_outdated |= is_stale;
        }
        if let Some(client) = self.client.get() {
            let (loaded, is_stale) = client.current().await;
            expiries.extend(loaded.expiries.iter().cloned());
            is_outdated |= is_stale;
        }
        expiries.sort_unstable();
        expiries.dedup();
        (expiries, is_outdated)
    }
}

/// The common name in the peer's certificate, if one was verified.
pub(crate) fn common_name<S>(stream: &TlsStream<S>) -> Option<String> {
    let [leaf, ..] = stream.get_ref().1.peer_certificates()? else { return None };
    Some(x509::certificate::Certificate::parse(leaf).ok()?.subject.common_name)
}

/// The certificate and key files of a port.
fn key_files(settings: &tls_config::PortTls) -> Option<KeyFiles> {
    match &settings.certificate {
        Certificate::None => None,
        Certificate::Files(files) => Some(files.clone()),
        Certificate::Generated { directory, .. } => Some(generate::files_in(directory)),
    }
}

/// All files that a server or client config depends on.
fn watched_paths(settings: &tls_config::PortTls, own_paths: Option<&KeyFiles>) -> Vec<PathBuf> {
    let own_paths = own_paths.into_iter().flat_map(|files| [files.certificate.clone(), files.key.clone()]);
    own_paths.chain(settings.trusted_ca.clone()).chain(settings.crl_file.clone()).collect()
}

/// etcd starts with an expired certificate, which may well be unused.
fn check_expiry(own: &KeyFiles, is_strict: bool) -> Result<(), TlsFileError> {
    match files::check_expiry(own) {
        Err(error) if !is_strict => {
            tracing::warn!(%error, hint = error.hint.as_str(), "clients and peers will reject a certificate");
            Ok(())
        }
        checked => checked,
    }
}

/// Accepts a defective CA bundle at startup, as etcd does, but never in place of an intact one: it may be half-written.
#[derive(Default)]
struct VerifierLoader {
    was_intact: Cell<bool>,
}

impl VerifierLoader {
    fn load(&self, settings: &tls_config::PortTls) -> Result<(Verifier, Vec<CertificateExpiry>), TlsFileError> {
        let (verifier, expiries) = Verifier::new(settings)?;
        match verifier.bundle_defect() {
            None => self.was_intact.set(true),
            Some(error) if self.was_intact.get() => return Err(error.clone()),
            Some(error) => tracing::warn!(%error, hint = error.hint.as_str(), "the CA bundle is incomplete"),
        }
        Ok((verifier, expiries))
    }
}

fn load_server_config(
    settings: &tls_config::PortTls,
    loader: &VerifierLoader,
    own_files: &KeyFiles,
    protocol: &Protocol,
    alpn: &[&[u8]],
) -> Result<LoadedConfig<PortConfigs>, TlsFileError> {
    let identity = files::load_identity(own_files)?;
    check_expiry(own_files, settings.rejects_expired)?;
    let mut expiries = identity.expiries;
    let verifier: Arc<dyn ClientCertVerifier> = if settings.requires_client_cert {
        let (verifier, ca_expiries) = loader.load(settings)?;
        expiries.extend(ca_expiries);
        Arc::new(verifier)
    } else {
        WebPkiClientVerifier::no_client_auth()
    };
    let cert_resolver: Arc<dyn server::ResolvesServerCert> = Arc::new(SingleCertAndKey::from(identity.certified));
    let build = |provider: CryptoProvider, verifier| {
        let builder = ServerConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_protocol_versions(&crypto::versions(protocol)).expect("each version has a suite");
        let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(Arc::clone(&cert_resolver));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    };
    let build_both = |(provider, verifier): (CryptoProvider, Arc<dyn ClientCertVerifier>)| {
        let mut reduced = provider.clone();
        reduced.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        ServerConfigs { without_p384: build(reduced, Arc::clone(&verifier)), with_p384: build(provider, verifier) }
    };
    let provider = Arc::unwrap_or_clone(crypto::provider(protocol));
    let hidden_name = build_both(any_name::restoring(&provider, Arc::clone(&verifier)));
    let configs = PortConfigs { regular: build_both((provider, verifier)), hidden_name };
    Ok(LoadedConfig { config: Arc::new(configs), expiries })
}

fn load_client_config(
    settings: &tls_config::PortTls,
    loader: &VerifierLoader,
    client_files: Option<&KeyFiles>,
    protocol: &Protocol,
) -> Result<LoadedConfig<ClientConfig>, TlsFileError> {
    let (verifier, mut expiries) = match settings.certificate {
        Certificate::Generated { .. } => (Verifier::accept_any(), Vec::new()),
        Certificate::None | Certificate::Files(_) => loader.load(settings)?,
    };
    let builder = ClientConfig::builder_with_provider(crypto::provider(protocol));
    let builder = builder.with_protocol_versions(&crypto::versions(protocol)).expect("each version has a suite");
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match client_files.map(files::load_identity).transpose()? {
        Some(identity) => {
            if let Some(own) = client_files {
                check_expiry(own, settings.rejects_expired)?;
            }
            expiries.extend(identity.expiries);
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified)))
        }
        None => builder.with_no_client_auth(),
    };
    config.resumption = client::Resumption::disabled();
    Ok(LoadedConfig { config: Arc::new(config), expiries })
}

/// Request extension: the request arrived over TLS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverTls;
