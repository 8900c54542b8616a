//! Stores on their way between members, seen from the driver: copies go out with the message that the engine makes for them, and what a leader sent is made ready
//! before the engine hears of it.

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

/// How long entries are kept for a member after it was sent the store (etcd's own time).
const SHIPPED_PATIENCE: Duration = Duration::from_secs(30);
/// What the sender of a second store is told.
const BUSY: &str = "another snapshot is being installed";

impl<B: Backend> Driver<B> {
    /// Has a copy made for a member. Answers what the engine is told if that cannot be.
    pub(super) fn ask_for_copy(&self, to: MemberId) -> Option<Input> {
        let format = self.line.transport().snapshot_format(to);
        let asked = self.durable.lines.snapshot_workers.wanted.try_send((to, format));
        asked.is_err().then_some(Input::SnapshotMade { to, snapshot: None })
    }

    /// Whether a member needs what comes after a store that it is being sent, or was sent a moment ago: without those entries it
    /// would need the next store, and under load so for ever. etcd keeps its log as well, and for as long afterwards.
    pub(super) fn is_shipping(&mut self) -> bool {
        let now = Instant::now();
        let Role::Leader(leader) = self.raft.role() else { return false };
        if leader.members.values().any(|progress| matches!(progress.flow, ProgressState::Snapshot(_))) {
            self.turnover.shipping_until = Some(now + SHIPPED_PATIENCE);
        }
        self.turnover.shipping_until.is_some_and(|until| now < until)
    }

    /// A copy is ready, or is none. The engine answers with the message that goes with it, or does not want it any more.
    pub(super) fn on_shipment(&mut self, shipment: OutgoingSnapshot) -> Result<(), Fault> {
        let to = shipment.to;
        let snapshot = shipment.copied.as_ref().map(|copied| copied.snapshot().clone());
        self.turnover.shipment = Some(shipment);
        self.step(Input::SnapshotMade { to, snapshot });
        self.carry_out(Instant::now())?;
        self.turnover.shipment = None;
        Ok(())
    }

    /// Sends a snapshot with its copy. Answers what the engine is told if there is none.
    pub(super) fn ship(&mut self, to: MemberId, message: Message) -> Option<Input> {
        match self.turnover.shipment.take() {
            Some(OutgoingSnapshot { to: of, copied: Some(copied) }) if of == to => {
                self.line.transport().send_snapshot(to, message, copied);
                None
            }
            _ => Some(Input::SnapshotSent { to, is_received: false }),
        }
    }

    /// A leader sent its store: it is made ready, unless this member has as much already.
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
            // The next start would remove it, too.
            let _ = self.durable.lines.snapshot_workers.installs.try_send(Job::Drop(path));
        }
    }

    /// A store that a leader sent is ready: the engine decides whether it counts.
    pub(super) fn on_staged(&mut self, staged: StagedStore) -> Result<(), Fault> {
        let ReceivedSnapshot { from, message, snapshot, answer, under_way, .. } = staged.received;
        if self.receive(from, message)? == Received::SnapshotAccepted {
            self.turnover.installing = Some(under_way);
        } else {
            // The next start would remove it, too.
            let _ = self.durable.lines.snapshot_workers.installs.try_send(Job::Forget(snapshot.mark));
        }
        let _ = answer.send(Ok(()));
        Ok(())
    }

    /// The store is the leader's: everything that follows it catches up, and the engine goes on behind it.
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
