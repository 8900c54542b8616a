//! Tracks durable state, in-flight writes, and the messages that wait for them.
//!
//! A vote or an acknowledgement asserts something about this member's disk, so it is deferred until the latest write
//! that needs a sync has completed. Writes complete in the order they were issued and are retired by count. A
//! completion is never matched by index or term, which an overwritten tail would make ambiguous. Instead, each write
//! records how much *of the current log* it makes durable, and a truncation lowers that index.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::effect::{Effect, Effects, Sync, Write};
use super::entry::HardState;
use super::log::Log;
use super::message::Message;
use super::snapshot::Snapshot;
use crate::ids::{Index, MemberId, Term};

/// The engine's knowledge of what is on this member's disk.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct DurableState {
    /// The durable term and vote.
    ballot: TermAndVote,
    /// The last durable entry of the current log.
    last: Index,
    /// The last entry of the current log that was submitted for writing.
    handed: Index,
    /// The last hard state that was submitted for writing.
    issued: HardState,
    /// In-flight writes, oldest first.
    writing: VecDeque<Writing>,
    /// The snapshot that replaced the log in this step.
    snapshot: Option<Snapshot>,
    /// The messages deferred in this step.
    promised: Vec<DeferredMessage>,
}

/// A term and the vote cast in it.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct TermAndVote {
    pub term: Term,
    pub vote: Option<MemberId>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Writing {
    ballot: TermAndVote,
    last: Index,
    sync: Sync,
    held: Vec<DeferredMessage>,
}

/// A message that may be sent only after preceding writes are durable.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct DeferredMessage {
    pub to: MemberId,
    pub message: Message,
}

impl DurableState {
    /// Starts from the hard state and last index found on disk.
    #[must_use]
    pub const fn new(found: HardState, last: Index) -> Self {
        Self {
            ballot: TermAndVote { term: found.term, vote: found.vote },
            last,
            handed: last,
            issued: found,
            writing: VecDeque::new(),
            snapshot: None,
            promised: Vec::new(),
        }
    }

    /// The last durable entry of the current log.
    #[must_use]
    pub const fn last(&self) -> Index {
        self.last
    }

    /// The durable term and vote.
    #[must_use]
    pub const fn ballot(&self) -> TermAndVote {
        self.ballot
    }

    /// The number of in-flight writes.
    #[must_use]
    pub fn writing(&self) -> usize {
        self.writing.len()
    }

    /// Whether a write that needs a sync is in flight.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.writing.iter().any(|writing| writing.sync == Sync::Required)
    }

    /// Defers a message until all preceding writes, including this step's, are durable.
    pub fn promise(&mut self, to: MemberId, message: Message) {
        hold(&mut self.promised, DeferredMessage { to, message });
    }

    /// The log was truncated after `keep`. No write, completed or in flight, makes more of the current log durable.
    pub fn on_truncated(&mut self, keep: Index) {
        self.last = self.last.min(keep);
        self.handed = self.handed.min(keep);
        for writing in &mut self.writing {
            writing.last = writing.last.min(keep);
        }
    }

    /// A snapshot replaced the log. Of the earlier writes, only committed entries belong to the current log.
    ///
    /// Deferred acknowledgements of other entries are dropped, so that no acknowledgement of this term exceeds
    /// [`Self::last`]. The snapshot's acknowledgement supersedes them.
    pub fn on_replaced(&mut self, snapshot: Snapshot, committed: Index) {
        assert!(committed < snapshot.mark.index);
        self.on_truncated(committed);
        for writing in &mut self.writing {
            writing
                .held
                .retain(|held| !matches!(held.message, Message::AppendAccepted { index, .. } if committed < index));
        }
        self.handed = snapshot.mark.index;
        self.snapshot = Some(snapshot);
    }

    /// The oldest `writes` writes are durable. Releases the messages that waited for them.
    pub fn on_persisted(&mut self, writes: u32, effects: &mut Effects) {
        assert!(0 < writes);
        assert!(writes as usize <= self.writing.len());
        let mut released = Vec::new();
        for writing in self.writing.drain(..writes as usize) {
            self.ballot = writing.ballot;
            self.last = writing.last;
            writing.held.into_iter().for_each(|promise| hold(&mut released, promise));
        }
        effects.extend(released.into_iter().map(DeferredMessage::into_effect));
    }

    /// Ends a step: issues one write for all changes, then sends the step's deferred messages or queues them behind the
    /// last write that needs a sync.
    pub fn settle(&mut self, log: &Log, hard_state: HardState, effects: &mut Effects) {
        self.write(log, hard_state, effects);
        if self.promised.is_empty() {
            return;
        }
        match self.writing.iter_mut().rev().find(|writing| writing.sync == Sync::Required) {
            Some(writing) => self.promised.drain(..).for_each(|promise| hold(&mut writing.held, promise)),
            None => effects.extend(self.promised.drain(..).map(DeferredMessage::into_effect)),
        }
    }

    fn write(&mut self, log: &Log, hard_state: HardState, effects: &mut Effects) {
        let last = log.last().index;
        let entries = log.slice(self.handed, last, usize::MAX, u64::MAX);
        let ballot = TermAndVote { term: hard_state.term, vote: hard_state.vote };
        let voted = ballot != TermAndVote { term: self.issued.term, vote: self.issued.vote };
        let snapshot = self.snapshot.take();
        if entries.is_empty() && hard_state == self.issued {
            assert!(snapshot.is_none(), "a snapshot moves the commit index");
            return;
        }
        let sync = if entries.is_empty() && !voted && snapshot.is_none() { Sync::NotNeeded } else { Sync::Required };
        let changed = (hard_state != self.issued).then_some(hard_state);
        self.handed = last;
        self.issued = hard_state;
        self.writing.push_back(Writing { ballot, last, sync, held: Vec::new() });
        effects.push(Effect::Append(Write { snapshot, entries, hard_state: changed, sync }));
    }

    /// Asserts the invariants that hold between steps.
    pub(super) fn check(&self, log: &Log, hard_state: HardState) {
        assert!(self.promised.is_empty());
        assert!(self.snapshot.is_none());
        assert_eq!(self.handed, log.last().index);
        assert_eq!(self.issued, hard_state);
        assert!(self.last <= self.handed);
        assert!(self.ballot.term <= hard_state.term);
        if cfg!(verify) {
            let mut before = self.ballot.term;
            for writing in &self.writing {
                assert!(before <= writing.ballot.term);
                assert!(writing.last <= self.handed);
                assert!(writing.held.is_empty() || writing.sync == Sync::Required);
                before = writing.ballot.term;
            }
        }
    }
}

impl DeferredMessage {
    fn into_effect(self) -> Effect {
        Effect::Send { to: self.to, message: self.message }
    }

    /// Whether `self` makes an earlier `other` redundant. Acknowledgements are cumulative.
    fn covers(&self, other: &Self) -> bool {
        if self == other {
            return true;
        }
        match (&self.message, &other.message) {
            (
                Message::AppendAccepted { term, index },
                Message::AppendAccepted { term: other_term, index: other_index },
            ) => self.to == other.to && term == other_term && other_index <= index,
            _ => false,
        }
    }
}

/// Defers a message unless another one covers it, so that repeated requests do not consume memory.
fn hold(held: &mut Vec<DeferredMessage>, promise: DeferredMessage) {
    if held.iter().any(|other| other.covers(&promise)) {
        return;
    }
    match held.iter_mut().find(|other| promise.covers(other)) {
        Some(other) => *other = promise,
        None => held.push(promise),
    }
}

/// Deprecated alias of [`DurableState`].
#[deprecated = "is called `DurableState`"]
pub type Durable = DurableState;
/// Deprecated alias of [`TermAndVote`].
#[deprecated = "is called `TermAndVote`"]
pub type Ballot = TermAndVote;
/// Deprecated alias of [`DeferredMessage`].
#[deprecated = "is called `DeferredMessage`"]
pub type Promise = DeferredMessage;
