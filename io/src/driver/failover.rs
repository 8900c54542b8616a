//! Supplies the clock and the transport's evidence to [`detcd_core::raft::failover`],
//! [`detcd_core::raft::campaign`] and [`detcd_core::silent_leader`].

use detcd_core::ids::MemberId;
use detcd_core::policy::Policy;
use detcd_core::raft::role::Role;

use super::Driver;
use crate::clock::Instant;
use crate::marks::Mark;
use crate::peer::PeerProgram;
use crate::store::backend::Backend;

impl<B: Backend> Driver<B> {
    /// Starts a fast failover if `member` is the leader. It is off with etcd or earlier detcd members, which rely on
    /// the full leader lease when they renew client leases.
    pub(super) fn on_refused(&mut self, member: MemberId) {
        if !self.handle.state().policies().is_enabled(Policy::FastFailover) {
            return;
        }
        let is_supported = |id| id == self.raft.id() || self.network.transport().capabilities(id).has_fast_failover;
        if !self.raft.configuration().members().all(is_supported) {
            return;
        }
        self.observer.on_step();
        if self.timers.failover.on_refused(&mut self.raft, member, self.timers.epoch.elapsed(), &mut self.effects) {
            Mark::FastFailoverStarted.hit();
            tracing::info!(leader = %member, "leader refused a reconnect; starting fast failover");
        }
    }

    /// Whether proposals stay in their queue, because the leader has fallen silent. An etcd leader is silent during
    /// each of its fsyncs, and a write that waited for the end of one would miss the next.
    pub(super) fn waits_for_silent_leader(&self) -> bool {
        let Some(leader) = self.raft.leader().filter(|_| !self.raft.is_leader()) else { return false };
        self.timers.silent_leader.holds_writes(leader, self.timers.epoch.elapsed())
            && self.handle.state().policies().is_enabled(Policy::FastFailover)
            && self.network.transport().capabilities(leader).program == PeerProgram::Detcd
    }

    /// Lets a candidate ask the voters that have connected since its last round. The health monitor's polls start a
    /// round at least once per heartbeat interval. In a campaign's first round, its own vote is not durable yet, so the
    /// connections from before the campaign cause no request.
    pub(super) fn report_new_connections(&mut self) {
        if !matches!(self.raft.role(), Role::Candidate(_)) || self.is_halted() {
            return;
        }
        for &voter in &self.raft.configuration().voters {
            let Some(since) = self.network.transport().active_since(voter) else { continue };
            if self.timers.connections.insert(voter, since) != Some(since) {
                self.timers.campaigns.on_peer_connected(&self.raft, voter, &mut self.effects);
            }
        }
    }

    pub(super) fn poll_failover(&mut self, now: Instant) {
        if self.timers.failover.deadline().is_none() {
            return;
        }
        if self.is_halted() {
            return self.timers.failover.cancel();
        }
        if self.avoids_leadership() {
            self.timers.failover.abstain();
        }
        self.observer.on_step();
        self.timers.failover.poll(&mut self.raft, now - self.timers.epoch, &mut self.effects);
    }
}
