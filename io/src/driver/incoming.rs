//! Turns the peer transport's events into Raft inputs.

use detcd_core::ids::MemberId;
use detcd_core::raft::{Input, LogLost, Message, Received, quorum};

use super::Driver;
use crate::clock::Instant;
use crate::fault::Fault;
use crate::limits;
use crate::marks::Mark;
use crate::peer::Incoming;
use crate::store::backend::Backend;

/// For how many election timeouts a blocked follower counts as active, if the blocked followers could elect another
/// leader. A longer block means that this leader's disk hangs.
const BLOCKED_TIMEOUTS_WITH_SUCCESSOR: u32 = 2;
/// The same if they could not. A step-down would then only lose their proposals.
const BLOCKED_TIMEOUTS_MAX: u32 = 30;

impl<B: Backend> Driver<B> {
    /// Passes a peer's message to Raft.
    pub(super) fn receive(&mut self, from: MemberId, mut message: Message) -> Result<Received, Fault> {
        if self.network.ignores_unknown_sender(self.raft.configuration(), from)
            || self.network.withholds_vote(&self.raft, from, &message)
        {
            return Ok(Received::Handled);
        }
        if let Some(index) = self.raft.conflict_with_committed(&message) {
            return Err(Fault::HistoriesDiffer { leader: from, index: index.0 });
        }
        if let Message::Propose { proposals } = &mut message {
            self.replace_outdated_changes(proposals);
        }
        self.observer.on_step();
        self.timers.idle.on_message(&message);
        if self.raft.is_leader() && self.raft.configuration().contains(from) {
            self.handle.state().on_follower_message(from);
        }
        self.timers.failover.on_message(&mut self.raft, from, &message, &mut self.effects);
        let resident = self.raft.log().resident_bytes();
        // A member that has lost its log exits, as in etcd.
        let received = self.raft.receive(from, message, &mut self.effects);
        self.queues.log.on_grown(&self.raft, resident);
        received.map_err(|LogLost { leader }| Fault::LogLost { leader })
    }

    /// A forwarded proposal cannot be rejected. But if it waits, its follower holds further writes back.
    pub(super) fn admits_peer_entries(&mut self) -> bool {
        let is_behind = self.raft.is_leader() && self.check_apply_backlog(limits::UNAPPLIED_FORWARDED_MAX).is_some();
        self.log_has_capacity() && !is_behind
    }

    /// Processes a bounded number of incoming peer messages.
    pub(super) fn drain_inbox(&mut self) -> Result<(), Fault> {
        for _ in 0..limits::PEER_MESSAGES_PER_STEP {
            let admits_entries = self.admits_peer_entries();
            let inbox = self.network.inbox();
            inbox.admit_entries(admits_entries);
            let Some(incoming) = inbox.try_recv() else { break };
            self.on_incoming(incoming)?;
        }
        if self.raft.is_leader() {
            self.excuse_blocked_followers();
        }
        Ok(())
    }

    /// A follower's heartbeat responses share a connection with its proposals. While this leader does not read that
    /// connection, it must neither step down nor doubt its leadership for lack of responses.
    fn excuse_blocked_followers(&mut self) {
        let blocked = self.network.inbox().blocked_peers();
        if blocked.is_empty() {
            return;
        }
        let voters = &self.raft.configuration().voters;
        let blocked_voters = blocked.keys().filter(|member| voters.contains(member)).count();
        let has_successor = quorum::majority(voters.len()) <= blocked_voters;
        let timeouts = if has_successor { BLOCKED_TIMEOUTS_WITH_SUCCESSOR } else { BLOCKED_TIMEOUTS_MAX };
        for (member, since) in blocked {
            if since.elapsed() < self.durability.election_timeout() * timeouts {
                self.raft.report_active(member);
                self.handle.state().on_follower_message(member);
                self.network.held.on_peer_active();
            }
        }
    }

    pub(super) fn on_incoming(&mut self, incoming: Incoming) -> Result<(), Fault> {
        let input = match incoming {
            Incoming::Message { from, message } => return self.on_message(from, message),
            Incoming::Unreachable { member } => Input::Unreachable { member },
            Incoming::Refused { member } => {
                self.on_refused(member);
                return Ok(());
            }
            Incoming::SnapshotSent { to, is_received } => Input::SnapshotSent { to, is_received },
            Incoming::Snapshot { from, message, store, responder } => {
                return self.on_snapshot_received(from, message, store, responder);
            }
            Incoming::Removed { by } => {
                if self.transitions.removal_deadline.is_none() {
                    Mark::RemovalReportedByPeer.hit();
                    tracing::warn!(%by, "a peer reports that this member was removed from the cluster; stopping");
                    self.transitions.removal_deadline = Some(Instant::now());
                }
                return Ok(());
            }
        };
        self.step(input);
        Ok(())
    }
}
