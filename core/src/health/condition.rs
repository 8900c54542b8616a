//! A member's verdict on itself: why it is sick, and how well it still serves.
//!
//! There are two kinds of evidence. A member is *slow* if its WAL or its store takes much longer than its peers'. It
//! is *behind* if its probe, a linearizable read, does not finish although its peers' do. Being slow does not imply
//! being behind, because a member applies entries without waiting for its own disk.
//!
//! Invariants:
//! - A member that does not serve normally has a cause, which the operator can look up.
//! - A learner always serves normally, because clients that use one have chosen it.

use core::time::Duration;

use super::diagnosis::Diagnosis;
use super::monitor::TICKS_PER_ELECTION;
use super::streak::{Stall, Streak};
use super::{Apply, Cause, Service, Vitals};
use crate::ids::Index;

/// Half of the smallest window of appends that a leader may have, which is etcd's. At the whole, a follower stops
/// receiving.
const UNSYNCED_ENTRIES_MAX: u64 = 256;
/// Election timeouts for which a verdict outlasts the peers' evidence. That covers catching up with a new leader.
pub(super) const HOLD: u32 = 5;
/// Election timeouts that a probe may take while the member works off a backlog, as it does under full load.
const CATCH_UP_PROBE_TIMEOUT: u32 = 3;
/// Election timeouts after which a sync counts as hung. A shorter hiccup must not take a pod out of its Service, or
/// move leadership.
pub(super) const HUNG_AFTER: u32 = 3;

/// How a member keeps up with its peers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Pace {
    KeepingUp,
    /// Its probe is overdue, but it applies or receives entries.
    CatchingUp,
    /// Its probe is overdue, and nothing moves.
    Stuck,
}

#[derive(Debug, Default)]
pub(super) struct Condition {
    election: Duration,
    applied: Stall,
    received: Stall,
    is_behind: Streak,
    /// Until when the last verdict on the WAL or the store holds.
    slow_until: Duration,
    /// Until when the member expects to stall.
    degraded_until: Duration,
}

impl Condition {
    pub(super) fn new(election: Duration) -> Self {
        Self { election, ..Self::default() }
    }

    /// The applied index at the last assessment.
    pub(super) const fn last_applied(&self) -> Index {
        self.applied.index()
    }

    pub(super) fn is_slow(&self, now: Duration) -> bool {
        now < self.slow_until
    }

    /// Like every verdict, this needs faster peers. If all disks hang, no member is any better than another.
    pub(super) fn has_hung_disk(&self, now: Duration, vitals: &Vitals) -> bool {
        self.is_slow(now) && HUNG_AFTER * self.election <= vitals.longest_running()
    }

    /// `probe_age` is how long the member's probe has been waiting, or zero if none is.
    pub(super) fn assess(
        &mut self,
        now: Duration,
        diagnosis: &Diagnosis<'_>,
        probe_age: Duration,
    ) -> (Option<Cause>, Service) {
        let vitals = diagnosis.vitals;
        self.check_disks(now, diagnosis);
        let pace = self.check_pace(now, diagnosis, probe_age);
        let is_starved = self.check_starvation(now, vitals);

        let cause = match pace {
            _ if self.is_slow(now) => diagnosis.symptoms.cause(),
            Pace::KeepingUp => None,
            _ if vitals.apply == Apply::Installing => Some(Cause::Lag),
            Pace::CatchingUp if !is_starved => Some(Cause::Lag),
            Pace::CatchingUp | Pace::Stuck => Some(Cause::Link),
        };
        let service = match pace {
            _ if !vitals.role.is_voter => Service::Normal,
            Pace::Stuck => Service::Stalled,
            Pace::CatchingUp => Service::Degraded,
            Pace::KeepingUp if now < self.degraded_until => Service::Degraded,
            Pace::KeepingUp => Service::Normal,
        };
        assert!(service == Service::Normal || cause.is_some(), "clients are sent away without a cause");
        (cause, service)
    }

    fn check_disks(&mut self, now: Duration, diagnosis: &Diagnosis<'_>) {
        let Diagnosis { vitals, symptoms, .. } = diagnosis;
        if symptoms.cause().is_none() {
            self.slow_until = now;
            self.degraded_until = now;
            return;
        }
        if diagnosis.slow_part().is_some() {
            self.slow_until = now + HOLD * self.election;
        }
        // A member that is merely slow keeps its clients, because it serves them without waiting for its disk.
        let has_backlog = vitals.persisted.plus(UNSYNCED_ENTRIES_MAX) < vitals.last;
        let is_about_to_stall = has_backlog && symptoms.is_wal_stuck;
        if is_about_to_stall && diagnosis.is_dispensable() {
            self.degraded_until = now + HOLD * self.election;
        }
        assert!(self.degraded_until <= self.slow_until, "only a slow member expects to stall");
    }

    fn check_pace(&mut self, now: Duration, diagnosis: &Diagnosis<'_>, probe_age: Duration) -> Pace {
        let vitals = diagnosis.vitals;
        let apply_stall = self.applied.update(now, vitals.applied, vitals.apply != Apply::Running);
        // A stall that was expected needs less evidence. Watches are waiting for this verdict.
        let one_tick = self.election / TICKS_PER_ELECTION;
        let timeout = if now < self.degraded_until { one_tick } else { self.election };
        let makes_progress = apply_stall < timeout || vitals.is_transmitting;
        let is_catching_up = vitals.apply != Apply::Idle && makes_progress;

        let probe_timeout = if is_catching_up { CATCH_UP_PROBE_TIMEOUT * self.election } else { timeout };
        let is_probe_overdue = probe_timeout <= probe_age;
        let seems_behind = is_probe_overdue && diagnosis.others_serve();
        // The second tick rules out that a peer has merely learned of a new leader first.
        if !self.is_behind.confirm(now, seems_behind) {
            return Pace::KeepingUp;
        }
        if is_catching_up { Pace::CatchingUp } else { Pace::Stuck }
    }

    /// Whether a read waits for entries that do not arrive. Applying old entries proves nothing about the link, because
    /// a commit index fits into a small packet.
    fn check_starvation(&mut self, now: Duration, vitals: &Vitals) -> bool {
        let awaits_entries =
            vitals.apply == Apply::Behind && vitals.applied == vitals.commit && !vitals.is_transmitting;
        let time_without_entries = self.received.update(now, vitals.last, true);
        awaits_entries && self.election <= time_without_entries
    }
}
