//! Discovers the initial members from a domain's SRV records.
//!
//! Invariant: every record is an initial member, whether or not its host resolves yet. The cluster ID is derived from
//! the whole list, so members that omitted records would bootstrap different clusters.

use std::collections::BTreeSet;
use std::time::Duration;

use detcd_common::log::repeats::LogLimiter;
use detcd_common::resolv_conf;
use detcd_io::boot::options::StartOptions;
use detcd_io::boot::url::{self, Url};
use domain::base::Name;
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout};

use super::DiscoveryError;
use crate::transport::resolver::Resolver;

/// How long to wait for records and host names to appear, and the interval between attempts.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for one lookup. The resolver tries the second name server after five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// A URL scheme and the SRV name of the members that use it.
type RecordSet = (&'static str, String);

/// Returns the initial members in `--initial-cluster` format.
pub(super) async fn initial_cluster(
    domain: &str,
    suffix: &str,
    options: &StartOptions,
) -> Result<String, DiscoveryError> {
    let dash = if suffix.is_empty() { "" } else { "-" };
    let name = |service| {
        let name = format!("{service}{dash}{suffix}._tcp.{domain}");
        Name::vec_from_str(&name).map(|_| name).map_err(|error| DiscoveryError::BadDomain(error.to_string()))
    };
    let sets = [("https", name("_etcd-server-ssl")?), ("http", name("_etcd-server")?)];
    let resolver = Resolver::default();
    let deadline = Instant::now() + DISCOVERY_TIMEOUT;
    let mut logged = LogLimiter::new(8);
    loop {
        match async { assign_names(&lookup_peer_urls(&sets).await?, options, &resolver).await }.await {
            Err(error) if Instant::now() < deadline => {
                if logged.should_log(error.to_string()) {
                    tracing::warn!(%error, hint = error.hint(), "waiting for DNS");
                }
            }
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// As in etcd, one record set is enough, because name servers report a missing set in many different ways.
async fn lookup_peer_urls(sets: &[RecordSet]) -> Result<Vec<Url>, DiscoveryError> {
    let (mut urls, mut causes) = (BTreeSet::new(), Vec::new());
    for result in join_all(sets.iter().map(lookup_records)).await {
        match result {
            Ok(set_urls) => urls.extend(set_urls),
            Err(cause) => causes.push(cause),
        }
    }
    if urls.is_empty() { Err(DiscoveryError::NoRecords(causes.join("; "))) } else { Ok(Vec::from_iter(urls)) }
}

async fn lookup_records((scheme, name): &RecordSet) -> Result<Vec<Url>, String> {
    let targets = timeout(LOOKUP_TIMEOUT, resolv_conf::lookup_srv(name, &resolv_conf::system())).await;
    let targets = targets.map_err(|_| format!("{name}: lookup timed out"))??;
    let url = |target| Url::parse(&format!("{scheme}://{target}")).map_err(|error| format!("{name}: {error}"));
    targets.iter().map(url).collect()
}

/// Assigns this member's name to its own URLs. As in etcd, the others are numbered until they publish their names.
async fn assign_names(listed: &[Url], options: &StartOptions, resolver: &Resolver) -> Result<String, DiscoveryError> {
    let mut own_urls = Vec::new();
    for advertised in &options.advertise_peer_urls {
        own_urls.push(find_listed_url(advertised, listed, resolver).await.ok_or_else(|| {
            DiscoveryError::NotListed {
                name: options.name.clone(),
                listed: url::join(listed),
                advertised: advertised.to_string(),
            }
        })?);
    }
    let numbers = (0_usize..).map(|number| number.to_string()).filter(|number| *number != options.name);
    let entry = |(url, number)| format!("{}={url}", if own_urls.contains(&url) { &options.name } else { &number });
    Ok(listed.iter().zip(numbers).map(entry).collect::<Vec<_>>().join(","))
}

/// Finds the listed URL that equals `advertised`, or else has its scheme and resolves to one of its addresses.
async fn find_listed_url<'a>(advertised: &Url, listed: &'a [Url], resolver: &Resolver) -> Option<&'a Url> {
    if let Some(same) = listed.iter().find(|url| *url == advertised) {
        return Some(same);
    }
    let addresses = async |url: &Url| resolver.resolve(url.authority(), LOOKUP_TIMEOUT).await.unwrap_or_default();
    let (own_addresses, all) = join(addresses(advertised), join_all(listed.iter().map(addresses))).await;
    let mut same_scheme = listed.iter().zip(all).filter(|(url, _)| url.scheme() == advertised.scheme());
    same_scheme.find(|(_, resolved)| resolved.iter().any(|address| own_addresses.contains(address))).map(|(url, _)| url)
}
