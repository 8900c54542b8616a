//! Checks prefix quotas: usage accounting survives faults, and concurrent writes cannot exceed a quota.
//!
//! While the seed's faults run, clients write under a prefix, and set and remove its quota. After healing, every member
//! must have counted exactly what the prefix holds. Then a burst of puts through one member must stop at the quota.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::quota::tenant::Usage;
use detcd_proto::etcdserverpb as pb;

use super::members::Cluster;
use super::sweep::POLL_INTERVAL;
use crate::check::{Invariant, Violation};
use crate::clients::context::ClientContext;
use crate::clients::link::Link;
use crate::clients::start::spawn_on_node;
use crate::random::rng_for;
use crate::record::{NO_SPACE, Recorder, Trace, TraceOutput};
use crate::scenario::options::{Kind, Options};
use crate::scenario::overrides::Overrides;
use crate::supervise::{Members as _, client_context, run_on_thread};

/// A short run with fixed membership and no backend quota.
const OVERRIDES: &str = "operations,store-faults,laggard,quota,crowd,large-values,trouble=10";
const PREFIX: &[u8] = b"t/";
const PREFIX_END: &[u8] = b"t0";
const QUOTA_KEY: &[u8] = b"/_detcd/quota/t/";
const KEYS_MAX: u64 = 20;
const WRITERS: u64 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for abandoned requests to finish, and for every member to apply and count.
const SETTLE_TIME: Duration = Duration::from_secs(12);

/// Runs the scenario.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64, output: TraceOutput) -> Result<(), Violation> {
    let options = Overrides::parse(OVERRIDES).expect("the overrides are valid").options_for(Kind::Cluster, seed);
    run_on_thread(seed, move || async move { run_steps(&options, Trace::new(output)).await })?
}

async fn run_steps(options: &Options, trace: Trace) -> Result<(), Violation> {
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, None, &trace, &recorder);
    let context = client_context(options, &cluster.worlds, &trace, &recorder);
    for id in 1..=WRITERS {
        spawn_on_node(&format!("client {id}"), 1, id, write_until_shutdown(id, Arc::clone(&context)));
    }
    cluster.inject_faults(options).await?;
    context.shutdown.request();
    cluster.heal(&context).await?;
    cluster.run_for(SETTLE_TIME).await?;

    let link = context.link();
    cluster
        .supervise(POLL_INTERVAL, async move { link.put(&set_quota()).await.expect("all faults are healed") })
        .await?;
    cluster.run_for(SETTLE_TIME).await?;
    let link = context.link();
    let actual = cluster.supervise(POLL_INTERVAL, async move { usage(&link).await }).await?;
    for (member, _) in (0..cluster.worlds.len()).filter_map(|slot| cluster.net.server_at(slot)) {
        let counted = member.store().tenants().all().get(PREFIX).and_then(|tenant| tenant.used());
        if counted != Some(actual) {
            let id = member.identity().member;
            return Err(violation(format!("{id} counted {counted:?}, but the prefix holds {actual:?}")));
        }
    }
    cluster.supervise(POLL_INTERVAL, fill(context)).await?
}

async fn write_until_shutdown(id: u64, context: Arc<ClientContext>) {
    let link = context.link();
    let mut rng = rng_for(context.client_seed(id), "tenant");
    while !context.shutdown.is_requested() {
        link.select_member(rng.draw(0, link.member_count() as u64 - 1) as usize);
        let key = key(rng.draw(0, 2 * KEYS_MAX));
        let choice = rng.draw(0, 99);
        let bytes = rng.draw(0, 300) as usize;
        let request = async {
            match choice {
                0 => link.delete_range(&delete(Bytes::from_static(QUOTA_KEY), b"")).await.map(drop),
                1..6 => link.put(&set_quota()).await.map(drop),
                6..9 => link.delete_range(&delete(key, PREFIX_END)).await.map(drop),
                9..30 => link.delete_range(&delete(key, b"")).await.map(drop),
                _ => link.put(&put(key, bytes)).await.map(drop),
            }
        };
        // Any outcome is allowed during faults.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
        tokio::time::sleep(Duration::from_millis(rng.draw(1, 60))).await;
    }
}

/// Empties the prefix and overfills it through one member: first concurrently, then one put at a time.
async fn fill(context: Arc<ClientContext>) -> Result<(), Violation> {
    let first_member = || {
        let link = context.link();
        link.select_member(0);
        link
    };
    let link = first_member();
    link.delete_range(&delete(Bytes::from_static(PREFIX), PREFIX_END)).await.expect("all faults are healed");
    let spawn_put = |number| {
        let link = first_member();
        tokio::spawn(async move { link.put(&put(key(number), 1)).await })
    };
    let burst: Vec<_> = (0..3 * KEYS_MAX).map(spawn_put).collect();
    let mut results = Vec::new();
    for task in burst {
        results.push(task.await.expect("a panic ends the run"));
    }
    // A write counts twice between its apply and its response, so the burst may stop short of the quota.
    for number in 3 * KEYS_MAX..=4 * KEYS_MAX {
        results.push(link.put(&put(key(number), 1)).await);
    }
    if let Some(status) =
        results.iter().filter_map(|result| result.as_ref().err()).find(|status| status.message() != NO_SPACE)
    {
        return Err(violation(format!("a put failed with {status}")));
    }
    let accepted = results.iter().flatten().count() as u64;
    let stored = usage(&link).await.keys;
    if (accepted, stored) != (KEYS_MAX, KEYS_MAX as i64) {
        return Err(violation(format!("a quota of {KEYS_MAX} keys accepted {accepted} puts and holds {stored} keys")));
    }
    Ok(())
}

async fn usage(link: &Link) -> Usage {
    let (key, range_end) = (Bytes::from_static(PREFIX), Bytes::from_static(PREFIX_END));
    let response = link.range(&pb::RangeRequest { key, range_end, ..Default::default() }).await;
    let kvs = response.expect("all faults are healed").kvs;
    Usage { bytes: kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as i64).sum(), keys: kvs.len() as i64 }
}

fn key(number: u64) -> Bytes {
    format!("t/{number}").into()
}

fn put(key: Bytes, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key, value: vec![0; bytes].into(), ..Default::default() }
}

fn set_quota() -> pb::PutRequest {
    let value = format!(r#"{{"keys":{KEYS_MAX}}}"#).into();
    pb::PutRequest { key: Bytes::from_static(QUOTA_KEY), value, ..Default::default() }
}

fn delete(key: Bytes, range_end: &'static [u8]) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key, range_end: Bytes::from_static(range_end), prev_kv: false }
}

fn violation(message: String) -> Violation {
    Violation::new(Invariant::Quota, message)
}
