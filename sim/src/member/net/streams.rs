//! The streams that each member keeps open to its peers, under the production [`Redial`] rules.
//!
//! They decide which peers count as connected, when a fast failover starts, and when a member learns of its removal. A
//! message does not need an open stream, because the real transport posts it otherwise.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::redial::{DIAL_TIMEOUT, Outcome, Redial};
use detcd_io::clock::Instant;
use detcd_io::peer::stream::Kind;
use detcd_io::peer::{Inbox, Incoming};
use detcd_services::config::PeerTimeouts;
use madsim::task::JoinHandle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{Inner, Net, batch_deadline};
use crate::random::chance;
use crate::record::leases::now;

/// Per-mille chance that an exit or a partition is silent, like a power failure or dropped packets.
pub(super) const SILENCE_CHANCE: u64 = 400;
/// Per-mille chance that a peer notices a reset late, and the maximum delay.
const LATE_CHANCE: u64 = 150;
const LATE_MILLIS_MAX: u64 = 200;
/// How long the listener of an exiting process may outlast its streams.
const LISTENER_MILLIS_MAX: u64 = 25;
const READ_TIMEOUT: Duration = PeerTimeouts::MIN.read;

/// What a member knows about one peer.
pub(super) struct Remote {
    /// The slot at which the member reaches it.
    pub(super) slot: usize,
    /// Since when at least one stream has been open.
    pub(super) active_since: Option<Instant>,
    open_streams: usize,
    readers: [JoinHandle<()>; Kind::ALL.len()],
}

/// The sending end of an open stream. Dropping it leaves the reader with silence.
pub(super) struct StreamWriter {
    reader: usize,
    /// Receives the time at which the reader sees the reset.
    reset: oneshot::Sender<Duration>,
}

/// How an address without a running member treats a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum ClosedPort {
    #[default]
    Refuses,
    ResetsUntil(Duration),
    Silent,
}

enum DialResult {
    Established { writer: usize, reset: oneshot::Receiver<Duration> },
    Removed,
    Refused,
    Failed,
    NoResponse,
}

impl Net {
    /// Starts and stops the stream readers of the member at `slot`. They pause and die with the calling node.
    pub(super) fn set_peers(&self, slot: usize, peers: &BTreeMap<MemberId, usize>) {
        let mut inner = self.lock();
        let removed: Vec<_> = inner.sockets[slot].peers.extract_if(.., |id, _| !peers.contains_key(id)).collect();
        for (_, remote) in removed {
            remote.readers.iter().for_each(JoinHandle::abort);
            inner.reset_streams(slot, remote.slot);
        }
        let socket = &mut inner.sockets[slot];
        let Some(inbox) = &socket.inbox else { return };
        for (&peer, &peer_slot) in peers {
            let spawn = |_| tokio::spawn(self.clone().run_reader(slot, peer, inbox.clone()));
            let start =
                || Remote { slot: peer_slot, active_since: None, open_streams: 0, readers: Kind::ALL.map(spawn) };
            socket.peers.entry(peer).or_insert_with(start).slot = peer_slot;
        }
    }

    async fn run_reader(self, slot: usize, peer: MemberId, inbox: Inbox) {
        let mut redial = Redial::default();
        while !inbox.is_closed() {
            let started = Instant::now();
            let outcome = self.dial_and_read(slot, peer, &inbox).await;
            let next = redial.on_ended(outcome, started.elapsed(), self.active_since(slot, peer).is_some());
            if next.reports_refusal {
                self.lock().trace.log(|| format!("{slot} is refused by {peer}"));
                let _ = inbox.deliver(Incoming::Refused { member: peer }).await;
            }
            sleep(next.delay).await;
        }
    }

    async fn dial_and_read(&self, slot: usize, peer: MemberId, inbox: &Inbox) -> Outcome {
        let latency = self.lock().draw_delay();
        sleep(latency).await;
        let result = self.lock().dial(slot, peer);
        sleep(if matches!(result, DialResult::NoResponse) { DIAL_TIMEOUT } else { latency }).await;
        match result {
            DialResult::Established { writer, reset } => {
                self.count_stream(slot, peer, 1);
                self.read(writer, slot, reset).await;
                self.count_stream(slot, peer, -1);
                Outcome::Lost
            }
            DialResult::Removed => {
                let _ = inbox.deliver(Incoming::Removed { by: peer }).await;
                Outcome::Failed
            }
            DialResult::Refused => Outcome::Refused,
            DialResult::Failed | DialResult::NoResponse => Outcome::Failed,
        }
    }

    /// Returns when the stream is reset, or its heartbeats have been missing for the read timeout.
    async fn read(&self, writer: usize, reader: usize, mut reset: oneshot::Receiver<Duration>) {
        let mut last_heartbeat = Instant::now();
        while last_heartbeat.elapsed() < READ_TIMEOUT {
            match timeout(READ_TIMEOUT / 3, &mut reset).await {
                Ok(Ok(due)) => return sleep(due.saturating_sub(now())).await,
                Ok(Err(_)) => return sleep(READ_TIMEOUT.saturating_sub(last_heartbeat.elapsed())).await,
                Err(_) if self.lock().is_silent(writer, reader) => {}
                Err(_) => last_heartbeat = Instant::now(),
            }
        }
    }

    fn count_stream(&self, slot: usize, peer: MemberId, change: isize) {
        if let Some(remote) = self.lock().sockets[slot].peers.get_mut(&peer) {
            remote.open_streams = remote.open_streams.strict_add_signed(change);
            remote.active_since = (0 < remote.open_streams).then(|| remote.active_since.unwrap_or_else(Instant::now));
        }
    }

    pub(super) fn active_since(&self, slot: usize, peer: MemberId) -> Option<Instant> {
        self.lock().sockets[slot].peers.get(&peer)?.active_since
    }

    /// The `(reader, writer)` slots of running peers between which a stream is not open.
    pub(crate) fn missing_streams(&self) -> Vec<(usize, usize)> {
        let inner = self.lock();
        let mut missing = Vec::new();
        for (reader, socket) in inner.sockets.iter().enumerate() {
            let closed = socket.peers.iter().filter(|(_, remote)| remote.open_streams < Kind::ALL.len());
            let running = closed.filter(|(id, remote)| {
                inner.sockets[remote.slot].id == **id && inner.sockets[remote.slot].inbox.is_some()
            });
            missing.extend(running.map(|(_, remote)| (reader, remote.slot)));
        }
        missing
    }

    /// From now on, the peers of an exiting member are always reset and refused.
    pub(crate) fn end_silent_exits(&self) {
        self.lock().silence_chance = 0;
    }

    /// May reset these blocked `(from, to)` links and refuse the redials of `to`, as a rejecting firewall does.
    pub fn maybe_refuse(&self, links: &[(usize, usize)]) {
        let inner = &mut *self.lock();
        if !chance(&mut inner.rng, inner.silence_chance) {
            inner.trace.log(|| format!("refused: {links:?}"));
            inner.is_partition_refusing = true;
            links.iter().for_each(|&(writer, reader)| inner.reset_streams(writer, reader));
        }
    }
}

impl Inner {
    fn dial(&mut self, reader: usize, peer: MemberId) -> DialResult {
        let Some(writer) = self.route(reader, peer).map(|endpoint| endpoint.slot) else { return DialResult::Failed };
        if self.is_partition_refusing && self.blocked_links.contains(&(writer, reader)) {
            return DialResult::Refused;
        }
        if self.is_silent(writer, reader) || self.blocked_links.contains(&(reader, writer)) {
            return DialResult::NoResponse;
        }
        let local = self.sockets[reader].id;
        let socket = &mut self.sockets[writer];
        if socket.inbox.is_none() {
            return match socket.closed_port {
                ClosedPort::ResetsUntil(end) if now() < end => DialResult::Failed,
                ClosedPort::ResetsUntil(_) | ClosedPort::Refuses => DialResult::Refused,
                ClosedPort::Silent => DialResult::NoResponse,
            };
        }
        if socket.has_removed(local) {
            return DialResult::Removed;
        }
        if socket.id != peer || !socket.peers.contains_key(&local) {
            return DialResult::Failed;
        }
        let (sender, reset) = oneshot::channel();
        socket.writers.retain(|stream| !stream.reset.is_closed());
        socket.writers.push(StreamWriter { reader, reset: sender });
        DialResult::Established { writer, reset }
    }

    fn is_silent(&self, writer: usize, reader: usize) -> bool {
        self.blocked_links.contains(&(writer, reader))
            || self.sockets[writer].is_paused
            || now() < self.links[writer][reader].stalled_until
    }

    /// The reset follows the messages that are in flight.
    pub(super) fn reset_streams(&mut self, writer: usize, reader: usize) {
        let streams: Vec<_> = self.sockets[writer].writers.extract_if(.., |stream| stream.reader == reader).collect();
        for stream in streams {
            let mut due = now().max(self.links[writer][reader].last_arrival) + self.draw_delay();
            if chance(&mut self.rng, LATE_CHANCE) {
                due += Duration::from_millis(self.rng.draw(1, LATE_MILLIS_MAX));
            }
            let _ = stream.reset.send(batch_deadline(due));
        }
    }

    /// Ends the streams of an exiting member, and draws what its port does from now on.
    pub(super) fn close_port(&mut self, slot: usize) -> ClosedPort {
        if chance(&mut self.rng, self.silence_chance) {
            return ClosedPort::Silent;
        }
        for reader in 0..self.sockets.len() {
            if !self.blocked_links.contains(&(slot, reader)) {
                self.reset_streams(slot, reader);
            }
        }
        ClosedPort::ResetsUntil(now() + Duration::from_millis(self.rng.draw(0, LISTENER_MILLIS_MAX)))
    }
}
