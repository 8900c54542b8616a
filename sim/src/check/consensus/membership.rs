//! A reference model of cluster membership over the committed log, written from etcd's documented rules for
//! configuration changes.

use std::collections::{BTreeMap, BTreeSet};

use detcd_core::ids::{Index, MemberId};
use detcd_core::membership::{ConfChangeKind, Member};
use detcd_core::raft::{Configuration, Entry, EntryKind};
use detcd_io::codec::entry::decode_conf_change;

use super::{ConsensusLedger, MemberState};

/// The maximum number of learners in a cluster.
const LEARNERS_MAX: usize = 1;

/// Every configuration that the cluster has had.
#[derive(Debug, Default)]
pub struct MembershipModel {
    members: BTreeMap<MemberId, MemberInfo>,
    removed: BTreeSet<MemberId>,
    /// Each configuration with the index at which it took effect. Before the first, the configuration is empty.
    pub(super) configurations: Vec<(Index, Configuration)>,
}

#[derive(Clone, Debug)]
struct MemberInfo {
    urls: Vec<String>,
    is_learner: bool,
}

impl MembershipModel {
    /// Applies the next committed entry.
    ///
    /// # Errors
    /// The entry is a configuration change that no member could have logged.
    pub fn on_committed(&mut self, entry: &Entry) -> Result<(), String> {
        if entry.kind == EntryKind::Normal {
            return Ok(());
        }
        if entry.kind == EntryKind::ConfChangeV2 {
            return Err(format!("commits a joint change at {}", entry.index));
        }
        let change = decode_conf_change(entry.payload.clone()).map_err(|error| format!("{}: {error}", entry.index))?;
        if self.apply_change(change.node, change.kind) {
            self.configurations.push((entry.index, self.configuration()));
        }
        Ok(())
    }

    /// Returns the position of `configuration` in the history, if it was in effect at some index from `first` to
    /// `last`. `None` stands for the initial empty configuration. `cached` is a position already known to match, which
    /// saves the comparison.
    ///
    /// # Errors
    /// The configuration was not in effect in that range.
    pub(super) fn find_configuration(
        &self,
        configuration: &Configuration,
        cached: Option<usize>,
        first: Index,
        last: Index,
    ) -> Result<Option<usize>, ()> {
        let start = self.configurations.partition_point(|(index, _)| *index <= first);
        let is_match =
            |position: &usize| cached == Some(*position) || self.configurations[*position].1 == *configuration;
        match start.checked_sub(1) {
            Some(initial) if is_match(&initial) => return Ok(Some(initial)),
            None if *configuration == Configuration::default() => return Ok(None),
            _ => {}
        }
        let later = (start..self.configurations.len()).take_while(|position| self.configurations[*position].0 <= last);
        later.into_iter().find(is_match).map(Some).ok_or(())
    }

    #[must_use]
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Applies a change. Returns whether the Raft configuration changed.
    fn apply_change(&mut self, node: MemberId, kind: ConfChangeKind) -> bool {
        if self.removed.contains(&node) {
            return false;
        }
        match kind {
            ConfChangeKind::AddVoter(member) => self.add(node, member, false),
            ConfChangeKind::AddLearner(member) => {
                self.members.values().filter(|info| info.is_learner).count() < LEARNERS_MAX
                    && self.add(node, member, true)
            }
            ConfChangeKind::Promote => {
                let info = self.members.get_mut(&node).filter(|info| info.is_learner);
                info.map(|info| info.is_learner = false).is_some()
            }
            ConfChangeKind::Remove => self.members.remove(&node).is_some() && self.removed.insert(node),
            ConfChangeKind::Update { peer_urls } => {
                let is_url_taken =
                    self.members.iter().any(|(id, info)| *id != node && urls_overlap(&info.urls, &peer_urls));
                if let Some(info) = self.members.get_mut(&node).filter(|_| !is_url_taken) {
                    info.urls = peer_urls;
                }
                false
            }
        }
    }

    fn add(&mut self, node: MemberId, member: Member, is_learner: bool) -> bool {
        let is_url_taken = self.members.values().any(|info| urls_overlap(&info.urls, &member.peer_urls));
        let is_new = !is_url_taken && !self.members.contains_key(&node);
        if is_new {
            self.members.insert(node, MemberInfo { urls: member.peer_urls, is_learner });
        }
        is_new
    }

    fn configuration(&self) -> Configuration {
        let member_ids = |is_learner: bool| {
            let members = self.members.iter().filter(|(_, info)| info.is_learner == is_learner);
            members.map(|(id, _)| *id).collect()
        };
        Configuration { voters: member_ids(false), learners: member_ids(true) }
    }
}

fn urls_overlap(left: &[String], right: &[String]) -> bool {
    left.iter().any(|url| right.contains(url))
}

impl ConsensusLedger {
    /// Whether these members can elect a leader and commit without the others.
    ///
    /// They need a quorum of the newest committed configuration. Only a most up-to-date voter is sure to get every
    /// vote, and it counts them in its own configuration, which lags if a crash has lost the commit index.
    pub(crate) fn is_quorum(&self, members: &BTreeSet<MemberId>) -> bool {
        let inner = self.lock();
        let Some((_, newest)) = inner.membership.configurations.last() else { return false };
        let is_majority = |of: &Configuration| of.voters.len() < 2 * of.voters.intersection(members).count();
        let last = |state: &MemberState| (state.log.back().map_or(state.base.term, |it| it.0), state.last_index());
        let voters = newest.voters.intersection(members).filter_map(|id| inner.members.get(id));
        let best = voters.map(|state| (last(state), is_majority(&state.configuration))).max();
        is_majority(newest) && best.is_some_and(|(_, can_win)| can_win)
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::Term;
    use detcd_core::raft::LogPosition;

    use super::*;
    use crate::record::{Trace, TraceOutput};

    fn member(id: u64, url: &str) -> Member {
        Member { id: MemberId(id), peer_urls: vec![url.to_owned()], ..Member::default() }
    }

    fn ids(ids: &[u64]) -> BTreeSet<MemberId> {
        ids.iter().map(|id| MemberId(*id)).collect()
    }

    #[test]
    fn configuration_changes_follow_etcd_rules() {
        use ConfChangeKind::{AddLearner, AddVoter, Promote, Remove};
        let mut model = MembershipModel::default();
        for (kind, node, is_changed) in [
            (AddVoter(member(1, "a")), 1, true),
            (AddVoter(member(2, "a")), 2, false),
            (AddVoter(member(2, "b")), 2, true),
            (AddLearner(member(3, "c")), 3, true),
            (AddLearner(member(4, "d")), 4, false),
            (Promote, 2, false),
            (Promote, 3, true),
            (Remove, 2, true),
            (Remove, 2, false),
            (AddVoter(member(2, "e")), 2, false),
        ] {
            assert_eq!(model.apply_change(MemberId(node), kind.clone()), is_changed, "{kind:?} of {node}");
        }
        assert_eq!(model.configuration(), Configuration { voters: ids(&[1, 3]), learners: ids(&[]) });
    }

    /// A blackout can lose the commit index of a removal, as in swarm seed 42236623064849.
    #[test]
    fn quorum_is_counted_in_the_configuration_of_the_best_candidate() {
        let config = |voters: &[u64]| Configuration { voters: ids(voters), learners: ids(&[]) };
        let ledger = ConsensusLedger::new(Trace::new(TraceOutput::Discard));
        ledger.lock().membership.configurations =
            vec![(Index(4), config(&[1, 2, 3, 4])), (Index(9), config(&[1, 2, 3]))];
        let observe = |id, last, voters: &[u64]| {
            let base = LogPosition::new(Index(last), Term(2));
            let state = MemberState { base, configuration: config(voters), ..MemberState::default() };
            ledger.lock().members.insert(MemberId(id), state);
        };
        observe(1, 10, &[1, 2, 3, 4]);
        observe(2, 9, &[1, 2, 3]);
        assert!(!ledger.is_quorum(&ids(&[1, 2])) && ledger.is_quorum(&ids(&[1, 2, 3])));
        observe(2, 10, &[1, 2, 3]);
        assert!(ledger.is_quorum(&ids(&[1, 2])) && !ledger.is_quorum(&ids(&[2, 4])));
    }

    #[test]
    fn configuration_is_found_only_while_in_effect() {
        let config = |voters: &[u64]| Configuration { voters: ids(voters), learners: ids(&[]) };
        let configurations = vec![(Index(1), config(&[1])), (Index(5), config(&[1, 2])), (Index(9), config(&[2]))];
        let model = MembershipModel { configurations, ..MembershipModel::default() };
        let is_found = |voters: &[u64], first, last| {
            model.find_configuration(&config(voters), None, Index(first), Index(last)).is_ok()
        };
        assert!(is_found(&[1], 4, 4) && !is_found(&[1], 5, 9) && !is_found(&[1, 2], 4, 4) && is_found(&[1, 2], 4, 5));
        assert!(is_found(&[], 0, 0) && !is_found(&[], 1, 1) && is_found(&[2], 5, 9) && !is_found(&[2], 5, 8));
    }
}
