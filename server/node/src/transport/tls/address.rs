//! Checks, as etcd does, that a peer's certificate matches its source address: it must name that address, or a host
//! that resolves to it.
//!
//! This makes a key stolen from one machine useless on another. A certificate without DNS names or IP addresses is
//! accepted from any address.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use detcd_common::tls::x509::certificate::Certificate;
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;

use crate::transport::resolver::Resolver;

/// Timeout for all lookups together, just below the handshake timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(9);

/// A certificate that does not match the peer's address.
#[derive(Debug, thiserror::Error)]
#[error("the certificate is for {names}, none of which matches the remote address {from}")]
pub(super) struct AddressMismatch {
    names: String,
    from: IpAddr,
}

/// Checks that a certificate may be used from this address.
pub(super) async fn check(der: &CertificateDer<'_>, from: IpAddr, resolver: &Resolver) -> io::Result<()> {
    // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
    let from = from.to_canonical();
    let certificate = Certificate::parse(der).map_err(io::Error::other)?;
    let hosts = certificate.dns_names();
    if hosts.is_empty() && certificate.ip_addresses().is_empty() || certificate.is_valid_for(&from.to_string()) {
        return Ok(());
    }
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let (wildcards, exact): (Vec<&String>, Vec<&String>) = hosts.iter().partition(|host| host.starts_with("*."));
    let lookups = exact.iter().map(|host| async move {
        let addresses = resolver.resolve(&format!("{host}:0"), LOOKUP_TIMEOUT).await.unwrap_or_default();
        addresses.iter().any(|address| address.ip().to_canonical() == from)
    });
    if futures_util::future::join_all(lookups).await.contains(&true) {
        return Ok(());
    }
    let matches_san = |name: &String| exact.contains(&name) || wildcards.iter().any(|host| name.ends_with(&host[1..]));
    let remaining = || deadline.saturating_duration_since(Instant::now());
    if !hosts.is_empty()
        && (resolver.reverse_lookup(from, remaining()).await.iter().any(matches_san)
            || resolver.lookup_ptr(from, remaining()).await.iter().any(matches_san))
    {
        return Ok(());
    }
    Err(io::Error::other(AddressMismatch { names: certificate.hosts(), from }))
}
