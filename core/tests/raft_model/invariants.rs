//! The invariants that must hold in every state, and the history needed to check them.
//!
//! The names follow figure 3 of the Raft paper where possible.

use std::collections::BTreeMap;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Change, Configuration, Entry, EntryKind, LogPosition, Raft};

use super::world::Member;

/// An invariant of the engine.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) enum Invariant {
    /// At most one leader per term.
    ElectionSafety,
    /// Two logs with the same entry agree on everything before it.
    LogMatching,
    /// A leader has everything that was committed in earlier terms.
    LeaderCompleteness,
    /// No two members commit different entries at the same index, and only snapshots of committed positions are
    /// installed.
    StateMachineSafety,
    /// A committed entry is durable on a quorum of the voters at that time.
    CommittedIsDurable,
    /// An acknowledged entry is locally durable.
    AcknowledgedIsDurable,
    /// Entries are applied in order, and only when locally durable.
    AppliedIsDurable,
    /// Members with the same applied index have the same configuration.
    SameConfiguration,
    /// A transferee has the whole log when it is told to campaign.
    TransfereeIsUpToDate,
    /// A read sees everything that was committed before it was requested.
    FreshReads,
    /// The engine's internal assertions hold.
    NoAssertionFails,
}

/// The history of the run, as a global observer sees it.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct History {
    leaders: BTreeMap<Term, MemberId>,
    /// The initial log position and configuration.
    initial: (LogPosition, Configuration),
    /// The entries committed since then, each with the term of the member that first reported it as committed.
    committed: Vec<(Entry, Term)>,
}

impl History {
    pub(crate) const fn new(base: LogPosition, configuration: Configuration) -> Self {
        Self { leaders: BTreeMap::new(), initial: (base, configuration), committed: Vec::new() }
    }

    /// The highest committed index.
    pub(crate) fn committed(&self) -> u64 {
        self.initial.0.index.0 + self.committed.len() as u64
    }

    /// The positions of the committed entries.
    pub(crate) fn positions(&self) -> impl Iterator<Item = LogPosition> {
        self.committed.iter().map(|(entry, _)| entry.mark())
    }

    pub(crate) fn leaders(&self) -> usize {
        self.leaders.len()
    }

    pub(crate) fn has_client_entry(&self) -> bool {
        self.committed.iter().any(|(entry, _)| entry.kind == EntryKind::Normal && !entry.payload.is_empty())
    }

    /// The index of the committed entry with this payload.
    pub(crate) fn index_of(&self, payload: &[u8]) -> Option<Index> {
        self.committed.iter().find(|(entry, _)| entry.payload == payload).map(|(entry, _)| entry.index)
    }

    pub(crate) fn changes(&self) -> usize {
        self.committed.iter().filter(|(entry, _)| entry.kind == EntryKind::ConfChange).count()
    }

    /// The configuration as of `index`.
    pub(crate) fn configuration(&self, index: Index) -> Configuration {
        let mut configuration = self.initial.1.clone();
        let applied = self.committed.iter().filter(|(entry, _)| entry.index <= index);
        for change in applied.filter_map(|(entry, _)| change_of(entry)) {
            configuration.take(change);
        }
        configuration
    }

    /// Whether this position is committed.
    pub(crate) fn is_committed(&self, position: LogPosition) -> bool {
        position == self.initial.0 || self.committed.iter().any(|(entry, _)| entry.mark() == position)
    }

    /// Checks a member after its step. Returns the first violated invariant.
    pub(crate) fn observe<'a>(
        &mut self,
        raft: &Raft,
        members: impl Iterator<Item = &'a Member> + Clone,
    ) -> Result<(), Invariant> {
        if raft.is_leader() {
            self.observe_leader(raft)?;
        }
        let floor = self.initial.0.index.0;
        for index in raft.log().base().index.0.max(floor) + 1..=raft.commit().0 {
            let entry = raft.log().entry(Index(index)).expect("the log is contiguous after its base");
            match self.committed.get(offset(index - floor)) {
                Some((committed, _)) if committed == entry => {}
                Some(_) => return Err(Invariant::StateMachineSafety),
                None => {
                    assert_eq!(index, self.committed() + 1, "a snapshot covers only committed entries");
                    self.committed.push((entry.clone(), raft.term()));
                    check_durable(entry, &raft.configuration().voters, members.clone())?;
                }
            }
        }
        Ok(())
    }

    fn observe_leader(&mut self, raft: &Raft) -> Result<(), Invariant> {
        let leader = *self.leaders.entry(raft.term()).or_insert_with(|| raft.id());
        if leader != raft.id() {
            return Err(Invariant::ElectionSafety);
        }
        // A leader of an older term may be elected late, and need not have what later terms committed.
        let earlier = self.committed.iter().filter(|(_, term)| *term < raft.term());
        for (entry, _) in earlier.filter(|(entry, _)| raft.log().base().index < entry.index) {
            if raft.log().entry(entry.index) != Some(entry) {
                return Err(Invariant::LeaderCompleteness);
            }
        }
        Ok(())
    }
}

/// Checks log matching for every pair of members.
pub(crate) fn check_log_matching<'a>(members: impl Iterator<Item = &'a Member> + Clone) -> Result<(), Invariant> {
    for (at, first) in members.clone().enumerate() {
        for second in members.clone().skip(at + 1) {
            logs_match(&first.raft, &second.raft)?;
        }
    }
    Ok(())
}

/// Decodes a configuration change: the first byte is the kind, and the second the member ID.
pub(crate) fn change_of(entry: &Entry) -> Option<Change> {
    let (EntryKind::ConfChange, [kind, id]) = (entry.kind, entry.payload.as_ref()) else { return None };
    let member = MemberId(u64::from(*id));
    Some(match kind {
        b'+' => Change::AddVoter(member),
        b'~' => Change::AddLearner(member),
        _ => Change::Remove(member),
    })
}

/// Encodes a configuration change as an entry payload.
pub(crate) fn payload_of(change: Change) -> Vec<u8> {
    let (kind, member) = match change {
        Change::AddVoter(member) => (b'+', member),
        Change::AddLearner(member) => (b'~', member),
        Change::Remove(member) => (b'-', member),
    };
    vec![kind, u8::try_from(member.0).unwrap()]
}

fn check_durable<'a>(
    entry: &Entry,
    voters: &std::collections::BTreeSet<MemberId>,
    members: impl Iterator<Item = &'a Member>,
) -> Result<(), Invariant> {
    let copies = members.filter(|member| voters.contains(&member.raft.id()) && member.disk.has(entry)).count();
    if copies <= voters.len() / 2 { Err(Invariant::CommittedIsDurable) } else { Ok(()) }
}

fn logs_match(first: &Raft, second: &Raft) -> Result<(), Invariant> {
    let base = first.log().base().index.max(second.log().base().index);
    let last = first.last().index.min(second.last().index);
    let pair = |index| first.log().entry(Index(index)).zip(second.log().entry(Index(index)));
    let pairs: Vec<_> = (base.0 + 1..=last.0).filter_map(pair).collect();
    let last_match = pairs.iter().rposition(|(first, second)| first.mark() == second.mark());
    match last_match {
        Some(last) if pairs[..=last].iter().any(|(first, second)| first != second) => Err(Invariant::LogMatching),
        Some(_) | None => Ok(()),
    }
}

fn offset(index: u64) -> usize {
    usize::try_from(index - 1).expect("the models' logs are short")
}
