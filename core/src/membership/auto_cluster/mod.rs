//! The decisions of automatic membership. Members poll each other for a [`Report`], and no request changes anything.
//!
//! All members share an ordered list of names and peer URLs. A position in it is a *slot*.
//!
//! Invariant: a member ID belongs to one volume. An empty volume draws its ID at random, and only ever starts under
//! that ID. A wiped member therefore cannot use the vote or the acknowledgements of its predecessor.
//!
//! - [`admission`]: whether a member without data bootstraps, joins or waits
//! - [`reconcile`]: the leader's next membership change
//! - [`recovery`]: the fence and the forced survivor after quorum loss

pub mod admission;
pub mod reconcile;
pub mod recovery;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;

use self::recovery::{Record, Survivor};
use crate::ids::MemberId;
use crate::mutants::mutated;

/// The maximum number of slots.
pub const SLOTS_MAX: usize = 9;

/// What a member reports about itself.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Report {
    pub slot: usize,
    pub id: MemberId,
    /// The desired size, as far as this member knows. Members disagree while a change propagates.
    pub size: usize,
    /// The member's recovery file. It joins no cluster that this supersedes.
    pub fence: Record,
    pub state: State,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum State {
    /// No data. `roster` is empty, or lists by slot the IDs with which this member agrees to bootstrap.
    Empty {
        roster: Vec<MemberId>,
        /// Whether the member expects a new cluster to start from an initial snapshot.
        has_snapshot: bool,
    },
    /// No data, but the volume has seen a cluster or was removed from one. It never bootstraps.
    Retired,
    /// Data from before a recovery. `survivor` is `None` if it cannot be forced.
    Fenced {
        ticket: u64,
        survivor: Option<Survivor>,
    },
    Running(ClusterView),
}

/// A cluster, as one of its members has applied it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterView {
    pub cluster: u64,
    /// The record that forced this cluster. Earlier releases report no ticket.
    pub origin: Record,
    pub leader: Option<MemberId>,
    /// Sorted by ID. Empty until all bootstrap entries are applied.
    pub members: Vec<SlotMember>,
    /// Whether `members` are exactly the members that the cluster was bootstrapped with.
    pub is_initial: bool,
    /// Whether this member has only its bootstrap entries, and no restored keys. Earlier releases report false.
    pub is_unused: bool,
    /// Whether the cluster has removed the ID that requested this report.
    pub has_removed_requester: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SlotMember {
    pub id: MemberId,
    /// `None` if the member's peer URL is not in the list. Such a member is never removed automatically.
    pub slot: Option<usize>,
    pub is_learner: bool,
}

impl Report {
    #[must_use]
    pub const fn has_data(&self) -> bool {
        matches!(self.state, State::Fenced { .. } | State::Running(_))
    }

    #[must_use]
    pub const fn survivor(&self) -> Option<&Survivor> {
        if let State::Fenced { survivor, .. } = &self.state { survivor.as_ref() } else { None }
    }

    /// `None` unless the member runs Raft.
    #[must_use]
    pub const fn view(&self) -> Option<&ClusterView> {
        if let State::Running(view) = &self.state { Some(view) } else { None }
    }
}

/// The reports of one round of polling, including the local member's.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    reports: [Option<Report>; SLOTS_MAX],
    /// A slot at which a member runs but sends no report. It may have data.
    pub undecided: Option<usize>,
}

impl Survey {
    /// Records the response from the URL of `slot`, unless stale DNS has led the request to another member.
    pub fn record(&mut self, slot: usize, mut report: Report) {
        if mutated!(ReportSourceUnchecked) {
            report.slot = slot;
        }
        if report.slot == slot {
            self.reports[slot] = Some(report);
        }
    }

    #[must_use]
    pub fn get(&self, slot: usize) -> Option<&Report> {
        self.reports.get(slot)?.as_ref()
    }

    pub fn retain(&mut self, keeps: impl Fn(&Report) -> bool) {
        self.reports.iter_mut().for_each(|slot| drop(slot.take_if(|report| !keeps(report))));
    }

    /// In slot order.
    pub fn reports(&self) -> impl Iterator<Item = &Report> {
        self.reports.iter().flatten()
    }

    pub fn views(&self) -> impl Iterator<Item = &ClusterView> {
        self.reports().filter_map(Report::view)
    }

    /// The largest desired size that any member reports.
    #[must_use]
    pub fn largest_size(&self) -> usize {
        self.reports().map(|report| report.size).max().unwrap_or(0)
    }

    /// Whether a cluster exists or has existed.
    ///
    /// An unused member may be all of a failed bootstrap. If its volume is lost, a record of it would block all members
    /// for good. While it responds, no member bootstraps anyway.
    #[must_use]
    pub fn has_sign_of_cluster(&self) -> bool {
        if mutated!(LeaderlessClusterForgotten) {
            return self.views().any(|view| view.leader.is_some());
        }
        self.reports().any(|report| match &report.state {
            State::Empty { .. } => false,
            State::Running(view) => view.leader.is_some() || !(view.is_unused || view.members.is_empty()),
            State::Retired | State::Fenced { .. } => true,
        })
    }

    /// A member of `cluster` that has applied the removal of the local member.
    #[must_use]
    pub fn removal_witness(&self, cluster: u64) -> Option<MemberId> {
        let has_removed = |view: &ClusterView| view.cluster == cluster && view.has_removed_requester;
        self.reports().find(|report| report.view().is_some_and(has_removed)).map(|report| report.id)
    }
}
