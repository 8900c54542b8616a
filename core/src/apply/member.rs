//! Applies membership changes and the attributes that members publish.
//!
//! A rejected change consumes its log entry without effect, and the caller must tell Raft that the configuration is
//! unchanged. Invariant: member rows depend only on the Raft log.

use alloc::vec;
use alloc::vec::Vec;

use super::{Outcome, Step, Write, auth};
use crate::auth::AuthStore;
use crate::command::ClusterMemberAttrSetRequest;
use crate::ids::MemberId;
use crate::membership::{ConfChange, ConfChangeKind, Member, Membership};
use crate::reply::{Rejected, Reply};

/// Applies a membership change, repeating the checks that etcd makes at apply time. It always completes in one step and
/// needs no view, so it can also be used to derive the membership from a Raft log.
#[must_use]
pub fn conf_change(membership: &Membership, change: ConfChange) -> Step {
    let ConfChange { node, kind, learners_max, .. } = change;
    let learners_max = learners_max.unwrap_or_else(|| membership.learners_max());
    if membership.is_removed(node) {
        return Step::reject(Rejected::MemberRemoved);
    }
    match kind {
        ConfChangeKind::AddVoter(member) | ConfChangeKind::AddLearner(member) if member.id != node => {
            Step::Unsupported("a membership change whose node and member differ")
        }
        ConfChangeKind::AddVoter(member) => add(membership, Member { is_learner: false, ..member }),
        ConfChangeKind::AddLearner(member) => {
            // A duplicate ID or peer URL takes precedence over the learner limit.
            match add(membership, Member { is_learner: true, ..member }) {
                Step::Done(outcome) if outcome.reply.is_ok() && learners_max <= membership.learners() => {
                    Step::reject(Rejected::TooManyLearners)
                }
                step => step,
            }
        }
        ConfChangeKind::Promote => update_existing(membership, node, |member| {
            if !member.is_learner {
                return Err(Rejected::MemberNotLearner);
            }
            Ok(Member { is_learner: false, ..member })
        }),
        ConfChangeKind::Remove => match membership.get(node) {
            Some(_) => reply_with_members(membership, Write::MemberRemoved(node)),
            None => Step::reject(Rejected::MemberNotFound),
        },
        ConfChangeKind::Update { peer_urls } => update_existing(membership, node, |member| {
            let others = membership.iter().filter(|other| other.id != node);
            if others.flat_map(|other| &other.peer_urls).any(|url| peer_urls.contains(url)) {
                return Err(Rejected::PeerUrlExists);
            }
            Ok(Member { peer_urls, ..member })
        }),
    }
}

fn add(membership: &Membership, member: Member) -> Step {
    if membership.get(member.id).is_some() {
        return Step::reject(Rejected::MemberExists);
    }
    if member.peer_urls.iter().any(|url| membership.has_peer_url(url)) {
        return Step::reject(Rejected::PeerUrlExists);
    }
    reply_with_members(membership, Write::Member(member))
}

fn update_existing(
    membership: &Membership,
    id: MemberId,
    change: impl FnOnce(Member) -> Result<Member, Rejected>,
) -> Step {
    let Some(member) = membership.get(id) else { return Step::reject(Rejected::MemberNotFound) };
    match change(member.clone()) {
        Ok(member) => reply_with_members(membership, Write::Member(member)),
        Err(reason) => Step::reject(reason),
    }
}

/// Emits `write` and replies with the resulting member list.
fn reply_with_members(membership: &Membership, write: Write) -> Step {
    let mut updated = membership.clone();
    updated.on_write(&write);
    let members: Vec<Member> = updated.iter().cloned().collect();
    Step::Done(Outcome { reply: Ok(Reply::Members(members)), writes: vec![write], events: Vec::new() })
}

/// Records a member's name and client URLs. A removed member is skipped, because it may have published just before its
/// removal. The first publish in a cluster also initializes the auth store.
pub(super) fn set_attributes(membership: &Membership, auth: &AuthStore, request: ClusterMemberAttrSetRequest) -> Step {
    let ClusterMemberAttrSetRequest { member: id, name, client_urls } = request;
    match membership.get(id) {
        Some(member) => {
            let member = Write::Member(Member { name, client_urls, ..member.clone() });
            let writes = [member].into_iter().chain(auth::initialize(auth)).collect();
            Step::Done(Outcome { reply: Ok(Reply::Empty), writes, events: Vec::new() })
        }
        None if membership.is_removed(id) => Step::reply(Reply::Empty),
        None => Step::Unsupported("attributes of an unknown member"),
    }
}
