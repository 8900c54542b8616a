//! The oracle of automatic membership:
//! - Members never start in two clusters.
//! - The ID of a lost volume never starts again.
//! - Once a survivor is forced, no other old member runs. Each order forces at most once.
//! - A learner is promoted only after it has started.
//! - A voter is removed only if it lost its volume, or some desired size has excluded it.

use std::collections::{BTreeMap, BTreeSet};

use detcd_core::ids::{Index, MemberId};
use detcd_core::raft::Configuration;
use detcd_io::wal::Metadata;

use super::{Invariant, Violation};
use crate::record::leases::now;

#[derive(Debug, Default)]
pub(crate) struct AutoClusterOracle {
    pub(crate) cluster: Option<u64>,
    /// The IDs of lost volumes.
    pub(crate) lost: BTreeSet<MemberId>,
    /// The IDs that members decided to give up. A crash can undo that decision.
    pub(crate) abandoned: BTreeSet<MemberId>,
    /// The slot of each member that has started, and the number of committed configurations at its first start.
    pub(crate) started: BTreeMap<MemberId, (usize, usize)>,
    /// The members from before a forcing.
    pub(crate) superseded: BTreeSet<MemberId>,
    /// Whether the operator has chosen a survivor that has not been forced yet.
    pub(crate) may_force: bool,
    pub(crate) smallest_size: usize,
    pub(crate) violation: Option<Violation>,
}

impl AutoClusterOracle {
    pub(crate) fn fail(&mut self, message: String) {
        self.violation.get_or_insert_with(|| Violation::new(Invariant::Membership, message).with_time(now()));
    }

    pub(crate) fn on_booted(&mut self, slot: usize, Metadata { member, cluster }: Metadata, configurations: usize) {
        let first = *self.cluster.get_or_insert(cluster);
        if first != cluster {
            self.fail(format!("two clusters: member {slot} started in {cluster:x}, and another in {first:x}"));
        }
        if self.lost.contains(&member) {
            self.fail(format!("member {slot} started as {member}, whose volume was lost"));
        }
        if self.superseded.contains(&member) {
            self.fail(format!("two clusters: member {slot} started with data from before a recovery"));
        }
        self.started.entry(member).or_insert((slot, configurations));
    }

    /// `running` is another member that runs Raft.
    pub(crate) fn on_forced(&mut self, slot: usize, running: Option<usize>) {
        if !std::mem::take(&mut self.may_force) {
            self.fail(format!("member {slot} repeated a forcing"));
        }
        if let Some(other) = running {
            self.fail(format!("two clusters: member {slot} was forced while member {other} ran"));
        }
        self.superseded = self.started.iter().filter(|(_, (other, _))| *other != slot).map(|(id, _)| *id).collect();
    }

    pub(crate) fn on_abandoned(&mut self, member: MemberId, has_corrupt_wal: bool) {
        if !has_corrupt_wal {
            self.fail(format!("{member} gave up its ID although its WAL is intact"));
        }
        self.abandoned.insert(member);
    }

    /// Checks the history of committed configurations.
    pub(crate) fn check_changes(&mut self, history: &[(Index, Configuration)]) {
        for (position, ((_, before), (index, after))) in history.iter().zip(history.iter().skip(1)).enumerate() {
            for id in before.learners.intersection(&after.voters) {
                if self.started.get(id).is_none_or(|(_, configurations)| position + 1 < *configurations) {
                    self.fail(format!("entry {index} promoted {id} before it started"));
                }
            }
            for id in before.voters.difference(&after.voters) {
                if !self.lost.contains(id)
                    && !self.abandoned.contains(id)
                    && self.started.get(id).is_some_and(|(slot, _)| *slot < self.smallest_size)
                {
                    self.fail(format!("entry {index} removed {id}, which has its volume and is not surplus"));
                }
            }
        }
    }
}
