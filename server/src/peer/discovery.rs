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
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::client::{Connection, rest, says};
use super::times;
use crate::transport::dialer::Dialer;

/// Dial timeout when bootstrapping a new cluster, as in etcd.
const FOUNDER_DIAL: Duration = Duration::from_secs(1);

/// Queries the other members of the initial cluster concurrently, and returns the first membership received.
///
/// A bootstrapping member also queries, so that a member that lost its data does not bootstrap the cluster again. Peers
/// that are bootstrapping at the same time respond immediately that they have no membership.
///
/// A joining member keeps waiting for other responses while they list an already started member at its own peer URLs.
/// The responder may not have seen yet that the old member was removed and a new one added.
pub(crate) async fn others(asked: &StartOptions, dialer: &Dialer) -> Option<RunningCluster> {
    let members = parse_members(&asked.initial_cluster).ok()?;
    let own = members.get(&asked.name).cloned().unwrap_or_default();
    let urls: BTreeSet<Url> =
        members.into_iter().filter(|(name, _)| *name != asked.name).flat_map(|(_, urls)| urls).collect();
    let is_joining = asked.state == ClusterState::Existing;
    let dial = if is_joining { times::DIAL } else { FOUNDER_DIAL };
    let mut asking = JoinSet::new();
    for url in urls {
        let dialer = dialer.clone();
        asking.spawn(async move { (ask(&dialer, &url, dial).await, url) });
    }
    let mut first = None;
    while let Some(answered) = asking.join_next().await {
        match answered {
            Ok((Ok(others), _)) if is_joining && has_served(&others, &own) => {
                first.get_or_insert(others);
            }
            Ok((Ok(others), _)) => return Some(others),
            Ok((Err(error), url)) if is_joining => {
                tracing::warn!(url = url.as_str(), %error, "failed to get cluster response");
            }
            // Most likely the peer is not running yet.
            Ok((Err(error), url)) => tracing::debug!(url = url.as_str(), %error, "no member there"),
            Err(error) => tracing::warn!(%error, "a member was not asked"),
        }
    }
    first
}

/// Whether a member at these peer URLs has published client URLs, which means that it has started before.
fn has_served(others: &RunningCluster, own: &[Url]) -> bool {
    let is_at_own = |url: &String| own.iter().any(|own| own.as_str() == url);
    others.members.iter().any(|member| !member.client_urls.is_empty() && member.peer_urls.iter().any(is_at_own))
}

async fn ask(dialer: &Dialer, url: &Url, dial: Duration) -> io::Result<RunningCluster> {
    let mut connection = timeout(dial, Connection::open(dialer, url)).await.map_err(|_| io::ErrorKind::TimedOut)??;
    let request = Request::get("/members").body(says(Bytes::new())).map_err(io::Error::other)?;
    let reply = connection.ask(request, times::ANSWER).await?;
    if !reply.status().is_success() {
        return Err(io::Error::other(format!("status {}", reply.status())));
    }
    let header =
        reply.headers().get("X-Etcd-Cluster-ID").and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok());
    let cluster = ClusterId(header.ok_or_else(|| io::Error::other("no cluster id"))?);
    let members = member::decode_list(&rest(reply).await?)?;
    // A peer that has just joined has not received the membership yet.
    if members.is_empty() {
        return Err(io::Error::other("it knows no members yet"));
    }
    Ok(RunningCluster { cluster, members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use detcd_core::membership::Member;
    use detcd_io::boot::url;

    #[test]
    fn a_member_that_has_served_is_known_by_its_place() {
        let member = |url: &str, clients: &[&str]| Member {
            peer_urls: vec![url.to_owned()],
            client_urls: clients.iter().map(|&url| url.to_owned()).collect(),
            ..Member::default()
        };
        let told = |members| RunningCluster { cluster: ClusterId(1), members };
        let own = url::parse_list("http://1.1.1.1:1").unwrap();
        let (here, elsewhere) = ("http://1.1.1.1:1", "http://2.2.2.2:2");
        assert!(has_served(&told(vec![member(here, &["http://c:1"])]), &own));
        assert!(!has_served(&told(vec![member(here, &[]), member(elsewhere, &["http://c:1"])]), &own));
    }
}
