//! Invariants that hold between steps. Cheap ones are always checked, the rest only with `--cfg verify`.

use super::Raft;
use super::role::Role;

impl Raft {
    pub(super) fn check_invariants(&self) {
        let base = self.log.base();
        let last = self.log.last();
        let commit = self.hard_state.commit;
        assert!(base.index <= commit);
        assert!(commit <= last.index);
        assert!(base.index <= self.applied || self.pending_snapshot.is_some() || self.applying == base.index);
        assert!(self.pending_snapshot.as_ref().is_none_or(|snapshot| snapshot.mark == base));
        assert!(self.applied <= self.applying);
        assert!(last.term <= self.hard_state.term);
        self.durable.check(&self.log, self.hard_state);
        match &self.role {
            Role::Follower(follower) => {
                assert!(follower.leader != Some(self.config.id));
                assert!(follower.asked.is_empty() || follower.leader.is_some());
            }
            Role::PreCandidate(_) => assert!(self.is_voter() && !self.is_sole_voter()),
            Role::Candidate(_) => assert_eq!(self.hard_state.vote, Some(self.config.id)),
            Role::Leader(leader) => {
                assert!(base.index <= self.applied);
                assert_eq!(self.hard_state.vote, Some(self.config.id));
                assert_eq!(last.term, self.hard_state.term, "a leader has appended in its term");
                assert!(
                    self.is_voter() || leader.transfer.is_some(),
                    "a non-voting leader must be transferring leadership"
                );
                assert_eq!(leader.members.len(), self.peers().count());
                for progress in leader.members.values() {
                    assert!(progress.matched < progress.next);
                    assert!(progress.next <= last.index.next());
                }
            }
        }
        if cfg!(verify) {
            self.verify_log();
        }
    }

    fn verify_log(&self) {
        let mut previous = self.log.resident_base();
        for entry in self.log.entries() {
            assert_eq!(entry.index, previous.index.next());
            assert!(previous.term <= entry.term);
            previous = entry.mark();
        }
        assert_eq!(self.log.resident_bytes(), self.log.resident_bytes_after(self.log.base().index));
    }
}
