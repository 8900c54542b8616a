//! Dials other members: resolves the host name, then connects according to the URL's scheme.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use detcd_io::boot::url::{Scheme, Url, socket_path};

use super::resolver::Resolver;
use super::sockets::{self, Connection};
use super::tls::PortTls;

/// Opens peer connections. Clones share in-flight DNS lookups.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    resolver: Resolver,
    tls: Arc<PortTls>,
    /// The source address; `None` lets the OS choose.
    local_address: Option<IpAddr>,
    /// The name that certificates must match instead of the URL's host.
    domain: Option<Arc<str>>,
}

impl Dialer {
    /// `tls` is used for members with `https` URLs.
    pub(crate) fn new(tls: Arc<PortTls>, local_address: Option<IpAddr>) -> Self {
        Self { resolver: Resolver::default(), tls, local_address, domain: None }
    }

    /// Returns a dialer with its own resolver for unknown peers. They can supply arbitrary host names, which must not
    /// block other lookups.
    pub(crate) fn for_unknown_peers(&self) -> Self {
        Self { resolver: Resolver::default(), ..self.clone() }
    }

    /// Requires members to present a certificate for this domain.
    pub(crate) fn expect_domain(&mut self, domain: &str) {
        self.domain = Some(domain.trim_end_matches('.').into());
    }

    /// Connects to the member at `url`. Name resolution and connecting may each take up to `timeout`.
    pub(crate) async fn dial(&self, url: &Url, timeout: Duration) -> io::Result<Connection> {
        let connection = connect(&self.resolver, url, self.local_address, timeout).await?;
        let name = self.domain.as_deref().unwrap_or_else(|| host(url));
        if url.scheme().is_secure() { connection.into_tls(&self.tls, name).await } else { Ok(connection) }
    }
}

/// Opens a connection without a TLS handshake.
pub(crate) async fn connect(
    resolver: &Resolver,
    url: &Url,
    local_address: Option<IpAddr>,
    timeout: Duration,
) -> io::Result<Connection> {
    match url.scheme() {
        Scheme::Http | Scheme::Https => {
            sockets::connect(&resolver.resolve(url.authority(), timeout).await?, local_address, timeout).await
        }
        Scheme::Unix | Scheme::Unixs => sockets::connect_unix(&socket_path(url.authority()), timeout).await,
    }
}

/// The host of a URL; `localhost` for a Unix socket.
pub(super) fn host(url: &Url) -> &str {
    url.host_port().map_or("localhost", |(host, _port)| host)
}

#[cfg(test)]
impl Default for Dialer {
    fn default() -> Self {
        Self::new(PortTls::new("peer", &Default::default(), &Default::default(), &[]).unwrap(), None)
    }
}
