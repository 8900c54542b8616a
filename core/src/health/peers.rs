//! The polls of the other members, and a leader's view of its followers.
//!
//! Invariant: at most one poll per peer is in flight, so a peer that never responds costs one connection.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::streak::Stall;
use super::{Cause, FollowerHealth, Response, RoleVitals, Vitals};
use crate::ids::MemberId;

/// Election timeouts for which a response counts. A member with a symptom polls much more often.
const RESPONSE_VALIDITY: u32 = 2;
/// Election timeouts that a follower without a report may take to acknowledge a committed entry.
const FOLLOWER_LAG_MAX: u32 = 2;

#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    polled_at: Duration,
    is_poll_pending: bool,
    response: Option<Response>,
    responded_at: Duration,
    /// A commit index that the follower has yet to acknowledge.
    target: Stall,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    election: Duration,
    peers: BTreeMap<MemberId, Peer>,
    /// The polls that this tick has started.
    new_polls: Vec<MemberId>,
}

impl Peers {
    pub(super) fn new(election: Duration) -> Self {
        Self { election, ..Self::default() }
    }

    /// Forgets the members that are neither voters nor followers of this one.
    pub(super) fn retain_current(&mut self, role: &RoleVitals) {
        let is_follower = |id: MemberId| role.followers.iter().any(|(follower, _)| *follower == id);
        self.peers.retain(|id, _| role.other_voters.contains(id) || is_follower(*id));
    }

    /// Starts a poll, unless one is in flight or the last one started less than `interval` ago.
    pub(super) fn poll(&mut self, now: Duration, id: MemberId, interval: Duration) {
        let peer = self.peers.entry(id).or_default();
        if peer.is_poll_pending || now < peer.polled_at + interval {
            return;
        }
        assert!(!self.new_polls.contains(&id), "a peer is polled once per tick");
        peer.is_poll_pending = true;
        peer.polled_at = now;
        self.new_polls.push(id);
    }

    pub(super) fn take_new_polls(&mut self) -> Vec<MemberId> {
        core::mem::take(&mut self.new_polls)
    }

    pub(super) fn on_response(&mut self, now: Duration, from: MemberId, response: Response) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.is_poll_pending = false;
        peer.response = Some(response);
        peer.responded_at = now;
    }

    /// The peer's last response, if it is recent. A poll that has waited for an election timeout counts as silence.
    pub(super) fn response(&self, now: Duration, id: MemberId) -> Option<Response> {
        let peer = self.peers.get(&id)?;
        let is_poll_overdue = peer.is_poll_pending && peer.polled_at + self.election <= now;
        if is_poll_overdue {
            return Some(Response::Silent);
        }
        let is_recent = now < peer.responded_at + RESPONSE_VALIDITY * self.election;
        if is_recent { peer.response } else { None }
    }

    /// Assesses a leader's followers, and polls those that lag. A polled follower also probes itself, which matters
    /// because it may not know that it misses entries.
    pub(super) fn assess_followers(&mut self, now: Duration, vitals: &Vitals) -> Vec<FollowerHealth> {
        let mut followers = Vec::new();
        for &(id, matched) in &vitals.role.followers {
            let stall = &mut self.peers.entry(id).or_default().target;
            let target = if stall.index() <= matched { vitals.commit } else { stall.index() };
            let lag = stall.update(now, target, matched < target);
            let is_late = FOLLOWER_LAG_MAX * self.election <= lag;
            let cause = match self.response(now, id) {
                Some(Response::Report(report)) => report.cause,
                Some(Response::Unsupported) if is_late => Some(Cause::Lag),
                Some(Response::Down | Response::Silent) if is_late => Some(Cause::Link),
                Some(_) | None => None,
            };
            if !lag.is_zero() || cause.is_some() {
                self.poll(now, id, self.election);
            }
            let lag_entries = vitals.commit.0.saturating_sub(matched.0);
            followers.push(FollowerHealth { id, lag_entries, cause });
        }
        followers
    }
}
