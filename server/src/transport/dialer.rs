//! The way to another member: its name is looked up, and a connection made as the URL's scheme says.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use detcd_io::boot::url::{Scheme, Url};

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
}

impl Dialer {
    /// Members with `https` URLs are called by this TLS.
    pub(crate) fn new(tls: Arc<PortTls>, from: Option<IpAddr>) -> Self {
        Self { names: Names::default(), tls, from }
    }

    /// The same for those who may name what they like: their names hold up nobody else's.
    pub(crate) fn for_strangers(&self) -> Self {
        Self { names: Names::default(), tls: Arc::clone(&self.tls), from: self.from }
    }

    /// Connects to the member at `url`. The name and the connection may each take `patience`.
    pub(crate) async fn dial(&self, url: &Url, patience: Duration) -> io::Result<Connection> {
        let connection = match url.scheme() {
            Scheme::Http | Scheme::Https => {
                let addresses = self.names.find(url.authority(), patience).await?;
                sockets::connect(&addresses, self.from, patience).await?
            }
            Scheme::Unix | Scheme::Unixs => sockets::connect_to_path(Path::new(url.authority()), patience).await?,
        };
        if url.scheme().is_secure() { connection.secured(&self.tls, host(url)).await } else { Ok(connection) }
    }
}

/// The host of a URL. A socket in the file system is on this machine.
fn host(url: &Url) -> &str {
    url.host_port().map_or("localhost", |(host, _port)| host)
}

#[cfg(test)]
impl Default for Dialer {
    fn default() -> Self {
        Self::new(PortTls::new("peer", &Default::default(), &Default::default(), &[]).unwrap(), None)
    }
}
