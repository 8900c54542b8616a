//! Injects network partitions and cluster-wide crashes.
//!
//! A partition isolates one member, splits the cluster in two, blocks one direction or forms a bridge. Any of these may
//! flap several times per second. A swizzle isolates members one at a time and reconnects them in a different order.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::time::Instant;

use super::net::Net;
use super::options::{NetworkFaults, PartitionOptions};
use crate::check::consensus::Ledger;
use crate::leases::LeaseRecorder;
use crate::machine::{Crash, Machine};
use crate::options::{Options, chance, dice_of, pick};

/// Minimum duration of a partition.
const SHORTEST_MILLIS: u64 = 50;
/// Maximum time between two state changes of a flapping partition.
const FLAP_MILLIS_MAX: u64 = 400;
/// Maximum time between two steps of a swizzle. Long enough for an election in between.
const SWIZZLE_MILLIS_MAX: u64 = 2_500;

/// The links that a partition blocks.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Shape {
    /// All links to and from one member.
    Alone,
    /// All links to one member.
    Deaf,
    /// All links from one member.
    Mute,
    /// All links between two groups.
    Halves,
    /// One direction between two members.
    OneWay,
    /// Both directions between two members, which both still reach a third.
    Bridge,
}

/// Injects simultaneous power failures or process crashes into all members, or all but one.
pub(crate) struct Blackouts {
    machines: Vec<Machine>,
    crashes: Vec<Crash>,
    millis: u64,
    dice: Entropy,
}

impl Blackouts {
    pub(crate) fn new(options: &Options, machines: Vec<Machine>) -> Self {
        let dice = dice_of(options.seed, "dark");
        Self { machines, crashes: options.faults.crashes.clone(), millis: options.cluster.blackout_millis, dice }
    }

    /// Injects blackouts until `end`.
    pub(crate) async fn strike(mut self, end: Instant) {
        while self.millis > 0 {
            let next = Instant::now() + Duration::from_millis(self.dice.draw(1, 2 * self.millis));
            if end <= next {
                return;
            }
            tokio::time::sleep_until(next).await;
            let crash = pick(&mut self.dice, &self.crashes);
            let spared = self.dice.draw(0, 2 * self.machines.len() as u64) as usize;
            let struck = self.machines.iter().enumerate().filter(|(place, _)| *place != spared);
            struck.for_each(|(_, machine)| machine.crash(crash));
        }
    }
}

/// Injects network partitions and per-message faults.
pub struct Partitions {
    net: Net,
    ledger: Ledger,
    leases: LeaseRecorder,
    storms: PartitionOptions,
    weather: NetworkFaults,
    dice: Entropy,
    dice_of_swizzles: Entropy,
}

impl Partitions {
    /// Creates a fault injector for `net` whose choices are drawn from `seed`.
    #[must_use]
    pub fn new(
        seed: u64,
        (storms, weather): (PartitionOptions, NetworkFaults),
        net: Net,
        ledger: Ledger,
        leases: LeaseRecorder,
    ) -> Self {
        let dice = dice_of(seed, "storm");
        let dice_of_swizzles = dice_of(seed, "swizzled");
        Self { net, ledger, leases, storms, weather, dice, dice_of_swizzles }
    }

    /// Creates and heals partitions until `end`.
    pub async fn rage(mut self, end: Instant) {
        self.net.set_weather(self.weather);
        if !self.weather.is_fair() {
            self.leases.trouble();
        }
        while self.storms.cut_millis > 0 && self.net.places() > 1 {
            self.rest(1, 2 * self.storms.cut_millis, end).await;
            if end <= Instant::now() {
                break;
            }
            self.leases.trouble();
            self.cut(end).await;
            self.net.mend();
            if self.weather.is_fair() {
                self.leases.relief();
            }
        }
        tokio::time::sleep_until(end).await;
        self.net.set_weather(NetworkFaults::FAIR);
        self.leases.relief();
    }

    async fn rest(&mut self, min: u64, max: u64, end: Instant) {
        let pause = Duration::from_millis(self.dice.draw(min, max));
        tokio::time::sleep_until((Instant::now() + pause).min(end)).await;
    }

    async fn cut(&mut self, end: Instant) {
        if chance(&mut self.dice_of_swizzles, self.storms.swizzles) {
            return self.swizzle(end).await;
        }
        let ways = self.draw();
        if !chance(&mut self.dice, self.storms.flaps) {
            self.net.cut(&ways);
            return self.rest(SHORTEST_MILLIS, self.storms.longest_millis, end).await;
        }
        let until = Instant::now() + Duration::from_millis(self.dice.draw(SHORTEST_MILLIS, self.storms.longest_millis));
        while Instant::now() < until.min(end) {
            self.net.cut(&ways);
            self.rest(1, FLAP_MILLIS_MAX, end).await;
            self.net.mend();
            self.rest(1, FLAP_MILLIS_MAX, end).await;
        }
    }

    /// Isolates some or all members one at a time, then reconnects them in a different order (FoundationDB's
    /// "swizzle-clogging").
    async fn swizzle(&mut self, end: Instant) {
        let members = self.net.places();
        let group = self.dice_of_swizzles.draw(1, (1 << members) - 1);
        let mut near: Vec<usize> = (0..members).filter(|place| group >> place & 1 == 1).collect();
        let mut away = Vec::new();
        while !near.is_empty() {
            away.push(self.take_one(&mut near));
            self.part(&away, end).await;
        }
        while !away.is_empty() {
            self.take_one(&mut away);
            self.part(&away, end).await;
        }
    }

    fn take_one(&mut self, places: &mut Vec<usize>) -> usize {
        let last = places.len() as u64 - 1;
        places.swap_remove(self.dice_of_swizzles.draw(0, last) as usize)
    }

    /// Blocks exactly the links to and from these members for a random time.
    async fn part(&mut self, away: &[usize], end: Instant) {
        self.net.cut(&ways(self.net.places(), |from, to| away.contains(&from) || away.contains(&to)));
        let pause = Duration::from_millis(self.dice_of_swizzles.draw(1, SWIZZLE_MILLIS_MAX));
        tokio::time::sleep_until((Instant::now() + pause).min(end)).await;
    }

    /// Picks the links that the next partition blocks.
    fn draw(&mut self) -> Vec<(usize, usize)> {
        use Shape::{Alone, Bridge, Deaf, Halves, Mute, OneWay};
        let members = self.net.places();
        let shape = pick(&mut self.dice, &[Alone, Alone, Deaf, Mute, Halves, OneWay, Bridge]);
        let any = self.dice.draw(0, members as u64 - 1) as usize;
        let is_leader = chance(&mut self.dice, self.storms.at_leader);
        let one = self.ledger.leader().filter(|_| is_leader).unwrap_or(any);
        let other = (one + 1 + self.dice.draw(0, members as u64 - 2) as usize) % members;
        let group = self.dice.draw(1, (1 << members) - 2) | 1 << one;
        let is_in = |place: usize| group >> place & 1 == 1;
        ways(members, |from, to| match shape {
            Alone => from == one || to == one,
            Deaf => to == one,
            Mute => from == one,
            Halves => is_in(from) != is_in(to),
            OneWay => (from, to) == (one, other),
            Bridge => (from, to) == (one, other) || (from, to) == (other, one),
        })
    }
}

/// Returns the directed `(from, to)` links among `members` slots for which `is_closed` is true.
pub(super) fn ways(members: usize, is_closed: impl Fn(usize, usize) -> bool) -> Vec<(usize, usize)> {
    let all = (0..members).flat_map(|from| (0..members).map(move |to| (from, to)));
    all.filter(|&(from, to)| from != to && is_closed(from, to)).collect()
}
