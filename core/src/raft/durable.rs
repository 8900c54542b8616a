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
    term_and_vote: TermAndVote,
    /// The last durable entry of the current log.
    last: Index,
    /// The last entry of the current log that was submitted for writing.
    issued_index: Index,
    /// The last hard state that was submitted for writing.
    issued_hard_state: HardState,
    /// In-flight writes, oldest first.
    in_flight: VecDeque<InFlightWrite>,
    /// The snapshot that replaced the log in this step.
    snapshot: Option<Snapshot>,
    /// The messages deferred in this step.
    deferred: Vec<DeferredMessage>,
}

/// A term and the vote cast in it.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct TermAndVote {
    pub term: Term,
    pub vote: Option<MemberId>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct InFlightWrite {
    term_and_vote: TermAndVote,
    last: Index,
    sync: Sync,
    deferred: Vec<DeferredMessage>,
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
    pub const fn new(hard_state: HardState, last: Index) -> Self {
        Self {
            term_and_vote: TermAndVote { term: hard_state.term, vote: hard_state.vote },
            last,
            issued_index: last,
            issued_hard_state: hard_state,
            in_flight: VecDeque::new(),
            snapshot: None,
            deferred: Vec::new(),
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
        self.term_and_vote
    }

    /// The number of in-flight writes.
    #[must_use]
    pub fn writing(&self) -> usize {
        self.in_flight.len()
    }

    /// Whether a write that needs a sync is in flight.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.in_flight.iter().any(|write| write.sync == Sync::Required)
    }

    /// Defers a message until all preceding writes, including this step's, are durable.
    pub fn promise(&mut self, to: MemberId, message: Message) {
        defer(&mut self.deferred, DeferredMessage { to, message });
    }

    /// The log was truncated after `keep`. No write, completed or in flight, makes more of the current log durable.
    pub fn on_truncated(&mut self, keep: Index) {
        self.last = self.last.min(keep);
        self.issued_index = self.issued_index.min(keep);
        for write in &mut self.in_flight {
            write.last = write.last.min(keep);
        }
    }

    /// A snapshot replaced the log. Of the earlier writes, only committed entries belong to the current log.
    ///
    /// Deferred acknowledgements of other entries are dropped, so that no acknowledgement of this term exceeds
    /// [`Self::last`]. The snapshot's acknowledgement supersedes them.
    pub fn on_replaced(&mut self, snapshot: Snapshot, committed: Index) {
        assert!(committed < snapshot.mark.index);
        self.on_truncated(committed);
        for write in &mut self.in_flight {
            write.deferred.retain(
                |deferred| !matches!(deferred.message, Message::AppendAccepted { index, .. } if committed < index),
            );
        }
        self.issued_index = snapshot.mark.index;
        self.snapshot = Some(snapshot);
    }

    /// The oldest `writes` writes are durable. Releases the messages that waited for them.
    pub fn on_persisted(&mut self, writes: u32, effects: &mut Effects) {
        assert!(0 < writes);
        assert!(writes as usize <= self.in_flight.len());
        let mut released = Vec::new();
        for write in self.in_flight.drain(..writes as usize) {
            self.term_and_vote = write.term_and_vote;
            self.last = write.last;
            write.deferred.into_iter().for_each(|message| defer(&mut released, message));
        }
        effects.extend(released.into_iter().map(DeferredMessage::into_effect));
    }

    /// Ends a step: issues one write for all changes, then sends the step's deferred messages or queues them behind the
    /// last write that needs a sync.
    pub fn settle(&mut self, log: &Log, hard_state: HardState, effects: &mut Effects) {
        self.write(log, hard_state, effects);
        if self.deferred.is_empty() {
            return;
        }
        match self.in_flight.iter_mut().rev().find(|write| write.sync == Sync::Required) {
            Some(write) => self.deferred.drain(..).for_each(|message| defer(&mut write.deferred, message)),
            None => effects.extend(self.deferred.drain(..).map(DeferredMessage::into_effect)),
        }
    }

    fn write(&mut self, log: &Log, hard_state: HardState, effects: &mut Effects) {
        let last = log.last().index;
        let entries = log.slice(self.issued_index, last, usize::MAX, u64::MAX);
        let term_and_vote = TermAndVote { term: hard_state.term, vote: hard_state.vote };
        let term_or_vote_changed =
            term_and_vote != TermAndVote { term: self.issued_hard_state.term, vote: self.issued_hard_state.vote };
        let snapshot = self.snapshot.take();
        if entries.is_empty() && hard_state == self.issued_hard_state {
            assert!(snapshot.is_none(), "a snapshot moves the commit index");
            return;
        }
        let sync = if entries.is_empty() && !term_or_vote_changed && snapshot.is_none() {
            Sync::NotNeeded
        } else {
            Sync::Required
        };
        let changed = (hard_state != self.issued_hard_state).then_some(hard_state);
        self.issued_index = last;
        self.issued_hard_state = hard_state;
        self.in_flight.push_back(InFlightWrite { term_and_vote, last, sync, deferred: Vec::new() });
        effects.push(Effect::Append(Write { snapshot, entries, hard_state: changed, sync }));
    }

    /// Asserts the invariants that hold between steps.
    pub(super) fn check(&self, log: &Log, hard_state: HardState) {
        assert!(self.deferred.is_empty());
        assert!(self.snapshot.is_none());
        assert_eq!(self.issued_index, log.last().index);
        assert_eq!(self.issued_hard_state, hard_state);
        assert!(self.last <= self.issued_index);
        assert!(self.term_and_vote.term <= hard_state.term);
        if cfg!(verify) {
            let mut previous_term = self.term_and_vote.term;
            for write in &self.in_flight {
                assert!(previous_term <= write.term_and_vote.term);
                assert!(write.last <= self.issued_index);
                assert!(write.deferred.is_empty() || write.sync == Sync::Required);
                previous_term = write.term_and_vote.term;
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
fn defer(deferred: &mut Vec<DeferredMessage>, message: DeferredMessage) {
    if deferred.iter().any(|other| other.covers(&message)) {
        return;
    }
    match deferred.iter_mut().find(|other| message.covers(other)) {
        Some(other) => *other = message,
        None => deferred.push(message),
    }
}

/// Deprecated alias of [`DurableState`].
#[doc(hidden)]
#[deprecated = "renamed to `DurableState`"]
pub type Durable = DurableState;
/// Deprecated alias of [`TermAndVote`].
#[doc(hidden)]
#[deprecated = "renamed to `TermAndVote`"]
pub type Ballot = TermAndVote;
/// Deprecated alias of [`DeferredMessage`].
#[doc(hidden)]
#[deprecated = "renamed to `DeferredMessage`"]
pub type Promise = DeferredMessage;
