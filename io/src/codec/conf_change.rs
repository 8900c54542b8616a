//! Encodes the membership changes that this member proposes, in etcd's wire format.

use bytes::Bytes;
use detcd_core::ids::{MemberId, Ticket};
use detcd_core::membership::Member;
use detcd_proto::raftpb;
use prost::Message as _;

use super::member;

/// A membership change to propose.
#[derive(Clone, Copy, Debug)]
pub enum ProposedChange<'a> {
    /// Adds a voter.
    AddVoter(&'a Member),
    /// Adds a learner.
    AddLearner(&'a Member),
    /// Promotes a learner to a voter.
    Promote,
    /// Removes a member permanently.
    Remove,
    /// Updates a member's peer URLs.
    Update(&'a Member),
}

/// Encodes a change of `node`. `ticket` matches the applied entry to its proposer.
#[must_use]
pub fn encode(ticket: Ticket, node: MemberId, change: &ProposedChange<'_>) -> Bytes {
    use raftpb::ConfChangeType::{
        ConfChangeAddLearnerNode, ConfChangeAddNode, ConfChangeRemoveNode, ConfChangeUpdateNode,
    };
    let (kind, context) = match change {
        ProposedChange::AddVoter(added) => (ConfChangeAddNode, Some(member::encode(added))),
        ProposedChange::AddLearner(added) => (ConfChangeAddLearnerNode, Some(member::encode(added))),
        ProposedChange::Promote => (ConfChangeAddNode, Some(member::encode_promotion(node))),
        ProposedChange::Remove => (ConfChangeRemoveNode, None),
        ProposedChange::Update(updated) => (ConfChangeUpdateNode, Some(member::encode(updated))),
    };
    let change = raftpb::ConfChange {
        id: Some(ticket.0),
        r#type: Some(kind.into()),
        node_id: Some(node.0),
        context: context.map(Into::into),
    };
    change.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use detcd_core::membership::ConfChangeKind;

    use super::super::entry::decode_conf_change;
    use super::*;

    #[test]
    fn conf_change_round_trips() {
        let added = Member { id: MemberId(7), peer_urls: vec!["http://a:1".to_owned()], ..Member::default() };
        let learner = Member { is_learner: true, ..added.clone() };
        for (proposed, kind) in [
            (ProposedChange::AddVoter(&added), ConfChangeKind::AddVoter(added.clone())),
            (ProposedChange::AddLearner(&learner), ConfChangeKind::AddLearner(learner.clone())),
            (ProposedChange::Promote, ConfChangeKind::Promote),
            (ProposedChange::Remove, ConfChangeKind::Remove),
            (ProposedChange::Update(&added), ConfChangeKind::Update { peer_urls: added.peer_urls.clone() }),
        ] {
            let change = decode_conf_change(encode(Ticket(9), MemberId(7), &proposed)).expect("a valid conf change");
            assert_eq!((change.id, change.node, change.kind), (Ticket(9), MemberId(7), kind));
        }
    }
}
