//! How clients get in: in the clear or by TLS, as nobody or as a user.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use http::header::{HeaderValue, InvalidHeaderValue};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The name in the certificates of servers.
const HOST: &str = "localhost";

/// How clients get in. Without anything: in the clear and as nobody.
#[derive(Clone, Debug, Default)]
pub struct Access {
    tls: Option<Arc<ClientConfig>>,
    pub(super) token: Option<HeaderValue>,
}

/// A connection in the clear, or by TLS.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// What a server shows, as PEM, and how clients get in there.
#[derive(Debug)]
pub struct Certificate {
    /// The certificate.
    pub certificate: String,
    /// Its key.
    pub key: String,
    /// By TLS, and as nobody.
    pub access: Access,
}

impl Certificate {
    /// A new one.
    pub fn generate() -> io::Result<Self> {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed([HOST.to_owned(), "127.0.0.1".to_owned()]).map_err(io::Error::other)?;
        let access = Access { tls: Some(Arc::new(trusting(cert.der().clone())?)), token: None };
        Ok(Self { certificate: cert.pem(), key: signing_key.serialize_pem(), access })
    }
}

/// A client of TLS 1.3 that takes this certificate alone. It speaks one cipher, so that all servers encrypt alike.
#[expect(deprecated, reason = "what is after the handshake does not depend on its algorithms")]
fn trusting(certificate: CertificateDer<'static>) -> io::Result<ClientConfig> {
    let mut trusted = RootCertStore::empty();
    trusted.add(certificate).map_err(io::Error::other)?;
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    let provider = Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() });
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]);
    let mut config = builder.map_err(io::Error::other)?.with_root_certificates(trusted).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

impl Access {
    /// The same way, for whoever has this token.
    pub fn with_token(&self, token: &str) -> Result<Self, InvalidHeaderValue> {
        Ok(Self { tls: self.tls.clone(), token: Some(token.parse()?) })
    }

    /// What the URIs of requests begin with.
    pub(super) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Opens a connection, up to the end of its handshake.
    pub(super) async fn connect(&self, server: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        let Some(config) = &self.tls else { return Ok(Box::new(socket)) };
        let name = ServerName::try_from(HOST).map_err(io::Error::other)?;
        Ok(Box::new(TlsConnector::from(Arc::clone(config)).connect(name, socket).await?))
    }
}
