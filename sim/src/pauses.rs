//! Pauses the member's process, as a debugger, a VM snapshot or a starved host would. The clock keeps running.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::time::Instant;

use crate::leases::LeaseRecorder;
use crate::options::{Faults, dice_of};
use crate::world::World;

/// Minimum and maximum length of a pause.
const PAUSE_MILLIS: (u64, u64) = (100, 6_000);

/// How long a leader-only fault is postponed while the member is not the leader.
pub(crate) const AGAIN: Duration = Duration::from_millis(200);

/// The pause schedule of one member.
pub(crate) struct Pauses {
    mean_millis: u64,
    only_leaders: bool,
    dice: Entropy,
    begin: Option<Instant>,
    end: Option<Instant>,
    /// Whether another fault is also affecting the member.
    is_disturbed: bool,
    leases: LeaseRecorder,
}

impl Pauses {
    pub(crate) fn new(seed: u64, faults: &Faults, leases: LeaseRecorder) -> Self {
        let Faults { pause_millis: mean_millis, only_leaders, .. } = *faults;
        let dice = dice_of(seed, "pause");
        let mut pauses = Self { mean_millis, only_leaders, dice, begin: None, end: None, is_disturbed: false, leases };
        pauses.plan();
        pauses
    }

    fn plan(&mut self) {
        let millis = self.dice.draw(1, 2 * self.mean_millis.max(1));
        self.begin = (self.mean_millis > 0).then(|| Instant::now() + Duration::from_millis(millis));
    }

    /// When the current pause ends, or else when the next one starts.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.end.or(self.begin)
    }

    /// Starts or ends a pause if one is due. Only a serving member is paused.
    pub(crate) fn strike(&mut self, world: &World) {
        let now = Instant::now();
        if self.end.is_some_and(|end| end <= now || !world.is_up()) {
            self.relieve(world);
        }
        if self.only_leaders && !world.leads() {
            self.begin = self.begin.map(|begin| begin.max(now + AGAIN));
        }
        if self.end.is_none() && self.begin.is_some_and(|begin| begin <= now) {
            self.plan();
            if world.is_serving() {
                world.pause();
                self.leases.trouble();
                let (min, max) = PAUSE_MILLIS;
                self.end = Some(now + Duration::from_millis(self.dice.draw(min, max)));
            }
        }
    }

    /// Ends the current pause, if any.
    pub(crate) fn relieve(&mut self, world: &World) {
        if self.end.take().is_some() {
            world.resume();
            self.tell_relief();
        }
    }

    /// Records that another fault has started to affect the member.
    pub(crate) fn trouble(&mut self) {
        self.is_disturbed = true;
        self.leases.trouble();
    }

    /// Records that the other fault has ended.
    pub(crate) fn relief(&mut self) {
        self.is_disturbed = false;
        self.tell_relief();
    }

    fn tell_relief(&self) {
        if self.end.is_none() && !self.is_disturbed {
            self.leases.relief();
        }
    }
}
