//! Messages that travel on their own, and so may be lost, duplicated or reordered.

use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_io::peer::Incoming;
use detcd_io::peer::codec::{self, Decoded};
use detcd_io::peer::limits::STREAM_MESSAGES_MAX;

use super::{Endpoint, Inner, MessageOutcome, Packet, Payload};
use crate::random::chance;
use crate::record::leases::now;

/// Maximum extra delay of a stray message.
const STRAY_MILLIS_MAX: u64 = 4_000;
/// Maximum extra delay of a reordered message.
const REORDER_MICROS_MAX: u64 = 30_000;

impl Inner {
    pub(super) fn draw_outcome(&mut self, link: (usize, usize), bytes: usize) -> MessageOutcome {
        let is_cut = self.drops(link, bytes);
        let is_lost = self.draw_link_fault(link.0, link.1) || chance(&mut self.rng, self.faults.loss);
        let has_receiver = self.sockets[link.1].inbox.as_ref().is_some_and(|inbox| !inbox.is_closed());
        let is_full = STREAM_MESSAGES_MAX <= self.links[link.0][link.1].in_flight;
        if is_cut {
            MessageOutcome::Cut
        } else if !has_receiver {
            MessageOutcome::NoReceiver
        } else if is_full {
            MessageOutcome::Full
        } else if is_lost {
            MessageOutcome::Lost
        } else {
            MessageOutcome::Sent
        }
    }

    /// Queues a message, and possibly a duplicate.
    pub(super) fn dispatch(&mut self, from: Endpoint, to: Endpoint, bytes: &Bytes, message: &Message) {
        // A duplicated proposal would be applied twice. Neither our transport nor etcd's resends proposals.
        let may_duplicate = !matches!(message, Message::Propose { .. });
        let number = self.sequence;
        let copies = 1 + u64::from(chance(&mut self.rng, self.faults.duplicate) && may_duplicate);
        for copy in 0..copies {
            let due = if chance(&mut self.rng, self.faults.stray) {
                now() + self.draw_delay() + Duration::from_millis(self.rng.draw(1, STRAY_MILLIS_MAX))
            } else if copy > 0 || chance(&mut self.rng, self.faults.reorder) {
                now() + self.draw_delay() + Duration::from_micros(self.rng.draw(1, REORDER_MICROS_MAX))
            } else {
                self.arrival_in_order((from.slot, to.slot), bytes.len())
            };
            self.enqueue(Packet { from, to, payload: Payload::Bytes(bytes.clone()), number }, due);
        }
    }

    pub(super) fn enqueue(&mut self, packet: Packet, due: Duration) {
        self.links[packet.from.slot][packet.to.slot].in_flight += 1;
        self.sequence += 1;
        self.queue.insert((due, self.sequence), packet);
    }

    pub(super) fn deliver(&mut self, packet: Packet) {
        let (from, to) = (packet.from, packet.to);
        let link = (from.slot, to.slot);
        let number = packet.number;
        self.links[link.0][link.1].in_flight -= 1;
        let is_cut = self.blocked_links.contains(&link);
        let should_buffer = self.faults.buffers_while_paused;
        let socket = &mut self.sockets[to.slot];
        if socket.is_paused {
            let has_capacity = socket.buffered.len() < STREAM_MESSAGES_MAX;
            if should_buffer && has_capacity && !is_cut {
                socket.buffered.push(packet);
            }
            return self.trace_delivery(link, number, MessageOutcome::Held);
        }
        let is_addressee = socket.id == to.id;
        let Some(inbox) = socket.inbox.as_ref().filter(|_| !is_cut && is_addressee) else {
            return self.trace_delivery(
                link,
                number,
                if is_cut { MessageOutcome::Cut } else { MessageOutcome::NoReceiver },
            );
        };
        let incoming = match packet.payload {
            Payload::Unreachable(member) => Incoming::Unreachable { member },
            Payload::SnapshotSent(to, is_received) => Incoming::SnapshotSent { to, is_received },
            // Messages from a removed member are dropped. It learns of its removal when it requests a stream.
            Payload::Bytes(_) if socket.has_removed(from.id) => {
                return self.trace_delivery(link, number, MessageOutcome::Removed);
            }
            Payload::Bytes(bytes) => match decode_message(bytes, from.id, to.id) {
                Ok(message) => Incoming::Message { from: from.id, message },
                Err(error) => return self.on_bad_message(link, &error),
            },
        };
        // A full inbox drops the message. The real transport leaves it in the sender's bounded queue.
        let is_accepted = inbox.try_deliver(incoming);
        self.trace_delivery(link, number, if is_accepted { MessageOutcome::Arrived } else { MessageOutcome::Full });
    }
}

/// Decodes a Raft message and checks that it is valid on this link.
fn decode_message(bytes: Bytes, remote: MemberId, local: MemberId) -> Result<Message, String> {
    let received: Decoded = codec::decode(bytes).map_err(|error| error.to_string())?;
    let message = received.accept_from(remote, local).map_err(|dropped| dropped.to_string())?;
    message.ok_or_else(|| "no Raft message".to_owned())
}
