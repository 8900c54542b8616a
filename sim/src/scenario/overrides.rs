//! Overrides that reduce the options drawn from a seed.
//!
//! A seed, a kind and a list of overrides identify a run, so a shrunk run fits on one command line.
//!
//! An override without a number disables a kind of fault or load. One with a number (`clients=2`) sets an amount.
//! `dice=N` keeps the options and reseeds all random choices made during the run. `proxy` adds gRPC proxies.

use crate::machine::Crash;
use crate::scenario::cluster::{ClockFaults, MembershipChanges, NetworkFaults, PartitionOptions};
use crate::scenario::options::{Kind, Options, StepLimits};

/// Overrides without a number, in the order that the shrinker tries them. Those that clutter a diagram most come first.
pub const SWITCHES: [&str; 50] = [
    "floods",
    "operations",
    "cuts",
    "weather",
    "datagrams",
    "blackouts",
    "moves",
    "clocks",
    "mixture",
    "policy-mixture",
    "crashes",
    "power-cuts",
    "kills",
    "stops",
    "pauses",
    "failing-syncs",
    "full-disks",
    "slow-disks",
    "rot",
    "store-faults",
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
    "users",
    "proxies",
    "backup",
    "auto-defragment",
    "prefix-quotas",
    "memory-limits",
    "balancing",
];

/// Overrides that take a number.
pub const NUMERIC_OVERRIDES: [&str; 8] =
    ["trouble", "calm", "members", "clients", "keys", "rate", "value-bytes", "dice"];

/// Number of keys that remain when the large keyspace is disabled.
const SMALL_KEYSPACE_KEYS: u64 = 40;

/// A list of overrides. Each name occurs at most once.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Overrides {
    entries: Vec<(String, Option<u64>)>,
}

impl Overrides {
    /// An empty list.
    #[must_use]
    pub const fn none() -> Self {
        Self { entries: Vec::new() }
    }

    /// Parses a list such as `crashes,clients=2`.
    ///
    /// # Errors
    /// An override is unknown, or its number is missing, invalid or unexpected.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut overrides = Self::none();
        for entry in text.split(',').filter(|entry| !entry.is_empty()) {
            match entry.split_once('=') {
                None if SWITCHES.contains(&entry) || entry == "proxy" => overrides = overrides.with(entry, None),
                Some((name, number)) if NUMERIC_OVERRIDES.contains(&name) => {
                    let number = number.parse().map_err(|_| format!("{entry:?}: {number:?} is not a number"))?;
                    overrides = overrides.with(name, Some(number));
                }
                _ => {
                    return Err(format!(
                        "unknown override {entry:?}: expected one of {} proxy, or one of these with a number: {}=",
                        SWITCHES.join(" "),
                        NUMERIC_OVERRIDES.join("= ")
                    ));
                }
            }
        }
        Ok(overrides)
    }

    /// Returns a copy with this override appended, replacing any earlier one of the same name.
    #[must_use]
    pub fn with(&self, name: &str, number: Option<u64>) -> Self {
        let mut entries: Vec<_> = self.entries.iter().filter(|(other, _)| other != name).cloned().collect();
        entries.push((name.to_owned(), number));
        Self { entries }
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Draws the options for a seed and applies the overrides.
    #[must_use]
    pub fn options_for(&self, kind: Kind, seed: u64) -> Options {
        let mut options = Options::draw(kind, seed);
        for (name, number) in &self.entries {
            match number {
                None if name == "proxy" => options.features.proxy = true,
                None => disable(&mut options, name),
                Some(number) => set(&mut options, name, *number),
            }
        }
        options
    }
}

impl std::fmt::Display for Overrides {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, (name, number)) in self.entries.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            match number {
                None => write!(f, "{comma}{name}")?,
                Some(number) => write!(f, "{comma}{name}={number}")?,
            }
        }
        Ok(())
    }
}

pub(super) fn disable(options: &mut Options, name: &str) {
    let (faults, load, cluster) = (&mut options.faults, &mut options.load, &mut options.cluster);
    let weights = &mut load.weights;
    match name {
        "operations" => cluster.membership_changes = MembershipChanges::NONE,
        "cuts" => cluster.partitions = PartitionOptions::NONE,
        "flaps" => cluster.partitions.flaps = 0,
        "swizzles" => cluster.partitions.swizzles = 0,
        "datagrams" => cluster.sends_datagrams = false,
        "laggard" => cluster.has_slow_follower = false,
        "weather" => cluster.network_faults = NetworkFaults::HEALTHY,
        "blackouts" => cluster.blackout_millis = 0,
        "moves" => cluster.move_millis = 0,
        "clocks" => cluster.clocks = ClockFaults::NONE,
        "mixture" => cluster.mixed_seed = None,
        "policy-mixture" => cluster.mixes_policies = false,
        "crashes" => faults.crash_millis = 0,
        "power-cuts" => remove_crash_kind(&mut faults.crashes, Crash::PowerCut),
        "kills" => remove_crash_kind(&mut faults.crashes, Crash::Kill),
        "stops" => remove_crash_kind(&mut faults.crashes, Crash::Stop),
        "pauses" => faults.pause_millis = 0,
        "failing-syncs" => faults.sync_failure_millis = 0,
        "full-disks" => faults.disk_full_millis = 0,
        "slow-disks" => (faults.slow.millis, faults.disk_millis) = (0, 0),
        "rot" => faults.wal_corruption_per_mille = 0,
        "store-faults" => cluster.store_fault_millis = 0,
        "watchers" => options.watch.clients = 0,
        "lists" => options.watch.page_size = None,
        "trust" => options.watch.relies_on_progress_notify = false,
        "holders" => load.lease_clients = 0,
        "locks" => options.lock_clients = 0,
        "maintenance" => load.maintenance_millis = 0,
        "steps" => options.member.steps = StepLimits::DEFAULT,
        "quota" => options.member.quota_bytes = 0,
        "crowd" => {
            load.keys = if load.large_keyspace.take().is_some() { SMALL_KEYSPACE_KEYS } else { load.keys };
        }
        "large-values" => load.values.large_per_mille = 0,
        "impatience" => load.cancel_per_mille = 0,
        "unlawful" => load.invalid_per_mille = 0,
        "compactions" => weights.compact = 0,
        "retention" => options.member.retention_seconds = 0,
        "hashes" => weights.hash = 0,
        "streams" => weights.stream = 0,
        "rewrites" => load.rewrite_per_mille = 0,
        "transactions" => weights.txn = 0,
        "deletes" => weights.delete = 0,
        "users" => options.features.users = false,
        "proxies" => options.features.proxy = false,
        "backup" => options.features.backup = false,
        "auto-defragment" => options.features.auto_defragment = false,
        "floods" => options.features.floods = false,
        "prefix-quotas" => options.features.prefix_quotas = false,
        "memory-limits" => options.features.memory_limits = false,
        "balancing" => options.features.balancing_clients = false,
        "ranges" => weights.range = 0,
        _ => unreachable!("override names are validated when parsed"),
    }
}

/// Removes a crash kind, unless it is the only one left.
fn remove_crash_kind(crashes: &mut Vec<Crash>, crash: Crash) {
    if crashes.len() > 1 {
        crashes.retain(|other| *other != crash);
    }
}

/// Applies a numeric override. Except for the RNG seed, the number is clamped between 1 and the drawn value.
fn set(options: &mut Options, name: &str, number: u64) {
    let at_most = |drawn: u64| number.clamp(1, drawn.max(1));
    let load = &mut options.load;
    match name {
        "trouble" => options.fault_seconds = at_most(options.fault_seconds),
        "calm" => options.quiet_seconds = at_most(options.quiet_seconds),
        "members" => {
            options.cluster.members = usize::try_from(at_most(options.cluster.members as u64)).unwrap_or(1);
            if options.cluster.members < 3 {
                options.cluster.store_fault_millis = 0;
            }
            options.cluster.has_slow_follower &= options.cluster.members >= 3;
        }
        "clients" => load.clients = at_most(load.clients),
        "keys" => load.keys = at_most(load.keys),
        "rate" => load.rate = at_most(load.rate),
        "value-bytes" => load.values.bytes_max = at_most(load.values.bytes_max),
        "dice" => options.seed = number,
        _ => unreachable!("override names are validated when parsed"),
    }
}
