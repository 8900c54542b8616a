//! Dials other members: resolves the host name, then connects according to the URL's scheme. If that fails, it tries
//! the proxy from the environment.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use detcd_common::http_proxy::{Proxy, ProxyProtocol, Traffic};
use detcd_io::boot::url::{Scheme, Url, socket_path};

use super::resolver::Resolver;
use super::routes::Routes;
use super::sockets::{self, Connection};
use super::tls::PortTls;

/// detcd extension: a probe with this header gets status 200 even from a member that is starting or repairing.
pub(crate) const ROUTE_CHECK: &str = "x-detcd-route-check";

/// Opens peer connections. Clones share in-flight DNS lookups.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    resolver: Resolver,
    routes: Routes,
    tls: Arc<PortTls>,
    /// The source address; `None` lets the OS choose.
    local_address: Option<IpAddr>,
    /// The name that certificates must match instead of the URL's host.
    domain: Option<Arc<str>>,
}

impl Dialer {
    /// `tls` is used for members with `https` URLs.
    pub(crate) fn new(tls: Arc<PortTls>, local_address: Option<IpAddr>) -> Self {
        Self { resolver: Resolver::default(), routes: Routes::default(), tls, local_address, domain: None }
    }

    /// Returns a dialer with its own resolver for unknown peers. They can supply arbitrary host names, which must not
    /// block other lookups.
    pub(crate) fn for_unknown_peers(&self) -> Self {
        Self { resolver: Resolver::default(), routes: Routes::default(), ..self.clone() }
    }

    /// Requires members to present a certificate for this domain.
    pub(crate) fn expect_domain(&mut self, domain: &str) {
        self.domain = Some(domain.trim_end_matches('.').into());
    }

    /// Connects to the member at `url`. Name resolution, connecting and the proxy may each take up to `timeout`.
    ///
    /// As in Go, plaintext HTTP is not tunneled. If a proxy is returned, requests must be addressed to it.
    pub(crate) async fn dial(&self, url: &Url, timeout: Duration) -> io::Result<(Connection, Option<Proxy>)> {
        let direct = |timeout| connect(&self.resolver, url, self.local_address, timeout);
        let (connection, forwarder) = match peer_proxy(url) {
            None => (direct(timeout).await?, None),
            Some(proxy) => {
                let proxied = Box::pin(self.dial_through(&proxy, url, timeout));
                let (connection, is_proxied) =
                    self.routes.dial(url.authority(), &proxy, timeout, direct, proxied).await?;
                (connection, (is_proxied && !is_tunneled(&proxy, url)).then_some(proxy))
            }
        };
        let name = self.domain.as_deref().unwrap_or_else(|| host(url));
        Ok((if url.scheme().is_secure() { connection.into_tls(&self.tls, name).await? } else { connection }, forwarder))
    }

    async fn dial_through(&self, proxy: &Proxy, url: &Url, timeout: Duration) -> io::Result<Connection> {
        let mut connection = self.dial_proxy(proxy, timeout).await?;
        let target = url.authority();
        if is_tunneled(proxy, url) {
            return proxy.tunnel(&mut connection, target).await.map(|()| connection);
        }
        // A proxy that does not reach the peer must not be sent keys and values.
        let headers = format!("Host: {target}\r\nCache-Control: no-cache\r\nConnection: close\r\n{ROUTE_CHECK}: 1\r\n");
        proxy.request(&mut connection, &format!("GET http://{target}/raft/probing HTTP/1.1\r\n{headers}")).await?;
        self.dial_proxy(proxy, timeout).await
    }

    /// As in etcd, an `https` proxy is verified with the peer TLS settings.
    async fn dial_proxy(&self, proxy: &Proxy, timeout: Duration) -> io::Result<Connection> {
        let addresses = self.resolver.resolve(&proxy.address(), timeout).await?;
        let connection = sockets::connect(&addresses, self.local_address, timeout).await?;
        match proxy.protocol {
            ProxyProtocol::Https => connection.into_tls(&self.tls, &proxy.host).await,
            ProxyProtocol::Http | ProxyProtocol::Socks5 => Ok(connection),
        }
    }
}

/// The proxy that is tried if a direct dial of this peer fails.
pub(crate) fn peer_proxy(url: &Url) -> Option<Proxy> {
    proxy_for(url, if url.scheme().is_secure() { Traffic::Https } else { Traffic::Http })
}

pub(super) fn proxy_for(url: &Url, traffic: Traffic) -> Option<Proxy> {
    Proxy::from_environment(traffic, url.authority()).filter(|_| !url.scheme().is_local())
}

fn is_tunneled(proxy: &Proxy, url: &Url) -> bool {
    url.scheme().is_secure() || proxy.protocol == ProxyProtocol::Socks5
}

/// Opens a connection to a gRPC server without a TLS handshake: directly, or else through the proxy.
pub(crate) async fn connect_grpc(resolver: &Resolver, url: &Url, timeout: Duration) -> io::Result<Connection> {
    let direct = |timeout| connect(resolver, url, None, timeout);
    let Some(proxy) = proxy_for(url, Traffic::Grpc) else { return direct(timeout).await };
    let proxied = async {
        let mut connection =
            sockets::connect(&resolver.resolve(&proxy.address(), timeout).await?, None, timeout).await?;
        proxy.tunnel(&mut connection, url.authority()).await.map(|()| connection)
    };
    Ok(Routes::default().dial(url.authority(), &proxy, timeout, direct, proxied).await?.0)
}

/// Opens a direct connection without a TLS handshake.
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
