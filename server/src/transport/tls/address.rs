//! Checks, as etcd does, that a peer's certificate matches its source address: it must name that address, or a host
//! that resolves to it.
//!
//! This makes a key stolen from one machine useless on another. A certificate without DNS names or IP addresses is
//! accepted from any address.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use detcd_server::tls::x509::certificate::Certificate;
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use crate::transport::resolver::Names;

/// Timeout for all lookups together, just below the handshake timeout.
const PATIENCE: Duration = Duration::from_secs(9);

/// A certificate that does not match the peer's address.
#[derive(Debug, thiserror::Error)]
#[error("the certificate is for {names}, and none of these is found at {from}")]
pub(super) struct Elsewhere {
    names: String,
    from: IpAddr,
}

/// Checks that a certificate may be used from this address.
pub(super) async fn check(shown: &CertificateDer<'_>, from: IpAddr, names: &Names) -> io::Result<()> {
    // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
    let from = from.to_canonical();
    let certificate = Certificate::parse(shown).map_err(io::Error::other)?;
    let hosts = certificate.dns_names();
    if hosts.is_empty() && certificate.ip_addresses().is_empty() || certificate.is_valid_for(&from.to_string()) {
        return Ok(());
    }
    let end = Instant::now() + PATIENCE;
    let (wildcards, plain): (Vec<&String>, Vec<&String>) = hosts.iter().partition(|host| host.starts_with("*."));
    let looking = plain.iter().map(|host| async move {
        let found = names.find(&format!("{host}:0"), PATIENCE).await.unwrap_or_default();
        found.iter().any(|address| address.ip().to_canonical() == from)
    });
    if futures_util::future::join_all(looking).await.contains(&true) {
        return Ok(());
    }
    let is_named =
        |called: &String| plain.contains(&called) || wildcards.iter().any(|host| called.ends_with(&host[1..]));
    let left = || end.saturating_duration_since(Instant::now());
    if !hosts.is_empty()
        && (names.name_of(from, left()).await.iter().any(is_named)
            || names.names_of(from, left()).await.iter().any(is_named))
    {
        return Ok(());
    }
    Err(io::Error::other(Elsewhere { names: certificate.hosts(), from }))
}
