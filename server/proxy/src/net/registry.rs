//! Membership: endpoint auto-sync, and the proxies' registrations under `--resolver-prefix`.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::account::Account;
use super::cluster::MEMBER_LIST;
use super::dial::parse_endpoint;
use super::flags::Flags;
use super::pool::RANGE;
use crate::service::{Upstream as _, lock};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After this time, MemberList returns the proxies that were last known.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Replaces the endpoints with the client URLs of the started voters.
pub(super) async fn sync_endpoints(account: Arc<Account>, interval: Option<Duration>) {
    let Some(interval) = interval else { return };
    let mut last_skipped = Vec::new();
    loop {
        sleep(interval).await;
        match account.call(MEMBER_LIST, pb::MemberListRequest { linearizable: true }).await {
            Ok(pb::MemberListResponse { members, .. }) => {
                let urls = members.iter().filter(|member| !member.is_learner).flat_map(|member| &member.client_ur_ls);
                let urls = urls.flat_map(|url| parse_endpoint(url, account.cluster.pool.tls.is_configured()));
                let (urls, skipped): (Vec<_>, Vec<_>) = urls.partition(|url| account.cluster.pool.permits(url));
                for url in skipped.iter().filter(|url| !last_skipped.contains(*url)) {
                    let hint = "give the member an https URL in --advertise-client-urls";
                    tracing::warn!(url = url.as_str(), hint, "ignoring a member's plaintext URL");
                }
                last_skipped = skipped;
                if !urls.is_empty() {
                    account.cluster.pool.set_endpoints(urls);
                }
            }
            Err(status) => {
                tracing::warn!(error = status.message(), "failed to sync endpoints; keeping the current ones")
            }
        }
    }
}

#[derive(Clone)]
pub(super) struct Registry {
    /// The advertised address. If it is empty, MemberList is forwarded.
    pub(super) address: String,
    host_name: String,
    prefix: String,
    ttl: i64,
    last_known: Arc<Mutex<Vec<pb::Member>>>,
}

fn member(name: &str, address: &str) -> pb::Member {
    pb::Member { name: name.to_owned(), client_ur_ls: vec![address.to_owned()], ..Default::default() }
}

/// Parses the JSON of etcd's `naming/endpoints` package. The metadata is JSON inside a string.
fn parse_registration(value: &[u8]) -> Option<pb::Member> {
    let registration: Value = serde_json::from_slice(value).ok()?;
    let metadata: Value = serde_json::from_str(registration["Metadata"].as_str()?).ok()?;
    Some(member(metadata["name"].as_str()?, registration["Addr"].as_str()?))
}

impl Registry {
    pub(super) fn new(flags: &Flags) -> Result<Self, String> {
        let (address, prefix) =
            (flags.text("advertise-client-url").to_owned(), flags.text("resolver-prefix").to_owned());
        let ttl = flags.integer("resolver-ttl");
        let host_name = dns_lookup::get_hostname().unwrap_or_default();
        match (prefix.is_empty(), ttl > 0) {
            (false, false) => Err(format!("invalid resolver-ttl {ttl}; --resolver-prefix needs a positive one")),
            (true, true) => Err("invalid resolver-prefix \"\"; --resolver-ttl needs one".to_owned()),
            (false, _) if address.is_empty() => {
                Err("invalid advertise-client-url \"\"; --resolver-prefix needs one".to_owned())
            }
            _ => Ok(Self { address, host_name, prefix, ttl, last_known: Arc::default() }),
        }
    }

    pub(super) async fn stay_registered(self, account: Arc<Account>) {
        if self.prefix.is_empty() {
            return;
        }
        loop {
            let Err(status) = self.register(&account).await;
            tracing::warn!(error = status.message(), "failed to register under --resolver-prefix; retrying");
            sleep(RETRY_DELAY).await;
        }
    }

    async fn register(&self, account: &Account) -> Result<Infallible, Status> {
        let grant = pb::LeaseGrantRequest { ttl: self.ttl, id: 0 };
        let lease: pb::LeaseGrantResponse = account.call("/etcdserverpb.Lease/LeaseGrant", grant).await?;
        let address = json!(self.address);
        let metadata = json!(json!({ "name": self.host_name }).to_string());
        let put = pb::PutRequest {
            key: format!("{}/{}", self.prefix, self.address).into(),
            value: format!(r#"{{"Op":0,"Addr":{address},"Metadata":{metadata}}}"#).into(),
            lease: lease.id,
            ..Default::default()
        };
        let _: pb::PutResponse = account.call("/etcdserverpb.KV/Put", put).await?;
        tracing::info!(addr = self.address, "lease-ttl" = self.ttl, "registered session with lease");
        while account.with_token(|caller| account.cluster.renew(caller, lease.id)).await?.ttl > 0 {
            sleep(Duration::from_secs(lease.ttl.unsigned_abs()) / 3).await;
        }
        Err(Status::not_found("the lease expired"))
    }

    /// The registered proxies, or else this one.
    pub(super) async fn member_list(&self, account: &Account) -> pb::MemberListResponse {
        let (key, range_end) = (format!("{}/", self.prefix).into(), format!("{}0", self.prefix).into());
        let request = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
        if !self.prefix.is_empty()
            && let Ok(Ok(response)) = timeout(LIST_TIMEOUT, account.call::<pb::RangeResponse>(RANGE, request)).await
        {
            *lock(&self.last_known) = response.kvs.iter().filter_map(|kv| parse_registration(&kv.value)).collect();
        }
        let mut members = lock(&self.last_known).clone();
        if members.is_empty() {
            members.push(member(&self.host_name, &self.address));
        }
        pb::MemberListResponse { header: None, members }
    }
}
