//! Where a request spends its time: for the log line of a slow one, the status page, and traces.
//!
//! Invariant: at each moment a request is in one phase, so the phases add up to the whole.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use detcd_io::clock::Instant;
use detcd_io::handle::{ProposalTimes, ReadTimes};

/// Changes of phase that are kept. A lock or a stream may have any number.
const STEPS_MAX: usize = 64;

/// What a request waits for, or does.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Phase {
    /// Its turn at the driver.
    Queue,
    /// This member's log.
    LogSync,
    /// The leader, or a majority.
    Peers,
    /// Its entry and those before it are applied.
    Apply,
    /// Rows are read, or the store has no room for more until it has committed.
    Store,
    /// The driver, which never told what for.
    Unanswered,
    /// Its turn among the requests of a tenant, or among their refusals.
    Quota,
    /// Its password is compared with the hash, after those of others.
    Password,
    /// Anything else.
    Other,
}

impl Phase {
    /// In log lines and spans.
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

    /// What to do if most of the time goes here.
    #[must_use]
    pub const fn hint(self) -> &'static str {
        match self {
            Self::Queue => {
                "there was no leader, or more work than the member can take: see etcd_server_has_leader and detcdctl top"
            }
            Self::LogSync => "the disk of the log is slow: see etcd_disk_wal_fsync_duration_seconds",
            Self::Peers => {
                "other members or the network are slow: see their logs and etcd_network_peer_round_trip_time_seconds"
            }
            Self::Apply => {
                "large deletes or transactions, or a member that catches up: see the lines 'apply request took too long'"
            }
            Self::Store => {
                "a large range, or the disk of the store is slow: see etcd_disk_backend_commit_duration_seconds"
            }
            Self::Unanswered => "no leader, no majority, or a disk that hangs: ask detcdctl endpoint status --cluster",
            Self::Quota => "see detcdctl quota list",
            Self::Password => "many logins at once, or a high --bcrypt-cost: see etcd_server_auth_logins_total",
            Self::Other => {
                "a slow client or busy processors, unless the method takes long by itself, as locks, new passwords and maintenance do"
            }
        }
    }
}

/// Goes with a request. Clones share it.
#[derive(Clone, Debug)]
pub struct Timeline(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    client: Option<SocketAddr>,
    /// Each phase, and when it began. Never empty.
    steps: Mutex<Vec<(Phase, Instant)>>,
}

impl Timeline {
    /// Of a request that has just come.
    #[must_use]
    pub fn new(client: Option<SocketAddr>, now: Instant) -> Self {
        // Room for those of a put.
        let mut steps = Vec::with_capacity(10);
        steps.push((Phase::Other, now));
        Self(Arc::new(Shared { client, steps: Mutex::new(steps) }))
    }

    /// From where it came.
    #[must_use]
    pub fn client(&self) -> Option<SocketAddr> {
        self.0.client
    }

    /// Whether it has ended late on purpose: beyond a quota, or as a login that did not get in.
    #[must_use]
    pub fn is_held_back(&self) -> bool {
        matches!(self.lock().last(), Some((Phase::Quota | Phase::Password, _)))
    }

    pub(crate) fn enter(&self, phase: Phase, at: Instant) {
        push(&mut self.lock(), (phase, at));
    }

    pub(crate) fn on_applied(&self, times: ProposalTimes) {
        self.on_answered(&[
            (Phase::Peers, times.taken),
            (Phase::LogSync, times.appended),
            (Phase::Peers, times.synced),
            (Phase::Store, times.committed),
            (Phase::Apply, times.admitted),
            (Phase::Other, times.applied),
        ]);
    }

    pub(crate) fn on_readable(&self, times: ReadTimes) {
        self.on_answered(&[
            (Phase::Peers, times.taken),
            (Phase::Apply, times.confirmed),
            (Phase::Other, Instant::now()),
        ]);
    }

    fn on_answered(&self, since_taken: &[(Phase, Instant)]) {
        let mut steps = self.lock();
        if let Some((waiting @ Phase::Unanswered, _)) = steps.last_mut() {
            *waiting = Phase::Queue;
        }
        since_taken.iter().for_each(|step| push(&mut steps, *step));
    }

    /// The phases that took any time until `end`, in their order.
    #[must_use]
    pub fn phases(&self, end: Instant) -> Vec<(Phase, Range<Instant>)> {
        let steps = self.lock();
        let ends = steps.iter().skip(1).map(|(_, at)| *at).chain([end]);
        steps
            .iter()
            .zip(ends)
            .map(|((phase, from), to)| (*phase, *from..to))
            .filter(|(_, time)| !time.is_empty())
            .collect()
    }

    /// The time in each phase for people, the longest first, and what to do about that one.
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
        self.0.steps.lock().expect("a panic ends the process")
    }
}

/// What was over before the phase ahead of it has taken no time.
fn push(steps: &mut Vec<(Phase, Instant)>, (phase, at): (Phase, Instant)) {
    let at = steps.last().map_or(at, |(_, last)| at.max(*last));
    if steps.len() < STEPS_MAX {
        steps.push((if steps.len() + 1 < STEPS_MAX { phase } else { Phase::Other }, at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_add_up_also_where_they_went_on_side_by_side() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let timeline = Timeline::new(None, start);
        timeline.enter(Phase::Unanswered, at(1));
        assert_eq!(timeline.explain(at(9)).0, "unanswered 8.0ms, other 1.0ms");
        // A follower whose own disk is the last.
        let [taken, appended, synced, committed, admitted, applied] = [4, 10, 60, 20, 67, 71].map(at);
        timeline.on_applied(ProposalTimes { taken, appended, synced, committed, admitted, applied });
        let text = "log sync 50.0ms, store 7.0ms, other members 6.0ms, apply 4.0ms, queue 3.0ms, other 2.0ms";
        assert_eq!(timeline.explain(at(72)), (text.to_owned(), Phase::LogSync.hint()));
        (100..1_000).for_each(|millis| timeline.enter(Phase::Store, at(millis)));
        assert_eq!(timeline.lock().len(), STEPS_MAX);
    }
}
