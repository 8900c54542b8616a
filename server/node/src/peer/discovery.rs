//! Fetches the cluster's membership from running peers before a member's first start.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use axum::http::Request;
use bytes::Bytes;
use detcd_io::boot::identity::ClusterId;
use detcd_io::boot::options::{ClusterState, RunningCluster, StartOptions, parse_members};
use detcd_io::boot::url::Url;
use detcd_io::codec::member;
use detcd_services::task::supervised;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::client::{Connection, full_body, read_body};
use super::timeouts;
use crate::transport::dialer::{Dialer, peer_proxy};

/// Dial timeout when bootstrapping a new cluster, as in etcd.
const BOOTSTRAP_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Queries the other members of the initial cluster concurrently, and returns the first membership received.
///
/// A bootstrapping member also queries, so that a member that lost its data does not bootstrap the cluster again. Peers
/// that are bootstrapping at the same time respond immediately that they have no membership.
///
/// A joining member keeps waiting for other responses while they list an already started member at its own peer URLs.
/// The responder may not have seen yet that the old member was removed and a new one added.
pub(crate) async fn fetch_running_cluster(options: &StartOptions, dialer: &Dialer) -> Option<RunningCluster> {
    let members = parse_members(&options.initial_cluster).ok()?;
    let own_urls = members.get(&options.name).cloned().unwrap_or_default();
    let urls: BTreeSet<Url> =
        members.into_iter().filter(|(name, _)| *name != options.name).flat_map(|(_, urls)| urls).collect();
    let is_joining = options.state == ClusterState::Existing;
    let dial_timeout = if is_joining { timeouts::DIAL } else { BOOTSTRAP_DIAL_TIMEOUT };
    let mut requests = JoinSet::new();
    for url in urls {
        let dialer = dialer.clone();
        requests.spawn(supervised(async move { (fetch_members(&dialer, &url, dial_timeout).await, url) }));
    }
    let mut stale = None;
    while let Some(joined) = requests.join_next().await {
        match joined {
            Ok((Ok(cluster), _)) if is_joining && has_started_before(&cluster, &own_urls) => {
                stale.get_or_insert(cluster);
            }
            Ok((Ok(cluster), _)) => return Some(cluster),
            Ok((Err(error), url)) if is_joining => {
                tracing::warn!(url = url.as_str(), %error, "failed to get cluster response");
            }
            // Most likely the peer is not running yet.
            Ok((Err(error), url)) => tracing::debug!(url = url.as_str(), %error, "failed to fetch members from peer"),
            Err(error) => tracing::warn!(%error, "task that fetches members from a peer failed"),
        }
    }
    stale
}

/// Whether a member at these peer URLs has published client URLs, which means that it has started before.
fn has_started_before(cluster: &RunningCluster, own_urls: &[Url]) -> bool {
    let is_own_url = |url: &String| own_urls.iter().any(|own_urls| own_urls.as_str() == url);
    cluster.members.iter().any(|member| !member.client_urls.is_empty() && member.peer_urls.iter().any(is_own_url))
}

async fn fetch_members(dialer: &Dialer, url: &Url, dial_timeout: Duration) -> io::Result<RunningCluster> {
    // The proxy is tried only after name resolution and the direct dial.
    let dial_timeout = if peer_proxy(url).is_some() { 3 * timeouts::DIAL } else { dial_timeout };
    let mut connection =
        timeout(dial_timeout, Connection::open(dialer, url)).await.map_err(|_| io::ErrorKind::TimedOut)??;
    let request = Request::get("/members").body(full_body(Bytes::new())).map_err(io::Error::other)?;
    let response = connection.send(request, timeouts::RESPONSE).await?;
    if !response.status().is_success() {
        return Err(io::Error::other(format!("status {}", response.status())));
    }
    let header =
        response.headers().get("X-Etcd-Cluster-ID").and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok());
    let cluster = ClusterId(header.ok_or_else(|| io::Error::other("missing or invalid cluster ID header"))?);
    let members = member::decode_list(&read_body(response).await?)?;
    // A peer that has just joined has not received the membership yet.
    if members.is_empty() {
        return Err(io::Error::other("peer has no membership yet"));
    }
    Ok(RunningCluster { cluster, members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use detcd_core::membership::Member;
    use detcd_io::boot::url;

    #[test]
    fn started_member_is_recognized_by_peer_url() {
        let member = |url: &str, clients: &[&str]| Member {
            peer_urls: vec![url.to_owned()],
            client_urls: clients.iter().map(|&url| url.to_owned()).collect(),
            ..Member::default()
        };
        let cluster = |members| RunningCluster { cluster: ClusterId(1), members };
        let own_urls = url::parse_list("http://1.1.1.1:1").unwrap();
        let (here, elsewhere) = ("http://1.1.1.1:1", "http://2.2.2.2:2");
        assert!(has_started_before(&cluster(vec![member(here, &["http://c:1"])]), &own_urls));
        assert!(!has_started_before(&cluster(vec![member(here, &[]), member(elsewhere, &["http://c:1"])]), &own_urls));
    }
}
