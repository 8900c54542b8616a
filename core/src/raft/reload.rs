//! Optional: a host bounds the log's memory by evicting entries that are on disk, and reads them back on request.
//!
//! Raft never evicts on its own. After [`Raft::evict`], apply and replication pause when they reach an evicted entry.
//! The host polls [`Raft::missing_for_apply`] and [`Raft::missing_for_followers`], reads a bounded prefix of such a
//! range, and passes it to [`Raft::reload`]. If an applied entry is no longer on disk, the host reports
//! [`Input::Trimmed`](super::Input::Trimmed) up to it, and followers that need it get a snapshot.

use alloc::vec::Vec;

use super::Raft;
use super::config::Limits;
use super::effect::{Effect, Effects};
use super::entry::{Entry, LogPosition};
use super::evicted::EntryRange;
use super::log::Log;
use super::message::Message;
use super::progress::{Progress, ProgressState};
use super::replicate::{LeaderView, SendWhen, append_to};
use super::role::Role;
use crate::ids::{Index, MemberId};

impl Raft {
    /// Evicts the oldest entries until [`Log::resident_bytes`] is at most `bytes_max`, or only pinned entries are left.
    pub fn evict(&mut self, bytes_max: u64) {
        if bytes_max < self.log.resident_bytes() {
            self.log.evict(self.durable.last(), bytes_max, self.hard_state.commit);
        }
    }

    /// The memory of entries that cannot be evicted because they are not on disk yet. The host bounds it by delaying
    /// proposals and appends. Takes time linear in the number of such entries.
    #[must_use]
    pub fn pinned_bytes(&self) -> u64 {
        self.log.resident_bytes_after(self.durable.last())
    }

    /// The evicted entries that the idle state machine needs next.
    #[must_use]
    pub fn missing_for_apply(&self) -> Option<EntryRange> {
        if self.log_lost.is_some() || self.applied < self.applying || self.applying < self.log.base().index {
            return None;
        }
        let range = self.log.evicted().range_from(self.applying.next())?;
        let last = range.last.min(self.hard_state.commit);
        (range.first <= last).then_some(EntryRange { last, ..range })
    }

    /// The evicted entries that followers with space in their in-flight window need next, by member ID.
    pub fn missing_for_followers(&self) -> impl Iterator<Item = (MemberId, EntryRange)> {
        let members = if let Role::Leader(leader) = &self.role { Some(&leader.members) } else { None };
        members
            .into_iter()
            .flatten()
            .filter_map(|(&member, progress)| Some((member, missing_for(progress, &self.log, &self.config.limits)?)))
    }

    /// Passes evicted entries, read back from disk, to the state machine and the followers that wait for the first of
    /// them. They are not kept. The call does nothing unless they are consecutive entries of one term of the current
    /// log.
    ///
    /// All of them are used, so one apply batch or in-flight window may exceed its limit by their size.
    pub fn reload(&mut self, mut entries: Vec<Entry>, effects: &mut Effects) {
        let Some(range) = entries.first().and_then(|first| self.log.evicted().range_from(first.index)) else { return };
        let is_current = |(entry, index): (&Entry, u64)| {
            entry.mark() == LogPosition::new(Index(index), range.term) && entry.index <= range.last
        };
        if !entries.iter().zip(range.first.0..).all(is_current) {
            return;
        }
        self.log.evicted().restore_changes(&mut entries);
        if let Some((leader, view)) = self.leader_with_view() {
            for (&member, progress) in &mut leader.members {
                if missing_for(progress, view.log, view.limits).is_some_and(|missing| missing.first == range.first) {
                    send_reloaded(member, progress, &entries, &view, effects);
                }
            }
        }
        if let Some(missing) = self.missing_for_apply().filter(|missing| missing.first == range.first) {
            entries.retain(|entry| entry.index <= missing.last);
            self.applying = self.applying.plus(entries.len() as u64);
            effects.push(Effect::Apply { entries });
        }
        self.check_invariants();
    }
}

fn missing_for(progress: &Progress, log: &Log, limits: &Limits) -> Option<EntryRange> {
    let is_ready = matches!(progress.flow, ProgressState::Stream(_)) && !progress.is_full(limits);
    (is_ready && log.base().index < progress.next).then(|| log.evicted().range_from(progress.next))?
}

fn send_reloaded(
    to: MemberId,
    progress: &mut Progress,
    mut entries: &[Entry],
    view: &LeaderView<'_>,
    effects: &mut Effects,
) {
    while !entries.is_empty() {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += entry.size();
            bytes <= view.limits.append_bytes_max
        };
        let (sent, rest) = entries.split_at(entries.iter().take_while(fits).count().max(1));
        let index = Index(progress.next.0 - 1);
        let previous = LogPosition::new(index, view.log.term_at(index).expect("the follower is within the log"));
        progress.on_sent(index.plus(sent.len() as u64), sent.iter().map(Entry::size).sum(), view.commit);
        let message = Message::Append { term: view.term, previous, entries: sent.to_vec(), commit: view.commit };
        effects.push(Effect::Send { to, message });
        entries = rest;
    }
    while append_to(to, progress, SendWhen::NewEntries, view, effects) {}
}
