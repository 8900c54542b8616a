//! Parses endpoint addresses and opens TCP or Unix sockets to them.

use std::io;
use std::net::IpAddr;

use detcd_common::http_proxy::{Proxy, Traffic};
use detcd_io::boot::url::socket_path;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use crate::failure::{Exit, Outcome};

/// Used when an address has no port, as in gRPC.
const DEFAULT_PORT: u16 = 443;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    /// The endpoint as the user wrote it.
    pub(crate) name: String,
    address: Address,
    /// Whether the scheme requires or excludes TLS; `None` if it does neither.
    pub(super) is_secure: Option<bool>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum Address {
    Tcp(String, u16),
    Unix(String),
}

impl Endpoint {
    pub(crate) fn parse(name: &str) -> Outcome<Self> {
        let name = name.trim();
        let (scheme, rest) = name.split_once(':').unwrap_or_default();
        let (address, is_secure) = match (scheme.to_ascii_lowercase().as_str(), rest.strip_prefix("//")) {
            ("unix", path) => (Some(Address::Unix(path.unwrap_or(rest).to_owned())), None),
            ("unixs", path) => (Some(Address::Unix(path.unwrap_or(rest).to_owned())), Some(true)),
            ("http", Some(rest)) => (parse_tcp(rest), Some(false)),
            ("https", Some(rest)) => (parse_tcp(rest), Some(true)),
            (_, Some(_)) => (None, None),
            (_, None) => (parse_tcp(name), None),
        };
        let address = address.ok_or_else(|| {
            let hint = "use HOST:PORT, http://HOST:PORT, https://HOST:PORT or unix://PATH, separated by commas";
            Exit::ERROR.with_message(format!("invalid endpoint {name:?}")).hint(hint)
        })?;
        Ok(Self { name: name.to_owned(), address, is_secure })
    }

    /// The name that the server certificate must match. For a Unix socket this is the file name, as in etcd.
    pub(super) fn host(&self) -> &str {
        match &self.address {
            Address::Tcp(host, _) => host,
            Address::Unix(path) => path.rsplit('/').next().and_then(|file| file.split(':').next()).unwrap_or(path),
        }
    }

    /// The value of the `:authority` or `Host` request header.
    pub(crate) fn authority(&self) -> String {
        match &self.address {
            Address::Tcp(host, port) if host.contains(':') => format!("[{host}]:{port}"),
            Address::Tcp(host, port) => format!("{host}:{port}"),
            Address::Unix(_) => "localhost".to_owned(),
        }
    }

    /// The proxy that connections to this endpoint go through.
    pub(super) fn proxy(&self) -> Option<Proxy> {
        Proxy::from_environment(Traffic::Grpc, &self.authority())
    }

    pub(crate) async fn open(&self) -> io::Result<Box<dyn Socket>> {
        match &self.address {
            Address::Unix(path) => Ok(Box::new(UnixStream::connect(socket_path(path)).await?)),
            Address::Tcp(host, port) => {
                let proxy = self.proxy();
                let (host, port) = proxy.as_ref().map_or((host, port), |proxy| (&proxy.host, &proxy.port));
                let mut socket = TcpStream::connect((host.as_str(), *port)).await?;
                socket.set_nodelay(true)?;
                if let Some(proxy) = proxy {
                    proxy.tunnel(&mut socket, &self.authority()).await?;
                }
                Ok(Box::new(socket))
            }
        }
    }
}

fn parse_tcp(text: &str) -> Option<Address> {
    let authority = text.split('/').next()?;
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, port.parse().ok()?),
        _ => (authority, DEFAULT_PORT),
    };
    let host = if host.is_empty() { "localhost" } else { host.trim_matches(['[', ']']) };
    let is_host_name = host.chars().all(|ch| ch.is_ascii_alphanumeric() || "-._".contains(ch));
    (is_host_name || host.parse::<IpAddr>().is_ok()).then(|| Address::Tcp(host.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_formats_are_parsed_and_malformed_ones_rejected() {
        let (tcp, unix) = (|host: &str, port| Address::Tcp(host.into(), port), |path: &str| Address::Unix(path.into()));
        for (text, address, is_secure) in [
            (" a.b:1 ", tcp("a.b", 1), None),
            (":1", tcp("localhost", 1), None),
            ("HTTP://[::1]:2/", tcp("::1", 2), Some(false)),
            ("https://[127.0.0.1]:3", tcp("127.0.0.1", 3), Some(true)),
            ("https://a", tcp("a", 443), Some(true)),
            ("unix:///run/a", unix("/run/a"), None),
            ("unixs:a:1", unix("a:1"), Some(true)),
        ] {
            let endpoint = Endpoint::parse(text).unwrap();
            assert_eq!((endpoint.address, endpoint.is_secure), (address, is_secure), "{text}");
        }
        for text in ["htps://a:1", "a:b", "a:70000", "a:1 b:2"] {
            assert!(Endpoint::parse(text).is_err(), "{text}");
        }
    }
}
