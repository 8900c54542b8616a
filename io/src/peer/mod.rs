//! etcd's peer protocol, independent of sockets.
//!
//! The driver sends through a [`Transport`] and receives from an [`InboxReceiver`]. The binary's transport is HTTP
//! (`server/node/src/peer`), and the simulator's is its own network. Both carry the bytes that this module encodes
//! and decodes.
//!
//! Invariants:
//!
//! - No transport call blocks.
//! - Every queue is bounded in messages and in bytes ([`limits`]).
//! - Messages may be lost, duplicated or reordered, which Raft tolerates.
//! - Input that no correct member could have sent is rejected with a typed error, before memory grows by more than the
//!   bytes received.
//!
//! Suggested reading order:
//!
//! - this file: the transport interface
//! - [`directory`]: the known peers
//! - [`mod@inbox`] and [`outbox`]: the queues
//! - [`codec`]: message encoding, decoding and size checks
//! - [`stream`] and [`msgappv2`]: framing
//! - [`stream_writer`] and [`stream_reader`]: both ends of a stream, over the host's connection
//! - [`snapshot_receiver`]: incoming snapshots

pub mod body_budget;
pub mod codec;
pub mod directory;
pub mod fuzz;
pub mod inbox;
pub mod limits;
pub mod msgappv2;
pub mod outbox;
mod size_check;
pub mod snapshot_fuzz;
pub mod snapshot_head;
pub mod snapshot_receiver;
pub mod stream;
pub mod stream_reader;
pub mod stream_writer;

use std::path::PathBuf;

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::integrity::SenderMembers;
use detcd_core::raft::Message;
use tokio::sync::{mpsc, oneshot};

use crate::clock::Instant;
use crate::copier::{Format, StoreCopy};

pub use directory::{Directory, PeerStatus};
pub use inbox::{Inbox, InboxReceiver, inbox, inbox_with_budget};

/// An event from the transport to the driver.
#[derive(Debug)]
pub enum Incoming {
    /// A Raft message from a peer.
    Message { from: MemberId, message: Message },
    /// A message to this peer could not be sent.
    Unreachable { member: MemberId },
    /// The streams from this peer were lost, and it refused the reconnect. Its process has probably exited.
    Refused { member: MemberId },
    /// An outgoing snapshot transfer finished.
    SnapshotSent {
        to: MemberId,
        /// Whether the recipient accepted it.
        is_received: bool,
    },
    /// A peer reports that this member was removed from the cluster.
    Removed {
        /// The reporting peer.
        by: MemberId,
    },
    /// A snapshot from the leader.
    Snapshot {
        from: MemberId,
        /// The Raft message, with the snapshot's log position and configuration.
        message: Message,
        store: SnapshotBody,
        /// The response to the sender. If it is dropped, the sender gets a "server stopped" error.
        responder: oneshot::Sender<Result<(), SnapshotRefused>>,
    },
}

/// The store data of an incoming snapshot.
#[derive(Debug)]
pub enum SnapshotBody {
    /// A complete bbolt file, synced along with its directory entry. The recipient is responsible for removing it.
    File(PathBuf),
    /// A row stream that is still arriving. Dropping it cancels the transfer.
    Rows(mpsc::Receiver<Bytes>),
}

/// Why a snapshot was rejected. The message is returned to its sender.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SnapshotRefused {
    /// The sender was removed from the cluster.
    #[error("cannot process message from removed member")]
    Removed,
    #[error("etcdserver: server stopped")]
    Stopping,
    /// Any other reason.
    #[error("{0}")]
    Refused(String),
}

/// A peer's ID and addresses.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Peer {
    pub id: MemberId,
    /// Peer URLs that [`Url`](crate::boot::url::Url) accepts. They are tried in rotation.
    pub urls: Vec<String>,
}

/// The program that a peer runs.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum PeerProgram {
    /// The peer has not connected yet. Each caller must choose the assumption that is safe for it.
    #[default]
    Unknown,
    Etcd,
    Detcd,
}

/// What a peer is and does. No field implies another.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Capabilities {
    pub program: PeerProgram,
    /// Whether it follows the rules of [`detcd_core::raft::failover`].
    pub has_fast_failover: bool,
}

/// Sends the driver's messages to peers. No call blocks: if a queue is full, the message is dropped and reported as
/// [`Incoming::Unreachable`].
pub trait Transport: Send + Sync + 'static {
    /// Sends a message.
    fn send(&self, to: MemberId, message: Message);

    /// What a peer announced when it last opened a stream to this member. The default if it has opened none.
    fn capabilities(&self, _member: MemberId) -> Capabilities {
        Capabilities::default()
    }

    /// Whether a peer reports that this member has published its attributes, and so has run before. etcd and earlier
    /// releases never report it.
    fn is_known_as_started_by(&self, _peer: MemberId) -> bool {
        false
    }

    /// The member IDs that the sender of a message last reported, or `None` if it has not yet. A call may start a
    /// request, whose response later calls return.
    fn members_of(&self, _sender: MemberId) -> Option<SenderMembers> {
        None
    }

    /// The snapshot format that a peer is known to accept.
    fn snapshot_format(&self, _member: MemberId) -> Format {
        Format::Bbolt
    }

    /// Sends a snapshot message with a store copy that includes the message's log position. The result is reported as
    /// [`Incoming::SnapshotSent`].
    fn send_snapshot(&self, to: MemberId, message: Message, copy: StoreCopy);

    /// Sets the peers, excluding this member. Idempotent. Connections to peers that are no longer listed are flushed
    /// and closed.
    fn set_peers(&self, peers: &[Peer]);

    /// Since when the connection from this peer has been active. `None` if it is not connected.
    fn active_since(&self, member: MemberId) -> Option<Instant>;

    /// Whether this peer has dialed the member and holds a stream open.
    fn is_dialed_by(&self, _: MemberId) -> bool {
        false
    }
}

/// A transport without peers, which drops every message.
#[derive(Clone, Copy, Debug)]
pub struct NoPeers;

impl Transport for NoPeers {
    fn send(&self, _: MemberId, _: Message) {}

    fn send_snapshot(&self, _: MemberId, _: Message, _: StoreCopy) {}

    fn set_peers(&self, _: &[Peer]) {}

    fn active_since(&self, _: MemberId) -> Option<Instant> {
        None
    }
}
