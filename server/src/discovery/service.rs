//! Discovers the initial members through a discovery service: another cluster in which each member registers a key
//! under a shared token.
//!
//! The keys are the same as etcd's: `/_etcd/registry/TOKEN/_config/size`, and `…/members/ID` with the value `name=url`.
//!
//! Invariant: the initial members are the first `size` keys by create revision, so every member computes the same list.

use std::time::Duration;

use bytes::Bytes;
use detcd_io::boot::identity::member_id;
use detcd_io::boot::options::{ClusterState, StartOptions, cluster_of_one, parse_members};
use detcd_io::boot::url::Url;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::auth_client::AuthClient;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use detcd_proto::mvccpb::KeyValue;
use detcd_server::config::discovery::{Login, Service};
use detcd_server::tls::client;
use tokio::time::sleep;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::DiscoveryError;
use crate::transport::channel::{cause, channel};

/// The interval for polling the registrations, and the initial retry backoff.
const PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// The reason an attempt failed.
#[derive(Debug, thiserror::Error)]
enum Setback {
    #[error(transparent)]
    Final(#[from] DiscoveryError),
    #[error("{0}")]
    Passing(String),
}

impl From<Status> for Setback {
    fn from(status: Status) -> Self {
        // A token from before an auth change fails with the same code as a wrong password, but a retry fixes it.
        let is_outdated = status.message().ends_with("revision of auth store is old");
        match status.code() {
            Code::PermissionDenied | Code::InvalidArgument if !is_outdated => {
                DiscoveryError::Denied(cause(&status)).into()
            }
            _ => Self::Passing(cause(&status)),
        }
    }
}

/// Registers this member and waits indefinitely for the service and the other members. Returns them in
/// `--initial-cluster` format.
pub(super) async fn founders(service: &Service, asked: &StartOptions) -> Result<String, DiscoveryError> {
    if asked.state == ClusterState::Existing {
        return Err(DiscoveryError::Joining);
    }
    let mut pause = PAUSE;
    loop {
        for url in &service.endpoints {
            match async { Registry::open(service, url).await?.found(asked).await }.await {
                Ok(founders) => return Ok(founders),
                Err(Setback::Final(error)) => return Err(error),
                Err(Setback::Passing(error)) => {
                    let hint = "see that it runs, and that --discovery-endpoints and the flags for its TLS are right";
                    tracing::warn!(endpoint = url.as_str(), error, hint, "retry connecting to discovery service");
                }
            }
        }
        sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// One cluster's discovery keys, accessed through one endpoint of the service.
struct Registry {
    kv: KvClient<Channel>,
    auth_token: Option<AsciiMetadataValue>,
    prefix: String,
}

impl Registry {
    async fn open(service: &Service, url: &Url) -> Result<Self, Setback> {
        let tls = || client::config(service.identity.as_ref(), service.trusted.as_deref(), service.skips_verification);
        let tls = url.scheme().is_secure().then(tls).transpose().map_err(DiscoveryError::Tls)?;
        let (channel, mut auth_token) = (channel(url, tls, service.timeouts), None);
        if let Some(Login { name, password }) = service.login.clone() {
            match AuthClient::new(channel.clone()).authenticate(pb::AuthenticateRequest { name, password }).await {
                // The service has authentication disabled.
                Err(status) if status.code() == Code::FailedPrecondition => {}
                answer => auth_token = answer?.get_ref().token.parse().ok(),
            }
        }
        let prefix = format!("/_etcd/registry/{}", service.token.trim_matches('/'));
        Ok(Self { kv: KvClient::new(channel), auth_token, prefix })
    }

    async fn found(&self, asked: &StartOptions) -> Result<String, Setback> {
        let own_key = format!("{}/members/{}", self.prefix, member_id(&asked.advertise_peer_urls, &asked.token));
        let (own, mut told, mut has_put) = (cluster_of_one(&asked.name, &asked.advertise_peer_urls), 0, false);
        loop {
            let size = self.size().await?;
            let founders = self.first(size).await?;
            let registered = founders.iter().find(|(key, _)| *key == own_key);
            if registered.is_none() && founders.len() == size {
                return Err(DiscoveryError::Full.into());
            }
            check(&founders, (&own_key, &asked.name))?;
            if registered.is_none_or(|(_, urls)| *urls != own) {
                if std::mem::replace(&mut has_put, true) && registered.is_some() {
                    return Err(DiscoveryError::UrlTaken.into());
                }
                let put =
                    pb::PutRequest { key: own_key.clone().into(), value: own.clone().into(), ..Default::default() };
                self.kv.clone().put(self.request(put)).await?;
            } else if founders.len() == size {
                return Ok(founders.into_iter().map(|(_, urls)| urls).collect::<Vec<_>>().join(","));
            } else if std::mem::replace(&mut told, founders.len()) != founders.len() {
                tracing::info!(found = told, needed = size, "waiting for peers from discovery service");
            }
            sleep(PAUSE).await;
        }
    }

    async fn size(&self) -> Result<usize, Setback> {
        let key = format!("{}/_config/size", self.prefix);
        let found = self.range(key.clone(), String::new()).await?;
        let Some(found) = found.first() else { return Err(DiscoveryError::NoSize { key }.into()) };
        Ok(text(&found.value).parse().ok().filter(|size| *size > 0).ok_or(DiscoveryError::BadSize { key })?)
    }

    /// The keys and values of the first `size` registrations. As in etcd, values that are not `name=url` are skipped.
    async fn first(&self, size: usize) -> Result<Vec<(String, String)>, Setback> {
        let mut all = self.range(format!("{}/members/", self.prefix), format!("{}/members0", self.prefix)).await?;
        all.sort_by_key(|kv| kv.create_revision);
        let founders = all.iter().filter(|kv| kv.value.contains(&b'='));
        Ok(founders.take(size).map(|kv| (text(&kv.key), text(&kv.value))).collect())
    }

    async fn range(&self, key: String, end: String) -> Result<Vec<KeyValue>, Status> {
        let range = pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
        Ok(self.kv.clone().range(self.request(range)).await?.into_inner().kvs)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.auth_token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Rejects duplicate names, which would be parsed as one member with two URLs.
fn check(founders: &[(String, String)], (own_key, own_name): (&str, &str)) -> Result<(), DiscoveryError> {
    let mut names = vec![own_name.to_owned()];
    for (key, urls) in founders.iter().filter(|(key, _)| key != own_key) {
        let named = parse_members(urls).map_err(|_| DiscoveryError::BadFounder { key: key.clone() })?;
        if names.iter().any(|name| named.contains_key(name)) {
            return Err(DiscoveryError::NameTaken { key: key.clone() });
        }
        names.extend(named.into_keys());
    }
    Ok(())
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).trim().to_owned()
}
