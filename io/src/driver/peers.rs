//! Connects the driver to the peer transport and keeps the set of peers in sync with the membership.
//!
//! As an exception, a removed leader stays connected for as long as Raft follows it. It learns of its removal from the
//! log, possibly later than the others, and must then catch up a transferee and tell it to campaign. Disconnecting it
//! immediately would cost an election timeout.

use std::sync::Arc;

use detcd_core::ids::MemberId;
use detcd_core::integrity::Lineage;
use detcd_core::membership::{BOOTSTRAP_TERM, Membership};
use detcd_core::raft::{Configuration, Message, Raft};

use super::transfer::TransferBuffer;
use crate::mutants::mutated;
use crate::peer::{Directory, InboxReceiver, NoPeers, Peer, PeerStatus, Transport, inbox};

/// The outgoing and incoming sides of the peer transport.
pub struct Peers {
    pub transport: Arc<dyn Transport>,
    pub inbox: InboxReceiver,
    /// The members from which the transport accepts messages.
    pub directory: Directory,
    /// The peers to contact while the member does not know its cluster's membership yet.
    pub initial_peers: Vec<Peer>,
}

impl Peers {
    /// A transport without any peers.
    #[must_use]
    pub fn alone(cluster: u64, member: MemberId) -> Self {
        let (_, receiver) = inbox();
        Self {
            transport: Arc::new(NoPeers),
            inbox: receiver,
            directory: Directory::new(cluster, member),
            initial_peers: Vec::new(),
        }
    }
}

/// The peer state of a running driver.
pub(super) struct PeerNetwork {
    peers: Peers,
    /// The peers that the transport is currently configured with.
    current: Vec<Peer>,
    /// A removed leader whose messages are still accepted.
    removed_leader: Option<MemberId>,
    has_logged_unknown_sender: bool,
    has_logged_withheld_vote: bool,
    pub(super) held: TransferBuffer,
}

impl PeerNetwork {
    pub(super) const fn new(peers: Peers, held: TransferBuffer) -> Self {
        Self {
            peers,
            current: Vec::new(),
            removed_leader: None,
            has_logged_unknown_sender: false,
            has_logged_withheld_vote: false,
            held,
        }
    }

    pub(super) fn transport(&self) -> &dyn Transport {
        &*self.peers.transport
    }

    pub(super) const fn inbox(&mut self) -> &mut InboxReceiver {
        &mut self.peers.inbox
    }

    pub(super) fn is_removed(&self, id: MemberId) -> bool {
        self.peers.directory.status_of(id) == PeerStatus::Removed
    }

    /// Whether to drop a message because its sender has another history.
    ///
    /// A lagging member must follow a leader that it does not know yet. But after a forcing, an unknown sender may have
    /// joined the old cluster instead. That is certain for the only voter, which commits every addition itself. A
    /// forced member with other voters drops the messages until the sender's membership shows the same [`Lineage`].
    /// Raft sends them again.
    ///
    /// A member that has never removed another was not forced. It may have been wiped, and then Raft must see the
    /// message to detect the lost log.
    pub(super) fn ignores_unknown_sender(&mut self, configuration: &Configuration, from: MemberId) -> bool {
        let directory = &self.peers.directory;
        if configuration.contains(from) || directory.status_of(from) != PeerStatus::Unknown {
            return false;
        }
        let remaining_voters = configuration.voters.iter().filter(|id| !self.is_removed(**id));
        let is_only_voter = remaining_voters.eq([&directory.member()]);
        if mutated!(UnknownLeaderFollowed) {
            return false;
        }
        let has_added_every_member = is_only_voter && directory.has_removed_any();
        if !has_added_every_member {
            if directory.forced_out().is_empty() {
                return false;
            }
            let Some(sender) = self.transport().members_of(from) else { return true };
            let lineage = Lineage::new(self.current.iter().map(|peer| peer.id), directory.forced_out().clone());
            if lineage.accepts_messages_from(&sender) {
                return false;
            }
        }
        if !std::mem::replace(&mut self.has_logged_unknown_sender, true) {
            let hint = "two clusters have this cluster's ID, after --force-new-cluster or because this data directory \
                is an outdated copy; stop one of them";
            tracing::error!(%from, hint, "ignoring Raft messages from a member that this cluster has never added");
        }
        true
    }

    /// Whether to drop a request for a vote, because this member has lost its data directory and bootstrapped again.
    ///
    /// A member publishes its attributes only once its WAL has an entry from a leader. If a candidate has applied them,
    /// but the log has only the bootstrap entries, this member has forgotten entries that it may have acknowledged. Its
    /// vote could elect a candidate that lacks them. Its own campaigns need no guard, because that peer's log is newer.
    pub(super) fn withholds_vote(&mut self, raft: &Raft, from: MemberId, message: &Message) -> bool {
        let is_request = matches!(message, Message::VoteRequest { .. } | Message::PreVoteRequest { .. });
        if !is_request || raft.last().term != BOOTSTRAP_TERM || !self.transport().is_known_as_started_by(from) {
            return false;
        }
        if !std::mem::replace(&mut self.has_logged_withheld_vote, true) {
            let hint = "its data directory was lost; start the other members, so that they elect a leader without it; \
                if too few are left, use --force-new-cluster on the one with the newest data";
            tracing::error!(%from, hint, "refusing to vote: this member has run before, but its Raft log is new");
        }
        true
    }

    pub(super) fn send(&self, to: MemberId, message: Message) {
        self.peers.transport.send(to, message);
    }

    /// Sets the peers to the given membership, plus the current `leader` if it was removed.
    pub(super) fn update_membership(&mut self, membership: &Membership, leader: Option<MemberId>) {
        let Peers { transport, directory, initial_peers, .. } = &self.peers;
        if membership.iter().len() == 0 {
            directory.set(initial_peers.iter().map(|peer| peer.id), []);
            self.current.clone_from(initial_peers);
            return transport.set_peers(initial_peers);
        }
        let local_id = directory.member();
        let is_removed_leader =
            |peer: &&Peer| Some(peer.id) == leader && peer.id != local_id && membership.is_removed(peer.id);
        let removed_leader = self.current.iter().find(is_removed_leader).cloned();
        let removed_leader_id = removed_leader.as_ref().map(|peer| peer.id);
        let removed = membership.removed().filter(|id| Some(*id) != removed_leader_id);
        directory.set(membership.iter().map(|member| member.id).chain(removed_leader_id), removed);
        let others = membership.iter().filter(|member| directory.status_of(member.id) == PeerStatus::Member);
        let peers = others.map(|member| Peer { id: member.id, urls: member.peer_urls.clone() });
        self.current = peers.chain(removed_leader).collect();
        transport.set_peers(&self.current);
        self.removed_leader = removed_leader_id;
    }

    /// Whether the removed leader should be disconnected, because this member now has another leader or none.
    pub(super) fn should_drop_removed_leader(&self, leader: Option<MemberId>) -> bool {
        self.removed_leader.is_some_and(|removed| leader != Some(removed))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use detcd_core::membership::Member;

    use super::*;
    use crate::clock::Instant;
    use crate::copier::StoreCopy;
    use crate::memory::MemoryBudget;

    /// Records the IDs from the last call of `set_peers`.
    #[derive(Default)]
    struct RecordingTransport(Mutex<Vec<u64>>);

    impl Transport for RecordingTransport {
        fn send(&self, _: MemberId, _: Message) {}

        fn send_snapshot(&self, _: MemberId, _: Message, _: StoreCopy) {}

        fn set_peers(&self, peers: &[Peer]) {
            *self.0.lock().unwrap() = peers.iter().map(|peer| peer.id.0).collect();
        }

        fn active_since(&self, _: MemberId) -> Option<Instant> {
            None
        }
    }

    fn cluster(members: &[u64], removed: &[u64]) -> Membership {
        let member = |id: &u64| Member { id: MemberId(*id), ..Member::default() };
        Membership::restore(members.iter().map(member), removed.iter().map(|id| MemberId(*id)), None).unwrap()
    }

    #[test]
    fn removed_leader_stays_connected_until_leader_changes() {
        let transport = Arc::new(RecordingTransport::default());
        let peers = Peers { transport: Arc::<RecordingTransport>::clone(&transport), ..Peers::alone(9, MemberId(1)) };
        let directory = peers.directory.clone();
        let mut network = PeerNetwork::new(peers, TransferBuffer::new(&MemoryBudget::default(), Duration::ZERO));
        let peer_ids = || transport.0.lock().unwrap().clone();
        let (leader, other) = (Some(MemberId(2)), Some(MemberId(3)));
        network.update_membership(&cluster(&[1, 2, 3, 4], &[]), leader);
        assert_eq!(peer_ids(), [2, 3, 4]);
        assert!(!network.should_drop_removed_leader(other), "no member was removed");

        network.update_membership(&cluster(&[1, 3], &[2, 4]), leader);
        assert_eq!((peer_ids(), directory.status_of(MemberId(2))), (vec![3, 2], PeerStatus::Member));
        assert_eq!(directory.status_of(MemberId(4)), PeerStatus::Removed, "not the leader");
        assert!(
            !network.should_drop_removed_leader(leader)
                && network.should_drop_removed_leader(other)
                && network.should_drop_removed_leader(None)
        );

        network.update_membership(&cluster(&[1, 3], &[2, 4]), other);
        assert_eq!((peer_ids(), directory.status_of(MemberId(2))), (vec![3], PeerStatus::Removed));
        assert!(!network.should_drop_removed_leader(other), "already dropped");
    }
}
