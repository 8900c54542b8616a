//! Encodes the membership changes that this member proposes, in etcd's wire format.
//!
//! A change can also carry what its proposer has [`Checked`], in protobuf fields that etcd skips.

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Ticket};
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

/// The state and the settings with which a member has checked a change before it proposed the change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Checked {
    /// The proposer had applied this index, so it had seen every earlier change.
    pub applied: Index,
    /// The learner limit that the proposer used.
    pub learners_max: usize,
}

/// The wire format of [`Checked`]. The field numbers stay clear of those of `raftpb.ConfChange`.
#[derive(prost::Message)]
struct CheckedFields {
    #[prost(uint64, optional, tag = "1001")]
    applied: Option<u64>,
    #[prost(uint64, tag = "1002")]
    learners_max: u64,
}

impl Checked {
    /// Encodes a change as [`encode`] does, and appends this record to it.
    #[must_use]
    pub fn encode(&self, ticket: Ticket, node: MemberId, change: &ProposedChange<'_>) -> Bytes {
        let fields = CheckedFields { applied: Some(self.applied.0), learners_max: self.learners_max as u64 };
        [&encode(ticket, node, change)[..], &fields.encode_to_vec()].concat().into()
    }

    /// Reads the record from an encoded change. `None` if etcd or an earlier release proposed the change.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let fields = CheckedFields::decode(payload).ok()?;
        Some(Self { applied: Index(fields.applied?), learners_max: usize::try_from(fields.learners_max).ok()? })
    }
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

    #[test]
    fn record_of_the_check_leaves_the_fields_of_etcd_unchanged() {
        let checked = Checked { applied: Index(0), learners_max: 2 };
        let plain = encode(Ticket(9), MemberId(7), &ProposedChange::Remove);
        let extended = checked.encode(Ticket(9), MemberId(7), &ProposedChange::Remove);
        assert_eq!(raftpb::ConfChange::decode(extended.clone()), raftpb::ConfChange::decode(plain.clone()));
        assert_eq!(Checked::decode(&plain), None);
        assert_eq!(Checked::decode(&extended), Some(checked));
        assert_eq!(decode_conf_change(extended).expect("a valid conf change").learners_max, Some(2));
    }
}
