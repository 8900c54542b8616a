//! Injects network partitions and cluster-wide crashes.
//!
//! A partition isolates one member, splits the cluster in two, blocks one direction or forms a bridge. Any of these may
//! flap several times per second. A swizzle isolates members one at a time and reconnects them in a different order.

use std::time::Duration;

use detcd_io::entropy::Entropy;
use madsim::time::Instant;

use crate::check::consensus::ConsensusLedger;
use crate::machine::{Crash, Machine};
use crate::member::net::Net;
use crate::random::{chance, pick, rng_for};
use crate::record::leases::LeaseRecorder;
use crate::scenario::cluster::{NetworkFaults, PartitionOptions};
use crate::scenario::options::Options;

/// Minimum duration of a partition.
const SHORTEST_MILLIS: u64 = 50;
/// Maximum time between two state changes of a flapping partition.
const FLAP_MILLIS_MAX: u64 = 400;
/// The faults have ended once no link delays a message by more than this.
const BACKLOG_MAX: Duration = Duration::from_millis(100);
/// Maximum time between two steps of a swizzle. Long enough for an election in between.
const SWIZZLE_MILLIS_MAX: u64 = 2_500;

/// The links that a partition blocks.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Shape {
    /// All links to and from one member.
    Isolated,
    /// All links to one member.
    Inbound,
    /// All links from one member.
    Outbound,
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
    mean_interval_millis: u64,
    rng: Entropy,
}

impl Blackouts {
    pub(crate) fn new(options: &Options, machines: Vec<Machine>) -> Self {
        let rng = rng_for(options.seed, "dark");
        Self {
            machines,
            crashes: options.faults.crashes.clone(),
            mean_interval_millis: options.cluster.blackout_millis,
            rng,
        }
    }

    /// Injects blackouts until `deadline`.
    pub(crate) async fn run(mut self, deadline: Instant) {
        while self.mean_interval_millis > 0 {
            let next = Instant::now() + Duration::from_millis(self.rng.draw(1, 2 * self.mean_interval_millis));
            if deadline <= next {
                return;
            }
            tokio::time::sleep_until(next).await;
            let crash = pick(&mut self.rng, &self.crashes);
            let spared = self.rng.draw(0, 2 * self.machines.len() as u64) as usize;
            let victims = self.machines.iter().enumerate().filter(|(slot, _)| *slot != spared);
            victims.for_each(|(_, machine)| machine.crash(crash));
        }
    }
}

/// Injects network partitions and per-message faults.
pub struct Partitions {
    net: Net,
    ledger: ConsensusLedger,
    leases: LeaseRecorder,
    options: PartitionOptions,
    faults: NetworkFaults,
    rng: Entropy,
    swizzle_rng: Entropy,
}

impl Partitions {
    /// Creates a fault injector for `net` whose choices are drawn from `seed`.
    #[must_use]
    pub fn new(
        seed: u64,
        options: PartitionOptions,
        faults: NetworkFaults,
        net: Net,
        ledger: ConsensusLedger,
        leases: LeaseRecorder,
    ) -> Self {
        let rng = rng_for(seed, "storm");
        let swizzle_rng = rng_for(seed, "swizzled");
        Self { net, ledger, leases, options, faults, rng, swizzle_rng }
    }

    /// Creates and heals partitions until `deadline`.
    pub async fn run(mut self, deadline: Instant) {
        self.net.set_faults(self.faults);
        if !self.faults.is_healthy() {
            self.leases.begin_fault();
        }
        while self.options.interval_millis > 0 && self.net.slot_count() > 1 {
            self.sleep_random(1, 2 * self.options.interval_millis, deadline).await;
            if deadline <= Instant::now() {
                break;
            }
            self.leases.begin_fault();
            self.inject_partition(deadline).await;
            self.net.heal_partition();
            if self.faults.is_healthy() {
                self.leases.end_fault();
            }
        }
        tokio::time::sleep_until(deadline).await;
        self.net.set_faults(NetworkFaults::HEALTHY);
        while self.net.has_backlog(BACKLOG_MAX) {
            tokio::time::sleep(BACKLOG_MAX).await;
        }
        self.leases.end_fault();
    }

    async fn sleep_random(&mut self, min: u64, max: u64, deadline: Instant) {
        let pause = Duration::from_millis(self.rng.draw(min, max));
        tokio::time::sleep_until((Instant::now() + pause).min(deadline)).await;
    }

    async fn inject_partition(&mut self, deadline: Instant) {
        if chance(&mut self.swizzle_rng, self.options.swizzles) {
            return self.swizzle(deadline).await;
        }
        let links = self.draw();
        if !chance(&mut self.rng, self.options.flaps) {
            self.net.partition(&links);
            self.net.maybe_refuse(&links);
            return self.sleep_random(SHORTEST_MILLIS, self.options.longest_millis, deadline).await;
        }
        let until = Instant::now() + Duration::from_millis(self.rng.draw(SHORTEST_MILLIS, self.options.longest_millis));
        while Instant::now() < until.min(deadline) {
            self.net.partition(&links);
            self.net.maybe_refuse(&links);
            self.sleep_random(1, FLAP_MILLIS_MAX, deadline).await;
            self.net.heal_partition();
            self.sleep_random(1, FLAP_MILLIS_MAX, deadline).await;
        }
    }

    /// Isolates some or all members one at a time, then reconnects them in a different order (FoundationDB's
    /// "swizzle-clogging").
    async fn swizzle(&mut self, deadline: Instant) {
        let members = self.net.slot_count();
        let group = self.swizzle_rng.draw(1, (1 << members) - 1);
        let mut remaining: Vec<usize> = (0..members).filter(|slot| group >> slot & 1 == 1).collect();
        let mut isolated = Vec::new();
        while !remaining.is_empty() {
            isolated.push(self.take_one(&mut remaining));
            self.isolate(&isolated, deadline).await;
        }
        while !isolated.is_empty() {
            self.take_one(&mut isolated);
            self.isolate(&isolated, deadline).await;
        }
    }

    fn take_one(&mut self, slots: &mut Vec<usize>) -> usize {
        let last = slots.len() as u64 - 1;
        slots.swap_remove(self.swizzle_rng.draw(0, last) as usize)
    }

    /// Blocks exactly the links to and from these members for a random time.
    async fn isolate(&mut self, isolated: &[usize], deadline: Instant) {
        self.net.partition(&links_where(self.net.slot_count(), |from, to| {
            isolated.contains(&from) || isolated.contains(&to)
        }));
        let pause = Duration::from_millis(self.swizzle_rng.draw(1, SWIZZLE_MILLIS_MAX));
        tokio::time::sleep_until((Instant::now() + pause).min(deadline)).await;
    }

    /// Picks the links that the next partition blocks.
    fn draw(&mut self) -> Vec<(usize, usize)> {
        use Shape::{Bridge, Halves, Inbound, Isolated, OneWay, Outbound};
        let members = self.net.slot_count();
        let shape = pick(&mut self.rng, &[Isolated, Isolated, Inbound, Outbound, Halves, OneWay, Bridge]);
        let random_slot = self.rng.draw(0, members as u64 - 1) as usize;
        let targets_leader = chance(&mut self.rng, self.options.at_leader);
        let target = self.ledger.leader().filter(|_| targets_leader).unwrap_or(random_slot);
        let other = (target + 1 + self.rng.draw(0, members as u64 - 2) as usize) % members;
        let group = self.rng.draw(1, (1 << members) - 2) | 1 << target;
        let is_in_group = |slot: usize| group >> slot & 1 == 1;
        links_where(members, |from, to| match shape {
            Isolated => from == target || to == target,
            Inbound => to == target,
            Outbound => from == target,
            Halves => is_in_group(from) != is_in_group(to),
            OneWay => (from, to) == (target, other),
            Bridge => (from, to) == (target, other) || (from, to) == (other, target),
        })
    }
}

/// Returns the directed `(from, to)` links among `members` slots for which `is_blocked` is true.
pub(super) fn links_where(members: usize, is_blocked: impl Fn(usize, usize) -> bool) -> Vec<(usize, usize)> {
    let all = (0..members).flat_map(|from| (0..members).map(move |to| (from, to)));
    all.filter(|&(from, to)| from != to && is_blocked(from, to)).collect()
}
