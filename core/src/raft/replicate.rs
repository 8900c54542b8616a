//! The leader's side of replication (Raft paper, section 5.3).
//!
//! Appends are sent while the leader's own write is still in flight. An acknowledgement is trusted only within the
//! leader's own log. Lost messages are recovered when a heartbeat response arrives.

use alloc::vec::Vec;

use bytes::Bytes;

use super::config::Limits;
use super::effect::{Effect, Effects, Ignored};
use super::entry::{Entry, EntryKind, LogPosition};
use super::input::Timer;
use super::log::Log;
use super::message::{Message, Proposal};
use super::progress::{ProbeState, Progress, ProgressState};
use super::role::{Leader, Role};
use super::{Raft, quorum};
use crate::ids::{Index, MemberId, Term};
use crate::mutants::mutated;

/// Limits on the entries that follow an unanswered probe. They are sent again after the answer.
const AFTER_PROBE_ENTRIES_MAX: u64 = 4_096;
const AFTER_PROBE_BYTES_MAX: u64 = 4 << 20;

/// The condition for sending an append message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SendWhen {
    /// Only if there are entries that the follower has not been sent.
    NewEntries,
    /// Also if there is only a new commit index.
    NewCommit,
    /// Also if the window is full, as an empty append that checks the follower's position.
    Always,
    /// In any case, and without entries.
    Empty,
}

/// The state that a leader needs to build messages.
pub(super) struct LeaderView<'a> {
    pub(super) term: Term,
    pub(super) commit: Index,
    pub(super) log: &'a Log,
    pub(super) limits: &'a Limits,
}

impl Raft {
    /// The leader state and its view, or `None` if this member is not the leader.
    pub(super) const fn leader_with_view(&mut self) -> Option<(&mut Leader, LeaderView<'_>)> {
        let Role::Leader(leader) = &mut self.role else { return None };
        let (term, commit) = (self.hard_state.term, self.hard_state.commit);
        Some((leader, LeaderView { term, commit, log: &self.log, limits: &self.config.limits }))
    }

    /// Appends an entry of the current term to the leader's log.
    pub(super) fn append_as_leader(&mut self, Proposal { kind, payload }: Proposal) {
        let index = self.log.last().index.next();
        let entry = Entry { term: self.hard_state.term, index, kind, payload };
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader appends") };
        leader.uncommitted_bytes += entry.size();
        if kind != EntryKind::Normal {
            leader.pending_change = index;
        }
        self.log.push(entry);
    }

    /// Sends an append to each follower that meets the condition.
    pub(super) fn broadcast_append(&mut self, when: SendWhen, effects: &mut Effects) {
        let Some((leader, view)) = self.leader_with_view() else { return };
        for (&member, progress) in &mut leader.members {
            append_to(member, progress, when, &view, effects);
        }
    }

    /// Handles a follower's acknowledgement that everything up to `index` is durable.
    pub(super) fn on_append_accepted(&mut self, from: MemberId, index: Index, effects: &mut Effects) {
        let base = self.log.base().index;
        let is_beyond_log = self.log.last().index < index;
        let Some(progress) = self.progress(from) else { return self.ignore(Some(from), Ignored::NotLeader, effects) };
        progress.heard = true;
        if is_beyond_log {
            return self.ignore(Some(from), Ignored::AcceptBeyondLog, effects);
        }
        if !progress.on_accepted(index, base) {
            return;
        }
        let advanced = self.advance_commit(effects);
        let Some((leader, view)) = self.leader_with_view() else { return };
        let Some(progress) = leader.members.get_mut(&from) else { return };
        if !advanced && progress.told < view.commit && progress.told.next() < progress.next {
            append_to(from, progress, SendWhen::NewCommit, &view, effects);
        }
        while append_to(from, progress, SendWhen::NewEntries, &view, effects) {}
        self.advance_transfer(from, effects);
    }

    /// Handles a rejection: the follower's log does not match at `index`, but may match at `hint`.
    pub(super) fn on_append_rejected(
        &mut self,
        from: MemberId,
        index: Index,
        hint: LogPosition,
        effects: &mut Effects,
    ) {
        let match_hint = self.find_match_index(hint);
        let Some((leader, view)) = self.leader_with_view() else {
            return self.ignore(Some(from), Ignored::NotLeader, effects);
        };
        let Some(progress) = leader.members.get_mut(&from) else { return };
        progress.heard = true;
        if progress.on_rejected(index, match_hint) {
            append_to(from, progress, SendWhen::Always, &view, effects);
        } else {
            self.ignore(Some(from), Ignored::StaleRejection, effects);
        }
    }

    /// Handles the heartbeat timer.
    pub(super) fn on_heartbeat_expired(&mut self, effects: &mut Effects) {
        if !self.has_followers() {
            return self.ignore(None, Ignored::IdleTimer, effects);
        }
        effects.push(Effect::Arm { timer: Timer::Heartbeat, within: self.config.heartbeat });
        self.broadcast_heartbeat(effects);
    }

    /// Sends a heartbeat to all followers, with a read token if a read round is open.
    pub(super) fn broadcast_heartbeat(&mut self, effects: &mut Effects) {
        let Role::Leader(leader) = &mut self.role else { return };
        let context = leader.reads.context();
        for (&to, progress) in &mut leader.members {
            // A follower raises its commit index without checking terms, so it must have matched that far.
            let mut commit = self.hard_state.commit.min(progress.matched);
            if mutated!(self.config, HeartbeatCommitUncapped) {
                commit = self.hard_state.commit;
            }
            progress.told = progress.told.max(commit);
            let message = Message::Heartbeat { term: self.hard_state.term, commit, context: context.clone() };
            effects.push(Effect::Send { to, message });
        }
    }

    /// Handles a heartbeat response. Entries that the follower lacks may have been lost, so an append is sent again.
    pub(super) fn on_heartbeat_response(&mut self, from: MemberId, context: &Bytes, effects: &mut Effects) {
        let tolerates_slow_disks = self.applies_before_sync;
        let Some((leader, view)) = self.leader_with_view() else {
            return self.ignore(Some(from), Ignored::NotLeader, effects);
        };
        let Some(progress) = leader.members.get_mut(&from) else { return };
        let is_probe_unanswered = progress.flow == ProgressState::Probe(ProbeState::Waiting);
        progress.on_heartbeat_answered();
        if is_probe_unanswered && tolerates_slow_disks {
            // A follower whose disk hangs answers every read round, and would get the same entries each time.
            progress.flow = ProgressState::Probe(ProbeState::Waiting);
            send_committed_since_probe(from, progress, &view, effects);
            append_to(from, progress, SendWhen::Empty, &view, effects);
        } else if progress.matched < view.log.last().index || matches!(progress.flow, ProgressState::Probe(_)) {
            append_to(from, progress, SendWhen::Always, &view, effects);
        }
        if !context.is_empty() {
            self.on_read_ack(from, context, effects);
        }
    }

    /// Sends newly committed entries to each follower that has responded to a heartbeat, but not yet to this leader's
    /// first probe. The writes of its clients would otherwise wait for the next heartbeat.
    pub(super) fn send_commit_to_slow_followers(&mut self, effects: &mut Effects) {
        if !self.applies_before_sync {
            return;
        }
        let Some((leader, view)) = self.leader_with_view() else { return };
        for (&to, progress) in &mut leader.members {
            let is_probe_unanswered = progress.flow == ProgressState::Probe(ProbeState::Waiting);
            let was_sent_entries_since = progress.next <= progress.told;
            if is_probe_unanswered && was_sent_entries_since && progress.heard {
                send_committed_since_probe(to, progress, &view, effects);
            }
        }
    }

    /// Whether this member is a leader with at least one follower.
    pub(super) fn has_followers(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if !leader.members.is_empty())
    }

    /// Handles a report that messages to a member could not be sent.
    pub(super) fn on_unreachable(&mut self, member: MemberId) {
        if let Some(progress) = self.progress(member) {
            progress.on_unreachable();
        }
    }

    /// CheckQuorum: a leader that has not heard from a quorum steps down, so that its clients try another member
    /// (thesis, section 6.2).
    pub(super) fn check_quorum(&mut self, effects: &mut Effects) {
        let mut active = usize::from(self.is_voter());
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader checks its quorum") };
        for (member, progress) in &mut leader.members {
            active += usize::from(progress.heard && self.configuration.voters.contains(member));
            progress.heard = false;
        }
        if active < quorum::majority(self.configuration.voters.len()) {
            return self.become_follower(self.hard_state.term, None, effects);
        }
        if self.is_disk_stuck() && !self.applies_before_sync {
            return self.step_down(effects);
        }
        self.arm_leader_alive(effects);
    }

    /// Whether the oldest write was already in flight at the previous quorum check. The followers can commit without
    /// this leader's disk, but its clients are blocked, because it applies only locally durable entries. So it is
    /// better to transfer leadership (thesis, section 6.2, where a leader that cannot serve steps down; etcd does not).
    /// A sole voter has no transferee.
    fn is_disk_stuck(&mut self) -> bool {
        let is_sole_voter = self.is_sole_voter();
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader checks its disk") };
        let was_waiting = core::mem::replace(&mut leader.waits_for_disk, self.durable.waits());
        was_waiting && leader.waits_for_disk && !is_sole_voter
    }

    /// The last index at or before a follower's hint at which this log may match the follower's.
    fn find_match_index(&self, hint: LogPosition) -> Index {
        match self.log.newest_within(hint.index, hint.term) {
            // An old peer may send a hint without a term.
            Some(position) if Term(0) < hint.term => position.index,
            Some(_) => hint.index.min(self.log.last().index),
            None => Index(self.log.base().index.0.saturating_sub(1)),
        }
    }

    pub(super) fn progress(&mut self, member: MemberId) -> Option<&mut Progress> {
        match &mut self.role {
            Role::Leader(leader) => leader.members.get_mut(&member),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }
}

/// Sends the entries that have committed since the last append, while this leader's first probe is unanswered. With
/// them, a follower serves its clients although its slow disk delays that answer.
fn send_committed_since_probe(to: MemberId, progress: &mut Progress, view: &LeaderView<'_>, effects: &mut Effects) {
    let (probed, &LeaderView { term, commit, log, limits }) = (Index(progress.next.0 - 1), view);
    let mut sent = progress.told.max(probed);
    let is_due = progress.matched == Index::ZERO
        && sent < commit
        && log.resident_base().index <= probed
        && commit <= probed.plus(AFTER_PROBE_ENTRIES_MAX)
        && log.bytes(probed, commit) <= limits.in_flight_bytes_max.min(AFTER_PROBE_BYTES_MAX);
    while is_due && sent < commit {
        let previous = LogPosition::new(sent, log.term_at(sent).expect("the entry is resident"));
        let entries = log.slice(sent, commit, usize::MAX, limits.append_bytes_max);
        sent = sent.plus(entries.len() as u64);
        effects.push(Effect::Send { to, message: Message::Append { term, previous, entries, commit } });
        progress.told = progress.told.max(sent);
    }
}

/// Sends a follower the entries after those already sent, if the condition is met. Returns whether a message was sent.
pub(super) fn append_to(
    to: MemberId,
    progress: &mut Progress,
    when: SendWhen,
    view: &LeaderView<'_>,
    effects: &mut Effects,
) -> bool {
    let awaits_snapshot = matches!(progress.flow, ProgressState::Snapshot(_));
    if awaits_snapshot || (!matches!(when, SendWhen::Always | SendWhen::Empty) && progress.is_paused(view.limits)) {
        return false;
    }
    let previous = Index(progress.next.0 - 1);
    let Some(term) = view.log.term_at(previous) else {
        effects.push(if progress.on_entries_gone() {
            Effect::MakeSnapshot { to }
        } else {
            // The follower is not recently active, so a snapshot would probably be wasted.
            Effect::Ignored { from: Some(to), why: Ignored::NeedsSnapshot }
        });
        return false;
    };
    let entries = if view.log.resident_base().index <= previous {
        let last =
            if when == SendWhen::Empty || progress.is_full(view.limits) { previous } else { view.log.last().index };
        view.log.slice(previous, last, usize::MAX, view.limits.append_bytes_max)
    } else {
        // The entries are evicted, and `Raft::reload` sends them. An empty probe finds the match point without a read.
        match &mut progress.flow {
            ProgressState::Probe(probe) if when != SendWhen::NewEntries => *probe = ProbeState::Waiting,
            _ if when == SendWhen::Always => {}
            _ => return false,
        }
        Vec::new()
    };
    if entries.is_empty() && when == SendWhen::NewEntries {
        return false;
    }
    let upto = previous.plus(entries.len() as u64);
    progress.on_sent(upto, entries.iter().map(Entry::size).sum(), view.commit);
    let previous = LogPosition::new(previous, term);
    effects.push(Effect::Send {
        to,
        message: Message::Append { term: view.term, previous, entries, commit: view.commit },
    });
    true
}
