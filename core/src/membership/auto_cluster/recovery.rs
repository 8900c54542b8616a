//! Recovery from quorum loss: the fence, the ranking of survivors, and the decision to force one.
//!
//! Each recovery starts a *generation*, and all data belongs to one. The operator gives all members a [`Record`]:
//! 1. A new generation fences all older data. Such a member stays out of Raft, and reports its log and a random ticket.
//! 2. With a ticket added, the member that drew it forces a new cluster. The others set their data aside and join.
//!
//! A ticket lives only in the memory of one fenced process. So it names one state of one log, and a restart, a restored
//! volume or a record that is applied again cannot repeat the forcing.
//!
//! A host that was down during a recovery still has its old record, so its own file does not fence it. If that host was
//! forced earlier, it needs no quorum and would serve as a second cluster. [`Rivals`] decides when it must stop.

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::fmt;

use super::{Report, State, Survey};
use crate::ids::{Index, MemberId, Term};
use crate::membership::BOOTSTRAP_TERM;
use crate::membership::reconfig::quorum;
use crate::mutants::mutated;

/// The contents of the recovery file. The default fences nothing.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Record {
    pub generation: u64,
    pub ticket: Option<u64>,
}

impl Record {
    /// Parses an empty text, `GENERATION` or `GENERATION TICKET`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let generation = words.next().map_or(Ok(0), str::parse).ok()?;
        let ticket = words.next().map(|word| u64::from_str_radix(word, 16)).transpose().ok()?;
        words.next().is_none().then_some(Self { generation, ticket })
    }

    /// Whether this recovery replaces the cluster that `origin` forced. The ticket tells two recoveries apart if the
    /// operator has reused a number.
    #[must_use]
    pub fn supersedes(self, origin: Self) -> bool {
        let is_rival = self.ticket.zip(origin.ticket).is_some_and(|(own, other)| own != other);
        origin.generation < self.generation || origin.generation == self.generation && is_rival
    }

    /// Whether data that descends from `origin` must stay out of Raft.
    #[must_use]
    pub fn fences(self, origin: Self) -> bool {
        if mutated!(FenceEndsWithForcing) && self.ticket.is_some() {
            return false;
        }
        self.supersedes(origin)
    }
}

impl fmt::Display for Record {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.generation)?;
        self.ticket.map_or(Ok(()), |ticket| write!(formatter, " {ticket:016x}"))
    }
}

/// The hosts that report a recovery which supersedes the local member's data.
///
/// One host proves little: its file may be a typo, or a leftover of an attempt that the operator has given up. So only
/// a majority stops the member, and only for as long as that majority does not report otherwise.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Rivals {
    /// Each host's slot and record.
    pub records: Vec<(usize, Record)>,
    /// The number of hosts that count. It is the largest desired size, because the local one may be outdated too.
    pub hosts: usize,
}

impl Rivals {
    /// `origin` is the recovery that the local member's data descends from. `survey` includes that member's report.
    #[must_use]
    pub fn find(origin: Record, survey: &Survey) -> Self {
        let hosts = survey.largest_size();
        // A running member's file does not fence it, so its origin is at least as recent.
        let record_of = |report: &Report| (report.slot, report.view().map_or(report.fence, |view| view.origin));
        let records = survey.reports().filter(|report| report.slot < hosts).map(record_of);
        Self { records: records.filter(|(_, record)| record.supersedes(origin)).collect(), hosts }
    }

    #[must_use]
    pub fn are_majority(&self) -> bool {
        quorum(self.hosts) <= self.records.len()
    }
}

/// Data from which a new cluster can be forced.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Survivor {
    pub id: MemberId,
    pub cluster: u64,
    pub generation: u64,
    /// The term and index of the last intact entry.
    pub term: Term,
    pub index: Index,
    /// Whether the WAL or the store is corrupt.
    pub is_damaged: bool,
    /// Empty if a membership change is pending.
    pub voters: Vec<MemberId>,
}

/// What forcing the best survivor can lose.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Loss {
    Nothing,
    /// Every quorum includes an intact survivor. But a forced member needs no quorum.
    NothingUnlessForced,
    /// The writes that only this many missing or damaged voters have.
    OfVoters(usize),
    Unknown,
}

impl Survivor {
    /// Sorts the best first. The term precedes the index, because a deposed leader can have the longest log.
    #[must_use]
    pub fn rank(&self) -> impl Ord + use<> {
        if mutated!(RankedByIndex) {
            return (Reverse((self.generation, Term(0), self.index)), self.is_damaged);
        }
        (Reverse((self.generation, self.term, self.index)), self.is_damaged)
    }

    /// This must be the best of `all`.
    #[must_use]
    pub fn loss(&self, all: &[&Self]) -> Loss {
        // A member whose data directory was deleted can bootstrap again. Its new log says nothing about its writes.
        let may_be_wiped = |other: &Self| other.term == BOOTSTRAP_TERM && BOOTSTRAP_TERM < self.term;
        let is_witness =
            |other: &Self| other.generation == self.generation && !other.is_damaged && !may_be_wiped(other);
        let is_intact = |id: &MemberId| all.iter().any(|other| other.id == *id && is_witness(other));
        match self.voters.iter().filter(|id| !is_intact(id)).count() {
            _ if self.voters.is_empty() || self.is_damaged => Loss::Unknown,
            0 => Loss::Nothing,
            missing if missing < quorum(self.voters.len()) => Loss::NothingUnlessForced,
            missing => Loss::OfVoters(missing),
        }
    }
}

/// The next step of a fenced member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Step {
    Force,
    /// The new cluster has a leader.
    SetAside,
    /// The record does not have this member's ticket.
    Wait,
    /// It has, but this slot is running or starting.
    NotFenced(usize),
    /// It has, but this slot has a better log, or that of another cluster.
    Outranked(usize),
}

/// `local` is fenced by `record`.
#[must_use]
pub fn decide(local: &Report, record: Record, survey: &Survey) -> Step {
    if survey.views().any(|view| !record.supersedes(view.origin) && view.leader.is_some()) {
        return Step::SetAside;
    }
    let State::Fenced { ticket, survivor: Some(own) } = &local.state else { return Step::Wait };
    if mutated!(ForcedWithAnyTicket) && record.ticket.is_some_and(|other| other != *ticket) {
        return decide(local, Record { ticket: Some(*ticket), ..record }, survey);
    }
    if record.ticket != Some(*ticket) {
        return Step::Wait;
    }
    let running = survey.reports().find(|report| report.view().is_some()).map(|report| report.slot);
    if let Some(slot) = running.or(survey.undecided) {
        if mutated!(ForcedBesideOldMembers) {
            return Step::Force;
        }
        return Step::NotFenced(slot);
    }
    // A damaged survivor may fail to start, so the operator may prefer another.
    let outranks = |other: &Survivor| other.cluster != own.cluster || !other.is_damaged && other.rank() < own.rank();
    let better = survey.reports().find(|report| report.survivor().is_some_and(outranks));
    if mutated!(WorseSurvivorForced) {
        return Step::Force;
    }
    better.map_or(Step::Force, |report| Step::Outranked(report.slot))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(id: u64, term: u64, index: u64) -> Survivor {
        Survivor {
            id: MemberId(id),
            cluster: 1,
            generation: 0,
            term: Term(term),
            index: Index(index),
            is_damaged: false,
            voters: (1..=3).map(MemberId).collect(),
        }
    }

    #[test]
    fn member_with_only_bootstrap_entries_vouches_for_no_write() {
        let (best, lagging, wiped) = (survivor(1, 2, 9), survivor(2, 2, 4), survivor(2, 1, 3));
        assert_eq!(best.loss(&[&best, &lagging]), Loss::NothingUnlessForced);
        assert_eq!(best.loss(&[&best, &wiped]), Loss::OfVoters(2));
    }

    #[test]
    fn survivor_is_forced_only_if_no_intact_one_outranks_it() {
        let report = |slot, survivor| Report {
            slot,
            id: MemberId(1),
            size: 3,
            fence: Record::default(),
            state: State::Fenced { ticket: 7, survivor: Some(survivor) },
        };
        for (other, step) in [
            (survivor(2, 3, 10), Step::Force),
            (survivor(2, 2, 99), Step::Force),
            (survivor(2, 3, 11), Step::Outranked(1)),
            (Survivor { is_damaged: true, ..survivor(2, 3, 11) }, Step::Force),
            (Survivor { generation: 1, ..survivor(2, 1, 1) }, Step::Outranked(1)),
            (Survivor { cluster: 2, ..survivor(2, 1, 1) }, Step::Outranked(1)),
        ] {
            let mut survey = Survey::default();
            survey.record(1, report(1, other));
            assert_eq!(decide(&report(0, survivor(1, 3, 10)), Record::parse("2 07\r\n").unwrap(), &survey), step);
        }
    }

    #[test]
    fn only_a_majority_with_a_later_or_rival_record_supersedes_a_member() {
        let origin = Record::parse("5 0a").unwrap();
        for (files, size, expected) in [
            (["6 0b", "6 0b"], 3, true),
            (["5 0b", "7"], 3, true),
            (["6 0b", "5 0a"], 3, false),
            (["5", "5"], 3, false),
            (["4 0b", "4 0b"], 3, false),
            (["6 0b", "6 0b"], 4, false),
        ] {
            let report = |slot, size, fence| Report { slot, id: MemberId(1), size, fence, state: State::Retired };
            let mut survey = Survey::default();
            survey.record(0, report(0, 2, origin));
            for (slot, file) in (1..).zip(files) {
                survey.record(slot, report(slot, size, Record::parse(file).unwrap()));
            }
            assert_eq!(Rivals::find(origin, &survey).are_majority(), expected, "{files:?} of {size}");
        }
    }

    #[test]
    fn nothing_is_lost_only_if_intact_voters_meet_every_quorum() {
        let best = survivor(1, 3, 10);
        assert_eq!(best.loss(&[&best, &survivor(2, 2, 1)]), Loss::NothingUnlessForced);
        assert_eq!(best.loss(&[&best, &best, &survivor(4, 2, 1)]), Loss::OfVoters(2));
        assert_eq!(best.loss(&[&best, &Survivor { is_damaged: true, ..survivor(2, 2, 1) }]), Loss::OfVoters(2));
    }
}
