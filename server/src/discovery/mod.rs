//! Discovers the initial members from DNS ([`srv`]) or from another cluster ([`service`]). They may include etcd
//! members.
//!
//! Invariant: discovery runs only on a member's first start, before anything is written. Its result replaces
//! `--initial-cluster` and is validated in the same way.

mod service;
mod srv;

use detcd_io::boot::options::StartOptions;
use detcd_server::config::discovery::Discovery;

use crate::transport::tls::Unusable;

/// A discovery failure that is permanent, or that persisted through retries.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    #[error("--discovery-srv and --discovery-srv-name make no name for DNS: {0}")]
    BadDomain(String),
    #[error("error setting up initial cluster: error querying DNS SRV records: {0}")]
    NoRecords(String),
    #[error(
        "error setting up initial cluster: cannot find local etcd member {name:?} in SRV records: they have {listed}, and not {advertised}"
    )]
    NotListed { name: String, listed: String, advertised: String },
    #[error("discovery URL should not be set when joining existing initial cluster")]
    Joining,
    #[error(transparent)]
    Tls(#[from] Unusable),
    #[error("the discovery service refuses: {0}")]
    Denied(String),
    #[error("discovery: size key not found")]
    NoSize { key: String },
    #[error("discovery: size key is bad")]
    BadSize { key: String },
    #[error("discovery: invalid peer URL")]
    BadFounder { key: String },
    #[error("discovery: another founder has registered with the same name")]
    NameTaken { key: String },
    #[error("discovery: another founder has registered with the same peer URL")]
    UrlTaken,
    #[error("discovery: cluster is full")]
    Full,
    #[error("discovery token was already used: this member has run in the cluster that was founded with it")]
    TokenUsed,
}

impl DiscoveryError {
    /// The `reason` label of `etcd_bootstrap_errors_total`.
    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::BadDomain(_) | Self::NoRecords(_) | Self::NotListed { .. } => "discovery_srv",
            Self::Full => "discovery_full",
            Self::TokenUsed => "discovery_token_used",
            _ => "discovery_service",
        }
    }

    /// Whether the token has already been used to bootstrap a cluster.
    pub(crate) const fn is_token_reuse(&self) -> bool {
        matches!(self, Self::Full | Self::TokenUsed)
    }

    /// The remedy, for the log.
    pub(crate) fn hint(&self) -> String {
        match self {
            Self::BadDomain(_) => "give the domain alone, as in --discovery-srv example.com".to_owned(),
            Self::NoRecords(_) => "add a record for each member, and look at them from this machine with dig SRV".to_owned(),
            Self::NotListed { .. } => "a record must lead to the address and port in --initial-advertise-peer-urls: under _etcd-server-ssl for https, under _etcd-server for http".to_owned(),
            Self::Joining => "discovery only founds clusters: to join one, give the --initial-cluster that 'member add' prints".to_owned(),
            Self::Tls(unusable) => unusable.hint.clone(),
            Self::Denied(_) => "--discovery-user and --discovery-password, or --discovery-cert, must be of a user who may read and write /_etcd/registry/".to_owned(),
            Self::NoSize { key } | Self::BadSize { key } => format!("put the number of founders into the key {key} of the discovery service, or correct --discovery-token"),
            Self::BadFounder { key } => format!("delete the key {key} of the discovery service, or take a new token"),
            Self::NameTaken { key } => format!("give each founder its own --name; if that one is this member at an earlier address, delete the key {key} of the discovery service"),
            Self::UrlTaken => "give each founder its own --initial-advertise-peer-urls".to_owned(),
            Self::Full => "a token founds one cluster: take a new one for a new cluster, or join this one by 'member add' and --initial-cluster-state=existing".to_owned(),
            Self::TokenUsed => "it has lost its data directory: remove it and add it anew, with --initial-cluster-state=existing. A new cluster needs a new token".to_owned(),
        }
    }
}

/// Runs discovery and sets the initial cluster in the start options.
pub(crate) async fn discover(discovery: &Discovery, asked: &mut StartOptions) -> Result<(), DiscoveryError> {
    asked.initial_cluster = match discovery {
        Discovery::Dns { domain, suffix } => srv::founders(domain, suffix, asked).await?,
        Discovery::Service(service) => {
            asked.token.clone_from(&service.token);
            service::founders(service, asked).await?
        }
    };
    tracing::info!("initial-cluster" = asked.initial_cluster, "discovered the cluster");
    Ok(())
}
