//! Discovers the initial members from a domain's SRV records.
//!
//! Invariant: every record is an initial member, whether or not its host resolves yet. The cluster ID is derived from
//! the whole list, so members that omitted records would bootstrap different clusters.

use std::collections::BTreeSet;
use std::time::Duration;

use detcd_io::boot::options::StartOptions;
use detcd_io::boot::url::{self, Url};
use detcd_server::log::repeats::Repeats;
use detcd_server::resolv_conf;
use domain::base::Name;
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout};

use super::DiscoveryError;
use crate::transport::resolver::Names;

/// How long to wait for records and host names to appear, and the interval between attempts.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(1);
/// The timeout for one lookup. The resolver tries the second name server after five seconds.
const LOOKUP: Duration = Duration::from_secs(12);

/// A URL scheme and the SRV name of the members that use it.
type RecordSet = (&'static str, String);

/// Returns the initial members in `--initial-cluster` format.
pub(super) async fn founders(domain: &str, suffix: &str, asked: &StartOptions) -> Result<String, DiscoveryError> {
    let dash = if suffix.is_empty() { "" } else { "-" };
    let name = |service| {
        let name = format!("{service}{dash}{suffix}._tcp.{domain}");
        Name::vec_from_str(&name).map(|_| name).map_err(|error| DiscoveryError::BadDomain(error.to_string()))
    };
    let sets = [("https", name("_etcd-server-ssl")?), ("http", name("_etcd-server")?)];
    let (names, end, mut told) = (Names::default(), Instant::now() + PATIENCE, Repeats::new(8));
    loop {
        match async { named(&listed(&sets).await?, asked, &names).await }.await {
            Err(error) if Instant::now() < end => {
                if told.may_tell(error.to_string()) {
                    tracing::warn!(%error, hint = error.hint(), "waiting for DNS");
                }
            }
            found => return found,
        }
        sleep(PAUSE).await;
    }
}

/// As in etcd, one record set is enough, because name servers report a missing set in many different ways.
async fn listed(sets: &[RecordSet]) -> Result<Vec<Url>, DiscoveryError> {
    let (mut urls, mut causes) = (BTreeSet::new(), Vec::new());
    for found in join_all(sets.iter().map(records)).await {
        match found {
            Ok(found) => urls.extend(found),
            Err(cause) => causes.push(cause),
        }
    }
    if urls.is_empty() { Err(DiscoveryError::NoRecords(causes.join("; "))) } else { Ok(Vec::from_iter(urls)) }
}

async fn records((scheme, name): &RecordSet) -> Result<Vec<Url>, String> {
    let targets = timeout(LOOKUP, resolv_conf::lookup_srv(name, &resolv_conf::system())).await;
    let targets = targets.map_err(|_| format!("{name}: no answer"))??;
    let url = |target| Url::parse(&format!("{scheme}://{target}")).map_err(|error| format!("{name}: {error}"));
    targets.iter().map(url).collect()
}

/// Assigns this member's name to its own URLs. As in etcd, the others are numbered until they publish their names.
async fn named(listed: &[Url], asked: &StartOptions, names: &Names) -> Result<String, DiscoveryError> {
    let mut own = Vec::new();
    for advertised in &asked.advertise_peer_urls {
        own.push(find(advertised, listed, names).await.ok_or_else(|| DiscoveryError::NotListed {
            name: asked.name.clone(),
            listed: url::join(listed),
            advertised: advertised.to_string(),
        })?);
    }
    let numbers = (0_usize..).map(|number| number.to_string()).filter(|number| *number != asked.name);
    let founder = |(url, number)| format!("{}={url}", if own.contains(&url) { &asked.name } else { &number });
    Ok(listed.iter().zip(numbers).map(founder).collect::<Vec<_>>().join(","))
}

/// Finds the listed URL that equals `advertised`, or else has its scheme and resolves to one of its addresses.
async fn find<'a>(advertised: &Url, listed: &'a [Url], names: &Names) -> Option<&'a Url> {
    if let Some(same) = listed.iter().find(|url| *url == advertised) {
        return Some(same);
    }
    let addresses = async |url: &Url| names.find(url.authority(), LOOKUP).await.unwrap_or_default();
    let (own, all) = join(addresses(advertised), join_all(listed.iter().map(addresses))).await;
    let mut alike = listed.iter().zip(all).filter(|(url, _)| url.scheme() == advertised.scheme());
    alike.find(|(_, found)| found.iter().any(|address| own.contains(address))).map(|(url, _)| url)
}
