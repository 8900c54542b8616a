//! The applier: runs committed entries through the state machine, in order, and applies the results to the store.
//!
//! The driver calls it in bounded steps. A command that touches many keys spans several steps and is not visible before
//! the last. An entry that cannot be decoded or executed is a [`Fault`]: a committed entry is never skipped.

use std::collections::VecDeque;

use detcd_core::apply::{ApplyRun, Outcome, Step};
use detcd_core::ids::{Index, Term, Ticket};
use detcd_core::membership::{ConfChange, ConfChangeKind};
use detcd_core::raft::{Change, Entry, EntryKind};
use detcd_core::reply::Reply;

use crate::clock::Instant;
use crate::codec::entry::{Undecodable, decode, decode_conf_change};
use crate::fault::Fault;
use crate::handle::Applied;
use crate::limits;
use crate::stats::ops::Op;
use crate::store::Store;
use crate::store::backend::Backend;
use crate::store::compaction::Pin;

/// Limits on the work done in one step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ApplyBudget {
    /// Maximum number of commands to finish.
    pub commands: usize,
    /// Maximum number of keys to visit in one command.
    pub keys: usize,
}

impl Default for ApplyBudget {
    fn default() -> Self {
        Self { commands: limits::APPLY_COMMANDS_PER_TURN, keys: limits::APPLY_KEYS_PER_TURN }
    }
}

/// The results of the apply steps in one wakeup of the driver.
#[derive(Debug, Default)]
pub struct ApplyReport {
    /// Responses, each with the ticket of its request.
    pub answers: Vec<(Ticket, Applied)>,
    /// The applied membership changes, each with its effect on the Raft configuration.
    pub changes: Vec<(Index, Option<Change>)>,
}

/// Applies entries to the store.
pub struct Applier<B> {
    store: Store<B>,
    waiting: VecDeque<Entry>,
    current: Option<Current>,
    applied: Index,
    #[cfg(mutants)]
    own: detcd_core::ids::MemberId,
}

/// A partly applied command.
struct Current {
    index: Index,
    term: Term,
    ticket: Ticket,
    application: ApplyRun,
    /// The outcome of a large command, while its changes are added to the key index.
    indexing: Option<Box<Outcome>>,
    counts: Counts,
}

/// Extra work to do when a command finishes.
enum Counts {
    /// Record the request's metrics.
    Request(Counted),
    /// Report the change to Raft, if it takes effect.
    Change(Option<Change>),
}

/// Metrics data captured before a command is applied.
struct Counted {
    op: Op,
    ranges: u64,
    began: Instant,
}

impl<B: Backend> Applier<B> {
    /// Creates an applier that resumes at the store's applied index.
    #[must_use]
    pub fn new(store: Store<B>) -> Self {
        let applied = store.applied().index;
        Self {
            store,
            waiting: VecDeque::new(),
            current: None,
            applied,
            #[cfg(mutants)]
            own: detcd_core::ids::MemberId(0),
        }
    }

    /// The index of the last applied entry.
    #[must_use]
    pub const fn applied(&self) -> Index {
        self.applied
    }

    /// Resumes at the applied index of a newly installed snapshot.
    pub fn on_installed(&mut self) {
        assert!(self.is_idle(), "nothing is applied while a store is installed");
        self.applied = self.store.applied().index;
    }

    /// Whether no entry is queued or in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.current.is_none()
    }

    /// Queues committed entries. Entries that the store already contains are skipped, because a restart replays from
    /// the start of the Raft log.
    pub fn push(&mut self, entries: Vec<Entry>) {
        let after = self.waiting.back().map(|last| last.index).or_else(|| self.current.as_ref().map(|now| now.index));
        let after = after.unwrap_or(self.applied);
        if let Some(first) = entries.first() {
            assert!(first.index <= after.next(), "committed entries come without a gap");
        }
        self.waiting.extend(entries.into_iter().filter(|entry| after < entry.index));
    }

    /// Runs one step and adds its results to `harvest`. Watchers are woken at most once.
    ///
    /// # Errors
    /// A fatal local error occurred, or an entry cannot be applied.
    pub fn work(&mut self, budget: ApplyBudget, harvest: &mut ApplyReport) -> Result<(), Fault> {
        let before = self.store.current();
        self.work_on(budget, harvest)?;
        if before != self.store.current() {
            self.store.tell_news();
        }
        Ok(())
    }

    fn work_on(&mut self, budget: ApplyBudget, harvest: &mut ApplyReport) -> Result<(), Fault> {
        for _ in 0..budget.commands {
            let current = match self.current.take() {
                Some(current) => Some(current),
                None => match self.waiting.pop_front() {
                    Some(entry) => self.begin(entry)?,
                    None => return Ok(()),
                },
            };
            let Some(mut current) = current else { continue };
            let view = self.store.view();
            let step = match current.indexing.take() {
                Some(outcome) => Step::Done(*outcome),
                None => current.application.advance(&view, budget.keys)?,
            };
            match step {
                Step::More => {
                    self.current = Some(current);
                    return Ok(());
                }
                Step::Done(outcome)
                    if budget.keys < outcome.writes.len() && !self.store.index_ahead(&outcome.writes, budget.keys) =>
                {
                    self.current = Some(Current { indexing: Some(Box::new(outcome)), ..current });
                    return Ok(());
                }
                Step::Done(outcome) => {
                    let changes = view.tenant_changes(&outcome)?;
                    self.finish(&current, outcome, view.pin(), harvest);
                    if let Some(changes) = changes {
                        self.store.follow_tenants(changes);
                    }
                }
                Step::Unbuilt(what) => return Err(Fault::Unbuilt(what)),
            }
        }
        Ok(())
    }

    /// Starts applying an entry. Returns `None` if it has no command and is already done.
    fn begin(&mut self, entry: Entry) -> Result<Option<Current>, Fault> {
        let (index, term) = (entry.index, entry.term);
        let undecodable = Fault::entry(index, term);
        let (ticket, application, counts) = match entry.kind {
            EntryKind::Normal if entry.payload.is_empty() => {
                self.pass_over(index, term);
                return Ok(None);
            }
            EntryKind::Normal => {
                let request = match decode(entry.payload) {
                    Err(Undecodable::OfV2Store { path }) => {
                        tracing::info!(path, "dropping a request of the v2 store, which is gone");
                        self.pass_over(index, term);
                        return Ok(None);
                    }
                    decoded => decoded.map_err(undecodable)?,
                };
                #[cfg(mutants)]
                let request = self.without_ranges_of_others(request);
                let (op, ranges) = Op::of(&request.command);
                let counted = Counted { op, ranges, began: Instant::now() };
                (request.header.id, ApplyRun::begin(request), Counts::Request(counted))
            }
            EntryKind::ConfChange => {
                let change = decode_conf_change(entry.payload).map_err(undecodable)?;
                let counts = Counts::Change(raft_change(&change));
                (change.id, ApplyRun::begin_conf_change(change), counts)
            }
            EntryKind::ConfChangeV2 => return Err(Fault::Unbuilt("a joint membership change, which etcd never logs")),
        };
        Ok(Some(Current { index, term, ticket, application, indexing: None, counts }))
    }

    /// Advances the applied index past an entry that has no command.
    fn pass_over(&mut self, index: Index, term: Term) {
        self.store.absorb(Vec::new(), &[], index, term);
        self.applied = index;
    }

    fn finish(&mut self, current: &Current, outcome: Outcome, pin: Pin, harvest: &mut ApplyReport) {
        #[cfg(mutants)]
        let outcome = self.tampered(outcome, &current.counts);
        match &current.counts {
            Counts::Request(Counted { op, ranges, began }) => {
                self.store.stats().on_applied(*op, *ranges, &outcome, began.elapsed());
            }
            // A rejected change has no effect, but Raft must learn that it is no longer pending.
            Counts::Change(change) => harvest.changes.push((current.index, change.filter(|_| outcome.reply.is_ok()))),
        }
        let pin = outcome.reply.as_ref().is_ok_and(Reply::names_rows).then_some(pin);
        self.store.absorb(outcome.writes, &outcome.events, current.index, current.term);
        self.applied = current.index;
        let revision = self.store.current();
        let Current { index, term, ticket, .. } = *current;
        harvest.answers.push((ticket, Applied { reply: outcome.reply, revision, index, term, pin, times: None }));
    }
}

/// The Raft configuration change for a membership change. Raft does not track addresses, so an update has none.
fn raft_change(change: &ConfChange) -> Option<Change> {
    match &change.kind {
        ConfChangeKind::AddVoter(_) | ConfChangeKind::Promote => Some(Change::AddVoter(change.node)),
        ConfChangeKind::AddLearner(_) => Some(Change::AddLearner(change.node)),
        ConfChangeKind::Remove => Some(Change::Remove(change.node)),
        ConfChangeKind::Update { .. } => None,
    }
}

/// Injected bugs that alter requests and outcomes.
#[cfg(mutants)]
impl<B: Backend> Applier<B> {
    /// Sets the ID of the local member.
    pub(crate) fn of(self, own: detcd_core::ids::MemberId) -> Self {
        Self { own, ..self }
    }

    fn without_ranges_of_others(&self, mut request: detcd_core::command::Request) -> detcd_core::command::Request {
        let is_own = crate::handle::RequestIds::new(self.own, 0).is_own(request.header.id);
        if crate::mutants::mutated!(RangesOnlyForCallers) && !is_own {
            crate::mutants::without_ranges(&mut request.command);
        }
        request
    }

    fn tampered(&self, mut outcome: Outcome, counts: &Counts) -> Outcome {
        if let Counts::Change(change) = counts {
            crate::mutants::tamper(change.is_none(), &self.store.membership(), &mut outcome.writes);
        }
        outcome
    }
}
