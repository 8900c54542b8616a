//! The binary's peer transport, compatible with etcd's `rafthttp`.
//!
//! A member receives from each peer on two streams that it dials itself. It therefore sends on connections that the
//! peer opened, and falls back to POST requests until the peer has opened them. If no peer is listening, only messages
//! are lost.
//!
//! Invariants:
//! - A slow or dead peer blocks only the futures that belong to that peer.
//! - All input from an unknown sender is bounded in size and time.
//! - No input is trusted before its headers have been validated, in etcd's order.
//!
//! Suggested reading order:
//! - [`remote`]: the state of one peer
//! - [`stream_writer`], [`stream_reader`]: outbound and inbound streams
//! - [`streams_task`]: the task that runs both
//! - [`pipeline`]: messages and snapshots sent by POST
//! - [`routes`], [`receive`]: handlers for peers' requests
//! - [`members_api`], [`member_client`]: server and client of the member API
//! - [`repair`]: the transfer of a store to a member whose own is corrupt
//! - [`auto_cluster`]: the polls of automatic membership
//! - `archive_reader`: the backup archive in its ranking of survivors
//! - [`sender_members`]: the membership of an unknown sender, which a forced member checks
//! - [`serve`]: peer connections
//! - [`starting`], [`discovery`]: the peer port and membership lookup during startup
//! - [`headers`], [`client`], [`timeouts`]: HTTP helpers and timeouts
//! - [`probe`], [`counters`]: monitoring

mod archive_reader;
pub(crate) mod auto_cluster;
mod client;
pub(crate) mod discovery;
mod headers;
pub(crate) mod member_client;
pub(crate) mod members_api;
mod pipeline;
mod probe;
mod receive;
mod remote;
pub(crate) mod repair;
pub(crate) mod repair_tokens;
mod routes;
mod sender_members;
pub(crate) mod serve;
pub(crate) mod starting;
mod stream_reader;
mod stream_writer;
mod streams_task;
#[cfg(test)]
mod tests;
pub(crate) mod timeouts;
mod write_timeout;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use axum::http::header::HeaderValue;
use axum::http::request::Builder;
use detcd_core::ids::MemberId;
use detcd_core::integrity::SenderMembers;
use detcd_core::membership;
use detcd_core::raft::Message;
use detcd_io::clock::Instant;
use detcd_io::copier::{Format, StoreCopy};
use detcd_io::peer::body_budget::BodyBudget;
use detcd_io::peer::snapshot_receiver::SnapshotReceiverHandle;
use detcd_io::peer::{Capabilities, Directory, Inbox, Incoming, Peer, PeerStatus, Transport, limits};
use detcd_services::task;
use tokio::sync::watch;

use crate::telemetry::peer_counters::{PeerCounters, PeerTraffic};
use crate::transport::dialer::Dialer;
use remote::Remote;
pub(crate) use routes::router;
use streams_task::StreamsTask;

/// Returns the current membership.
pub(crate) type Membership = Arc<dyn Fn() -> Arc<membership::Membership> + Send + Sync>;

/// State shared by all connections.
pub(crate) struct Shared {
    directory: Directory,
    inbox: Inbox,
    receiver_handle: SnapshotReceiverHandle,
    membership: Membership,
    /// This member's advertised peer URLs, comma-separated.
    peer_urls: HeaderValue,
    /// Admits posted messages and snapshot headers.
    bodies: BodyBudget,
    counts: Arc<PeerCounters>,
    dialer: Dialer,
    unknown_peer_dialer: Dialer,
    streams: StreamsTask,
    /// Whether the peer list has been set at least once.
    has_peer_list: watch::Sender<bool>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl Shared {
    /// Adds this member's identity headers to a request.
    fn with_identity(&self, request: Builder) -> Builder {
        headers::add_identity(request, self.directory.member(), self.directory.cluster(), &self.peer_urls)
    }
}

/// The transport. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    shared: Arc<Shared>,
    remotes: Arc<RwLock<Remotes>>,
}

#[derive(Debug, Default)]
struct Remotes {
    peers: BTreeMap<MemberId, Arc<Remote>>,
    /// Senders outside the known membership that may need responses, oldest first.
    unknown_peers: VecDeque<Arc<Remote>>,
}

impl Network {
    /// Creates a transport without peers. It delivers messages to `inbox`, writes snapshots through `receiver_handle`,
    /// and advertises `peer_urls`.
    pub(crate) fn new(
        directory: Directory,
        inbox: Inbox,
        receiver_handle: SnapshotReceiverHandle,
        membership: Membership,
        peer_urls: &[String],
        dialer: Dialer,
        counts: Arc<PeerCounters>,
    ) -> Self {
        let peer_urls = HeaderValue::from_bytes(peer_urls.join(",").as_bytes())
            .expect("URLs that were accepted have no control characters");
        let bodies = BodyBudget::new(inbox.memory().clone());
        let has_peer_list = watch::Sender::new(false);
        let shared = Shared {
            directory,
            inbox,
            receiver_handle,
            membership,
            peer_urls,
            bodies,
            counts,
            unknown_peer_dialer: dialer.for_unknown_peers(),
            dialer,
            streams: StreamsTask::start(),
            has_peer_list,
        };
        Self { shared: Arc::new(shared), remotes: Arc::default() }
    }

    /// Waits until the peer list has been set. Before that, every peer would be rejected as unknown.
    pub(crate) async fn wait_for_peer_list(&self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.shared.has_peer_list.subscribe().wait_for(|is_told| *is_told).await;
    }

    pub(crate) fn counts(&self) -> &Arc<PeerCounters> {
        &self.shared.counts
    }

    /// The counters of peer `id`. An unknown ID gets throwaway counters.
    fn traffic(&self, id: MemberId) -> Arc<PeerTraffic> {
        if self.peer(id).is_some() { self.shared.counts.for_peer(id) } else { Arc::default() }
    }

    fn peer(&self, id: MemberId) -> Option<Arc<Remote>> {
        self.remotes.read().unwrap_or_else(PoisonError::into_inner).peers.get(&id).cloned()
    }

    fn any_remote(&self, id: MemberId) -> Option<Arc<Remote>> {
        let remotes = self.remotes.read().unwrap_or_else(PoisonError::into_inner);
        let find_unknown = || remotes.unknown_peers.iter().find(|remote| remote.id() == id);
        remotes.peers.get(&id).or_else(find_unknown).cloned()
    }

    /// Registers an unknown sender so that it can receive responses. This is how a lagging member replies to a leader
    /// that it does not know yet.
    fn add_unknown_peer(&self, id: MemberId, urls: &str) {
        let status = self.shared.directory.status_of(id);
        if id.0 == 0 || matches!(status, PeerStatus::Local | PeerStatus::Removed) || self.any_remote(id).is_some() {
            return;
        }
        let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
        let mut remotes = self.remotes.write().unwrap_or_else(PoisonError::into_inner);
        if remotes.unknown_peers.iter().any(|remote| remote.id() == id) {
            return;
        }
        if remotes.unknown_peers.len() == limits::UNKNOWN_PEERS_MAX
            && let Some(oldest) = remotes.unknown_peers.pop_front()
        {
            oldest.stop();
        }
        remotes.unknown_peers.push_back(Remote::start(id, &urls, &self.shared, true));
    }
}

impl Transport for Network {
    fn send(&self, to: MemberId, message: Message) {
        match self.any_remote(to) {
            Some(remote) => remote.send(message),
            None => tracing::debug!(%to, what = %message, "ignored message send request; unknown remote peer target"),
        }
    }

    fn capabilities(&self, member: MemberId) -> Capabilities {
        self.peer(member).map(|remote| remote.capabilities()).unwrap_or_default()
    }

    fn is_known_as_started_by(&self, peer: MemberId) -> bool {
        self.any_remote(peer).is_some_and(|remote| remote.knows_local_as_started())
    }

    fn members_of(&self, sender: MemberId) -> Option<SenderMembers> {
        sender_members::latest(&self.any_remote(sender)?)
    }

    fn snapshot_format(&self, of: MemberId) -> Format {
        self.any_remote(of).map_or(Format::Bbolt, |remote| remote.snapshots.format())
    }

    fn send_snapshot(&self, to: MemberId, message: Message, copy: StoreCopy) {
        match self.any_remote(to) {
            Some(remote) => drop(task::spawn(pipeline::send_snapshot(remote, message, copy))),
            None => {
                let inbox = self.shared.inbox.clone();
                // Delivery fails only if the driver has stopped.
                task::spawn(async move { inbox.deliver(Incoming::SnapshotSent { to, is_received: false }).await });
            }
        }
    }

    fn set_peers(&self, peers: &[Peer]) {
        let mut remotes = self.remotes.write().unwrap_or_else(PoisonError::into_inner);
        let mut previous = std::mem::take(&mut remotes.peers);
        for Peer { id, urls } in peers {
            let remote = match previous.remove(id) {
                Some(remote) => {
                    remote.set_urls(urls);
                    remote
                }
                None => Remote::start(*id, urls, &self.shared, false),
            };
            remotes.peers.insert(*id, remote);
        }
        previous.values().for_each(|remote| remote.stop());
        let Remotes { peers, unknown_peers } = &mut *remotes;
        unknown_peers.retain(|remote| {
            let is_unknown = !peers.contains_key(&remote.id())
                && self.shared.directory.status_of(remote.id()) != PeerStatus::Removed;
            if !is_unknown {
                remote.stop();
            }
            is_unknown
        });
        self.shared.has_peer_list.send_replace(true);
    }

    fn is_dialed_by(&self, member: MemberId) -> bool {
        self.peer(member).is_some_and(|peer| peer.has_dialed())
    }

    fn active_since(&self, member: MemberId) -> Option<Instant> {
        self.peer(member)?.active_since()
    }
}
