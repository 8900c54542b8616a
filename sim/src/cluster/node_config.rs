//! A member's identity in a simulated cluster: its name, address, peer connection and Raft probe.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use detcd_core::membership::Member;
use detcd_io::driver::{Driver, Peers};
use detcd_io::peer::snapshot_receiver::SnapshotReceiverHandle;
use detcd_io::store::backend::Backend;
use detcd_io::wal::Metadata;
use detcd_server::cluster::forward::MemberClient;
use detcd_server::context;
use madsim::runtime::NodeHandle;

use super::forward::SimForward;
use super::net::Net;
use crate::check::Violation;
use crate::check::bounds::raft_log::RaftLogOracle;
use crate::check::consensus::{Eye, Ledger};
use crate::store::SimBackend;

/// The cluster configuration of one member.
#[derive(Clone)]
pub struct NodeConfig {
    /// The member's zero-based slot in the network.
    pub place: usize,
    /// The number of initial members. They occupy the first slots.
    pub founders: usize,
    /// Whether Raft pre-vote is enabled.
    pub pre_vote: bool,
    pub net: Net,
    /// The observed Raft state of all members.
    pub ledger: Ledger,
}

/// The address of the member at `place`.
#[must_use]
pub fn ip(place: usize) -> IpAddr {
    let last = u8::try_from(place + 1).expect("a cluster is small");
    Ipv4Addr::new(10, 0, 0, last).into()
}

/// The peer URL of the member at `place`.
#[must_use]
pub fn peer_url(place: usize) -> String {
    format!("http://{}:2380", ip(place))
}

/// The name of the member at `place`.
#[must_use]
pub fn name(place: usize) -> String {
    format!("m{place}")
}

/// The value of `--initial-cluster` for this many members.
#[must_use]
pub fn initial_cluster(members: usize) -> String {
    (0..members).map(|place| format!("{}={}", name(place), peer_url(place))).collect::<Vec<_>>().join(",")
}

impl NodeConfig {
    #[must_use]
    pub fn name(&self) -> String {
        name(self.place)
    }

    #[must_use]
    pub fn ip(&self) -> IpAddr {
        ip(self.place)
    }

    /// The command-line flags for starting as an initial member.
    #[must_use]
    pub fn words(&self) -> Vec<String> {
        // A member in a spare slot gets different flags when it joins.
        let founders = self.founders.max(self.place + 1);
        self.words_of(&initial_cluster(founders), "new")
    }

    /// The command-line flags for joining an existing cluster. `members` includes this member.
    #[must_use]
    pub fn joining_words(&self, members: &[Member]) -> Vec<String> {
        let urls = members.iter().filter_map(|member| member.peer_urls.first());
        let named = urls.filter_map(|url| Some(format!("{}={url}", name(self.net.place_of(url)?))));
        self.words_of(&named.collect::<Vec<_>>().join(","), "existing")
    }

    fn words_of(&self, cluster: &str, state: &str) -> Vec<String> {
        [
            format!("--name={}", self.name()),
            format!("--initial-cluster={cluster}"),
            format!("--initial-cluster-state={state}"),
            format!("--initial-advertise-peer-urls={}", peer_url(self.place)),
            format!("--listen-peer-urls={}", peer_url(self.place)),
            format!("--pre-vote={}", self.pre_vote),
        ]
        .into()
    }

    /// Connects a new incarnation to its peers. Incoming snapshots go to `receiver_handle`. For a joining member,
    /// `others` lists the existing members.
    #[must_use]
    pub fn line(
        &self,
        who: Metadata,
        receiver_handle: SnapshotReceiverHandle,
        others: &[Member],
    ) -> (Peers, Arc<dyn MemberClient>) {
        let peers = self.net.join(self.place, who, receiver_handle, others);
        self.ledger.end(self.place);
        (peers, Arc::new(SimForward::new(self.net.clone(), self.place)))
    }

    /// Registers the member, which runs on `node`, for non-Raft calls, and attaches the oracles' probe to its driver.
    #[must_use]
    pub fn take<B: Backend>(
        &self,
        driver: Driver<B>,
        member: &context::ServerContext<SimBackend>,
        node: &NodeHandle,
    ) -> Driver<B> {
        self.net.house(self.place, member.clone(), node.clone());
        let eye = Arc::new(Eye::new(self.place, self.ledger.clone()));
        driver.with_probe(RaftLogOracle::before(eye, member.driver().memory()))
    }

    /// Checks the consensus invariants and the validity of peer messages.
    ///
    /// # Errors
    /// The first violation that was observed.
    pub fn check(&self) -> Result<(), Violation> {
        self.ledger.check().and_then(|()| self.net.check())
    }

    /// Disconnects the member and ends its incarnation.
    pub fn leave(&self) {
        self.net.leave(self.place);
        self.ledger.end(self.place);
    }
}
