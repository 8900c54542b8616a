//! The feature gates of etcd 3.7, and how their state is resolved.
//!
//! Invariant: the table is complete, so any other gate is rejected as unknown. [`crate::config::features`] determines
//! each gate's effect.

use std::collections::BTreeMap;

/// A feature gate.
#[derive(Clone, Copy, Debug)]
pub struct Gate {
    pub name: &'static str,
    /// The gate's maturity in etcd.
    pub stage: Stage,
    /// Whether the gate is enabled by default.
    pub is_on: bool,
}

/// The maturity of a feature in etcd.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    /// Disabled by default.
    Alpha,
    /// Enabled by default.
    Beta,
}

impl Stage {
    /// The value of the metric label.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alpha => "ALPHA",
            Self::Beta => "BETA",
        }
    }

    /// The gate that sets all gates of this stage.
    const fn all(self) -> &'static str {
        match self {
            Self::Alpha => "AllAlpha",
            Self::Beta => "AllBeta",
        }
    }
}

const fn alpha(name: &'static str) -> Gate {
    Gate { name, stage: Stage::Alpha, is_on: false }
}

const fn beta(name: &'static str) -> Gate {
    Gate { name, stage: Stage::Beta, is_on: true }
}

/// All gates, sorted by name.
pub const GATES: &[Gate] = &[
    alpha("AllAlpha"),
    Gate { is_on: false, ..beta("AllBeta") },
    alpha("CompactHashCheck"),
    beta("FastLeaseKeepAlive"),
    alpha("InitialCorruptCheck"),
    alpha("LeaseCheckpoint"),
    alpha("LeaseCheckpointPersist"),
    alpha("PriorityRequest"),
    alpha("SetMemberLocalAddr"),
    alpha("StopGRPCServiceOnDefrag"),
    beta("TxnModeWriteWithSharedBuffer"),
];

/// Resolves the state of every gate. A gate's own setting overrides `AllAlpha` and `AllBeta`.
#[must_use]
pub fn resolve(set: &BTreeMap<&'static str, bool>) -> BTreeMap<&'static str, bool> {
    let is_on = |gate: &Gate| {
        let said = set.get(gate.name).or_else(|| set.get(gate.stage.all()));
        (gate.name, said.copied().unwrap_or(gate.is_on))
    };
    GATES.iter().map(is_on).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gate_counts_more_than_all_of_its_stage() {
        let on = |set: &[(&'static str, bool)]| -> Vec<&'static str> {
            let resolved = resolve(&set.iter().copied().collect());
            resolved.into_iter().filter(|(_, is_on)| *is_on).map(|(name, _)| name).collect()
        };
        assert_eq!(on(&[]), ["FastLeaseKeepAlive", "TxnModeWriteWithSharedBuffer"]);
        assert_eq!(on(&[("AllBeta", false), ("FastLeaseKeepAlive", true)]), ["FastLeaseKeepAlive"]);
        let alpha = on(&[("AllAlpha", true), ("LeaseCheckpoint", false)]);
        assert!(alpha.contains(&"InitialCorruptCheck") && !alpha.contains(&"LeaseCheckpoint"), "{alpha:?}");
        assert!(GATES.is_sorted_by_key(|gate| gate.name));
    }
}
