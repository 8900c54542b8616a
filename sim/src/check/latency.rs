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
use super::{Promise, Violation};
use crate::leases::{LeaseHistory, LeaseOperation, Saw, Span};
use crate::options::Options;
use crate::record::{Ask, History, Outcome, Watched, Watches};

/// The maximum latency of a request. In 240 runs of all kinds, the slowest took 28 ms: a few fsyncs and messages of up
/// to 1 ms each, plus a batch in progress.
const BUDGET: Duration = Duration::from_millis(60);
/// A watcher that receives a revision within this delay of other clients counts as synced. In 86 runs of all kinds, no
/// such watcher later lagged by more than 17 ms.
const KEEPS_UP: Duration = Duration::from_millis(5);
/// The network delay per stream message. madsim sends a message only after the previous one has arrived, so a revision
/// in 60 fragments takes 60 hops.
const HOP: Duration = Duration::from_millis(1);

/// Checks the operations sent during the quiet period.
///
/// # Errors
/// An operation exceeded the budget.
pub fn check(history: &History, calm: &QuietPeriod) -> Result<(), Violation> {
    for operation in calm.operations(history) {
        let is_answered = matches!(operation.outcome, Outcome::Answered(_) | Outcome::Rejected(..));
        // A physical compaction waits until the last row is removed.
        let is_long = matches!(&operation.ask, Ask::Compact(request) if request.physical);
        if is_answered && !is_long && BUDGET < operation.took {
            let what = format!("operation {} took {:?}, and nothing failed", operation.invoked, operation.took);
            return Err(Violation::new(Promise::Latency, what).by(operation.invoked));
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
pub fn watchers(options: &Options, watches: &Watches, history: &History, calm: &QuietPeriod) -> Result<(), Violation> {
    let known = first_heard_of(history, calm.healed);
    let record = watches.record();
    // Catch-up periods that ended before the first relevant response do not matter.
    let first = known.values().min().copied().unwrap_or_default();
    let catching_up = |watched: &Watched| catching_up(watched).filter(|(_, to)| first <= *to);
    let busy: Vec<(u64, Span)> =
        record.all.iter().filter_map(|watched| Some((watched.client, catching_up(watched)?))).collect();
    let is_laggards = |watched: &Watched| calm.laggard.is_some_and(|laggard| laggard.1 == watched.member);
    let told = when_told(record.all.iter().filter(|_| options.kind.has_network()));
    let prompt = record.all.iter().filter(|watched| options.watch.pauses_of(watched.client) == 0);
    for watched in prompt.filter(|watched| !is_laggards(watched)) {
        let mut keeps_up = false;
        for (response, time) in watched.responses.iter().zip(&watched.times) {
            let first = response.events.first().and_then(|event| event.kv.as_ref());
            let revision = first.map_or(0, |kv| kv.mod_revision);
            let Some(late) = known.get(&revision).map(|known| time.saturating_sub(*known)) else { continue };
            // A watcher that is catching up saturates the shared stream.
            if busy.iter().any(|(client, (from, to))| *client == watched.client && *from <= *time && *time <= *to) {
                keeps_up = false;
                continue;
            }
            let between = |at: &&Duration| *time - late < **at && **at < *time;
            let hops = || told.get(&watched.client).map_or(0, |told| told.iter().filter(between).count() as u32);
            if keeps_up && BUDGET < late && BUDGET + hops() * HOP < late {
                let what = format!("watcher {} was told of revision {revision} {late:?} after others", watched.client);
                return Err(Violation::new(Promise::Latency, what).about(revision).at(*time));
            }
            keeps_up |= late < KEEPS_UP;
        }
    }
    Ok(())
}

/// The arrival times of all watch responses, by client.
fn when_told<'a>(watches: impl Iterator<Item = &'a Watched>) -> BTreeMap<u64, Vec<Duration>> {
    let mut told: BTreeMap<u64, Vec<Duration>> = BTreeMap::new();
    for watched in watches {
        told.entry(watched.client).or_default().extend(&watched.times);
    }
    told
}

/// If the watcher started at a past revision, returns the period in which it caught up, plus one latency budget.
fn catching_up(watched: &Watched) -> Option<Span> {
    if watched.request.start_revision == 0 || watched.created < watched.request.start_revision {
        return None;
    }
    let reaches = |response: &pb::WatchResponse| match response.events.last().and_then(|event| event.kv.as_ref()) {
        Some(kv) => watched.created <= kv.mod_revision,
        None => response.header.as_ref().is_some_and(|header| watched.created <= header.revision),
    };
    let mut told = watched.responses.iter().zip(&watched.times);
    let until = told.find(|(response, _)| reaches(response)).map(|(_, time)| *time);
    let until = until.or_else(|| watched.times.last().copied()).unwrap_or(watched.begun);
    Some((watched.begun, until + BUDGET))
}

/// The time at which each revision was first returned to a client, for operations invoked at event `healed` or later.
fn first_heard_of(history: &History, healed: u64) -> BTreeMap<i64, Duration> {
    let mut known: BTreeMap<i64, Duration> = BTreeMap::new();
    for operation in history.operations.iter().filter(|operation| operation.invoked >= healed) {
        if let Outcome::Answered(answer) = &operation.outcome {
            let revision = answer.header().map_or(0, |header| header.revision);
            let ended = operation.sent + operation.took;
            known.entry(revision).and_modify(|first| *first = ended.min(*first)).or_insert(ended);
        }
    }
    known
}

/// Checks the lease operations sent at or after `since`, the virtual time at which faults were healed.
///
/// # Errors
/// An operation exceeded the budget.
pub fn holders(leases: &LeaseHistory, since: Duration, calm: &QuietPeriod) -> Result<(), Violation> {
    let asked = leases.operations.iter().filter(|operation| since <= operation.sent && operation.saw != Saw::Unknown);
    for LeaseOperation { id, did, sent, ended, .. } in asked.filter(|operation| !calm.is_laggard(operation.place)) {
        let took = ended.saturating_sub(*sent);
        if BUDGET < took {
            let what = format!("lease {id:x}: {did:?} took {took:?}, and nothing failed");
            return Err(Violation::new(Promise::Latency, what).at(*sent));
        }
    }
    Ok(())
}
