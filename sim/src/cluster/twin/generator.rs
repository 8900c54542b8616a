//! Draws a situation from a seed.
//!
//! The generator knows nothing about the policies. It draws what ordinary clusters meet, including nothing at all.
//! Sizes and times are drawn on a logarithmic scale, so that a hiccup is as likely as an outage.

use detcd_io::entropy::Entropy;

use super::situation::{Client, Disks, Fault, Library, Situation, Spell, Work};
use crate::random::{chance, pick, rng_for};

/// The resolution of a spell. A run changes its faults at this interval.
pub(super) const TICK_MILLIS: u64 = 50;
/// Watches and renewals are established before the first fault.
const FIRST_FAULT_MILLIS: u64 = 500;
/// Keeps the memory and the CPU time of a run small.
const IMPORT_BYTES_MAX: u64 = 30_000_000;

impl Situation {
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let rng = &mut rng_for(seed, "twin");
        let mut situation = Self {
            members: pick(rng, &[1, 3, 3, 3, 3, 3, 5]),
            load_millis: pick(rng, &[12_000, 20_000, 30_000]),
            compaction_millis: pick(rng, &[None, Some(1_000), Some(5_000)]),
            has_metronome: chance(rng, 750),
            spells: Vec::new(),
            clients: Vec::new(),
        };
        let has_pair = 1 < situation.members && chance(rng, 200);
        if has_pair {
            situation.spells.extend(situation.draw_slow_disk_beside_a_loss(rng));
        }
        for _ in 0..if has_pair { 0 } else { pick(rng, &[0, 1, 1, 1, 2, 2, 2, 3]) } {
            let spell = situation.draw_spell(rng);
            // The simulated machine cannot stop a process that is paused.
            let target = process_of(spell.fault);
            if target.is_none() || situation.spells.iter().all(|other| process_of(other.fault) != target) {
                situation.spells.push(spell);
            }
        }
        for _ in 0..rng.draw(3, 7) {
            situation.clients.push(situation.draw_client(rng));
        }
        situation
    }

    /// The first leader is drawn as often as all followers together.
    fn draw_member(&self, rng: &mut Entropy) -> usize {
        if self.members == 1 || chance(rng, 500) { 0 } else { rng.draw(1, self.members as u64 - 1) as usize }
    }

    fn draw_spell(&self, rng: &mut Entropy) -> Spell {
        let start_millis = on_tick(rng.draw(FIRST_FAULT_MILLIS, self.load_millis / 3));
        let rest_of_load = self.load_millis - start_millis;
        let is_lasting = chance(rng, 400);
        let length_millis = if is_lasting { rest_of_load } else { on_tick(logarithmic(rng, 100, 10_000)) };
        Spell { start_millis, length_millis: length_millis.min(rest_of_load), fault: self.draw_fault(rng) }
    }

    /// A slow disk is a common reason to restart or lose a member, so the two meet more often than by chance.
    fn draw_slow_disk_beside_a_loss(&self, rng: &mut Entropy) -> [Spell; 2] {
        let slow_member = self.draw_member(rng);
        let disks = pick(rng, &[Disks::Of { member: slow_member }, Disks::All]);
        let slow = Spell {
            start_millis: FIRST_FAULT_MILLIS,
            length_millis: self.load_millis - FIRST_FAULT_MILLIS,
            fault: Fault::SlowDisks { disks, sync_millis: logarithmic(rng, 100, 3_000) },
        };
        let member = self.draw_member(rng);
        let loss = pick(rng, &[Fault::Killed { member }, Fault::Stopped { member }, Fault::Isolated { member }]);
        [slow, Spell { fault: loss, ..self.draw_spell(rng) }]
    }

    fn draw_fault(&self, rng: &mut Entropy) -> Fault {
        let member = self.draw_member(rng);
        let sync_millis = logarithmic(rng, 20, 3_000);
        match rng.draw(0, 15) {
            0..=4 => Fault::SlowDisks { disks: Disks::Of { member }, sync_millis },
            5..=7 => Fault::SlowDisks { disks: Disks::All, sync_millis },
            8 => {
                let turn_millis = on_tick(logarithmic(rng, 1_000, 8_000));
                Fault::SlowDisks { disks: Disks::InTurn { turn_millis }, sync_millis }
            }
            9 => Fault::DiskBandwidth { bytes_per_second: logarithmic(rng, 200_000, 20_000_000) },
            10 => Fault::Links {
                round_trip_millis: logarithmic(rng, 10, 200),
                bytes_per_second: chance(rng, 500).then(|| logarithmic(rng, 500_000, 20_000_000)),
            },
            11 | 12 => Fault::Killed { member },
            13 => Fault::Stopped { member },
            14 => Fault::Paused { member },
            _ => Fault::Isolated { member },
        }
    }

    fn draw_client(&self, rng: &mut Entropy) -> Client {
        let go = |attempts| Library::Go { attempts };
        let work = self.draw_work(rng);
        let deadline_millis = pick(rng, &[None, Some(1_000), Some(5_000), Some(30_000)]);
        let has_deadline = matches!(work, Work::Reads { .. } | Work::Writes { .. } | Work::Import { .. });
        Client {
            library: pick(rng, &[go(100), go(100), go(3), Library::Plain]),
            only_endpoint: chance(rng, 600).then(|| self.draw_member(rng)),
            deadline_millis: deadline_millis.filter(|_| has_deadline),
            work,
        }
    }

    fn draw_work(&self, rng: &mut Entropy) -> Work {
        let ttl_seconds = pick(rng, &[5, 10, 20]);
        match rng.draw(0, 15) {
            0..=2 => Work::Reads { per_second: logarithmic(rng, 4, 40) },
            3..=5 => Work::Writes { per_second: logarithmic(rng, 4, 100), value_bytes: logarithmic(rng, 10, 10_000) },
            6 => Work::Lists { per_second: logarithmic(rng, 2, 10) },
            7 | 8 => self.draw_import(rng),
            9 => Work::BusyWatch,
            10 | 11 => Work::QuietWatch,
            12 => Work::LockWait,
            13 | 14 => Work::RenewedLease { ttl_seconds },
            _ => Work::AbandonedLease { ttl_seconds },
        }
    }

    /// Half of the imports begin with a spell, because a burst of writes is a common cause of a slow disk.
    fn draw_import(&self, rng: &mut Entropy) -> Work {
        let any_time = rng.draw(0, self.load_millis / 2);
        let with_spell = self.spells.first().filter(|_| chance(rng, 500));
        let start_millis = with_spell.map_or(any_time, |spell| spell.start_millis);
        let puts = logarithmic(rng, 50, 3_000);
        Work::Import { start_millis, puts, value_bytes: logarithmic(rng, 500, 100_000).min(IMPORT_BYTES_MAX / puts) }
    }
}

/// The member whose process a fault stops or pauses.
const fn process_of(fault: Fault) -> Option<usize> {
    match fault {
        Fault::Killed { member } | Fault::Stopped { member } | Fault::Paused { member } => Some(member),
        Fault::SlowDisks { .. } | Fault::DiskBandwidth { .. } | Fault::Links { .. } | Fault::Isolated { .. } => None,
    }
}

const fn on_tick(millis: u64) -> u64 {
    millis / TICK_MILLIS * TICK_MILLIS
}

/// Draws a doubling of `min` uniformly, and then a number within it. Floating point would differ between platforms.
fn logarithmic(rng: &mut Entropy, min: u64, max: u64) -> u64 {
    let doublings = ((max - 1) / min).ilog2();
    let low = min << rng.draw(0, doublings.into());
    rng.draw(low, max.min(2 * low))
}
