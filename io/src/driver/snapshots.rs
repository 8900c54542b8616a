//! The driver's side of snapshot transfers. An outgoing store copy is sent with the message that Raft creates for it.
//! An incoming snapshot is staged before Raft sees its message.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::raft::progress::ProgressState;
use detcd_core::raft::role::Role;
use detcd_core::raft::{Input, Message, Received};
use tokio::sync::oneshot;

use super::Driver;
use crate::clock::Instant;
use crate::fault::Fault;
use crate::peer::{SentStore, SnapshotRefused};
use crate::snapshots::OutgoingSnapshot;
use crate::snapshots::{InstallGuard, ReceivedSnapshot, StagedStore};
use crate::store::backend::Backend;
use crate::workers::install_snapshot::Job;

/// How long entries are retained for a follower after it was sent a snapshot, as in etcd.
const SHIPPED_PATIENCE: Duration = Duration::from_secs(30);
/// The rejection of a snapshot that arrives while another is being installed.
const BUSY: &str = "another snapshot is being installed";

impl<B: Backend> Driver<B> {
    /// Requests a store copy for a follower. If the queue is full, returns the failure to report to Raft.
    pub(super) fn ask_for_copy(&self, to: MemberId) -> Option<Input> {
        let format = self.line.transport().snapshot_format(to);
        let asked = self.durable.lines.snapshot_workers.wanted.try_send((to, format));
        asked.is_err().then_some(Input::SnapshotMade { to, snapshot: None })
    }

    /// Whether a follower is being sent a snapshot, or was recently, and so needs the entries after it. Without them it
    /// would need another snapshot, and under load it would never catch up. etcd retains its log for the same time.
    pub(super) fn is_shipping(&mut self) -> bool {
        let now = Instant::now();
        let Role::Leader(leader) = self.raft.role() else { return false };
        if leader.members.values().any(|progress| matches!(progress.flow, ProgressState::Snapshot(_))) {
            self.turnover.shipping_until = Some(now + SHIPPED_PATIENCE);
        }
        self.turnover.shipping_until.is_some_and(|until| now < until)
    }

    /// Reports a finished or failed copy to Raft, which emits the snapshot message if it still needs one.
    pub(super) fn on_shipment(&mut self, shipment: OutgoingSnapshot) -> Result<(), Fault> {
        let to = shipment.to;
        let snapshot = shipment.copied.as_ref().map(|copied| copied.snapshot().clone());
        self.turnover.shipment = Some(shipment);
        self.step(Input::SnapshotMade { to, snapshot });
        self.carry_out(Instant::now())?;
        self.turnover.shipment = None;
        Ok(())
    }

    /// Sends a snapshot message with its store copy. If there is no copy, returns the failure to report to Raft.
    pub(super) fn ship(&mut self, to: MemberId, message: Message) -> Option<Input> {
        match self.turnover.shipment.take() {
            Some(OutgoingSnapshot { to: of, copied: Some(copied) }) if of == to => {
                self.line.transport().send_snapshot(to, message, copied);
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
        store: SentStore,
        answer: oneshot::Sender<Result<(), SnapshotRefused>>,
    ) -> Result<(), Fault> {
        let refused = |text: &str| Err(SnapshotRefused::Refused(text.to_owned()));
        let Message::Snapshot { snapshot, .. } = &message else {
            let _ = answer.send(refused("wrong raft message type"));
            self.throw_away(store);
            return Ok(());
        };
        if snapshot.mark.index <= self.raft.commit() {
            self.throw_away(store);
            self.receive(from, message)?;
            let _ = answer.send(Ok(()));
            return Ok(());
        }
        if self.durable.is_stalled() {
            self.throw_away(store);
            let _ = answer.send(refused("the disk is full"));
            return Ok(());
        }
        let snapshot = snapshot.clone();
        let Some(under_way) = InstallGuard::new(self.handle.shared_gauges()) else {
            self.throw_away(store);
            let _ = answer.send(refused(BUSY));
            return Ok(());
        };
        let job = Job::Stage(ReceivedSnapshot { from, message, snapshot, store, answer, under_way });
        if let Err(full) = self.durable.lines.snapshot_workers.installs.try_send(job)
            && let Job::Stage(ReceivedSnapshot { answer, .. }) = full.into_inner()
        {
            let _ = answer.send(refused(BUSY));
        }
        Ok(())
    }

    fn throw_away(&self, store: SentStore) {
        if let SentStore::File(path) = store {
            // If this fails, the next start removes the file.
            let _ = self.durable.lines.snapshot_workers.installs.try_send(Job::Drop(path));
        }
    }

    /// Passes a staged snapshot's message to Raft, which decides whether to install it.
    pub(super) fn on_staged(&mut self, staged: StagedStore) -> Result<(), Fault> {
        let ReceivedSnapshot { from, message, snapshot, answer, under_way, .. } = staged.received;
        if self.receive(from, message)? == Received::SnapshotAccepted {
            self.turnover.installing = Some(under_way);
        } else {
            // If this fails, the next start removes the file.
            let _ = self.durable.lines.snapshot_workers.installs.try_send(Job::Forget(snapshot.mark));
        }
        let _ = answer.send(Ok(()));
        Ok(())
    }

    /// Updates everything that derives from the store after a snapshot is installed, and resumes Raft from its index.
    pub(super) fn on_installed(&mut self) -> Result<(), Fault> {
        let store = self.durable.store.clone();
        let applied = store.applied();
        self.durable.on_installed(applied.index);
        self.applier.on_installed();
        store.load_tenants()?;
        self.line.follow(&store.membership(), self.raft.leader());
        self.handle.gauges().tell_applied(applied.index, applied.term);
        self.step(Input::Applied { upto: applied.index });
        self.turnover.installing = None;
        tracing::info!(index = applied.index.0, revision = store.current(), "applied snapshot");
        Ok(())
    }
}
