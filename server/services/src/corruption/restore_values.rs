//! Restores corrupt values from peers, while the member keeps serving and voting.
//!
//! A row of table `key` never changes, so any peer's copy will do if it matches the checksum that this member stored.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::integrity::{RestoreAttempts, Tally};
use detcd_io::clock::Instant;
use detcd_io::fault::Fault;
use detcd_io::marks::Mark;
use detcd_io::store::backend::Backend;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked::row::{checksum, describe};
use detcd_io::store::health::CORRUPT_VALUES_MAX;
use detcd_io::wal::Metadata;
use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_all};
use tokio::sync::Mutex;

use crate::context::ServerContext;

/// The first retries come soon: once the peers have compacted the row, only a new store helps.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Each request takes several round trips, and each response holds a value outside the memory budget.
const CONCURRENT_MAX: usize = 4;

/// Runs until the member stops, or halts it so that its whole store is replaced.
pub async fn run<B: Backend>(member: ServerContext<B>) {
    tokio::select! {
        biased;
        () = member.driver().stopped() => {}
        fault = restore_until_fatal(&member) => {
            member.driver().state().store_health().on_fatal_read_error(&fault);
            drop(member.fail(fault));
        }
    }
}

async fn restore_until_fatal<B: Backend>(member: &ServerContext<B>) -> Fault {
    let health = member.driver().state().store_health();
    let started = Instant::now();
    // The committer's queue has space for one restore.
    let committer = Mutex::new(());
    let mut pending = BTreeMap::new();
    let mut retry_delay = RETRY_DELAY_MIN;
    loop {
        if pending.is_empty() {
            health.value_reported().await;
            retry_delay = RETRY_DELAY_MIN;
        } else {
            tokio::time::sleep(retry_delay).await;
            retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay);
        }
        for key in health.take_corrupt_values() {
            pending.entry(key).or_insert_with_key(|key| {
                let hint = "check this machine's disk and memory";
                tracing::error!(
                    row = describe(Bucket::Key, key),
                    hint,
                    "found a corrupt value; asking the peers for it"
                );
                RestoreAttempts::default()
            });
        }
        if CORRUPT_VALUES_MAX < pending.len() {
            return Fault::store_corrupt(format!("{} values are corrupt", pending.len()));
        }
        let mut round = Vec::from_iter(std::mem::take(&mut pending));
        for chunk in round.chunks_mut(CONCURRENT_MAX) {
            let restores: Vec<_> =
                chunk.iter_mut().map(|(key, attempts)| restore(member, key, attempts, started, &committer)).collect();
            for (result, (key, attempts)) in join_all(restores).await.into_iter().zip(chunk) {
                match result {
                    Ok(true) => {}
                    Ok(false) => drop(pending.insert(key.clone(), *attempts)),
                    Err(fault) => return fault,
                }
            }
        }
        health.unrestored_values.store(pending.len() as u64, Ordering::Relaxed);
    }
}

/// Makes one attempt. Returns whether the corrupt row is gone.
async fn restore<B: Backend>(
    member: &ServerContext<B>,
    key: &Bytes,
    attempts: &mut RestoreAttempts,
    started: Instant,
    committer: &Mutex<()>,
) -> Result<bool, Fault> {
    let Err(fault) = member.store().backend().get(Bucket::Key, key) else {
        let _guard = committer.lock().await;
        return Ok(member.driver().restore_value(key.clone(), None).await);
    };
    let Some(corrupt) = fault.corrupt_value() else { return Err(fault) };
    let requester = Metadata { member: member.identity().member, cluster: member.identity().cluster };
    let membership = member.store().membership();
    let (mut voters, mut learners) = (Tally::default(), Tally::default());
    let mut requests = Vec::new();
    for peer in membership.iter().filter(|peer| peer.id != requester.member) {
        let is_learner = peer.is_learner;
        let tally = if is_learner { &mut learners } else { &mut voters };
        tally.asked += 1;
        let request = member.forward().row(peer.peer_urls.clone(), requester, key.clone());
        requests.push(request.map(move |response| (response, is_learner)));
    }
    // The first good copy counts, so a peer that is down delays nothing.
    while !requests.is_empty() {
        let ((response, is_learner), _, rest) = select_all(requests).await;
        requests = rest;
        match response {
            Ok(Some(value)) if checksum(Bucket::Key, key, &value) == corrupt.checksum => {
                let _guard = committer.lock().await;
                return Ok(write(member, key, value).await);
            }
            Ok(_) if is_learner => learners.lacking += 1,
            Ok(_) => voters.lacking += 1,
            Err(_) => {}
        }
    }
    let blocks_apply = member.driver().state().store_health().is_apply_blocked.load(Ordering::Relaxed);
    if attempts.on_failed(started.elapsed(), voters, learners, blocks_apply) { Err(fault) } else { Ok(false) }
}

async fn write<B: Backend>(member: &ServerContext<B>, key: &Bytes, value: Bytes) -> bool {
    let is_written = member.driver().restore_value(key.clone(), Some(value)).await;
    if is_written {
        Mark::ValueRestored.hit();
        member.driver().state().store_health().restored_values.fetch_add(1, Ordering::Relaxed);
        tracing::info!(row = describe(Bucket::Key, key), "restored a value from a peer");
    }
    is_written
}
