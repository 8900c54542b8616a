//! Client connection settings: plaintext or TLS, anonymous or authenticated.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::header::{HeaderValue, InvalidHeaderValue};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The host name in server certificates.
const HOST: &str = "localhost";

/// Client connection settings. The default is plaintext and anonymous.
#[derive(Clone, Debug, Default)]
pub struct Access {
    tls: Option<Arc<ClientConfig>>,
    pub(super) token: Option<HeaderValue>,
}

/// A plaintext or TLS connection.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A self-signed server certificate, and client settings that trust it.
#[derive(Debug)]
pub struct Certificate {
    /// The certificate, in PEM.
    pub certificate: String,
    /// The private key, in PEM.
    pub key: String,
    /// Anonymous access over TLS.
    pub access: Access,
}

impl Certificate {
    pub fn generate() -> io::Result<Self> {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed([HOST.to_owned(), "127.0.0.1".to_owned()]).map_err(io::Error::other)?;
        let access = Access { tls: Some(Arc::new(client_config(cert.der().clone())?)), token: None };
        Ok(Self { certificate: cert.pem(), key: signing_key.serialize_pem(), access })
    }

    /// Writes the certificate and the key into `directory`, and returns their paths in that order.
    pub fn save(&self, directory: &Path) -> io::Result<[PathBuf; 2]> {
        let files = ["certificate.pem", "key.pem"].map(|name| directory.join(name));
        fs::write(&files[0], &self.certificate)?;
        fs::write(&files[1], &self.key)?;
        Ok(files)
    }
}

/// A TLS 1.3 client config that trusts only `certificate`. It offers one cipher suite, so every server pays the same
/// encryption cost.
#[expect(deprecated, reason = "the handshake's algorithms do not affect the traffic after it")]
fn client_config(certificate: CertificateDer<'static>) -> io::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate).map_err(io::Error::other)?;
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    let provider = Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() });
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]);
    let mut config = builder.map_err(io::Error::other)?.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

impl Access {
    /// Returns the same settings with an auth token.
    pub fn with_token(&self, token: &str) -> Result<Self, InvalidHeaderValue> {
        Ok(Self { tls: self.tls.clone(), token: Some(token.parse()?) })
    }

    /// The URI scheme for requests.
    pub(super) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Opens a connection and completes the TLS handshake, if any.
    pub(super) async fn connect(&self, server: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        let Some(config) = &self.tls else { return Ok(Box::new(socket)) };
        let name = ServerName::try_from(HOST).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(Arc::clone(config)).connect(name, socket).await?))
    }
}
