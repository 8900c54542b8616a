//! Snapshots for followers that need compacted entries (Raft paper, section 7).
//!
//! Raft knows only a snapshot's position and configuration. The host transfers and stores the data.
//!
//! Invariants:
//! - A snapshot replaces only a log that does not contain its position, so no acknowledged entry is lost.
//! - It is acknowledged once its WAL record is durable. The store is replaced after that, and never during an apply
//!   batch.
//! - Until the store is replaced, the member neither campaigns nor applies entries.

use core::fmt;

use super::configuration::Configuration;
use super::effect::{Effect, Effects, Ignored, Received};
use super::entry::{INDEX_MAX, LogPosition};
use super::message::Message;
use super::progress::{ProgressState, SnapshotState};
use super::{Raft, Term};
use crate::ids::MemberId;
use crate::mutants::mutated;

/// The metadata of a snapshot.
#[derive(Clone, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Snapshot {
    /// The position of the last entry that the snapshot includes.
    pub mark: LogPosition,
    /// The members as of that entry.
    pub configuration: Configuration,
}

/// The leader's side: a snapshot is created and sent, and the outcome is reported.
impl Raft {
    /// The metadata for a snapshot of the state machine at [`Raft::applied`]. `None` if that index is outside the log,
    /// as it is until a received snapshot is installed.
    ///
    /// The host must have reported everything that the state machine has applied.
    #[must_use]
    pub fn applied_snapshot(&self) -> Option<Snapshot> {
        let mark = LogPosition::new(self.applied, self.log.term_at(self.applied)?);
        Some(Snapshot { mark, configuration: self.configuration.clone() })
    }

    /// Handles the result of creating a snapshot for a follower.
    pub(super) fn on_snapshot_made(&mut self, to: MemberId, snapshot: Option<Snapshot>, effects: &mut Effects) {
        let (term, commit) = (self.hard_state.term, self.hard_state.commit);
        let Some(progress) =
            self.progress(to).filter(|progress| progress.flow == ProgressState::Snapshot(SnapshotState::Asked))
        else {
            return self.ignore(Some(to), Ignored::SnapshotUnwanted, effects);
        };
        match snapshot {
            Some(snapshot) if snapshot.configuration.contains(to) => {
                assert!(snapshot.mark.index <= commit);
                progress.flow = ProgressState::Snapshot(SnapshotState::Sent(snapshot.mark.index));
                effects.push(Effect::Send { to, message: Message::Snapshot { term, snapshot } });
            }
            Some(_) => {
                // The follower would reject it: the store has not yet reached the change that added the follower.
                progress.on_snapshot_failed();
                self.ignore(Some(to), Ignored::NotInSnapshot, effects);
            }
            None => progress.on_snapshot_failed(),
        }
    }

    /// Handles the result of a snapshot transfer.
    pub(super) fn on_snapshot_sent(&mut self, to: MemberId, is_received: bool, effects: &mut Effects) {
        match self.progress(to) {
            Some(progress) if matches!(progress.flow, ProgressState::Snapshot(SnapshotState::Sent(_))) => {
                if is_received { progress.on_snapshot_received() } else { progress.on_snapshot_failed() }
            }
            // The follower has already acknowledged it, or this member is no longer the leader.
            Some(_) | None => self.ignore(Some(to), Ignored::StaleReport, effects),
        }
    }
}

/// The follower's side: a snapshot replaces the log, then the store.
impl Raft {
    /// Handles a snapshot from the leader of the current term.
    pub(super) fn on_snapshot(&mut self, from: MemberId, snapshot: Snapshot, effects: &mut Effects) -> Received {
        if !snapshot.is_valid(self.hard_state.term) {
            self.ignore(Some(from), Ignored::Malformed, effects);
            return Received::Handled;
        }
        if !self.follow(from, effects) {
            return Received::Handled;
        }
        let position = snapshot.mark;
        let received = match self.reason_to_ignore_snapshot(&snapshot) {
            None => {
                self.replace_log(snapshot, effects);
                Received::SnapshotAccepted
            }
            Some(reason) => {
                if reason == Ignored::SnapshotKnown {
                    self.raise_commit(position.index);
                }
                self.ignore(Some(from), reason, effects);
                Received::Handled
            }
        };
        let index = self.hard_state.commit;
        if mutated!(self.config, SnapshotBeforeDurable) {
            let message = Message::AppendAccepted { term: self.hard_state.term, index };
            effects.push(Effect::Send { to: from, message });
            return received;
        }
        self.accept(from, index, effects);
        received
    }

    /// The reason to ignore a snapshot, if any. An ignored snapshot may still raise the commit index.
    fn reason_to_ignore_snapshot(&self, snapshot: &Snapshot) -> Option<Ignored> {
        let LogPosition { term, index } = snapshot.mark;
        if index <= self.hard_state.commit {
            return Some(Ignored::SnapshotTooOld);
        }
        if !snapshot.configuration.contains(self.config.id) {
            return Some(Ignored::NotInSnapshot);
        }
        (self.log.term_at(index) == Some(term)).then_some(Ignored::SnapshotKnown)
    }

    fn replace_log(&mut self, snapshot: Snapshot, effects: &mut Effects) {
        let committed = self.hard_state.commit;
        assert!(committed < snapshot.mark.index);
        self.log.replace(snapshot.mark);
        self.durable.on_replaced(snapshot.clone(), committed);
        self.hard_state.commit = snapshot.mark.index;
        let mut configuration = snapshot.configuration.clone();
        if mutated!(self.config, SnapshotWithoutConfiguration) {
            configuration = self.configuration.clone();
        }
        self.configuration = configuration;
        if self.pending_snapshot.replace(snapshot).is_some() {
            self.ignore(None, Ignored::SnapshotOvertaken, effects);
        }
    }

    /// Hands the pending snapshot to the state machine if its WAL record is durable. Returns whether there was a
    /// pending snapshot.
    pub(super) fn dispatch_install(&mut self, effects: &mut Effects) -> bool {
        assert_eq!(self.applied, self.applying, "the state machine is idle");
        let durable = self.durable.last();
        let Some(snapshot) = self.pending_snapshot.take_if(|snapshot| snapshot.mark.index <= durable) else {
            return self.pending_snapshot.is_some();
        };
        self.applying = snapshot.mark.index;
        effects.push(Effect::Install { snapshot });
        true
    }

    /// Whether the store is still behind the start of the log.
    pub(super) fn is_installing(&self) -> bool {
        self.applied < self.log.base().index
    }
}

impl Snapshot {
    /// Whether a leader of `term` could have sent it.
    fn is_valid(&self, term: Term) -> bool {
        let is_valid_position = Term(0) < self.mark.term && self.mark.term <= term && self.mark.index < INDEX_MAX;
        is_valid_position && self.configuration.is_valid() && !self.configuration.voters.is_empty()
    }
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.mark, self.configuration)
    }
}
