//! The driver's side of snapshot transfers. An outgoing store copy is sent with the message that Raft creates for it.
//! An incoming snapshot is staged before Raft sees its message.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::raft::progress::ProgressState;
use detcd_core::raft::role::Role;
use detcd_core::raft::{Input, Message, Received, Snapshot};
use tokio::sync::oneshot;

use super::Driver;
use crate::clock::Instant;
use crate::failpoints::Failpoint;
use crate::fault::Fault;
use crate::marks::Mark;
use crate::mutants::mutated;
use crate::peer::{SnapshotBody, SnapshotRefused};
use crate::snapshots::OutgoingSnapshot;
use crate::snapshots::{InstallGuard, ReceivedSnapshot, StagedStore};
use crate::store::backend::Backend;
use crate::workers::install_snapshot::Job;

/// How long entries are retained for a follower after it was sent a snapshot, as in etcd.
const RETAIN_AFTER_SNAPSHOT: Duration = Duration::from_secs(30);
/// The rejection of a snapshot that arrives while another is being installed.
const BUSY: &str = "another snapshot is being installed";

impl<B: Backend> Driver<B> {
    /// Requests a store copy for a follower. If the queue is full, returns the failure to report to Raft.
    pub(super) fn request_snapshot(&self, to: MemberId) -> Option<Input> {
        let format = self.network.transport().snapshot_format(to);
        let result = self.durability.workers.snapshot_workers.requests.try_send((to, format));
        result.is_err().then_some(Input::SnapshotMade { to, snapshot: None })
    }

    /// Whether a follower is being sent a snapshot, or was recently, and so needs the entries after it. Without them it
    /// would need another snapshot, and under load it would never catch up. etcd retains its log for the same time.
    pub(super) fn should_retain_for_snapshot(&mut self) -> bool {
        let now = Instant::now();
        let Role::Leader(leader) = self.raft.role() else { return false };
        if leader.members.values().any(|progress| matches!(progress.flow, ProgressState::Snapshot(_))) {
            self.transitions.retain_until = Some(now + RETAIN_AFTER_SNAPSHOT);
        }
        self.transitions.retain_until.is_some_and(|until| now < until)
    }

    /// Reports a finished or failed copy to Raft, which emits the snapshot message if it still needs one.
    pub(super) fn on_snapshot_created(&mut self, outgoing: OutgoingSnapshot) -> Result<(), Fault> {
        let to = outgoing.to;
        let snapshot = outgoing.copy.as_ref().map(|copy| copy.snapshot().clone());
        self.transitions.outgoing_snapshot = Some(outgoing);
        self.step(Input::SnapshotMade { to, snapshot });
        self.execute_effects(Instant::now())?;
        self.transitions.outgoing_snapshot = None;
        Ok(())
    }

    /// Sends a snapshot message with its store copy. If there is no copy, returns the failure to report to Raft.
    pub(super) fn send_snapshot(&mut self, to: MemberId, message: Message) -> Option<Input> {
        match self.transitions.outgoing_snapshot.take() {
            Some(OutgoingSnapshot { to: recipient, copy: Some(copy) }) if recipient == to => {
                self.network.transport().send_snapshot(to, message, copy);
                None
            }
            _ => Some(Input::SnapshotSent { to, is_received: false }),
        }
    }

    /// Stages a snapshot from the leader, unless this member's commit index already covers it.
    pub(super) fn on_snapshot_received(
        &mut self,
        from: MemberId,
        message: Message,
        store: SnapshotBody,
        responder: oneshot::Sender<Result<(), SnapshotRefused>>,
    ) -> Result<(), Fault> {
        let rejection = |text: &str| Err(SnapshotRefused::Refused(text.to_owned()));
        let Message::Snapshot { snapshot, .. } = &message else {
            let _ = responder.send(rejection("wrong raft message type"));
            self.discard_snapshot(store);
            return Ok(());
        };
        if snapshot.mark.index <= self.raft.commit() {
            self.discard_snapshot(store);
            self.receive(from, message)?;
            let _ = responder.send(Ok(()));
            return Ok(());
        }
        if let Some(removed) = self.removed_member_in(snapshot) {
            let hint = "the sender belongs to a cluster from before --force-new-cluster; stop that cluster's members";
            tracing::warn!(%from, %removed, hint, "refused a snapshot that lists a removed member");
            self.discard_snapshot(store);
            let _ = responder.send(rejection("the snapshot has another history: it lists a removed member"));
            return Ok(());
        }
        if self.durability.is_stalled() {
            self.discard_snapshot(store);
            let _ = responder.send(rejection("the disk is full"));
            return Ok(());
        }
        let snapshot = snapshot.clone();
        let Some(guard) = InstallGuard::new(self.handle.shared_state()) else {
            self.discard_snapshot(store);
            let _ = responder.send(rejection(BUSY));
            return Ok(());
        };
        let job = Job::Stage(ReceivedSnapshot { from, message, snapshot, store, responder, guard });
        if let Err(error) = self.durability.workers.snapshot_workers.installs.try_send(job)
            && let Job::Stage(ReceivedSnapshot { responder, .. }) = error.into_inner()
        {
            let _ = responder.send(rejection(BUSY));
        }
        Ok(())
    }

    /// A removal is permanent, so a snapshot after the commit index that lists a removed member has another history.
    /// Its sender has joined the old cluster without the forced survivor's knowledge, and so was never removed.
    fn removed_member_in(&self, snapshot: &Snapshot) -> Option<MemberId> {
        if mutated!(SnapshotFromAnyHistory) {
            return None;
        }
        snapshot.configuration.members().find(|id| self.network.is_removed(*id))
    }

    fn discard_snapshot(&self, store: SnapshotBody) {
        if let SnapshotBody::File(path) = store {
            // If this fails, the next start removes the file.
            let _ = self.durability.workers.snapshot_workers.installs.try_send(Job::RemoveFile(path));
        }
    }

    /// Passes a staged snapshot's message to Raft, which decides whether to install it.
    pub(super) fn on_staged(&mut self, staged: StagedStore) -> Result<(), Fault> {
        let ReceivedSnapshot { from, message, snapshot, responder, guard, .. } = staged.received;
        if self.receive(from, message)? == Received::SnapshotAccepted {
            self.transitions.installing = Some(guard);
        } else {
            // If this fails, the next start removes the file.
            let _ = self.durability.workers.snapshot_workers.installs.try_send(Job::Unstage(snapshot.mark));
        }
        let _ = responder.send(Ok(()));
        Ok(())
    }

    /// Updates everything that derives from the store after a snapshot is installed, and resumes Raft from its index.
    pub(super) fn on_installed(&mut self) -> Result<(), Fault> {
        let store = self.durability.store.clone();
        let applied = store.applied();
        Failpoint::RaftAfterApplySnap.hit();
        self.durability.on_installed(applied.index);
        self.applier.on_installed();
        store.load_tenants()?;
        self.network.update_membership(&store.membership(), self.raft.leader());
        self.handle.state().set_applied(applied.index, applied.term);
        self.step(Input::Applied { upto: applied.index });
        Failpoint::RaftAfterWALRelease.hit();
        self.transitions.installing = None;
        Mark::SnapshotInstalled.hit();
        tracing::info!(index = applied.index.0, revision = store.current(), "applied snapshot");
        Ok(())
    }
}
