//! The startup options that determine which member of which cluster this process is.
//!
//! Invariant: nothing here is validated yet. etcd reads the initial cluster only when there is no WAL, so an existing
//! member must start whatever these flags now say. Validation belongs to the planner.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use detcd_core::membership::Member;

use super::identity::ClusterId;
use super::plan::Create;
use super::url::{self, Url, UrlError};

/// `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum ClusterState {
    /// All members bootstrap together.
    New,
    /// This member joins a running cluster.
    Existing,
}

/// Whether the existing membership is kept.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Recovery {
    /// A normal start, which keeps all members.
    Ordinary,
    /// `--force-new-cluster`: keep only this member. A member that has never run bootstraps as usual.
    ForceNewCluster,
}

/// Everything that the planner needs from flags, environment and configuration file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StartOptions {
    /// `--name`.
    pub name: String,
    /// `--initial-cluster`, as text.
    pub initial_cluster: String,
    /// `--initial-cluster-token`.
    pub token: String,
    /// `--initial-cluster-state`.
    pub state: ClusterState,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<Url>,
    /// `--max-learners`.
    pub learners_max: usize,
    /// Whether to force a new cluster.
    pub recovery: Recovery,
    /// The membership reported by members of the initial cluster that are already running. Queried only when nothing is
    /// on disk.
    pub running_cluster: Option<RunningCluster>,
    /// The identity that automatic membership has assigned to an empty member. It replaces the initial cluster.
    pub assigned: Option<Create>,
    /// The addresses of the hosts in [`StartOptions::hosts_to_resolve`], by `host:port`. A missing entry means that the
    /// lookup failed.
    pub resolved: BTreeMap<String, SocketAddr>,
}

/// A running cluster, as reported by one of its members.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RunningCluster {
    pub cluster: ClusterId,
    pub members: Vec<Member>,
}

/// The members of an initial cluster by name, each with its sorted peer URLs.
pub type Members = BTreeMap<String, Vec<Url>>;

/// Parses `name=url,name=url,…`. A name may be repeated; empty parts are skipped.
///
/// # Errors
/// Returns the error of the first invalid URL.
pub fn parse_members(text: &str) -> Result<Members, UrlError> {
    let mut members = Members::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, url) = part.split_once('=').unwrap_or((part, ""));
        members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
    }
    for urls in members.values_mut() {
        urls.sort();
    }
    Ok(members)
}

/// The default initial cluster of a single member: `name=url` for each URL.
#[must_use]
pub fn single_member_cluster(name: &str, urls: &[Url]) -> String {
    urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
}

impl StartOptions {
    /// The `host:port`s that the caller must resolve before planning, to decide whether the advertised URLs match the
    /// initial cluster. Usually empty, because both are usually the same text.
    #[must_use]
    pub fn hosts_to_resolve(&self) -> Vec<String> {
        let Ok(members) = parse_members(&self.initial_cluster) else {
            return Vec::new();
        };
        let Some(in_cluster) = members.get(&self.name) else {
            return Vec::new();
        };
        let mut advertised = self.advertise_peer_urls.clone();
        advertised.sort();
        if &advertised == in_cluster || advertised.len() != in_cluster.len() {
            return Vec::new();
        }
        let mut names: Vec<String> = advertised
            .iter()
            .chain(in_cluster)
            .filter(|url| url.named_host().is_some())
            .map(|url| url.authority().to_owned())
            .collect();
        names.sort();
        names.dedup();
        names
    }

    /// The advertised URLs, sorted and joined by commas.
    #[must_use]
    pub fn advertised(&self) -> String {
        let mut urls = self.advertise_peer_urls.clone();
        urls.sort();
        url::join(&urls)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(cluster: &str, advertise: &str) -> StartOptions {
        StartOptions {
            name: "a".to_owned(),
            initial_cluster: cluster.to_owned(),
            token: "t".to_owned(),
            state: ClusterState::New,
            advertise_peer_urls: url::parse_list(advertise).unwrap(),
            learners_max: 1,
            recovery: Recovery::Ordinary,
            resolved: BTreeMap::new(),
            running_cluster: None,
            assigned: None,
        }
    }

    #[test]
    fn initial_cluster_is_grouped_by_name_and_sorted() {
        let members = parse_members("b=http://h:2,,a=http://h:9,b=http://h:1").unwrap();
        assert_eq!(members.keys().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(url::join(&members["b"]), "http://h:1,http://h:2");
        assert!(parse_members("a").is_err());
        assert_eq!(parse_members(""), Ok(Members::new()));
        assert_eq!(single_member_cluster("a", &members["b"]), "a=http://h:1,a=http://h:2");
    }

    #[test]
    fn hosts_are_resolved_only_when_urls_differ() {
        assert_eq!(options("a=http://node:1", "http://node:1").hosts_to_resolve(), Vec::<String>::new());
        assert_eq!(options("a=http://node:1", "http://10.0.0.1:1").hosts_to_resolve(), ["node:1"]);
        assert_eq!(options("b=http://node:1", "http://10.0.0.1:1").hosts_to_resolve(), Vec::<String>::new());
        assert_eq!(options("a=http://localhost:1", "http://127.0.0.1:1").hosts_to_resolve(), Vec::<String>::new());
    }
}
