//! Draws features and faults independently, so that every pair of them meets in some run.

use crate::random::{chance, pick, rng_for};
use crate::scenario::cluster::MembershipChanges;
use crate::scenario::options::{Features, Options};
use crate::scenario::overrides::disable;

/// No override disables this, because the other membership options depend on it.
const AUTO_MEMBERSHIP: &str = "auto-membership";

/// The pairs that never meet, by the names of their overrides. Of a drawn pair, the second is dropped.
const EXCLUSIONS: &[(&str, &str)] = &[
    // These cause the same error as the quota, so its oracle could not tell them apart.
    ("quota", "full-disks"),
    ("quota", "prefix-quotas"),
    // The quota oracle predicts only the writes that clients send themselves.
    ("quota", "locks"),
    // A quota is sized in small rows.
    ("quota", "crowd"),
    ("quota", "large-values"),
    // Lists of thousands of large values would take too long.
    ("crowd", "large-values"),
    // Each rewrite would delete half of the keys.
    ("crowd", "rewrites"),
    // Latency beside a slow follower is bounded only if the other members always form a quorum.
    ("operations", "laggard"),
    (AUTO_MEMBERSHIP, "laggard"),
];

/// Whether the run has the feature or fault that this override disables.
fn has(options: &Options, name: &str) -> bool {
    if name == AUTO_MEMBERSHIP {
        return options.features.auto_membership;
    }
    let mut without = options.clone();
    disable(&mut without, name);
    without != *options
}

/// Turns the options of a cluster run into those of a swarm run.
pub(super) fn draw(options: &mut Options) {
    let rng = &mut rng_for(options.seed, "swarm");
    let load_rng = &mut rng_for(options.seed, "pressure");
    options.features = Features {
        users: chance(rng, 250),
        proxy: chance(rng, 250),
        backup: chance(rng, 200),
        auto_defragment: chance(rng, 300),
        auto_membership: chance(rng, 250),
        floods: chance(load_rng, 200),
        prefix_quotas: chance(load_rng, 200),
        memory_limits: chance(load_rng, 200),
        balancing_clients: chance(load_rng, 300),
    };
    options.lock_clients = pick(rng, &[0, 0, 0, 3]);
    options.load.rate = pick(rng, &[30, 60, 200]);
    let cluster = &mut options.cluster;
    cluster.members = cluster.members.max(3);
    cluster.mixes_policies = chance(&mut rng_for(options.seed, "policies"), 250);
    cluster.store_fault_millis = pick(rng, &[0, 0, 0, 0, 4_000, 10_000]);
    if options.features.auto_membership {
        cluster.membership_changes = MembershipChanges { spares: 5 - cluster.members, ..MembershipChanges::draw(rng) };
    }
    for (first, second) in EXCLUSIONS {
        if has(options, first) {
            disable(options, second);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::options::Kind;
    use crate::scenario::overrides::SWITCHES;

    #[test]
    fn exactly_the_excluded_pairs_never_meet() {
        let names = || SWITCHES.into_iter().chain([AUTO_MEMBERSHIP]);
        let runs = (1..=5_000).map(|seed| Options::draw(Kind::Swarm, seed));
        let runs: Vec<Vec<&str>> = runs.map(|options| names().filter(|name| has(&options, name)).collect()).collect();
        for (first, second) in names().flat_map(|first| names().map(move |second| (first, second))) {
            let is_excluded = EXCLUSIONS.contains(&(first, second)) || EXCLUSIONS.contains(&(second, first));
            let meets = runs.iter().any(|run| run.contains(&first) && run.contains(&second));
            assert_eq!(meets, !is_excluded, "{first} and {second}");
        }
    }
}
