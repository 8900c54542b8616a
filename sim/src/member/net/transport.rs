//! One member's simulated transport for Raft messages and chunked snapshots. A snapshot may be interrupted, truncated
//! or corrupted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::integrity::SenderMembers;
use detcd_core::membership::Membership;
use detcd_core::raft::Message;
use detcd_io::clock::Instant;
use detcd_io::copier::{Format, StoreCopy};
use detcd_io::peer::codec::{self, Decoded, Envelope};
use detcd_io::peer::{Capabilities, Incoming, Peer, PeerProgram, SnapshotBody, SnapshotRefused, Transport};
use detcd_io::repair::MemberIds;
use prost::Message as _;
use tokio::sync::oneshot;

use super::{Net, Payload};
use crate::random::chance;

/// Timeout for sending a whole snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(20);
/// Snapshot chunk size, small enough that even a small snapshot can be interrupted.
const CHUNK_BYTES: usize = 8 << 10;
/// Corruption starts within this prefix, which holds the meta pages. Row bytes have no checksum in etcd's format.
const HEAD_BYTES: u64 = 8 << 10;
/// Length of the corrupted range.
const CORRUPT_BYTES: u64 = 64;

/// A member's transport over the simulated network.
pub(super) struct SimTransport {
    net: Net,
    slot: usize,
}

/// A fault injected into a snapshot in transit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum SnapshotFault {
    /// The snapshot ends at this offset, as if it were complete.
    Truncated(u64),
    /// Bytes starting at this offset are inverted.
    Corrupted(u64),
}

impl SimTransport {
    /// Creates the transport of the member at `place`.
    pub(super) const fn new(net: Net, slot: usize) -> Self {
        Self { net, slot }
    }
}

impl Net {
    /// Sends a snapshot to another member in chunks. Returns `None` if it was lost or rejected.
    async fn transfer_snapshot(&self, from: usize, to: MemberId, message: &Message, copy: StoreCopy) -> Option<()> {
        let (from, to, receiver_handle) = {
            let inner = self.lock();
            let (from, to) = (inner.endpoint(from), inner.route(from, to)?);
            let socket = &inner.sockets[to.slot];
            if socket.id != to.id || socket.has_removed(from.id) {
                return None;
            }
            (from, to, socket.receiver_handle.clone()?)
        };
        let bytes = Bytes::from(codec::to_proto(from.id, to.id, message).encode_to_vec());
        let (size, format) = (copy.size_bytes(), copy.format());
        let fault = self.draw_snapshot_fault(size);
        let link = (from.slot, to.slot);
        self.lock().trace.log(|| format!("{link:?}: {message}, {size} bytes as {format:?}, {fault:?}"));
        let Ok(Decoded::Message(Envelope { message, .. })) = codec::decode(bytes) else { return None };
        let Message::Snapshot { snapshot, .. } = &message else { return None };
        let mut chunks = ChunkStream { net: self, link, copy, fault, sent_bytes: 0 };
        let result = match format {
            Format::Bbolt => {
                let mut file = receiver_handle.begin(snapshot.mark.index)?;
                while let Some(chunk) = chunks.next_chunk().await? {
                    file.write(chunk).await.ok()?;
                }
                let (path, _permit) = file.finish().await.ok()?;
                self.deliver_snapshot(from.id, to.slot, message, SnapshotBody::File(path)).await?
            }
            Format::Rows => {
                let (sender, body, _permit) = receiver_handle.begin_rows()?;
                let forward_chunks = async move {
                    while let Some(Some(chunk)) = chunks.next_chunk().await
                        && sender.send(chunk).await.is_ok()
                    {}
                };
                tokio::join!(self.deliver_snapshot(from.id, to.slot, message, body), forward_chunks).0?
            }
        };
        self.lock().trace.log(|| format!("{link:?}: the snapshot: {result:?}"));
        self.transmit(to.slot, from.slot).await?;
        result.ok()
    }

    /// Delivers a snapshot to the member in a slot and returns its response.
    async fn deliver_snapshot(
        &self,
        from: MemberId,
        to: usize,
        message: Message,
        body: SnapshotBody,
    ) -> Option<Result<(), SnapshotRefused>> {
        let inbox = self.lock().sockets[to].inbox.clone()?;
        let (sender, receiver) = oneshot::channel();
        inbox.deliver(Incoming::Snapshot { from, message, store: body, responder: sender }).await.ok()?;
        receiver.await.ok()
    }

    /// Decides whether and how to corrupt the next snapshot.
    fn draw_snapshot_fault(&self, size: u64) -> Option<SnapshotFault> {
        let mut inner = self.lock();
        let fault_chance = inner.faults.snapshot_corruption;
        if size == 0 || !chance(&mut inner.rng, fault_chance) {
            return None;
        }
        let truncate = chance(&mut inner.rng, 500);
        let offset = inner.rng.draw(0, size - 1);
        Some(if truncate { SnapshotFault::Truncated(offset) } else { SnapshotFault::Corrupted(offset % HEAD_BYTES) })
    }
}

/// A snapshot in transit.
struct ChunkStream<'a> {
    net: &'a Net,
    link: (usize, usize),
    copy: StoreCopy,
    fault: Option<SnapshotFault>,
    sent_bytes: u64,
}

impl ChunkStream<'_> {
    /// Waits for the next chunk to arrive. Returns `Some(None)` at the end of the snapshot, and `None` if the
    /// connection is lost.
    async fn next_chunk(&mut self) -> Option<Option<Bytes>> {
        let end = if let Some(SnapshotFault::Truncated(offset)) = self.fault { offset } else { u64::MAX };
        let max_bytes = usize::try_from(end - self.sent_bytes).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        let chunk = self.copy.read(max_bytes).await.ok()?;
        if chunk.is_empty() {
            return Some(None);
        }
        self.net.transmit(self.link.0, self.link.1).await?;
        let chunk = if let Some(SnapshotFault::Corrupted(offset)) = self.fault {
            corrupt(&chunk, self.sent_bytes, offset)
        } else {
            chunk
        };
        self.sent_bytes += chunk.len() as u64;
        Some(Some(chunk))
    }
}

/// Inverts the bytes of a chunk that fall into the corrupted range. `begin` is the chunk's offset in the snapshot, and
/// the range starts at `offset`.
fn corrupt(chunk: &Bytes, chunk_start: u64, offset: u64) -> Bytes {
    let is_corrupt = |position: u64| offset <= position && position < offset + CORRUPT_BYTES;
    let bytes = chunk.iter().zip(chunk_start..);
    bytes.map(|(byte, position)| if is_corrupt(position) { !byte } else { *byte }).collect()
}

impl SimTransport {
    /// The applied membership of a running member. Reading it takes no simulated time.
    fn membership_of(&self, member: MemberId) -> Option<Arc<Membership>> {
        let slot = self.net.lock().sockets.iter().position(|socket| socket.id == member)?;
        Some(self.net.server_at(slot)?.0.store().membership())
    }
}

impl Transport for SimTransport {
    fn send(&self, to: MemberId, message: Message) {
        self.net.send(self.slot, to, &message);
    }

    fn capabilities(&self, member: MemberId) -> Capabilities {
        let inner = self.net.lock();
        let is_peer = inner.sockets[self.slot].id != member;
        let poses_as_etcd = is_peer && inner.sockets.iter().any(|socket| socket.id == member && socket.poses_as_etcd);
        let program = if poses_as_etcd { PeerProgram::Etcd } else { PeerProgram::Detcd };
        Capabilities { program, has_fast_failover: true }
    }

    fn is_known_as_started_by(&self, peer: MemberId) -> bool {
        let Some(membership) = self.membership_of(peer) else { return false };
        membership.get(self.net.id_at(self.slot)).is_some_and(|member| !member.client_urls.is_empty())
    }

    fn members_of(&self, sender: MemberId) -> Option<SenderMembers> {
        let known = MemberIds::of(&*self.membership_of(sender)?).to_known();
        Some(if self.capabilities(sender).program == PeerProgram::Etcd {
            SenderMembers::CurrentOnly(known.current)
        } else {
            SenderMembers::Complete(known)
        })
    }

    fn snapshot_format(&self, member: MemberId) -> Format {
        let by_parity = if member.0.is_multiple_of(2) { Format::Rows } else { Format::Bbolt };
        self.net.lock().snapshot_format.unwrap_or(by_parity)
    }

    fn send_snapshot(&self, to: MemberId, message: Message, copy: StoreCopy) {
        let net = self.net.clone();
        let slot = self.slot;
        // The task runs on the sender's node, so it dies with the sender.
        drop(tokio::spawn(async move {
            let transfer = tokio::time::timeout(SNAPSHOT_TIMEOUT, net.transfer_snapshot(slot, to, &message, copy));
            let is_received = transfer.await.ok().flatten().is_some();
            net.notify_local(slot, Payload::SnapshotSent(to, is_received));
        }));
    }

    fn set_peers(&self, peers: &[Peer]) {
        let slot_of = |peer: &Peer| peer.urls.iter().find_map(|url| self.net.slot_of(url));
        let peers = peers.iter().filter_map(|peer| Some((peer.id, slot_of(peer)?))).collect();
        self.net.set_peers(self.slot, &peers);
    }

    fn is_dialed_by(&self, member: MemberId) -> bool {
        self.net.is_dialed_by(self.slot, member)
    }

    fn active_since(&self, member: MemberId) -> Option<Instant> {
        self.net.active_since(self.slot, member)
    }
}
