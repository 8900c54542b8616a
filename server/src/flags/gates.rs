//! The feature gates of etcd 3.7: which there are, and which are on after all that was said.
//!
//! Invariant: the table is complete, so what is not in it is refused as unknown. What each one does is decided in [`crate::config::features`].

use std::collections::BTreeMap;

/// One gate.
#[derive(Clone, Copy, Debug)]
pub struct Gate {
    /// Its name.
    pub name: &'static str,
    /// How far etcd has come with it.
    pub stage: Stage,
    /// Whether it is on if nobody says anything.
    pub is_on: bool,
}

/// How far etcd has come with a feature.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    /// Off at first.
    Alpha,
    /// On at first.
    Beta,
}

impl Stage {
    /// Its name in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alpha => "ALPHA",
            Self::Beta => "BETA",
        }
    }

    /// The gate that stands for all of it.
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

/// All of them.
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

/// Whether each gate is on, if these were set: what was said of a gate itself counts more than what was said of all of its stage.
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
