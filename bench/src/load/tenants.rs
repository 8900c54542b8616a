//! Multi-tenant load: the generator's keys belong to nine quiet tenants, and a tenth writes as fast as it can.

use std::net::SocketAddr;

use detcd_proto::etcdserverpb::PutRequest;
use tokio::task::JoinSet;

use super::client::{Caller, Response};
use super::requests::{Rpc, key};
use super::run::LoadError;

/// The noisy tenant's rate limit, in requests per second.
pub const NOISY_RATE: u64 = 500;
const NOISY_PREFIX: &str = "noisy/";
const QUIET_TENANTS: u64 = 9;

/// The largest key count, up to `keys`, that divides evenly among the nine prefixes.
pub fn quiet_keys(keys: u64) -> u64 {
    QUIET_TENANTS * 10_u64.pow(suffix_digits(keys))
}

/// Number of key digits after a quiet tenant's prefix.
fn suffix_digits(keys: u64) -> u32 {
    (keys / QUIET_TENANTS).max(1).ilog10()
}

/// Sets the quotas. The quiet tenants never reach theirs. etcd treats quota keys as ordinary keys.
pub async fn set_quotas(server: SocketAddr, keys: u64) -> Result<(), LoadError> {
    let mut caller = Caller::connect(server).await?;
    let digits = suffix_digits(keys);
    let quiet = (0..QUIET_TENANTS).map(|tenant| {
        let first = key(tenant * 10_u64.pow(digits));
        (first[..first.len() - digits as usize].to_vec(), 1_000_000)
    });
    for (prefix, rate) in quiet.chain([(NOISY_PREFIX.into(), NOISY_RATE)]) {
        let key = [b"/_detcd/quota/", &prefix[..]].concat();
        let value = format!(r#"{{"bytes":2000000000,"rate":{rate}}}"#);
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        if let Response::Refused(refusal) = caller.unary(Rpc::Put.path(), &put).await? {
            return Err(LoadError::Refused { count: 1, refusal });
        }
    }
    Ok(())
}

/// Runs closed-loop puts for the noisy tenant, ignoring error statuses.
pub(super) async fn flood(caller: &Caller, clients: usize) -> Result<(), LoadError> {
    let mut tasks = JoinSet::<Result<(), LoadError>>::new();
    for client in 0..clients {
        let mut caller = caller.clone();
        let key = format!("{NOISY_PREFIX}{client}");
        let put = PutRequest { key: key.into(), value: vec![0; 1024].into(), ..PutRequest::default() };
        tasks.spawn(async move {
            loop {
                caller.unary(Rpc::Put.path(), &put).await?;
            }
        });
    }
    tasks.join_next().await.unwrap_or(Ok(Ok(())))?
}
