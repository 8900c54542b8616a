//! Pauses the member's process, as a debugger, a VM snapshot or a starved host would. The clock keeps running.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::time::Instant;

use crate::member::world::World;
use crate::random::rng_for;
use crate::record::leases::LeaseRecorder;
use crate::scenario::options::Faults;

/// Minimum and maximum length of a pause.
const PAUSE_MILLIS: (u64, u64) = (100, 6_000);

/// How long a leader-only fault is postponed while the member is not the leader.
pub(crate) const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The pause schedule of one member.
pub(crate) struct Pauses {
    mean_millis: u64,
    only_leaders: bool,
    rng: Entropy,
    next_start: Option<Instant>,
    end: Option<Instant>,
    /// Whether another fault is also affecting the member.
    has_other_fault: bool,
    leases: LeaseRecorder,
}

impl Pauses {
    pub(crate) fn new(seed: u64, faults: &Faults, leases: LeaseRecorder) -> Self {
        let Faults { pause_millis: mean_millis, only_leaders, .. } = *faults;
        let rng = rng_for(seed, "pause");
        let mut pauses =
            Self { mean_millis, only_leaders, rng, next_start: None, end: None, has_other_fault: false, leases };
        pauses.schedule_next();
        pauses
    }

    fn schedule_next(&mut self) {
        let millis = self.rng.draw(1, 2 * self.mean_millis.max(1));
        self.next_start = (self.mean_millis > 0).then(|| Instant::now() + Duration::from_millis(millis));
    }

    /// When the current pause ends, or else when the next one starts.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.end.or(self.next_start)
    }

    /// Starts or ends a pause if one is due. Only a serving member is paused.
    pub(crate) fn tick(&mut self, world: &World) {
        let now = Instant::now();
        if self.end.is_some_and(|end| end <= now || !world.is_up()) {
            self.end_pause(world);
        }
        if self.only_leaders && !world.is_leader() {
            self.next_start = self.next_start.map(|start| start.max(now + LEADER_POLL_INTERVAL));
        }
        if self.end.is_none() && self.next_start.is_some_and(|start| start <= now) {
            self.schedule_next();
            if world.is_serving() {
                world.pause();
                self.leases.begin_fault();
                let (min, max) = PAUSE_MILLIS;
                self.end = Some(now + Duration::from_millis(self.rng.draw(min, max)));
            }
        }
    }

    /// Ends the current pause, if any.
    pub(crate) fn end_pause(&mut self, world: &World) {
        if self.end.take().is_some() {
            world.resume();
            self.notify_if_healthy();
        }
    }

    /// Records that another fault has started to affect the member.
    pub(crate) fn on_fault_started(&mut self) {
        self.has_other_fault = true;
        self.leases.begin_fault();
    }

    /// Records that the other fault has ended.
    pub(crate) fn on_fault_ended(&mut self) {
        self.has_other_fault = false;
        self.notify_if_healthy();
    }

    fn notify_if_healthy(&self) {
        if self.end.is_none() && !self.has_other_fault {
            self.leases.end_fault();
        }
    }
}
