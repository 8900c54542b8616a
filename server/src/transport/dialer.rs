//! The way to another member: its name is looked up, and a connection made as the URL's scheme says.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use detcd_io::boot::url::{Scheme, Url, socket_path};

use super::resolver::Names;
use super::sockets::{self, Connection};
use super::tls::PortTls;

/// Makes connections. Clones share the names that are being looked up.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    names: Names,
    tls: Arc<PortTls>,
    /// From where; `None`: as the system chooses.
    from: Option<IpAddr>,
    /// What certificates must name in place of the URL's host.
    domain: Option<Arc<str>>,
}

impl Dialer {
    /// Members with `https` URLs are called by this TLS.
    pub(crate) fn new(tls: Arc<PortTls>, from: Option<IpAddr>) -> Self {
        Self { names: Names::default(), tls, from, domain: None }
    }

    /// The same for those who may name what they like: their names hold up nobody else's.
    pub(crate) fn for_strangers(&self) -> Self {
        Self { names: Names::default(), ..self.clone() }
    }

    /// From now on members must show a certificate for this domain.
    pub(crate) fn expect_domain(&mut self, domain: &str) {
        self.domain = Some(domain.trim_end_matches('.').into());
    }

    /// Connects to the member at `url`. The name and the connection may each take `patience`.
    pub(crate) async fn dial(&self, url: &Url, patience: Duration) -> io::Result<Connection> {
        let connection = connect(&self.names, url, self.from, patience).await?;
        let name = self.domain.as_deref().unwrap_or_else(|| host(url));
        if url.scheme().is_secure() { connection.secured(&self.tls, name).await } else { Ok(connection) }
    }
}

/// A connection before its handshake.
pub(super) async fn connect(
    names: &Names,
    url: &Url,
    from: Option<IpAddr>,
    patience: Duration,
) -> io::Result<Connection> {
    match url.scheme() {
        Scheme::Http | Scheme::Https => {
            sockets::connect(&names.find(url.authority(), patience).await?, from, patience).await
        }
        Scheme::Unix | Scheme::Unixs => sockets::connect_to_path(&socket_path(url.authority()), patience).await,
    }
}

/// The host of a URL. A socket in the file system is on this machine.
pub(super) fn host(url: &Url) -> &str {
    url.host_port().map_or("localhost", |(host, _port)| host)
}

#[cfg(test)]
impl Default for Dialer {
    fn default() -> Self {
        Self::new(PortTls::new("peer", &Default::default(), &Default::default(), &[]).unwrap(), None)
    }
}
