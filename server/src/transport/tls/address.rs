//! Whether a member's certificate is one for the address from which it comes, as etcd asks: it names that address, or a host that is found there.
//!
//! So a key that was stolen from one machine is of no use on another one. A certificate that names no host and no address may come from anywhere.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use detcd_server::tls::files::parsed;
use detcd_server::tls::verify::is_for;
use rustls::pki_types::CertificateDer;
use tokio::time::Instant;
use x509_parser::extensions::GeneralName;

use crate::transport::resolver::Names;

/// For all names together; the handshake ends soon after.
const PATIENCE: Duration = Duration::from_secs(9);

/// A certificate for other machines.
#[derive(Debug, thiserror::Error)]
#[error("the certificate is for {names}, and none of these is found at {from}")]
pub(super) struct Elsewhere {
    names: String,
    from: IpAddr,
}

/// Looks whether a certificate may come from this address.
pub(super) async fn check(shown: &CertificateDer<'_>, from: IpAddr, names: &Names) -> io::Result<()> {
    // One that came over a socket for both families is still IPv4's.
    let from = from.to_canonical();
    let (hosts, has_addresses) = hosts(shown);
    if hosts.is_empty() && !has_addresses || has_addresses && is_for(shown, &from.to_string()) {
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
    Err(io::Error::other(Elsewhere { names: told(shown), from }))
}

/// The host names of a certificate, and whether it has addresses, too.
fn hosts(certificate: &CertificateDer<'_>) -> (Vec<String>, bool) {
    let (mut hosts, mut has_addresses) = (Vec::new(), false);
    let parsed = parsed(certificate);
    let names = parsed.as_ref().and_then(|parsed| parsed.subject_alternative_name().ok()?);
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        match name {
            GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
            GeneralName::IPAddress(_) => has_addresses = true,
            _ => {}
        }
    }
    (hosts, has_addresses)
}

/// The hosts and addresses of a certificate as text.
fn told(certificate: &CertificateDer<'_>) -> String {
    let parsed = parsed(certificate);
    let names = parsed.as_ref().and_then(|parsed| parsed.subject_alternative_name().ok()?);
    let names = names.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(host) => Some((*host).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(*bytes)
                .map(IpAddr::from)
                .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    });
    names.collect::<Vec<_>>().join(", ")
}
