//! Overrides that reduce the options drawn from a seed.
//!
//! A seed, a kind and a list of overrides identify a run, so a shrunk run fits on one command line.
//!
//! An override without a number disables a kind of fault or load. One with a number (`clients=2`) sets an amount.
//! `dice=N` keeps the options and reseeds all random choices made during the run.

use crate::cluster::options::{Clocks, NetworkFaults, Operations, PartitionOptions};
use crate::machine::Crash;
use crate::options::{Kind, Options, Steps};

/// Overrides without a number, in the order that the shrinker tries them. Those that clutter a diagram most come first.
pub const WORDS: [&str; 39] = [
    "operations",
    "cuts",
    "weather",
    "blackouts",
    "moves",
    "clocks",
    "mixture",
    "crashes",
    "power-cuts",
    "kills",
    "stops",
    "pauses",
    "failing-syncs",
    "full-disks",
    "slow-disks",
    "rot",
    "watchers",
    "lists",
    "trust",
    "holders",
    "locks",
    "maintenance",
    "steps",
    "quota",
    "crowd",
    "large-values",
    "impatience",
    "unlawful",
    "compactions",
    "retention",
    "hashes",
    "streams",
    "rewrites",
    "transactions",
    "deletes",
    "ranges",
    "flaps",
    "swizzles",
    "laggard",
];

/// Overrides that take a number.
pub const NUMBERS: [&str; 8] = ["trouble", "calm", "members", "clients", "keys", "rate", "value-bytes", "dice"];

/// Number of keys that remain when the large keyspace is disabled.
const FEW_KEYS: u64 = 40;

/// A list of overrides. Each name occurs at most once.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Overrides {
    words: Vec<(String, Option<u64>)>,
}

impl Overrides {
    /// An empty list.
    #[must_use]
    pub const fn nothing() -> Self {
        Self { words: Vec::new() }
    }

    /// Parses a list such as `crashes,clients=2`.
    ///
    /// # Errors
    /// An override is unknown, or its number is missing, invalid or unexpected.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut overrides = Self::nothing();
        for word in text.split(',').filter(|word| !word.is_empty()) {
            match word.split_once('=') {
                None if WORDS.contains(&word) => overrides = overrides.and(word, None),
                Some((name, number)) if NUMBERS.contains(&name) => {
                    let number = number.parse().map_err(|_| format!("{word:?}: {number:?} is no number"))?;
                    overrides = overrides.and(name, Some(number));
                }
                _ => {
                    return Err(format!(
                        "no word {word:?}: {}, or one of these and a number: {}",
                        WORDS.join(" "),
                        NUMBERS.join("= ")
                    ));
                }
            }
        }
        Ok(overrides)
    }

    /// Returns a copy with this override appended, replacing any earlier one of the same name.
    #[must_use]
    pub fn and(&self, name: &str, number: Option<u64>) -> Self {
        let mut words: Vec<_> = self.words.iter().filter(|(other, _)| other != name).cloned().collect();
        words.push((name.to_owned(), number));
        Self { words }
    }

    #[must_use]
    pub const fn is_nothing(&self) -> bool {
        self.words.is_empty()
    }

    /// Draws the options for a seed and applies the overrides.
    #[must_use]
    pub fn of(&self, kind: Kind, seed: u64) -> Options {
        let mut options = Options::draw(kind, seed);
        for (name, number) in &self.words {
            match number {
                None => take_away(&mut options, name),
                Some(number) => set(&mut options, name, *number),
            }
        }
        options
    }
}

impl std::fmt::Display for Overrides {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (place, (name, number)) in self.words.iter().enumerate() {
            let comma = if place == 0 { "" } else { "," };
            match number {
                None => write!(f, "{comma}{name}")?,
                Some(number) => write!(f, "{comma}{name}={number}")?,
            }
        }
        Ok(())
    }
}

fn take_away(options: &mut Options, name: &str) {
    let (faults, load, cluster) = (&mut options.faults, &mut options.load, &mut options.cluster);
    let weights = &mut load.weights;
    match name {
        "operations" => cluster.operations = Operations::NONE,
        "cuts" => cluster.storms = PartitionOptions::NONE,
        "flaps" => cluster.storms.flaps = 0,
        "swizzles" => cluster.storms.swizzles = 0,
        "laggard" => cluster.has_laggard = false,
        "weather" => cluster.weather = NetworkFaults::FAIR,
        "blackouts" => cluster.blackout_millis = 0,
        "moves" => cluster.move_millis = 0,
        "clocks" => cluster.clocks = Clocks::RIGHT,
        "mixture" => cluster.mixed = None,
        "crashes" => faults.crash_millis = 0,
        "power-cuts" => leave_out(&mut faults.crashes, Crash::PowerCut),
        "kills" => leave_out(&mut faults.crashes, Crash::Kill),
        "stops" => leave_out(&mut faults.crashes, Crash::Stop),
        "pauses" => faults.pause_millis = 0,
        "failing-syncs" => faults.sync_millis = 0,
        "full-disks" => faults.full_millis = 0,
        "slow-disks" => (faults.slow.millis, faults.disk_millis) = (0, 0),
        "rot" => faults.rot = 0,
        "watchers" => options.watch.clients = 0,
        "lists" => options.watch.page = None,
        "trust" => options.watch.trusts = false,
        "holders" => load.holders = 0,
        "locks" => options.lockers = 0,
        "maintenance" => load.upkeep_millis = 0,
        "steps" => options.member.steps = Steps::USUAL,
        "quota" => options.member.quota_bytes = 0,
        "crowd" => {
            load.keys = if load.crowd.take().is_some() { FEW_KEYS } else { load.keys };
        }
        "large-values" => load.values.large = 0,
        "impatience" => load.impatience = 0,
        "unlawful" => load.unlawful = 0,
        "compactions" => weights.compact = 0,
        "retention" => options.member.retention_seconds = 0,
        "hashes" => weights.hash = 0,
        "streams" => weights.stream = 0,
        "rewrites" => load.rewrites = 0,
        "transactions" => weights.txn = 0,
        "deletes" => weights.delete = 0,
        "ranges" => weights.range = 0,
        _ => unreachable!("words are parsed"),
    }
}

/// Removes a crash kind, unless it is the only one left.
fn leave_out(crashes: &mut Vec<Crash>, crash: Crash) {
    if crashes.len() > 1 {
        crashes.retain(|each| *each != crash);
    }
}

/// Applies a numeric override. Except for the RNG seed, the number is clamped between 1 and the drawn value.
fn set(options: &mut Options, name: &str, number: u64) {
    let at_most = |drawn: u64| number.clamp(1, drawn.max(1));
    let load = &mut options.load;
    match name {
        "trouble" => options.trouble_seconds = at_most(options.trouble_seconds),
        "calm" => options.calm_seconds = at_most(options.calm_seconds),
        "members" => {
            options.cluster.members = usize::try_from(at_most(options.cluster.members as u64)).unwrap_or(1);
            options.cluster.has_laggard &= options.cluster.members >= 3;
        }
        "clients" => load.clients = at_most(load.clients),
        "keys" => load.keys = at_most(load.keys),
        "rate" => load.rate = at_most(load.rate),
        "value-bytes" => load.values.bytes_max = at_most(load.values.bytes_max),
        "dice" => options.seed = number,
        _ => unreachable!("words are parsed"),
    }
}
