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
//! - The configuration is the result of the committed changes (see [`roster`]).
//! - No log holds two configuration changes that are not known to be committed.

mod committed;
pub mod roster;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::role::Role;
use detcd_core::raft::{Configuration, Entry, EntryKind, LogPosition, Message, Raft};
use detcd_io::driver::EngineObserver;

use self::committed::CommittedLog;
use self::roster::Roster;
use super::log_progress::LogProgress;
use super::{Promise, Violation};
use crate::leases::{Span, now};
use crate::record::Trace;
use crate::timeline::TraceEvent;

/// Records and checks the Raft state of all members. Clones share the same state.
#[derive(Clone)]
pub struct Ledger {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    members: BTreeMap<MemberId, Seen>,
    /// Persisted votes, by voter and term.
    votes: BTreeMap<(MemberId, Term), MemberId>,
    roster: Roster,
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
    in_step: Option<BTreeSet<(MemberId, Term)>>,
    progress: LogProgress,
    trace: Trace,
    violation: Option<Violation>,
}

/// A member's state at its last observation.
#[derive(Default)]
struct Seen {
    place: usize,
    /// Whether the process has exited. Its persisted state still counts until the next incarnation has loaded it.
    is_over: bool,
    base: LogPosition,
    /// The term and digest of each entry after the base.
    log: VecDeque<(Term, u64)>,
    /// The indexes of the configuration changes in `log`.
    changes: VecDeque<Index>,
    commit: Index,
    /// The last persisted index. `ballot` holds the persisted term and vote.
    persisted: Index,
    ballot: (Term, Option<MemberId>),
    term: Term,
    /// The term in which the member is leader, if it is.
    leading: Option<Term>,
    configuration: Configuration,
    /// The position of `configuration` in the membership model's history.
    cluster: Option<usize>,
}

/// One period in which a member was leader.
#[derive(Clone, Copy, Debug)]
struct Leadership {
    term: Term,
    member: MemberId,
    place: usize,
    from: Duration,
    /// When the leader first committed an entry of its term. It cannot manage leases before that.
    commits: Option<Duration>,
    until: Option<Duration>,
}

/// Observes the Raft state of one incarnation of a member.
pub struct Eye {
    place: usize,
    ledger: Ledger,
    last: Mutex<Option<(Glance, Configuration)>>,
}

/// A cheap summary of the checked Raft state. If neither it nor the configuration changed, the checks are skipped. Any
/// change to the log changes its last position.
#[derive(Clone, Copy, Eq, PartialEq)]
struct Glance {
    role: Discriminant<Role>,
    term: Term,
    ballot: (Term, Option<MemberId>),
    commit: Index,
    applied: Index,
    persisted: Index,
    base: LogPosition,
    last: LogPosition,
}

impl Glance {
    fn of(raft: &Raft) -> Self {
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

impl Eye {
    /// Creates an observer for the member in `place`.
    #[must_use]
    pub const fn new(place: usize, ledger: Ledger) -> Self {
        Self { place, ledger, last: Mutex::new(None) }
    }
}

impl EngineObserver for Eye {
    fn look(&self, raft: &Raft) {
        let (glance, configuration) = (Glance::of(raft), raft.configuration());
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known = last.as_ref().is_some_and(|(_, known)| known == configuration);
        match &mut *last {
            Some((before, _)) if is_known => {
                if std::mem::replace(before, glance) == glance {
                    return;
                }
            }
            last => *last = Some((glance, configuration.clone())),
        }
        self.ledger.lock().look(self.place, raft, is_known);
    }
}

impl Ledger {
    #[must_use]
    pub fn new(trace: Trace) -> Self {
        let inner = Inner {
            members: BTreeMap::new(),
            votes: BTreeMap::new(),
            roster: Roster::default(),
            digests: BTreeMap::new(),
            leaderships: Vec::new(),
            committed: CommittedLog::default(),
            committed_digests: Vec::new(),
            commits: BTreeMap::new(),
            in_step: None,
            progress: LogProgress::default(),
            trace,
            violation: None,
        };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    /// Records that faults are healed: from now on, no message is lost or reordered.
    pub fn heal(&self) {
        self.lock().in_step.get_or_insert_default();
    }

    /// Reports the first violation, if any.
    ///
    /// # Errors
    /// A property was violated.
    pub fn check(&self) -> Result<(), Violation> {
        self.lock().violation.clone().map_or(Ok(()), Err)
    }

    /// Records that the member in `place`, if any, has stopped.
    pub fn end(&self, place: usize) {
        let mut inner = self.lock();
        let here = inner.members.iter_mut().filter(|(_, seen)| seen.place == place && !seen.is_over);
        let ended: Vec<MemberId> = here.map(|(id, seen)| (*id, seen.is_over = true).0).collect();
        ended.into_iter().for_each(|id| inner.resign(id));
    }

    /// Whether the member in `place` considers itself the leader.
    #[must_use]
    pub fn leads(&self, place: usize) -> bool {
        self.lock().members.values().any(|seen| seen.place == place && seen.leading.is_some())
    }

    /// Whether a committed change has removed this member.
    #[must_use]
    pub fn has_removed(&self, id: MemberId) -> bool {
        self.lock().roster.has_removed(id)
    }

    /// The slot in which this member was observed.
    #[must_use]
    pub fn place_of(&self, id: MemberId) -> Option<usize> {
        self.lock().members.get(&id).map(|seen| seen.place)
    }

    /// The number of members ever observed.
    #[must_use]
    pub fn members(&self) -> usize {
        self.lock().members.len()
    }

    /// Checks an outgoing message: a vote or an acknowledgement must match the sender's persisted state. Returns
    /// whether all properties still hold.
    pub fn on_said(&self, from: MemberId, to: MemberId, message: &Message) -> bool {
        let mut inner = self.lock();
        if let Some(broken) = inner.hear(from, to, message) {
            inner.break_off(from, broken);
        }
        inner.violation.is_none()
    }

    /// The slot of the leader of the highest term that had one.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        self.lock().leaderships.iter().max_by_key(|each| each.term).map(|each| each.place)
    }

    /// The periods in which a leader could commit. Each ends when that leader steps down or the next one is elected.
    #[must_use]
    pub fn reigns(&self) -> Vec<Span> {
        let mut all = self.lock().leaderships.clone();
        all.sort_by_key(|each| each.term);
        let ends = all.iter().skip(1).map(|next| next.from).chain([Duration::MAX]).collect::<Vec<_>>();
        let until = |each: &Leadership, next: Duration| each.until.unwrap_or_else(now).min(next);
        let reigns = all.iter().zip(ends).filter_map(|(each, next)| Some((each.commits?, until(each, next))));
        reigns.filter(|(from, to)| from < to).collect()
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
    fn look(&mut self, place: usize, raft: &Raft, is_known: bool) {
        if self.violation.is_none()
            && let Err(what) = self.take(place, raft, is_known)
        {
            self.break_off(raft.id(), what);
        }
        self.trace.show_at(Some(place), || TraceEvent::Role {
            term: raft.term().0,
            leads: raft.is_leader(),
            id: raft.id().0,
        });
    }

    /// Whether `member` has persisted the entire log of `other`.
    fn has_all_of(&self, member: MemberId, other: &Seen) -> bool {
        let (last, whole) = (other.last(), other.log.back().map(|(_, digest)| *digest));
        let digest = whole.or_else(|| self.digests.get(&other.base).map(|(digest, _)| *digest)).unwrap_or_default();
        self.members.get(&member).is_some_and(|seen| seen.holds(last, digest))
    }

    /// Returns the violation that sending this message constitutes, if any.
    fn hear(&mut self, from: MemberId, to: MemberId, message: &Message) -> Option<String> {
        let seen = self.members.get(&from)?;
        let broken = match message {
            Message::VoteGranted { term } if seen.ballot.0 < *term => {
                format!("says that it votes for {to} in term {term}, which is not on its disk")
            }
            // Several votes may be persisted in one write, and only the last of them was observed.
            Message::VoteGranted { term } => match *self.votes.entry((from, *term)).or_insert(to) {
                vote if vote == to => return None,
                vote => format!("says that it votes for {to} in term {term}, and has voted for {vote}"),
            },
            // Entries acknowledged in an older term may have been overwritten since. Such an acknowledgement no longer
            // counts.
            Message::AppendAccepted { term, index } if *term == seen.term && seen.persisted < *index => {
                format!("says that it has {index}, and only {} is on its disk", seen.persisted)
            }
            Message::AppendAccepted { term, index } if Index::ZERO < *index => {
                if let Some(in_step) = &mut self.in_step {
                    in_step.insert((from, *term));
                }
                return None;
            }
            // A follower that is in sync stays in sync while messages arrive in order. (In etcd 3.7.3, the messages of
            // one step were sent in reverse.)
            Message::AppendRejected { term, index, .. }
                if self.in_step.as_ref().is_some_and(|in_step| in_step.contains(&(from, *term))) =>
            {
                format!("has no {index}, and nothing was lost since it was in step with its leader")
            }
            // A leader that has stepped down may send this without waiting for the transferee to catch up.
            Message::TimeoutNow { term } if seen.leading == Some(*term) && !self.has_all_of(to, seen) => {
                format!("makes room for {to}, which does not have its whole log on its disk")
            }
            _ => return None,
        };
        Some(broken)
    }

    fn break_off(&mut self, member: MemberId, what: String) {
        let place = self.members.get(&member).map_or(0, |seen| seen.place);
        let what = format!("member {place} ({member}): {what}");
        self.trace.line(|| what.clone());
        self.violation.get_or_insert_with(|| Violation::new(Promise::Consensus, what).at(now()));
    }

    /// Checks and records a member's full state. `is_known` is true if its configuration is unchanged since the last
    /// observation.
    fn take(&mut self, place: usize, raft: &Raft, mut is_known: bool) -> Result<(), String> {
        let (id, term, commit) = (raft.id(), raft.term(), raft.commit());
        let seen = self.members.entry(id).or_default();
        if seen.is_over {
            is_known = false;
            *seen = Seen::default();
        }
        seen.place = place;
        if term < seen.term {
            return Err(format!("its term goes back from {} to {term}", seen.term));
        }
        if commit < seen.commit {
            return Err(format!("its commit index goes back from {} to {commit}", seen.commit));
        }
        let led = seen.leading;
        let kept = self.follow_log(raft)?;
        if let Some((kept, last)) = kept.filter(|_| raft.is_leader() && led == Some(term)) {
            return Err(format!("a leader keeps only {kept} of {last} entries"));
        }
        let (seen, ballot) = (self.members.get_mut(&id).expect("it was just made"), raft.ballot());
        (seen.term, seen.persisted) = (term, raft.persisted());
        if seen.ballot != (ballot.term, ballot.vote) {
            seen.ballot = (ballot.term, ballot.vote);
            self.take_ballot(raft)?;
        }
        match raft.is_leader().then_some(term) {
            Some(term) if led != Some(term) => self.on_leader(id, term, raft.configuration())?,
            Some(_) => {}
            None if led.is_some() => self.resign(id),
            None => {}
        }
        self.progress.on_applied(now(), place, raft.applied().0);
        if self.members[&id].commit < commit {
            if led == Some(term) && raft.is_leader() {
                self.check_commit(raft)?;
                let reign = self.leaderships.iter_mut().rev().find(|each| each.term == term);
                let reign = reign.expect("a leader was seen when it became one");
                reign.commits.get_or_insert_with(now);
            }
            self.on_commit(id, raft, commit)?;
        }
        self.check_changes(raft, is_known)
    }

    /// Checks that a persisted vote never changes within its term.
    fn take_ballot(&mut self, raft: &Raft) -> Result<(), String> {
        let ballot = raft.ballot();
        let Some(vote) = ballot.vote else { return Ok(()) };
        match *self.votes.entry((raft.id(), ballot.term)).or_insert(vote) {
            before if before == vote => Ok(()),
            before => Err(format!("votes for {vote} in term {}, and has voted for {before}", ballot.term)),
        }
    }

    /// Checks that a leader only commits an entry of its own term that a quorum has persisted (Raft paper, section
    /// 5.4.2). The configuration may have changed in this step, so either one may provide the quorum.
    fn check_commit(&self, raft: &Raft) -> Result<(), String> {
        let (commit, seen) = (raft.commit(), &self.members[&raft.id()]);
        let Some((term, digest)) = seen.at(commit) else { return Ok(()) };
        if term != raft.term() {
            return Err(format!("commits {commit} of term {term}, counting copies in term {}", raft.term()));
        }
        let has = |voter: &MemberId| self.members.get(voter).is_some_and(|seen| seen.holds(commit, digest));
        if is_majority(raft.configuration(), has) || is_majority(&seen.configuration, has) {
            return Ok(());
        }
        let who: Vec<_> = self.members.iter().filter(|(id, _)| has(id)).map(|(id, _)| id.to_string()).collect();
        Err(format!("commits {commit}, which is on the disks of {who:?} alone, as a leader {}", raft.configuration()))
    }

    /// Checks that the configuration results from committed changes, that at most one change is uncommitted, and that
    /// the member does not campaign with a committed change unapplied.
    fn check_changes(&mut self, raft: &Raft, is_known: bool) -> Result<(), String> {
        let (commit, applied) = (raft.commit(), raft.applied().max(raft.log().base().index));
        let configuration = raft.configuration();
        let seen = self.members.get_mut(&raft.id()).expect("it was just made");
        if !is_known && seen.configuration != *configuration {
            // A sole voter that adds a second voter cannot commit until the new one runs and has caught up. Treat this
            // like a new election.
            let has_grown = seen.configuration.is_sole_voter(raft.id()) && 1 < configuration.voters.len();
            if let Some(reign) = self.leaderships.last_mut().filter(|each| has_grown && Some(each.term) == seen.leading)
            {
                let next = Leadership { from: now(), commits: None, ..*reign };
                reign.until = Some(now());
                self.leaderships.push(next);
            }
            (seen.configuration, seen.cluster) = (configuration.clone(), None);
        }
        let Ok(number) = self.roster.number(configuration, seen.cluster, (applied, commit)) else {
            return Err(format!(
                "is a member of a cluster {configuration}, which nobody made, at {applied} to {commit}"
            ));
        };
        seen.cluster = number;
        if seen.changes.iter().filter(|index| commit < **index).count() > 1 {
            return Err(format!("has changes at {:?} in its log, and {commit} is committed", seen.changes));
        }
        let stands = matches!(raft.role(), Role::PreCandidate(_) | Role::Candidate(_));
        match seen.changes.iter().find(|index| applied < **index && **index <= commit) {
            Some(index) if stands => Err(format!("campaigns, and has not applied the change at {index}")),
            _ => Ok(()),
        }
    }

    /// Updates the recorded copy of a member's log. If the log got shorter, returns its new and its previous last
    /// index.
    fn follow_log(&mut self, raft: &Raft) -> Result<Option<(Index, Index)>, String> {
        let (log, last) = (raft.log(), raft.last());
        let seen = self.members.get_mut(&raft.id()).expect("it was just made");
        // A snapshot replaces a log that is too short or has a different entry at the snapshot's position.
        let base = log.base();
        if seen.is_new() || seen.base.index < base.index && seen.term_at(base.index) != Some(base.term) {
            let committed = base.index.0.checked_sub(1).and_then(|at| self.committed_digests.get(at as usize));
            if base != LogPosition::ZERO && self.digests.get(&base).is_none_or(|(digest, _)| Some(digest) != committed)
            {
                return Err(format!("its log begins at {base}, which nobody committed"));
            }
            seen.log.clear();
            seen.changes.clear();
            seen.base = base;
        }
        while seen.changes.front().is_some_and(|index| *index <= log.base().index) {
            seen.changes.pop_front();
        }
        while seen.base.index < log.base().index {
            let (term, _) = seen.log.pop_front().expect("the base is within the log");
            seen.base = LogPosition::new(seen.base.index.next(), term);
        }
        let before = seen.last();
        let mut agreed = before.min(last.index);
        while seen.base.index < agreed && log.term_at(agreed) != seen.term_at(agreed) {
            agreed = Index(agreed.0 - 1);
        }
        if agreed < seen.commit {
            return Err(format!("{} is committed, and its log changes after {agreed}", seen.commit));
        }
        seen.log.truncate(agreed.distance_from(seen.base.index) as usize);
        while seen.changes.back().is_some_and(|index| agreed < *index) {
            seen.changes.pop_back();
        }
        let mut digest = match seen.log.back() {
            Some((_, digest)) => *digest,
            None => self.digests.get(&seen.base).map_or(0, |(digest, _)| *digest),
        };
        while agreed < last.index {
            agreed = agreed.next();
            let evicted = || Some(&self.digests.get(&LogPosition::new(agreed, log.term_at(agreed)?))?.1);
            // A deposed leader can append entries and overwrite them between two observations. If a crash loses the
            // overwrite, the entries come back, already evicted from memory. Their payload is unknown, so the replay
            // fails if one is ever committed.
            let unseen = || {
                let term = log.term_at(agreed)?;
                let has_led = self.leaderships.iter().any(|each| each.term == term && each.member == raft.id());
                has_led.then(|| Entry { term, index: agreed, kind: EntryKind::Normal, payload: bytes::Bytes::new() })
            };
            let entry = log.entry(agreed).or_else(evicted).cloned().or_else(unseen).ok_or("its log has a gap")?;
            digest = mix(digest, &entry);
            if self.digests.entry(entry.mark()).or_insert_with(|| (digest, entry.clone())).0 != digest {
                return Err(format!("another log holds {} and something else there or before", entry.mark()));
            }
            seen.log.push_back((entry.term, digest));
            if entry.kind != EntryKind::Normal {
                seen.changes.push_back(agreed);
            }
        }
        let kept = before.min(last.index);
        Ok((kept < before).then_some((kept, before)))
    }

    fn on_leader(&mut self, id: MemberId, term: Term, configuration: &Configuration) -> Result<(), String> {
        self.resign(id);
        if let Some(other) = self.leaderships.iter().find(|each| each.term == term && each.member != id) {
            return Err(format!("leads in term {term}, and so does {}", other.member));
        }
        let place = self.members[&id].place;
        self.trace.note(&[place as u64, term.0], || format!("member {place} leads in term {term}"));
        self.members.get_mut(&id).expect("it was just made").leading = Some(term);
        self.leaderships.push(Leadership { term, member: id, place, from: now(), commits: None, until: None });
        let voted = |voter: &MemberId| self.votes.get(&(*voter, term)) == Some(&id);
        let seen = &self.members[&id];
        if !is_majority(configuration, voted) && !is_majority(&seen.configuration, voted) {
            return Err(format!("leads in term {term} a cluster {configuration}, without the votes for it"));
        }
        let committed = self.commits.range(..term).map(|(_, index)| *index).max().unwrap_or_default();
        if let Some(at) = committed.0.checked_sub(1) {
            let is_there =
                seen.digest_at(committed).is_some_and(|digest| digest == self.committed_digests[at as usize]);
            if !is_there && seen.base.index < committed {
                return Err(format!("leads in term {term} without {committed}, which was committed before"));
            }
        }
        Ok(())
    }

    fn on_commit(&mut self, id: MemberId, raft: &Raft, commit: Index) -> Result<(), String> {
        let seen = self.members.get_mut(&id).expect("it was just made");
        seen.commit = commit;
        let known = self.committed.entries.len() as u64;
        for index in (known.min(commit.0)..=commit.0).map(Index) {
            let Some(digest) = seen.digest_at(index) else { continue };
            match self.committed_digests.get((index.0 - 1) as usize) {
                Some(other) if *other == digest => {}
                Some(_) => return Err(format!("commits another entry at {index} than was committed there")),
                None if self.committed.entries.len() as u64 + 1 == index.0 => {
                    let (_, entry) =
                        &self.digests[&LogPosition::new(index, seen.term_at(index).expect("it has a digest"))];
                    self.roster.on_committed(entry)?;
                    self.committed.push(entry)?;
                    self.committed_digests.push(digest);
                }
                None => return Err(format!("commits {index}, and nobody committed what is before it")),
            }
        }
        self.progress.on_committed(now(), self.committed.entries.len() as u64);
        let upto = self.commits.entry(raft.term()).or_default();
        *upto = commit.max(*upto);
        Ok(())
    }

    fn resign(&mut self, id: MemberId) {
        if let Some(seen) = self.members.get_mut(&id) {
            seen.leading = None;
        }
        let open = self.leaderships.iter_mut().filter(|each| each.member == id && each.until.is_none());
        open.for_each(|each| each.until = Some(now()));
    }
}

/// Whether the predicate holds for a quorum of the voters.
fn is_majority(configuration: &Configuration, is_so: impl Fn(&MemberId) -> bool) -> bool {
    configuration.voters.len() < 2 * configuration.voters.iter().filter(|voter| is_so(voter)).count()
}

impl Seen {
    fn is_new(&self) -> bool {
        self.term == Term(0) && self.log.is_empty()
    }

    fn last(&self) -> Index {
        self.base.index.plus(self.log.len() as u64)
    }

    fn at(&self, index: Index) -> Option<(Term, u64)> {
        let offset = index.0.checked_sub(self.base.index.0)?.checked_sub(1)?;
        self.log.get(offset as usize).copied()
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        self.at(index).map(|(term, _)| term)
    }

    fn digest_at(&self, index: Index) -> Option<u64> {
        self.at(index).map(|(_, digest)| digest)
    }

    /// Whether the member has persisted the log up to `index` with this digest.
    fn holds(&self, index: Index, digest: u64) -> bool {
        index <= self.persisted && (index <= self.base.index || self.digest_at(index) == Some(digest))
    }
}

/// Chains an entry onto the digest of all preceding entries.
fn mix(before: u64, entry: &Entry) -> u64 {
    const PRIME: u64 = 0x0100_0000_01b3;
    let kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    };
    let facts = [entry.term.0, entry.index.0, kind, u64::from(crc32c::crc32c(&entry.payload))];
    facts.into_iter().fold(before, |digest, fact| (digest ^ fact).wrapping_mul(PRIME).rotate_left(29))
}
