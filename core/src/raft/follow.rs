//! The follower's side of replication (Raft paper, section 5.3).
//!
//! Invariant: after an append is accepted, the log matches the leader's up to the acknowledged index, and the
//! acknowledgement is sent once those entries are durable. Nothing at or before the commit index is ever overwritten.

use alloc::vec::Vec;
use core::iter::once;

use bytes::Bytes;

use super::Raft;
use super::effect::{Effect, Effects, Ignored, LogLost};
use super::entry::{ContiguousEntries, Entry, LogPosition};
use super::message::Message;
use crate::ids::{Index, MemberId};
use crate::mutants::mutated;

impl Raft {
    /// The first index at which an append from a current leader differs from an entry that is committed here.
    ///
    /// Raft rules that out, and so does not check for it. It happens if a quorum has lost acknowledged entries, for
    /// example because those members were started from older copies of their data. If this returns an index, do not
    /// pass the message to [`Self::receive`]: the member would acknowledge entries that it does not have.
    #[must_use]
    pub fn conflict_with_committed(&self, message: &Message) -> Option<Index> {
        let Message::Append { term, previous, entries, .. } = message else { return None };
        if *term < self.hard_state.term {
            return None;
        }
        let positions = entries.iter().map(|entry| LogPosition::new(entry.index, entry.term));
        let committed =
            once(*previous).chain(positions).take_while(|position| position.index <= self.hard_state.commit);
        let mut in_log = committed.filter(|position| self.log.base().index < position.index);
        in_log.find(|position| self.log.term_at(position.index) != Some(position.term)).map(|position| position.index)
    }

    /// Handles an append from the leader of the current term.
    pub(super) fn on_append(
        &mut self,
        from: MemberId,
        previous: LogPosition,
        entries: Vec<Entry>,
        commit: Index,
        effects: &mut Effects,
    ) {
        let contiguous = match ContiguousEntries::parse(previous, entries) {
            Ok(contiguous) if contiguous.last().term <= self.hard_state.term => contiguous,
            Ok(_) | Err(_) => return self.ignore(Some(from), Ignored::Malformed, effects),
        };
        if !self.follow(from, effects) {
            return;
        }
        if previous.index < self.hard_state.commit && !self.extends_committed(previous, &contiguous) {
            // A stale append. Committed entries already match.
            return self.accept(from, self.hard_state.commit, effects);
        }
        let mut is_match = self.log.term_at(previous.index) == Some(previous.term);
        if mutated!(self.config, AppendWithoutMatch) && previous.index <= self.log.last().index {
            is_match = true;
        }
        if !is_match {
            return self.reject(from, previous, effects);
        }
        let matched = contiguous.last().index;
        self.merge(contiguous);
        self.raise_commit(commit.min(matched));
        self.accept(from, matched, effects);
    }

    /// Whether an append repeats committed entries, and continues beyond them. The leader resumes at the index that a
    /// slow disk has acknowledged, which is behind the commit index. Dropping that append would cost two more syncs.
    fn extends_committed(&self, previous: LogPosition, contiguous: &ContiguousEntries) -> bool {
        let mut repeated = contiguous.entries().iter().take_while(|entry| entry.index <= self.hard_state.commit);
        self.applies_before_sync
            && self.hard_state.commit < contiguous.last().index
            && self.log.term_at(previous.index) == Some(previous.term)
            && repeated.all(|entry| self.log.term_at(entry.index) == Some(entry.term))
    }

    /// Handles a heartbeat and its commit index.
    pub(super) fn on_heartbeat(
        &mut self,
        from: MemberId,
        commit: Index,
        context: Bytes,
        effects: &mut Effects,
    ) -> Result<(), LogLost> {
        if !self.follow(from, effects) {
            return Ok(());
        }
        if self.log.last().index < commit {
            return Err(self.halt(from, effects));
        }
        self.raise_commit(commit);
        // The response asserts nothing about the disk, so it need not wait. The leader of any later term has a durable
        // vote on some member of every quorum, and that member cannot respond in this term.
        let message = Message::HeartbeatAnswered { term: self.hard_state.term, context };
        effects.push(Effect::Send { to: from, message });
        Ok(())
    }

    pub(super) fn accept(&mut self, to: MemberId, index: Index, effects: &mut Effects) {
        let message = Message::AppendAccepted { term: self.hard_state.term, index };
        if mutated!(self.config, AcceptBeforeDurable) {
            return effects.push(Effect::Send { to, message });
        }
        self.durable.promise(to, message);
    }

    fn reject(&self, to: MemberId, previous: LogPosition, effects: &mut Effects) {
        // A valid leader has every entry that is committed here, so the logs always match at the base.
        let hint = self.log.newest_within(previous.index, previous.term).unwrap_or_else(|| self.log.base());
        let message = Message::AppendRejected { term: self.hard_state.term, index: previous.index, hint };
        effects.push(Effect::Send { to, message });
    }

    /// Appends the new entries of a batch that follows a matching position. Only a conflicting entry truncates the log.
    fn merge(&mut self, contiguous: ContiguousEntries) {
        let is_present = |entry: &&Entry| self.log.term_at(entry.index) == Some(entry.term);
        let skip = contiguous.entries().iter().take_while(is_present).count();
        let mut new_entries = contiguous.into_entries().into_iter().skip(skip).peekable();
        if let Some(first) = new_entries.peek()
            && first.index <= self.log.last().index
        {
            self.overwrite_after(Index(first.index.0 - 1));
        }
        new_entries.for_each(|entry| self.log.push(entry));
    }

    fn overwrite_after(&mut self, keep: Index) {
        assert!(self.hard_state.commit <= keep, "committed entries are never overwritten");
        self.log.truncate(keep);
        self.durable.on_truncated(keep);
    }
}
