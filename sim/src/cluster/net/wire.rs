//! One member's simulated transport for Raft messages and chunked snapshots. A snapshot may be interrupted, truncated
//! or corrupted.

use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_io::clock::Instant;
use detcd_io::copier::{Format, StoreCopy};
use detcd_io::peer::codec::{self, Envelope, Received};
use detcd_io::peer::{Incoming, Peer, SentStore, SnapshotRefused, Transport};
use prost::Message as _;
use tokio::sync::oneshot;

use super::{Content, Net};
use crate::options::chance;

/// Timeout for sending a whole snapshot.
const SHIPPING_PATIENCE: Duration = Duration::from_secs(20);
/// Snapshot chunk size, small enough that even a small snapshot can be interrupted.
const PIECE_BYTES: usize = 8 << 10;
/// Corruption starts within this prefix, which holds the meta pages. Row bytes have no checksum in etcd's format.
const HEAD_BYTES: u64 = 8 << 10;
/// Length of the corrupted range.
const WOUND_BYTES: u64 = 64;

/// A member's transport over the simulated network.
pub(super) struct Wire {
    net: Net,
    place: usize,
}

/// A fault injected into a snapshot in transit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Spoilt {
    /// The snapshot ends at this offset, as if it were complete.
    Short(u64),
    /// Bytes starting at this offset are inverted.
    Hurt(u64),
}

impl Wire {
    /// Creates the transport of the member at `place`.
    pub(super) const fn new(net: Net, place: usize) -> Self {
        Self { net, place }
    }
}

impl Net {
    /// Sends a snapshot to another member in chunks. Returns `None` if it was lost or rejected.
    async fn ship(&self, (from, to): (usize, MemberId), message: &Message, copy: StoreCopy) -> Option<()> {
        let (from, to, receiver_handle) = {
            let inner = self.look();
            let (from, to) = (inner.end(from), inner.route(from, to)?);
            let socket = &inner.sockets[to.place];
            if socket.id != to.id || socket.has_removed(from.id) {
                return None;
            }
            (from, to, socket.receiver_handle.clone()?)
        };
        let bytes = Bytes::from(codec::wire(from.id, to.id, message).encode_to_vec());
        let (size, format) = (copy.size_bytes(), copy.format());
        let spoilt = self.spoil(size);
        let way = (from.place, to.place);
        self.look().trace.line(|| format!("{way:?}: {message}, {size} bytes as {format:?}, {spoilt:?}"));
        let Ok(Received::Message(Envelope { message, .. })) = codec::read(bytes) else { return None };
        let Message::Snapshot { snapshot, .. } = &message else { return None };
        let mut pieces = Pieces { net: self, way, copy, spoilt, sent: 0 };
        let answered = match format {
            Format::Bbolt => {
                let mut file = receiver_handle.begin(snapshot.mark.index)?;
                while let Some(piece) = pieces.next().await? {
                    file.write(piece).await.ok()?;
                }
                let (path, _turn) = file.finish().await.ok()?;
                self.hand_over((from.id, to.place), message, SentStore::File(path)).await?
            }
            Format::Rows => {
                let (parts, store, _turn) = receiver_handle.begin_rows()?;
                let passing = async move {
                    while let Some(Some(piece)) = pieces.next().await
                        && parts.send(piece).await.is_ok()
                    {}
                };
                tokio::join!(self.hand_over((from.id, to.place), message, store), passing).0?
            }
        };
        self.look().trace.line(|| format!("{way:?}: the snapshot: {answered:?}"));
        self.cross(to.place, from.place).await?;
        answered.ok()
    }

    /// Delivers a snapshot to the member in a slot and returns its response.
    async fn hand_over(
        &self,
        (from, to): (MemberId, usize),
        message: Message,
        store: SentStore,
    ) -> Option<Result<(), SnapshotRefused>> {
        let inbox = self.look().sockets[to].inbox.clone()?;
        let (answer, answered) = oneshot::channel();
        inbox.deliver(Incoming::Snapshot { from, message, store, answer }).await.ok()?;
        answered.await.ok()
    }

    /// Decides whether and how to corrupt the next snapshot.
    fn spoil(&self, size: u64) -> Option<Spoilt> {
        let mut inner = self.look();
        let spoil = inner.weather.spoil;
        if size == 0 || !chance(&mut inner.dice, spoil) {
            return None;
        }
        let (short, at) = (chance(&mut inner.dice, 500), inner.dice.draw(0, size - 1));
        Some(if short { Spoilt::Short(at) } else { Spoilt::Hurt(at % HEAD_BYTES) })
    }
}

/// A snapshot in transit.
struct Pieces<'a> {
    net: &'a Net,
    way: (usize, usize),
    copy: StoreCopy,
    spoilt: Option<Spoilt>,
    sent: u64,
}

impl Pieces<'_> {
    /// Waits for the next chunk to arrive. Returns `Some(None)` at the end of the snapshot, and `None` if the
    /// connection is lost.
    async fn next(&mut self) -> Option<Option<Bytes>> {
        let end = if let Some(Spoilt::Short(at)) = self.spoilt { at } else { u64::MAX };
        let room = usize::try_from(end - self.sent).unwrap_or(usize::MAX).min(PIECE_BYTES);
        let piece = self.copy.read(self.sent, room).await.ok()?;
        if piece.is_empty() {
            return Some(None);
        }
        self.net.cross(self.way.0, self.way.1).await?;
        let piece = if let Some(Spoilt::Hurt(at)) = self.spoilt { hurt(&piece, self.sent, at) } else { piece };
        self.sent += piece.len() as u64;
        Some(Some(piece))
    }
}

/// Inverts the bytes of a chunk that fall into the corrupted range. `begin` is the chunk's offset in the snapshot, and
/// the range starts at `at`.
fn hurt(piece: &Bytes, begin: u64, at: u64) -> Bytes {
    let is_hurt = |place: u64| at <= place && place < at + WOUND_BYTES;
    let bytes = piece.iter().zip(begin..);
    bytes.map(|(byte, place)| if is_hurt(place) { !byte } else { *byte }).collect()
}

impl Transport for Wire {
    fn send(&self, to: MemberId, message: Message) {
        self.net.send(self.place, to, &message);
    }

    fn snapshot_format(&self, of: MemberId) -> Format {
        let its_own = if of.0.is_multiple_of(2) { Format::Rows } else { Format::Bbolt };
        self.net.look().snapshot_format.unwrap_or(its_own)
    }

    fn send_snapshot(&self, to: MemberId, message: Message, copy: StoreCopy) {
        let (net, place) = (self.net.clone(), self.place);
        // The task runs on the sender's node, so it dies with the sender.
        drop(tokio::spawn(async move {
            let shipping = tokio::time::timeout(SHIPPING_PATIENCE, net.ship((place, to), &message, copy));
            let is_received = shipping.await.ok().flatten().is_some();
            net.tell(place, Content::SnapshotEnded(to, is_received));
        }));
    }

    fn set_peers(&self, peers: &[Peer]) {
        let place_of = |peer: &Peer| peer.urls.iter().find_map(|url| self.net.place_of(url));
        let peers = peers.iter().filter_map(|peer| Some((peer.id, place_of(peer)?))).collect();
        self.net.look().sockets[self.place].peers = peers;
    }

    fn active_since(&self, member: MemberId) -> Option<Instant> {
        let inner = self.net.look();
        let place = inner.route(self.place, member)?.place;
        let socket = &inner.sockets[place];
        socket.since.filter(|_| socket.id == member && !inner.cut.contains(&(place, self.place)))
    }
}
