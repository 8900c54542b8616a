//! Checks Raft's five safety properties (Raft paper, figure 3) after every Raft step, before its output leaves the
//! member.
//!
//! Every entry that any log has held gets a digest of itself and all preceding entries, so one comparison shows whether
//! two logs agree up to an index.
//!
//! - Log matching: a term and index have one digest.
//! - Leader completeness: a new leader's log has the digest of everything committed before its term.
//! - State machine safety: a committed index has one digest.
//! - Election safety and leader append-only are checked directly.
//!
//! The end-of-run oracles replay the committed entries collected here.
//!
//! The rules behind these properties are checked too, each at the first point where it could be broken:
//!
//! - A vote or an append is durable before it is acknowledged.
//! - A member votes once per term, across restarts.
//! - Electing a leader or committing an entry of its term takes a quorum of voters that have persisted the vote or
//!   entry. Learners do not count.
//! - The configuration is the result of the committed changes (see [`membership`]).
//! - No log holds two configuration changes that are not known to be committed.

mod committed;
mod log_model;
pub mod membership;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::integrity::ABSTENTION;
use detcd_core::raft::role::Role;
use detcd_core::raft::{Configuration, Entry, LogPosition, Message, Raft};
use detcd_io::driver::EngineObserver;

use self::committed::CommittedLog;
use self::membership::MembershipModel;
use super::log_progress::LogProgress;
use super::{Invariant, Violation};
use crate::record::Trace;
use crate::record::leases::{Span, now};
use crate::record::timeline::TraceEvent;

/// Records and checks the Raft state of all members. Clones share the same state.
#[derive(Clone)]
pub struct ConsensusLedger {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    members: BTreeMap<MemberId, MemberState>,
    /// Persisted votes, by voter and term.
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// The highest index that each member has acknowledged in each term.
    acknowledged: BTreeMap<(MemberId, Term), Index>,
    membership: MembershipModel,
    /// The digest and entry at every position, recorded before the entry reached a WAL, because members evict entries
    /// from memory.
    digests: BTreeMap<LogPosition, (u64, Entry)>,
    leaderships: Vec<Leadership>,
    committed: CommittedLog,
    /// The digest of each committed entry.
    committed_digests: Vec<u64>,
    /// The highest commit index observed in each term.
    commits: BTreeMap<Term, Index>,
    /// The members and terms in which an append was accepted since faults were healed. `None` before that.
    in_sync: Option<BTreeSet<(MemberId, Term)>>,
    progress: LogProgress,
    trace: Trace,
    /// Set once a cluster is forced, which breaks Raft's properties on purpose.
    is_forced: bool,
    violation: Option<Violation>,
}

/// A member's state at its last observation.
#[derive(Default)]
struct MemberState {
    slot: usize,
    /// Whether the process has exited. Its persisted state still counts until the next incarnation has loaded it.
    is_stopped: bool,
    base: LogPosition,
    /// The term and digest of each entry after the base.
    log: VecDeque<(Term, u64)>,
    /// The indexes of the configuration changes in `log`.
    conf_changes: VecDeque<Index>,
    commit: Index,
    /// The last persisted index. `ballot` holds the persisted term and vote.
    persisted: Index,
    ballot: (Term, Option<MemberId>),
    term: Term,
    /// The term in which the member is leader, if it is.
    leader_term: Option<Term>,
    configuration: Configuration,
    /// The position of `configuration` in the membership model's history.
    configuration_id: Option<usize>,
}

/// One period in which a member was leader.
#[derive(Clone, Copy, Debug)]
struct Leadership {
    term: Term,
    member: MemberId,
    slot: usize,
    from: Duration,
    /// When the leader first committed an entry of its term. It cannot manage leases before that.
    first_commit: Option<Duration>,
    until: Option<Duration>,
}

/// Observes the Raft state of one incarnation of a member.
pub struct ConsensusObserver {
    slot: usize,
    ledger: ConsensusLedger,
    last: Mutex<Option<(Fingerprint, Configuration)>>,
}

/// A cheap summary of the checked Raft state. If neither it nor the configuration changed, the checks are skipped. Any
/// change to the log changes its last position.
#[derive(Clone, Copy, Eq, PartialEq)]
struct Fingerprint {
    role: Discriminant<Role>,
    term: Term,
    ballot: (Term, Option<MemberId>),
    commit: Index,
    applied: Index,
    persisted: Index,
    base: LogPosition,
    last: LogPosition,
}

impl Fingerprint {
    fn new(raft: &Raft) -> Self {
        let ballot = raft.ballot();
        Self {
            role: discriminant(raft.role()),
            term: raft.term(),
            ballot: (ballot.term, ballot.vote),
            commit: raft.commit(),
            applied: raft.applied(),
            persisted: raft.persisted(),
            base: raft.log().base(),
            last: raft.last(),
        }
    }
}

impl ConsensusObserver {
    /// Creates an observer for the member in `slot`.
    #[must_use]
    pub const fn new(slot: usize, ledger: ConsensusLedger) -> Self {
        Self { slot, ledger, last: Mutex::new(None) }
    }
}

impl EngineObserver for ConsensusObserver {
    fn observe(&self, raft: &Raft) {
        let fingerprint = Fingerprint::new(raft);
        let configuration = raft.configuration();
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let is_same_config = last.as_ref().is_some_and(|(_, previous)| previous == configuration);
        match &mut *last {
            Some((previous, _)) if is_same_config => {
                if std::mem::replace(previous, fingerprint) == fingerprint {
                    return;
                }
            }
            last => *last = Some((fingerprint, configuration.clone())),
        }
        self.ledger.lock().observe(self.slot, raft, is_same_config);
    }
}

impl ConsensusLedger {
    #[must_use]
    pub fn new(trace: Trace) -> Self {
        Self { inner: Arc::new(Mutex::new(Self::empty(trace))) }
    }

    /// Forgets a cluster that never had a leader and has lost all its volumes.
    pub(crate) fn reset(&self) {
        let mut inner = self.lock();
        assert!(inner.leaderships.is_empty());
        *inner = Inner { violation: inner.violation.take(), ..Self::empty(inner.trace.clone()) };
    }

    /// Ends all checks.
    pub(crate) fn on_forced(&self) {
        self.lock().is_forced = true;
    }

    /// Every committed configuration, with the index at which it took effect.
    pub(crate) fn configurations(&self) -> Vec<(Index, Configuration)> {
        self.lock().membership.configurations.clone()
    }

    fn empty(trace: Trace) -> Inner {
        Inner {
            members: BTreeMap::new(),
            votes: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            membership: MembershipModel::default(),
            digests: BTreeMap::new(),
            leaderships: Vec::new(),
            committed: CommittedLog::default(),
            committed_digests: Vec::new(),
            commits: BTreeMap::new(),
            in_sync: None,
            progress: LogProgress::default(),
            trace,
            is_forced: false,
            violation: None,
        }
    }

    /// Records that faults are healed: from now on, no message is lost or reordered.
    pub fn heal(&self) {
        self.lock().in_sync.get_or_insert_default();
    }

    /// Reports the first violation, if any.
    ///
    /// # Errors
    /// A property was violated.
    pub fn check(&self) -> Result<(), Violation> {
        self.lock().violation.clone().map_or(Ok(()), Err)
    }

    /// Records that the member in `slot`, if any, has stopped.
    pub fn on_stopped(&self, slot: usize) {
        let mut inner = self.lock();
        let running = inner.members.iter_mut().filter(|(_, state)| state.slot == slot && !state.is_stopped);
        let stopped: Vec<MemberId> = running.map(|(id, state)| (*id, state.is_stopped = true).0).collect();
        stopped.into_iter().for_each(|id| inner.end_leadership(id));
    }

    /// Whether the member in `slot` considers itself the leader.
    #[must_use]
    pub fn is_leader(&self, slot: usize) -> bool {
        self.lock().members.values().any(|state| state.slot == slot && state.leader_term.is_some())
    }

    /// Whether a committed change has removed this member.
    #[must_use]
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.lock().membership.is_removed(id)
    }

    /// The slot in which this member was observed.
    #[must_use]
    pub fn slot_of(&self, id: MemberId) -> Option<usize> {
        self.lock().members.get(&id).map(|state| state.slot)
    }

    /// The number of members ever observed.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.lock().members.len()
    }

    /// Checks an outgoing message: a vote or an acknowledgement must match the sender's persisted state. Returns
    /// whether all properties still hold.
    pub fn on_send(&self, from: MemberId, to: MemberId, message: &Message) -> bool {
        let mut inner = self.lock();
        if !inner.is_forced
            && let Some(error) = inner.check_message(from, to, message)
        {
            inner.record_violation(from, error);
        }
        inner.violation.is_none()
    }

    /// The slot of the leader of the highest term that had one.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        self.lock().leaderships.iter().max_by_key(|leadership| leadership.term).map(|leadership| leadership.slot)
    }

    /// The periods in which a leader could commit. Each ends when that leader steps down or the next one is elected.
    #[must_use]
    pub fn leader_spans(&self) -> Vec<Span> {
        let mut leaderships = self.lock().leaderships.clone();
        leaderships.sort_by_key(|leadership| leadership.term);
        let ends = leaderships.iter().skip(1).map(|next| next.from).chain([Duration::MAX]).collect::<Vec<_>>();
        let until = |leadership: &Leadership, next: Duration| leadership.until.unwrap_or_else(now).min(next);
        let spans = leaderships
            .iter()
            .zip(ends)
            .filter_map(|(leadership, next)| Some((leadership.first_commit?, until(leadership, next))));
        spans.filter(|(from, to)| from < to).collect()
    }

    /// All committed entries, starting at index 1.
    #[must_use]
    pub fn committed(&self) -> Vec<Entry> {
        self.lock().committed.entries.clone()
    }

    /// The commit index and each member's applied index over time.
    #[must_use]
    pub fn progress(&self) -> LogProgress {
        self.lock().progress.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn observe(&mut self, slot: usize, raft: &Raft, is_same_config: bool) {
        if self.violation.is_none()
            && !self.is_forced
            && let Err(message) = self.check_state(slot, raft, is_same_config)
        {
            self.record_violation(raft.id(), message);
        }
        self.trace.record_event_for(Some(slot), || TraceEvent::Role {
            term: raft.term().0,
            is_leader: raft.is_leader(),
            id: raft.id().0,
        });
    }

    /// Whether `member` has persisted the entire log of the leader `other`.
    fn has_log_of(&self, member: MemberId, other: &MemberState) -> bool {
        let last = other.last_index();
        // A later leader may have replaced the entries since. `other` cannot know that, and the member ignores it.
        if self.members.get(&member).is_some_and(|state| other.term < state.term)
            && self.acknowledged.get(&(member, other.term)).is_some_and(|index| last <= *index)
        {
            return true;
        }
        let last_digest = other.log.back().map(|(_, digest)| *digest);
        let digest =
            last_digest.or_else(|| self.digests.get(&other.base).map(|(digest, _)| *digest)).unwrap_or_default();
        self.members.get(&member).is_some_and(|state| state.has_persisted(last, digest))
    }

    /// Returns the violation that sending this message constitutes, if any.
    fn check_message(&mut self, from: MemberId, to: MemberId, message: &Message) -> Option<String> {
        let state = self.members.get(&from)?;
        let error = match message {
            Message::VoteGranted { term } if state.ballot.0 < *term => {
                format!("says that it votes for {to} in term {term}, which is not on its disk")
            }
            // Several votes may be persisted in one write, and only the last of them was observed.
            Message::VoteGranted { term } => match *self.votes.entry((from, *term)).or_insert(to) {
                vote if vote == to => return None,
                vote => format!("says that it votes for {to} in term {term}, and has voted for {vote}"),
            },
            // Entries acknowledged in an older term may have been overwritten since. Such an acknowledgement no longer
            // counts.
            Message::AppendAccepted { term, index } if *term == state.term && state.persisted < *index => {
                format!("says that it has {index}, and only {} is on its disk", state.persisted)
            }
            Message::AppendAccepted { term, index } if Index::ZERO < *index => {
                let acknowledged = self.acknowledged.entry((from, *term)).or_default();
                *acknowledged = (*index).max(*acknowledged);
                if let Some(in_sync) = &mut self.in_sync {
                    in_sync.insert((from, *term));
                }
                return None;
            }
            // A follower that is in sync stays in sync while messages arrive in order. (In etcd 3.7.3, the messages of
            // one step were sent in reverse.)
            Message::AppendRejected { term, index, .. }
                if self.in_sync.as_ref().is_some_and(|in_sync| in_sync.contains(&(from, *term))) =>
            {
                format!("has no {index}, and nothing was lost since it was in step with its leader")
            }
            // A leader that has stepped down may send this without waiting for the transferee to catch up.
            Message::TimeoutNow { term } if state.leader_term == Some(*term) && !self.has_log_of(to, state) => {
                format!("makes room for {to}, which does not have its whole log on its disk")
            }
            _ => return None,
        };
        Some(error)
    }

    fn record_violation(&mut self, member: MemberId, message: String) {
        let slot = self.members.get(&member).map_or(0, |state| state.slot);
        let message = format!("member {slot} ({member}): {message}");
        self.trace.log(|| message.clone());
        self.violation.get_or_insert_with(|| Violation::new(Invariant::Consensus, message).with_time(now()));
    }

    /// Checks and records a member's full state. `is_same_config` is true if its configuration is unchanged since the
    /// last observation.
    fn check_state(&mut self, slot: usize, raft: &Raft, mut is_same_config: bool) -> Result<(), String> {
        let (id, term, commit) = (raft.id(), raft.term(), raft.commit());
        let state = self.members.entry(id).or_default();
        if state.is_stopped {
            is_same_config = false;
            *state = MemberState::default();
        }
        state.slot = slot;
        if term < state.term {
            return Err(format!("its term goes back from {} to {term}", state.term));
        }
        if commit < state.commit {
            return Err(format!("its commit index goes back from {} to {commit}", state.commit));
        }
        let previous_leader_term = state.leader_term;
        let truncation = self.sync_log(raft)?;
        if let Some((retained, last)) = truncation.filter(|_| raft.is_leader() && previous_leader_term == Some(term)) {
            return Err(format!("a leader keeps only {retained} of {last} entries"));
        }
        let state = self.members.get_mut(&id).expect("member is registered");
        let ballot = raft.ballot();
        (state.term, state.persisted) = (term, raft.persisted());
        if state.ballot != (ballot.term, ballot.vote) {
            state.ballot = (ballot.term, ballot.vote);
            self.check_vote(raft)?;
        }
        match raft.is_leader().then_some(term) {
            Some(term) if previous_leader_term != Some(term) => self.on_leader(id, term, raft.configuration())?,
            Some(_) => {}
            None if previous_leader_term.is_some() => self.end_leadership(id),
            None => {}
        }
        self.progress.on_applied(now(), slot, raft.applied().0);
        if self.members[&id].commit < commit {
            if previous_leader_term == Some(term) && raft.is_leader() {
                self.check_commit(raft)?;
                let current = self.leaderships.iter_mut().rev().find(|leadership| leadership.term == term);
                let current = current.expect("leadership is recorded on election");
                current.first_commit.get_or_insert_with(now);
            }
            self.on_commit(id, raft, commit)?;
        }
        self.check_configuration(raft, is_same_config)
    }

    /// Checks that a persisted vote never changes within its term.
    fn check_vote(&mut self, raft: &Raft) -> Result<(), String> {
        let ballot = raft.ballot();
        let Some(vote) = ballot.vote.filter(|vote| *vote != ABSTENTION) else { return Ok(()) };
        match *self.votes.entry((raft.id(), ballot.term)).or_insert(vote) {
            previous if previous == vote => Ok(()),
            previous => Err(format!("votes for {vote} in term {}, and has voted for {previous}", ballot.term)),
        }
    }

    /// Checks that a leader only commits an entry of its own term that a quorum has persisted (Raft paper, section
    /// 5.4.2). The configuration may have changed in this step, so either one may provide the quorum.
    fn check_commit(&self, raft: &Raft) -> Result<(), String> {
        let commit = raft.commit();
        let state = &self.members[&raft.id()];
        let Some((term, digest)) = state.get(commit) else { return Ok(()) };
        if term != raft.term() {
            return Err(format!("commits {commit} of term {term}, counting copies in term {}", raft.term()));
        }
        let has_entry =
            |voter: &MemberId| self.members.get(voter).is_some_and(|state| state.has_persisted(commit, digest));
        if is_majority(raft.configuration(), has_entry) || is_majority(&state.configuration, has_entry) {
            return Ok(());
        }
        let holders: Vec<_> =
            self.members.iter().filter(|(id, _)| has_entry(id)).map(|(id, _)| id.to_string()).collect();
        Err(format!(
            "commits {commit}, which is on the disks of {holders:?} alone, as a leader {}",
            raft.configuration()
        ))
    }

    /// Checks that the configuration results from committed changes, that at most one change is uncommitted, and that
    /// the member does not campaign with a committed change unapplied.
    fn check_configuration(&mut self, raft: &Raft, is_same_config: bool) -> Result<(), String> {
        let commit = raft.commit();
        let applied = raft.applied().max(raft.log().base().index);
        let configuration = raft.configuration();
        let state = self.members.get_mut(&raft.id()).expect("member is registered");
        if !is_same_config && state.configuration != *configuration {
            // A sole voter that adds a second voter cannot commit until the new one runs and has caught up. Treat this
            // like a new election.
            let has_grown = state.configuration.is_sole_voter(raft.id()) && 1 < configuration.voters.len();
            if let Some(current) =
                self.leaderships.last_mut().filter(|leadership| has_grown && Some(leadership.term) == state.leader_term)
            {
                let next = Leadership { from: now(), first_commit: None, ..*current };
                current.until = Some(now());
                self.leaderships.push(next);
            }
            (state.configuration, state.configuration_id) = (configuration.clone(), None);
        }
        let Ok(configuration_id) =
            self.membership.find_configuration(configuration, state.configuration_id, applied, commit)
        else {
            return Err(format!(
                "is a member of a cluster {configuration}, which nobody made, at {applied} to {commit}"
            ));
        };
        state.configuration_id = configuration_id;
        if state.conf_changes.iter().filter(|index| commit < **index).count() > 1 {
            return Err(format!("has changes at {:?} in its log, and {commit} is committed", state.conf_changes));
        }
        let is_campaigning = matches!(raft.role(), Role::PreCandidate(_) | Role::Candidate(_));
        match state.conf_changes.iter().find(|index| applied < **index && **index <= commit) {
            Some(index) if is_campaigning => Err(format!("campaigns, and has not applied the change at {index}")),
            _ => Ok(()),
        }
    }

    fn on_leader(&mut self, id: MemberId, term: Term, configuration: &Configuration) -> Result<(), String> {
        self.end_leadership(id);
        if let Some(other) =
            self.leaderships.iter().find(|leadership| leadership.term == term && leadership.member != id)
        {
            return Err(format!("leads in term {term}, and so does {}", other.member));
        }
        let slot = self.members[&id].slot;
        self.trace.log_values(&[slot as u64, term.0], || format!("member {slot} leads in term {term}"));
        self.members.get_mut(&id).expect("member is registered").leader_term = Some(term);
        self.leaderships.push(Leadership { term, member: id, slot, from: now(), first_commit: None, until: None });
        let voted = |voter: &MemberId| self.votes.get(&(*voter, term)) == Some(&id);
        let state = &self.members[&id];
        if !is_majority(configuration, voted) && !is_majority(&state.configuration, voted) {
            return Err(format!("leads in term {term} a cluster {configuration}, without the votes for it"));
        }
        let committed = self.commits.range(..term).map(|(_, index)| *index).max().unwrap_or_default();
        if let Some(offset) = committed.0.checked_sub(1) {
            let has_committed =
                state.digest_at(committed).is_some_and(|digest| digest == self.committed_digests[offset as usize]);
            if !has_committed && state.base.index < committed {
                return Err(format!("leads in term {term} without {committed}, which was committed before"));
            }
        }
        Ok(())
    }

    fn on_commit(&mut self, id: MemberId, raft: &Raft, commit: Index) -> Result<(), String> {
        let state = self.members.get_mut(&id).expect("member is registered");
        state.commit = commit;
        let committed_count = self.committed.entries.len() as u64;
        for index in (committed_count.min(commit.0)..=commit.0).map(Index) {
            let Some(digest) = state.digest_at(index) else { continue };
            match self.committed_digests.get((index.0 - 1) as usize) {
                Some(other) if *other == digest => {}
                Some(_) => return Err(format!("commits another entry at {index} than was committed there")),
                None if self.committed.entries.len() as u64 + 1 == index.0 => {
                    let (_, entry) = &self.digests
                        [&LogPosition::new(index, state.term_at(index).expect("an entry with a digest has a term"))];
                    self.membership.on_committed(entry)?;
                    self.committed.push(entry)?;
                    self.committed_digests.push(digest);
                }
                None => return Err(format!("commits {index}, and nobody committed what is before it")),
            }
        }
        self.progress.on_committed(now(), self.committed.entries.len() as u64);
        let term_commit = self.commits.entry(raft.term()).or_default();
        *term_commit = commit.max(*term_commit);
        Ok(())
    }

    fn end_leadership(&mut self, id: MemberId) {
        if let Some(state) = self.members.get_mut(&id) {
            state.leader_term = None;
        }
        let open =
            self.leaderships.iter_mut().filter(|leadership| leadership.member == id && leadership.until.is_none());
        open.for_each(|leadership| leadership.until = Some(now()));
    }
}

/// Whether the predicate holds for a quorum of the voters.
fn is_majority(configuration: &Configuration, predicate: impl Fn(&MemberId) -> bool) -> bool {
    configuration.voters.len() < 2 * configuration.voters.iter().filter(|voter| predicate(voter)).count()
}

impl MemberState {
    fn is_new(&self) -> bool {
        self.term == Term(0) && self.log.is_empty()
    }

    fn last_index(&self) -> Index {
        self.base.index.plus(self.log.len() as u64)
    }

    fn get(&self, index: Index) -> Option<(Term, u64)> {
        let offset = index.0.checked_sub(self.base.index.0)?.checked_sub(1)?;
        self.log.get(offset as usize).copied()
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        self.get(index).map(|(term, _)| term)
    }

    fn digest_at(&self, index: Index) -> Option<u64> {
        self.get(index).map(|(_, digest)| digest)
    }

    /// Whether the member has persisted the log up to `index` with this digest.
    fn has_persisted(&self, index: Index, digest: u64) -> bool {
        index <= self.persisted && (index <= self.base.index || self.digest_at(index) == Some(digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::TraceOutput;

    /// The transferee acknowledges `acknowledged` of the leader's two entries, and then holds another second entry.
    fn accepts_timeout_now(acknowledged: u64, transferee_term: u64) -> bool {
        let (leader, transferee, term) = (MemberId(1), MemberId(2), Term(6));
        let state = |term, last_digest| MemberState {
            log: [(Term(6), 1), (term, last_digest)].into(),
            persisted: Index(2),
            term,
            ..MemberState::default()
        };
        let mut inner = ConsensusLedger::empty(Trace::new(TraceOutput::Discard));
        inner.members.insert(leader, MemberState { leader_term: Some(term), ..state(term, 2) });
        inner.members.insert(transferee, state(Term(transferee_term), 3));
        let acknowledgement = Message::AppendAccepted { term, index: Index(acknowledged) };
        assert_eq!(inner.check_message(transferee, leader, &acknowledgement), None);
        inner.check_message(leader, transferee, &Message::TimeoutNow { term }).is_none()
    }

    #[test]
    fn transferee_may_lack_only_entries_that_it_acknowledged_before_a_later_term() {
        assert!(accepts_timeout_now(2, 7));
        assert!(!accepts_timeout_now(1, 7));
        assert!(!accepts_timeout_now(2, 6));
    }
}
