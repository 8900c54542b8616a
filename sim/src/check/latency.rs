//! Latency oracle: without faults, every request completes within a budget of virtual time, regardless of background
//! work.
//!
//! Computation takes no virtual time, so only waiting shows up: a lock held across an fsync, a queue that is not
//! drained, a needless pause, or an extra round trip. Compactions, snapshots, defragmentation, unsynced watchers,
//! members that are catching up and a follower with a slow disk must not add latency. (Requests sent to that follower
//! do wait for its disk.)

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;

use super::quiet_period::QuietPeriod;
use super::{Invariant, Violation};
use crate::record::leases::{LeaseHistory, LeaseOperation, LeaseOutcome, Span};
use crate::record::{History, KvRequest, Outcome, WatchRecorder, WatcherHistory};
use crate::scenario::options::Options;

/// The maximum latency of a request. In 240 runs of all kinds, the slowest took 28 ms: a few fsyncs and messages of up
/// to 1 ms each, plus a batch in progress.
const BUDGET: Duration = Duration::from_millis(60);
/// A watcher that receives a revision within this delay of other clients counts as synced. In 86 runs of all kinds, no
/// such watcher later lagged by more than 17 ms.
const SYNCED_MAX_LAG: Duration = Duration::from_millis(5);
/// The network delay per stream message. madsim sends a message only after the previous one has arrived, so a revision
/// in 60 fragments takes 60 hops.
const HOP: Duration = Duration::from_millis(1);

/// Checks the operations sent during the quiet period.
///
/// # Errors
/// An operation exceeded the budget.
pub fn check(history: &History, quiet: &QuietPeriod) -> Result<(), Violation> {
    for operation in quiet.operations(history) {
        let has_response = matches!(operation.outcome, Outcome::Success(_) | Outcome::Rejected(..));
        // A physical compaction waits until the last row is removed.
        let waits_by_design = matches!(&operation.request, KvRequest::Compact(request) if request.physical);
        if has_response && !waits_by_design && BUDGET < operation.latency {
            let message = format!("operation {} took {:?} without any fault", operation.invoked, operation.latency);
            return Err(Violation::new(Invariant::Latency, message).with_operation(operation.invoked));
        }
    }
    Ok(())
}

/// Checks that synced watchers stay synced during the quiet period: each receives an event soon after another client
/// saw its revision.
///
/// Slow readers are exempt, as are watchers that share a stream with one that is catching up.
///
/// # Errors
/// An event arrived too late.
pub fn check_watchers(
    options: &Options,
    watches: &WatchRecorder,
    history: &History,
    quiet: &QuietPeriod,
) -> Result<(), Violation> {
    let first_seen = first_seen_times(history, quiet.healed);
    let record = watches.record();
    // Catch-up periods that ended before the first relevant response do not matter.
    let earliest = first_seen.values().min().copied().unwrap_or_default();
    let relevant_catch_up = |watched: &WatcherHistory| catch_up_span(watched).filter(|(_, to)| earliest <= *to);
    let catch_ups: Vec<(u64, Span)> =
        record.watchers.iter().filter_map(|watched| Some((watched.client, relevant_catch_up(watched)?))).collect();
    let is_on_slow_member = |watched: &WatcherHistory| quiet.slow_member.is_some_and(|slow| slow.1 == watched.member);
    let times_by_client = response_times(record.watchers.iter().filter(|_| options.kind.has_network()));
    let fast_readers = record.watchers.iter().filter(|watched| options.watch.pause_per_mille_for(watched.client) == 0);
    for watched in fast_readers.filter(|watched| !is_on_slow_member(watched)) {
        let mut is_synced = false;
        for (response, time) in watched.responses.iter().zip(&watched.times) {
            let first_kv = response.events.first().and_then(|event| event.kv.as_ref());
            let revision = first_kv.map_or(0, |kv| kv.mod_revision);
            let Some(lag) = first_seen.get(&revision).map(|seen_at| time.saturating_sub(*seen_at)) else { continue };
            // A watcher that is catching up saturates the shared stream.
            if catch_ups.iter().any(|(client, (from, to))| *client == watched.client && *from <= *time && *time <= *to)
            {
                is_synced = false;
                continue;
            }
            let is_during_lag = |at: &&Duration| *time - lag < **at && **at < *time;
            let hops = || {
                times_by_client
                    .get(&watched.client)
                    .map_or(0, |times| times.iter().filter(is_during_lag).count() as u32)
            };
            if is_synced && BUDGET < lag && BUDGET + hops() * HOP < lag {
                let message = format!("watcher {} received revision {revision} {lag:?} after others", watched.client);
                return Err(Violation::new(Invariant::Latency, message).with_revision(revision).with_time(*time));
            }
            is_synced |= lag < SYNCED_MAX_LAG;
        }
    }
    Ok(())
}

/// The arrival times of all watch responses, by client.
fn response_times<'a>(watches: impl Iterator<Item = &'a WatcherHistory>) -> BTreeMap<u64, Vec<Duration>> {
    let mut times: BTreeMap<u64, Vec<Duration>> = BTreeMap::new();
    for watched in watches {
        times.entry(watched.client).or_default().extend(&watched.times);
    }
    times
}

/// If the watcher started at a past revision, returns the period in which it caught up, plus one latency budget.
fn catch_up_span(watched: &WatcherHistory) -> Option<Span> {
    if watched.request.start_revision == 0 || watched.created_revision < watched.request.start_revision {
        return None;
    }
    let is_caught_up = |response: &pb::WatchResponse| match response.events.last().and_then(|event| event.kv.as_ref()) {
        Some(kv) => watched.created_revision <= kv.mod_revision,
        None => response.header.as_ref().is_some_and(|header| watched.created_revision <= header.revision),
    };
    let mut responses = watched.responses.iter().zip(&watched.times);
    let until = responses.find(|(response, _)| is_caught_up(response)).map(|(_, time)| *time);
    let until = until.or_else(|| watched.times.last().copied()).unwrap_or(watched.created_at);
    Some((watched.created_at, until + BUDGET))
}

/// The time at which each revision was first returned to a client, for operations invoked at event `healed` or later.
fn first_seen_times(history: &History, healed: u64) -> BTreeMap<i64, Duration> {
    let mut first_seen: BTreeMap<i64, Duration> = BTreeMap::new();
    for operation in history.operations.iter().filter(|operation| operation.invoked >= healed) {
        if let Outcome::Success(response) = &operation.outcome {
            let revision = response.header().map_or(0, |header| header.revision);
            let end_time = operation.sent + operation.latency;
            first_seen.entry(revision).and_modify(|first| *first = end_time.min(*first)).or_insert(end_time);
        }
    }
    first_seen
}

/// Checks the lease operations sent at or after `since`, the virtual time at which faults were healed.
///
/// # Errors
/// An operation exceeded the budget.
pub fn check_lease_operations(leases: &LeaseHistory, since: Duration, quiet: &QuietPeriod) -> Result<(), Violation> {
    let operations = leases
        .operations
        .iter()
        .filter(|operation| since <= operation.sent && operation.outcome != LeaseOutcome::Unknown);
    for LeaseOperation { id, action, sent, completed, .. } in
        operations.filter(|operation| !quiet.is_slow_member(operation.member_index))
    {
        let latency = completed.saturating_sub(*sent);
        if BUDGET < latency {
            let message = format!("lease {id:x}: {action:?} took {latency:?} without any fault");
            return Err(Violation::new(Invariant::Latency, message).with_time(*sent));
        }
    }
    Ok(())
}
