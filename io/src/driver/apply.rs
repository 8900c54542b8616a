//! Applies committed entries, and acts on the results: responses, membership changes and log trimming.

use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_core::ids::Index;
use detcd_core::raft::Input;

use super::{Driver, logging, trim};
use crate::clock::Instant;
use crate::failpoints::Failpoint;
use crate::fault::Fault;
use crate::limits;
use crate::marks::Mark;
use crate::mutants::mutated;
use crate::store::backend::Backend;

/// How long a removed member keeps running, so that clients waiting for the removal get their response.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);

impl<B: Backend> Driver<B> {
    pub(super) fn has_entries_to_apply(&self) -> bool {
        let is_waiting = self.applier.is_paused() || self.applier.prefetching_since().is_some();
        !self.applier.is_idle() && !is_waiting && self.durability.can_apply() && !self.is_halted()
    }

    /// Runs one apply step, responds to its proposers, and releases the reads that it unblocks. Returns when the step
    /// finished, or `None` if nothing was applied.
    pub(super) fn apply(&mut self) -> Result<Option<Instant>, Fault> {
        let mut finished_at = None;
        if self.has_entries_to_apply() {
            match self.applier.work(self.durability.apply_budget(), &mut self.apply_report) {
                Err(fault) if self.applier.is_paused() && self.handle.state().store_health().try_restore(&fault) => {}
                result => result?,
            }
            self.handle.state().store_health().is_apply_blocked.store(self.applier.is_paused(), Ordering::Relaxed);
            self.propagate_membership_changes();
            let upto = self.applier.applied();
            if self.applier.is_idle() && self.raft.applied() < upto {
                Failpoint::RaftBeforeAdvance.hit();
                self.step(Input::Applied { upto });
                self.trim(upto);
            }
            let now = *finished_at.insert(Instant::now());
            self.execute_effects(now)?;
            let applied = self.durability.store.applied();
            self.handle.state().set_applied(applied.index, applied.term);
            for (ticket, response) in self.apply_report.responses.drain(..) {
                if let Some(latency) = self.pending.respond(ticket, response, now) {
                    self.timers.silent_leader.on_applied(latency);
                }
            }
        }
        if mutated!(ReadsWaitForBatch) && self.durability.commit_deadline().is_some() {
            return Ok(finished_at);
        }
        self.pending.release(self.applier.applied());
        Ok(finished_at)
    }

    /// Notifies Raft and the transport of applied membership changes.
    fn propagate_membership_changes(&mut self) {
        if self.apply_report.changes.is_empty() {
            return;
        }
        for (index, change) in std::mem::take(&mut self.apply_report.changes) {
            change.into_iter().for_each(logging::log_change);
            self.step(Input::ConfigurationChanged { index, change });
        }
        let membership = self.durability.store.membership();
        self.network.update_membership(&membership, self.raft.leader());
        if membership.is_removed(self.raft.id()) && self.transitions.removal_deadline.is_none() {
            Mark::RemovalApplied.hit();
            tracing::warn!("this member was removed from the cluster; stopping");
            self.transitions.removal_deadline = Some(Instant::now() + REMOVAL_GRACE_PERIOD);
        }
    }

    /// When this member exits because it was removed. A leader first transfers leadership, which takes at most one
    /// election timeout.
    pub(super) fn removal_deadline(&self) -> Option<Instant> {
        self.transitions.removal_deadline.filter(|_| !self.raft.is_leader())
    }

    /// Trims old entries from the in-memory Raft log, in batches.
    fn trim(&mut self, applied: Index) {
        if mutated!(LogNeverTrimmed) {
            return;
        }
        let mut retained = self.durability.catch_up_entries();
        if self.should_retain_for_snapshot() {
            retained = retained.max(limits::SNAPSHOT_RETAINED_ENTRIES_MAX);
        }
        if let Some(upto) = trim::next_trim_index(self.durability.trimmed, applied.min(self.raft.persisted()), retained)
        {
            self.durability.trimmed = upto;
            self.step(Input::Trimmed { upto });
        }
    }
}
