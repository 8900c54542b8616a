//! Records where a request spends its time, for the slow-request log, the status page and traces.
//!
//! Invariant: a request is in exactly one phase at any time, so the phases add up to its total duration.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use detcd_io::clock::Instant;
use detcd_io::handle::{ProposalTimes, ReadTimes};

/// The most phase transitions that are recorded. A lock or a stream may have any number.
const TRANSITIONS_MAX: usize = 64;

/// What a request is doing or waiting for.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Phase {
    /// Waiting in the driver's queue.
    Queue,
    /// Waiting for this member's WAL sync.
    LogSync,
    /// Waiting for the leader or a quorum.
    Peers,
    /// Waiting for its entry, and all earlier ones, to be applied.
    Apply,
    /// Reading rows, or waiting for a backend commit to free capacity in the store.
    Store,
    /// Waiting for the driver, which never reported a more specific phase.
    Unanswered,
    /// Throttled by a tenant's rate limit, or delayed before a quota rejection.
    Quota,
    /// Verifying the password hash, including the wait behind other logins.
    Password,
    /// Anything else.
    Other,
}

impl Phase {
    /// The name used in log lines and spans.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::LogSync => "log sync",
            Self::Peers => "other members",
            Self::Apply => "apply",
            Self::Store => "store",
            Self::Unanswered => "unanswered",
            Self::Quota => "quota",
            Self::Password => "password",
            Self::Other => "other",
        }
    }

    /// Advice for the operator when this phase dominates.
    #[must_use]
    pub const fn hint(self) -> &'static str {
        match self {
            Self::Queue => {
                "there was no leader, or the member is overloaded: see etcd_server_has_leader and detcdctl top"
            }
            Self::LogSync => "the WAL disk is slow: see etcd_disk_wal_fsync_duration_seconds",
            Self::Peers => {
                "other members or the network are slow: see their logs and etcd_network_peer_round_trip_time_seconds"
            }
            Self::Apply => {
                "large deletes or transactions, or the member is catching up: see the log for 'apply request took too long'"
            }
            Self::Store => "a large range, or the backend disk is slow: see etcd_disk_backend_commit_duration_seconds",
            Self::Unanswered => "no leader, no quorum, or a stalled disk: run detcdctl endpoint status --cluster",
            Self::Quota => "see detcdctl quota list",
            Self::Password => "many concurrent logins, or a high --bcrypt-cost: see etcd_server_auth_logins_total",
            Self::Other => {
                "a slow client, CPU saturation, or an inherently slow method (locks, password changes, maintenance)"
            }
        }
    }
}

/// The phases of one request. Clones share the same record.
#[derive(Clone, Debug)]
pub struct Timeline(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    client: Option<SocketAddr>,
    /// Each phase with its start time. Never empty.
    transitions: Mutex<Vec<(Phase, Instant)>>,
}

impl Timeline {
    /// Starts the timeline of a request that has just arrived.
    #[must_use]
    pub fn new(client: Option<SocketAddr>, now: Instant) -> Self {
        // Enough capacity for a put.
        let mut transitions = Vec::with_capacity(10);
        transitions.push((Phase::Other, now));
        Self(Arc::new(Shared { client, transitions: Mutex::new(transitions) }))
    }

    #[must_use]
    pub fn client(&self) -> Option<SocketAddr> {
        self.0.client
    }

    pub(crate) fn started(&self) -> Instant {
        self.lock()[0].1
    }

    /// Whether the request was delayed on purpose: it exceeded a quota, or was a failed login.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        matches!(self.lock().last(), Some((Phase::Quota | Phase::Password, _)))
    }

    pub(crate) fn enter(&self, phase: Phase, at: Instant) {
        push(&mut self.lock(), (phase, at));
    }

    pub(crate) fn on_applied(&self, times: ProposalTimes) {
        self.on_driver_response(&[
            (Phase::Peers, times.dequeued),
            (Phase::LogSync, times.appended),
            (Phase::Peers, times.synced),
            (Phase::Store, times.committed),
            (Phase::Apply, times.admitted),
            (Phase::Other, times.applied),
        ]);
    }

    pub(crate) fn on_readable(&self, times: ReadTimes) {
        self.on_driver_response(&[
            (Phase::Peers, times.dequeued),
            (Phase::Apply, times.confirmed),
            (Phase::Other, Instant::now()),
        ]);
    }

    fn on_driver_response(&self, driver_phases: &[(Phase, Instant)]) {
        let mut transitions = self.lock();
        if let Some((waiting @ Phase::Unanswered, _)) = transitions.last_mut() {
            *waiting = Phase::Queue;
        }
        driver_phases.iter().for_each(|transition| push(&mut transitions, *transition));
    }

    /// The non-empty phases up to `end`, in order.
    #[must_use]
    pub fn phases(&self, end: Instant) -> Vec<(Phase, Range<Instant>)> {
        let transitions = self.lock();
        let ends = transitions.iter().skip(1).map(|(_, at)| *at).chain([end]);
        transitions
            .iter()
            .zip(ends)
            .map(|((phase, from), to)| (*phase, *from..to))
            .filter(|(_, time)| !time.is_empty())
            .collect()
    }

    /// Returns a human-readable breakdown by phase, longest first, and the hint for the longest phase.
    #[must_use]
    pub fn explain(&self, end: Instant) -> (String, &'static str) {
        let mut sums = std::collections::BTreeMap::<Phase, Duration>::new();
        for (phase, time) in self.phases(end) {
            *sums.entry(phase).or_default() += time.end - time.start;
        }
        let mut sums = Vec::from_iter(sums);
        sums.sort_by_key(|(_, sum)| std::cmp::Reverse(*sum));
        let parts: Vec<String> = sums.iter().map(|(phase, sum)| format!("{} {sum:.1?}", phase.name())).collect();
        (parts.join(", "), sums.first().map_or("", |(phase, _)| phase.hint()))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Phase, Instant)>> {
        self.0.transitions.lock().expect("a panic aborts the process")
    }
}

/// Records a transition. Times never go backwards: a phase that ended before its predecessor gets zero duration.
fn push(transitions: &mut Vec<(Phase, Instant)>, (phase, at): (Phase, Instant)) {
    let at = transitions.last().map_or(at, |(_, last)| at.max(*last));
    if transitions.len() < TRANSITIONS_MAX {
        transitions.push((if transitions.len() + 1 < TRANSITIONS_MAX { phase } else { Phase::Other }, at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_phases_add_up_to_the_total() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let timeline = Timeline::new(None, start);
        timeline.enter(Phase::Unanswered, at(1));
        assert_eq!(timeline.explain(at(9)).0, "unanswered 8.0ms, other 1.0ms");
        // A follower whose own WAL sync finishes last.
        let [dequeued, appended, synced, committed, admitted, applied] = [4, 10, 60, 20, 67, 71].map(at);
        timeline.on_applied(ProposalTimes { dequeued, appended, synced, committed, admitted, applied });
        let text = "log sync 50.0ms, store 7.0ms, other members 6.0ms, apply 4.0ms, queue 3.0ms, other 2.0ms";
        assert_eq!(timeline.explain(at(72)), (text.to_owned(), Phase::LogSync.hint()));
        (100..1_000).for_each(|millis| timeline.enter(Phase::Store, at(millis)));
        assert_eq!(timeline.lock().len(), TRANSITIONS_MAX);
    }
}
