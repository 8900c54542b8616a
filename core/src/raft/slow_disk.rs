//! Optional: a member keeps serving while its own disk is slow, and its host decides when it gives up leadership.

use super::{Effects, EntryKind, Raft};
use crate::ids::{Index, MemberId};
use crate::mutants::mutated;

impl Raft {
    /// Passes committed entries to the state machine without waiting for the local sync. A quorum has synced them, so
    /// the host may respond. Membership changes and snapshots still wait, as do all votes and acknowledgements.
    ///
    /// The host must not persist the state machine beyond [`Raft::persisted`]. A leader whose disk hangs no longer
    /// steps down by itself: see [`Raft::yield_leadership`].
    pub const fn apply_before_sync(&mut self, is_enabled: bool) {
        self.applies_before_sync = is_enabled;
    }

    /// Becomes a follower without a leader, and restarts the election timer. A leader also tells the most up-to-date
    /// voter to campaign. In place of an election timeout, this gives other members a head start. The member still
    /// votes. The host must deliver a timeout eventually, because this member may have the only complete log.
    pub fn yield_leadership(&mut self, effects: &mut Effects) {
        if self.log_lost.is_some() {
            return;
        }
        let before = (self.term(), self.leader());
        if self.is_leader() {
            self.step_down(effects);
        } else {
            self.become_follower(self.term(), None, effects);
            self.arm_election(effects);
        }
        self.finish_step(before, effects);
    }

    /// Counts `member` as active in a leader's next quorum check. Call it while the host itself holds back that
    /// member's messages. It confirms no read and commits nothing, so a wrong report only delays a step-down.
    pub fn report_active(&mut self, member: MemberId) {
        if let Some(progress) = self.progress(member) {
            progress.heard = true;
        }
    }

    /// The last index that the next batch may include, if the log is synced up to `durable`.
    pub(super) fn last_applicable(&self, durable: Index) -> Index {
        let mut commit = self.hard_state.commit;
        if mutated!(self.config, AppliedBeforeCommit) && self.applies_before_sync {
            commit = self.log.last().index;
        }
        if commit <= durable || !self.applies_before_sync {
            return commit.min(durable);
        }
        if mutated!(self.config, ChangeAppliedBeforeSync) {
            return commit;
        }
        // After a crash, the member would campaign with an older configuration than it has acted on.
        let is_normal = |index: &Index| self.log.entry(*index).is_some_and(|entry| entry.kind == EntryKind::Normal);
        let start = durable.max(self.applying);
        let unsynced = (start.0 + 1..=commit.0).map(Index).take(self.config.limits.apply_entries_max as usize);
        unsynced.take_while(is_normal).last().unwrap_or(start)
    }
}
