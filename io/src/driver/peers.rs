//! Connects the driver to the peer transport and keeps the set of peers in sync with the membership.
//!
//! As an exception, a removed leader stays connected for as long as Raft follows it. It learns of its removal from the
//! log, possibly later than the others, and must then catch up a transferee and tell it to campaign. Disconnecting it
//! immediately would cost an election timeout.

use std::sync::Arc;

use detcd_core::ids::MemberId;
use detcd_core::membership::Membership;
use detcd_core::raft::Message;

use super::transfer::Held;
use crate::peer::{Directory, InboxReceiver, NoPeers, Peer, Transport, inbox};

/// The outgoing and incoming sides of the peer transport.
pub struct Peers {
    pub transport: Arc<dyn Transport>,
    pub arrivals: InboxReceiver,
    /// The members from which the transport accepts messages.
    pub directory: Directory,
    /// The peers to contact while the member does not know its cluster's membership yet.
    pub first: Vec<Peer>,
}

impl Peers {
    /// A transport without any peers.
    #[must_use]
    pub fn alone(cluster: u64, member: MemberId) -> Self {
        let (_, arrivals) = inbox();
        Self { transport: Arc::new(NoPeers), arrivals, directory: Directory::new(cluster, member), first: Vec::new() }
    }
}

/// The peer state of a running driver.
pub(super) struct Line {
    peers: Peers,
    /// The peers that the transport is currently configured with.
    present: Vec<Peer>,
    /// A removed leader whose messages are still accepted.
    leaving: Option<MemberId>,
    pub(super) held: Held,
}

impl Line {
    pub(super) const fn new(peers: Peers, held: Held) -> Self {
        Self { peers, present: Vec::new(), leaving: None, held }
    }

    pub(super) fn transport(&self) -> &dyn Transport {
        &*self.peers.transport
    }

    pub(super) const fn arrivals(&mut self) -> &mut InboxReceiver {
        &mut self.peers.arrivals
    }

    pub(super) fn send(&self, to: MemberId, message: Message) {
        self.peers.transport.send(to, message);
    }

    /// Sets the peers to the given membership, plus the current `leader` if it was removed.
    pub(super) fn follow(&mut self, membership: &Membership, leader: Option<MemberId>) {
        let Peers { transport, directory, first, .. } = &self.peers;
        if membership.iter().len() == 0 {
            directory.set(first.iter().map(|peer| peer.id), []);
            self.present.clone_from(first);
            return transport.set_peers(first);
        }
        let own = directory.member();
        let leaves = |peer: &&Peer| Some(peer.id) == leader && peer.id != own && membership.is_removed(peer.id);
        let leaving = self.present.iter().find(leaves).cloned();
        let leaver = leaving.as_ref().map(|peer| peer.id);
        let removed = membership.removed().filter(|id| Some(*id) != leaver);
        directory.set(membership.iter().map(|member| member.id).chain(leaver), removed);
        let others = membership.iter().filter(|member| member.id != own);
        let peers = others.map(|member| Peer { id: member.id, urls: member.peer_urls.clone() });
        self.present = peers.chain(leaving).collect();
        transport.set_peers(&self.present);
        self.leaving = leaver;
    }

    /// Whether the removed leader should be disconnected, because this member now has another leader or none.
    pub(super) fn has_left(&self, leader: Option<MemberId>) -> bool {
        self.leaving.is_some_and(|leaving| leader != Some(leaving))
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
    use crate::peer::PeerStatus;

    /// Records the IDs from the last call of `set_peers`.
    #[derive(Default)]
    struct Told(Mutex<Vec<u64>>);

    impl Transport for Told {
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
    fn a_leader_that_was_removed_is_heard_until_another_one_leads() {
        let told = Arc::new(Told::default());
        let peers = Peers { transport: Arc::<Told>::clone(&told), ..Peers::alone(9, MemberId(1)) };
        let directory = peers.directory.clone();
        let mut line = Line::new(peers, Held::new(&MemoryBudget::default(), Duration::ZERO));
        let talks_to = || told.0.lock().unwrap().clone();
        let (leader, other) = (Some(MemberId(2)), Some(MemberId(3)));
        line.follow(&cluster(&[1, 2, 3, 4], &[]), leader);
        assert_eq!(talks_to(), [2, 3, 4]);
        assert!(!line.has_left(other), "nobody was removed");

        line.follow(&cluster(&[1, 3], &[2, 4]), leader);
        assert_eq!((talks_to(), directory.status_of(MemberId(2))), (vec![3, 2], PeerStatus::Member));
        assert_eq!(directory.status_of(MemberId(4)), PeerStatus::Removed, "no leader");
        assert!(!line.has_left(leader) && line.has_left(other) && line.has_left(None));

        line.follow(&cluster(&[1, 3], &[2, 4]), other);
        assert_eq!((talks_to(), directory.status_of(MemberId(2))), (vec![3], PeerStatus::Removed));
        assert!(!line.has_left(other), "that was it");
    }
}
