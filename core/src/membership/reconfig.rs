//! etcd's checks before a membership change is proposed (`--strict-reconfig-check`).
//!
//! They reject changes that apply would accept, but that would lose quorum.

use alloc::vec::Vec;

use crate::ids::{Index, MemberId};
use crate::membership::Membership;

/// The percentage of the leader's log that a learner must have before it can be promoted.
const READY_PERCENT: u64 = 90;

/// Why a change could lose quorum.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum QuorumRisk {
    /// Too few voters have ever started.
    NotEnoughStarted,
    /// Too few voters are connected.
    Unhealthy,
}

/// Checks that the cluster keeps quorum if a member is added but never starts.
///
/// # Errors
/// The risk to quorum.
pub fn check_addition(
    membership: &Membership,
    is_learner: bool,
    is_healthy: impl Fn(MemberId) -> bool,
) -> Result<(), QuorumRisk> {
    if !is_learner && !may_add_voter(membership) {
        return Err(QuorumRisk::NotEnoughStarted);
    }
    let voters = voters(membership);
    if 1 < voters.len() && voters.iter().filter(|&&id| is_healthy(id)).count() < quorum(voters.len() + 1) {
        return Err(QuorumRisk::Unhealthy);
    }
    Ok(())
}

/// Checks that the cluster keeps quorum without member `id`. A learner can always be removed, and a member that is
/// down needs no connectivity check.
///
/// # Errors
/// The risk to quorum.
pub fn check_removal(
    membership: &Membership,
    id: MemberId,
    is_down: bool,
    is_healthy: impl Fn(MemberId) -> bool,
) -> Result<(), QuorumRisk> {
    if membership.get(id).is_some_and(|member| member.is_learner) {
        return Ok(());
    }
    if !may_remove_voter(membership, id) {
        return Err(QuorumRisk::NotEnoughStarted);
    }
    let voters = voters(membership);
    if !is_down && voters.iter().filter(|&&id| is_healthy(id)).count() < 1 + quorum(voters.len() - 1) {
        return Err(QuorumRisk::Unhealthy);
    }
    Ok(())
}

/// Whether a learner has enough of the leader's log to be promoted.
#[must_use]
pub fn is_learner_ready(matched: Index, leader_persisted: Index) -> bool {
    u128::from(leader_persisted.0) * u128::from(READY_PERCENT) <= u128::from(matched.0) * 100
}

/// The smallest majority of this many voters.
#[must_use]
pub const fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// The IDs of the voting members.
#[must_use]
pub fn voters(membership: &Membership) -> Vec<MemberId> {
    membership.iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
}

/// Returns the number of started voters (those that have published a name) and of all voters, both without `excluded`.
fn voter_counts(membership: &Membership, excluded: Option<MemberId>) -> (usize, usize) {
    let voters = || membership.iter().filter(|member| !member.is_learner && Some(member.id) != excluded);
    (voters().filter(|member| !member.name.is_empty()).count(), voters().count())
}

/// Whether the started voters still form a quorum after a voter is added. A single-member cluster may always add a
/// second member, for restoring its data.
fn may_add_voter(membership: &Membership) -> bool {
    let (started, voters) = voter_counts(membership, None);
    (started, voters) == (1, 1) || quorum(voters + 1) <= started
}

fn may_remove_voter(membership: &Membership, id: MemberId) -> bool {
    let (started, voters) = voter_counts(membership, Some(id));
    voters != 0 && quorum(voters) <= started
}

/// Whether the started voters form a quorum after a learner is promoted.
#[must_use]
pub fn may_promote(membership: &Membership) -> bool {
    let (started, voters) = voter_counts(membership, None);
    // The learner being promoted counts as started.
    quorum(voters + 1) <= started + 1
}

#[cfg(test)]
mod tests {
    use alloc::borrow::ToOwned as _;
    use alloc::string::String;

    use super::*;
    use crate::membership;

    /// A membership with one voter per element; `true` means that the voter has started.
    fn cluster(voters: &[bool]) -> Membership {
        let member = |(id, &is_started): (usize, &bool)| membership::Member {
            id: MemberId(id as u64 + 1),
            name: if is_started { "n".to_owned() } else { String::new() },
            ..membership::Member::default()
        };
        Membership::restore(voters.iter().enumerate().map(member), [], None).expect("valid membership")
    }

    #[test]
    fn reconfiguration_requires_quorum_of_started_voters() {
        let cases: [(&[bool], bool, bool, bool); 6] = [
            (&[true], true, false, true),
            (&[true, true], true, true, true),
            (&[true, false], false, true, true),
            (&[true, true, true], true, true, true),
            (&[true, true, false], false, true, true),
            (&[true, false, false], false, false, false),
        ];
        for (voters, add, remove_last, promote) in cases {
            let cluster = cluster(voters);
            let last = MemberId(voters.len() as u64);
            let allowed = (may_add_voter(&cluster), may_remove_voter(&cluster, last), may_promote(&cluster));
            assert_eq!(allowed, (add, remove_last, promote), "{voters:?}");
        }
    }

    #[test]
    fn with_one_of_three_voters_down_only_that_voter_can_be_removed() {
        let (cluster, is_healthy) = (cluster(&[true; 3]), |id| id != MemberId(3));
        assert_eq!(check_removal(&cluster, MemberId(3), true, is_healthy), Ok(()));
        assert_eq!(check_removal(&cluster, MemberId(2), false, is_healthy), Err(QuorumRisk::Unhealthy));
        assert_eq!(check_addition(&cluster, false, is_healthy), Err(QuorumRisk::Unhealthy));
        assert_eq!(check_removal(&cluster, MemberId(2), false, |_| true), Ok(()));
    }
}
