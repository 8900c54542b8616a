//! Endpoint addresses, from flags or DNS SRV records.

use std::time::Duration;

use detcd_common::resolv_conf::{self, lookup_srv_records};
use detcd_io::boot::url::Url;
use detcd_node::frontend::Connector;
use tokio::time::timeout;

use super::flags::Flags;
use super::tls::ClientTls;

pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Endpoint {
    pub(super) url: Url,
    pub(super) priority: u16,
    pub(super) weight: u16,
}

pub(super) fn listen_url(address: &str, has_tls: bool) -> Result<Url, String> {
    let scheme = if has_tls { "https" } else { "http" };
    let host = if address.starts_with(':') { "0.0.0.0" } else { "" };
    Url::parse(&format!("{scheme}://{host}{address}")).map_err(|error| format!("--listen-addr: {error}; use HOST:PORT"))
}

/// As in etcd's client, `unix` and an address without a scheme use TLS if it is configured. The default port is 443.
pub(super) fn parse_endpoint(text: &str, has_tls: bool) -> Result<Url, String> {
    let text = text.trim();
    let secure = if has_tls { "s" } else { "" };
    let tcp = |scheme: &str, address: &str| {
        let address = address.split('/').next().unwrap_or_default();
        let host = if address.starts_with(':') { "localhost" } else { "" };
        let port = if address.contains(':') && !address.ends_with(']') { "" } else { ":443" };
        format!("{scheme}://{host}{address}{port}")
    };
    let url = match text.split_once(':').map(|(scheme, rest)| (scheme, rest, rest.strip_prefix("//"))) {
        Some(("unix", rest, path)) => format!("unix{secure}://{}", path.unwrap_or(rest)),
        Some(("unixs", rest, path)) => format!("unixs://{}", path.unwrap_or(rest)),
        Some((scheme, _, Some(address))) => tcp(scheme, address),
        _ => tcp(&format!("http{secure}"), text),
    };
    Url::parse(&url).map_err(|error| format!("error parsing endpoint {text:?}: {error}; use HOST:PORT or a URL"))
}

/// The discovered endpoints, or else those of `--endpoints`. Never empty.
pub(super) async fn endpoints(flags: &Flags, ca_flag: &str, has_tls: bool) -> Result<Vec<Endpoint>, String> {
    let mut endpoints = discover(flags, &ClientTls::trusting(flags.path(ca_flag))).await?;
    let is_secure = |endpoint: &Endpoint| endpoint.url.scheme().is_secure();
    if has_tls && endpoints.iter().any(is_secure) {
        endpoints.retain(is_secure);
    }
    if endpoints.is_empty() {
        for text in flags.list("endpoints") {
            endpoints.push(Endpoint { url: parse_endpoint(&text, has_tls)?, priority: 0, weight: 0 });
        }
    }
    if endpoints.is_empty() { Err("no endpoints found; set --endpoints".to_owned()) } else { Ok(endpoints) }
}

async fn discover(flags: &Flags, tls: &ClientTls) -> Result<Vec<Endpoint>, String> {
    let (domain, name) = (flags.text("discovery-srv"), flags.text("discovery-srv-name"));
    let (mut endpoints, mut errors) = (Vec::new(), Vec::new());
    if domain.is_empty() {
        return Ok(endpoints);
    }
    let conf = resolv_conf::system();
    let dash = if name.is_empty() { "" } else { "-" };
    for (scheme, service) in [("https", "_etcd-client-ssl"), ("http", "_etcd-client")] {
        let records = lookup_srv_records(&format!("{service}{dash}{name}._tcp.{domain}"), &conf).await;
        for record in records.map_err(|error| errors.push(error)).unwrap_or_default() {
            let url = parse_endpoint(&format!("{scheme}://{}", record.target), false)?;
            if !flags.boolean("insecure-discovery")
                && let Err(error) = validate(&url, domain, tls).await
            {
                let hint = "give it a certificate for the domain, or pass --insecure-discovery";
                tracing::warn!(endpoint = url.as_str(), %error, hint, "failed to validate a discovered endpoint");
                continue;
            }
            endpoints.push(Endpoint { url, priority: record.priority, weight: record.weight });
        }
    }
    if let [secure, plain] = &errors[..] {
        return Err(format!("dns lookup errors: {secure} and {plain}; check --discovery-srv"));
    }
    Ok(endpoints)
}

/// DNS is not authenticated, so the endpoint must prove that it belongs to the domain.
async fn validate(url: &Url, domain: &str, tls: &ClientTls) -> std::io::Result<()> {
    if !url.scheme().is_secure() {
        return Err(std::io::Error::other("the endpoint does not use TLS"));
    }
    let socket = Connector::default().connect(url, DIAL_TIMEOUT).await?;
    timeout(DIAL_TIMEOUT, tls.connect(socket, domain, "h2")).await?.map(drop)
}
