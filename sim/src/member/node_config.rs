//! A member's identity in a simulated cluster: its name, address, peer connection and Raft probe.

use std::net::IpAddr;
use std::sync::Arc;

use detcd_core::membership::Member;
use detcd_io::driver::EngineObserver;
use detcd_member::host::PeerEndpoint;
use detcd_services::context::{Network, ServerContext};
use madsim::runtime::NodeHandle;

use super::backup::SimBucket;
use super::deployment::{Deployment, RECOVERY_FILE, SECRET_FILE, SIZE_FILE};
use super::forward::SimForward;
use super::net::Net;
use crate::check::Violation;
use crate::check::consensus::{ConsensusLedger, ConsensusObserver};
use crate::machine::store::SimBackend;
use crate::scenario::addresses::ip;

/// The cluster configuration of one member.
#[derive(Clone)]
pub struct NodeConfig {
    /// The member's zero-based slot in the network.
    pub slot: usize,
    /// The number of initial members. They occupy the first slots.
    pub initial_members: usize,
    /// Whether Raft pre-vote is enabled.
    pub pre_vote: bool,
    pub net: Net,
    /// The observed Raft state of all members.
    pub ledger: ConsensusLedger,
    /// The archive, in a run with continuous backup.
    pub bucket: Option<SimBucket>,
    /// Present in a run with automatic membership.
    pub deployment: Option<Deployment>,
}

/// The peer URL of the member at `slot`.
#[must_use]
pub fn peer_url(slot: usize) -> String {
    format!("http://{}:2380", ip(slot))
}

/// The name of the member at `slot`.
#[must_use]
pub fn name(slot: usize) -> String {
    format!("m{slot}")
}

/// The value of `--initial-cluster` for this many members.
#[must_use]
pub fn initial_cluster(members: usize) -> String {
    (0..members).map(|slot| format!("{}={}", name(slot), peer_url(slot))).collect::<Vec<_>>().join(",")
}

impl NodeConfig {
    #[must_use]
    pub fn name(&self) -> String {
        name(self.slot)
    }

    #[must_use]
    pub fn ip(&self) -> IpAddr {
        ip(self.slot)
    }

    /// Whether the members that have booted are a quorum.
    pub(crate) fn is_quorum_running(&self) -> bool {
        let running = (0..self.net.slot_count()).filter_map(|slot| self.net.server_at(slot));
        self.ledger.is_quorum(&running.map(|(member, _)| member.identity().member).collect())
    }

    /// The command-line flags for starting as an initial member.
    #[must_use]
    pub fn bootstrap_args(&self) -> Vec<String> {
        if self.deployment.is_some() {
            let mut args = self.args_with("", "new");
            args.push(format!("--auto-cluster={}", initial_cluster(self.net.slot_count())));
            args.push(format!("--auto-cluster-size-file={SIZE_FILE}"));
            args.push(format!("--auto-cluster-secret-file={SECRET_FILE}"));
            args.push(format!("--auto-cluster-recovery-file={RECOVERY_FILE}"));
            return args;
        }
        // A member in a spare slot gets different flags when it joins.
        let member_count = self.initial_members.max(self.slot + 1);
        self.args_with(&initial_cluster(member_count), "new")
    }

    /// The command-line flags for joining an existing cluster. `members` includes this member.
    #[must_use]
    pub fn join_args(&self, members: &[Member]) -> Vec<String> {
        let urls = members.iter().filter_map(|member| member.peer_urls.first());
        let entries = urls.filter_map(|url| Some(format!("{}={url}", name(self.net.slot_of(url)?))));
        self.args_with(&entries.collect::<Vec<_>>().join(","), "existing")
    }

    fn args_with(&self, cluster: &str, state: &str) -> Vec<String> {
        [
            format!("--name={}", self.name()),
            format!("--initial-cluster={cluster}"),
            format!("--initial-cluster-state={state}"),
            format!("--initial-advertise-peer-urls={}", peer_url(self.slot)),
            format!("--listen-peer-urls={}", peer_url(self.slot)),
            format!("--pre-vote={}", self.pre_vote),
        ]
        .into()
    }

    /// Connects a new incarnation to its peers.
    #[must_use]
    pub fn connect(&self, endpoint: PeerEndpoint<SimBackend>) -> Network {
        let transport = self.net.join(self.slot, endpoint);
        self.ledger.on_stopped(self.slot);
        Network { transport, forward: Arc::new(SimForward::new(self.net.clone(), self.slot, self.bucket.clone())) }
    }

    /// Registers the member, which runs on `node`, for non-Raft calls. Returns the oracles' probe for its driver.
    #[must_use]
    pub fn attach(&self, member: &ServerContext<SimBackend>, node: &NodeHandle) -> Arc<dyn EngineObserver> {
        self.net.register_server(self.slot, member.clone(), node.clone());
        Arc::new(ConsensusObserver::new(self.slot, self.ledger.clone()))
    }

    /// Checks the consensus invariants and the validity of peer messages.
    ///
    /// # Errors
    /// The first violation that was observed.
    pub fn check(&self) -> Result<(), Violation> {
        self.check_deployment()?;
        self.ledger.check().and_then(|()| self.net.check())
    }

    pub(crate) fn check_deployment(&self) -> Result<(), Violation> {
        self.deployment.as_ref().and_then(|deployment| deployment.lock().oracle.violation.clone()).map_or(Ok(()), Err)
    }

    /// Disconnects the member and ends its incarnation.
    pub fn leave(&self) {
        if let Some(deployment) = &self.deployment {
            deployment.lock().agents[self.slot] = None;
        }
        self.net.leave(self.slot);
        self.ledger.on_stopped(self.slot);
    }
}
