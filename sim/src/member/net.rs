//! The simulated peer network, which delays, duplicates, reorders and drops messages as determined by the seed.
//!
//! A slot is an address, and the member behind it changes with the membership. Like the real transport, each member
//! sends to the addresses that it knows, and a message for a member that has left its address is dropped. A removed
//! member learns of its removal from the peers that it still dials.
//!
//! Messages travel in wire format, on `streams` or as datagrams. A datagram stands for a POST while no stream is open.
//! Some runs send only datagrams, which allows any order of arrival. One task delivers them. Faults are chosen when a
//! datagram is sent, and whether the receiver is present is decided on arrival. The sender is notified of some losses,
//! but not all. Each link is bounded and drops datagrams when it is full.

mod connection;
mod datagrams;
mod dns;
mod streams;
mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::raft::Message;
use detcd_io::boot::identity::initial_members;
use detcd_io::boot::options::parse_members;
use detcd_io::clock::{DeadlineTimer, Instant};
use detcd_io::copier::Format;
use detcd_io::entropy::Entropy;
use detcd_io::peer::codec;
use detcd_io::peer::snapshot_receiver::SnapshotReceiverHandle;
use detcd_io::peer::{Directory, Inbox, PeerStatus, Transport};
use detcd_member::host::PeerEndpoint;
use detcd_services::context::ServerContext;
use madsim::runtime::NodeHandle;
use prost::Message as _;
use tokio::sync::Notify;

use self::connection::SentMessage;
use self::streams::{AcceptedStream, ClosedPort, Remote, SILENCE_CHANCE};
use self::transport::SimTransport;
use super::node_config::{initial_cluster, peer_url};
use crate::check::consensus::ConsensusLedger;
use crate::check::{Invariant, Violation};
use crate::machine::store::SimBackend;
use crate::random::{chance, rng_for};
use crate::record::Trace;
use crate::record::leases::now;
use crate::record::timeline::TraceEvent;
use crate::scenario::cluster::{ClusterOptions, NetworkFaults};

/// The default of `--initial-cluster-token`.
const TOKEN: &str = "etcd-cluster";
/// Per-mille chance that the sender is notified of a lost message.
const LOSS_REPORT_CHANCE: u64 = 300;
/// Packets that are due within the same window are delivered together.
const BATCH_WINDOW: Duration = Duration::from_millis(1);
/// Longer than the read timeout of a stream.
const STALL_MILLIS_MAX: u64 = 7_000;
const NARROW_BYTES_MAX: usize = 300;
/// When the delivery task polls an empty queue.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to the simulated network. Clones share the same state.
#[derive(Clone)]
pub struct Net {
    inner: Arc<Mutex<Inner>>,
    changed: Arc<Notify>,
    ledger: ConsensusLedger,
}

struct Inner {
    faults: NetworkFaults,
    snapshot_format: Option<Format>,
    sends_datagrams: bool,
    rng: Entropy,
    sockets: Vec<Socket>,
    blocked_links: BTreeSet<(usize, usize)>,
    /// The links that drop packets above [`NARROW_BYTES_MAX`].
    narrow_links: BTreeSet<(usize, usize)>,
    /// Whether the blocked links refuse connections.
    is_partition_refusing: bool,
    silence_chance: u64,
    stale_dns: BTreeMap<(usize, usize), usize>,
    /// The state of each directed link, indexed by source slot and then by destination slot.
    links: Vec<Vec<LinkState>>,
    queue: BTreeMap<(Duration, u64), Packet>,
    /// When the delivery task next polls the queue, unless it is woken earlier.
    next_poll: Duration,
    sequence: u64,
    trace: Trace,
    violation: Option<Violation>,
}

/// One member's end of the network.
#[derive(Default)]
struct Socket {
    id: MemberId,
    /// Whether its peers take this member for etcd.
    poses_as_etcd: bool,
    inbox: Option<Inbox>,
    closed_port: ClosedPort,
    writers: Vec<AcceptedStream>,
    is_paused: bool,
    buffered: Vec<Packet>,
    receiver_handle: Option<SnapshotReceiverHandle>,
    peers: BTreeMap<MemberId, Remote>,
    directory: Option<Directory>,
    server: Option<(ServerContext<SimBackend>, NodeHandle)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct LinkState {
    last_arrival: Duration,
    stalled_until: Duration,
    in_flight: usize,
}

/// A member and its slot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Endpoint {
    slot: usize,
    id: MemberId,
}

/// A message or notification in flight.
struct Packet {
    from: Endpoint,
    to: Endpoint,
    payload: Payload,
    /// The message's sequence number, or zero for a notification.
    number: u64,
}

enum Payload {
    Bytes(Bytes),
    /// Local notification that a message did not reach this member.
    Unreachable(MemberId),
    /// Local notification of whether this member received a snapshot.
    SnapshotSent(MemberId, bool),
}

/// The result of sending or delivering a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum MessageOutcome {
    Sent,
    Streamed,
    Lost,
    NoReceiver,
    Cut,
    Full,
    Held,
    Arrived,
    Removed,
}

impl MessageOutcome {
    /// The label shown in the timeline.
    const fn label(self) -> &'static str {
        match self {
            Self::Sent | Self::Streamed => "sent",
            Self::Lost => "lost",
            Self::NoReceiver => "no receiver",
            Self::Cut => "cut",
            Self::Full => "full",
            Self::Held => "held",
            Self::Arrived => "arrived",
            Self::Removed => "removed",
        }
    }
}

/// Rounds a due time up to the end of its batch window. Packets in one window arrive together and in order, so a driver
/// handles them in one step.
fn batch_deadline(due: Duration) -> Duration {
    let windows = due.as_nanos() / BATCH_WINDOW.as_nanos() + 1;
    BATCH_WINDOW * u32::try_from(windows).unwrap_or(u32::MAX)
}

impl Net {
    /// Creates a network whose slots are all empty.
    #[must_use]
    pub fn new(options: &ClusterOptions, seed: u64, ledger: ConsensusLedger, trace: Trace) -> Self {
        let slot_count = options.slot_count();
        let inner = Inner {
            faults: NetworkFaults::HEALTHY,
            snapshot_format: options.snapshot_format,
            sends_datagrams: options.sends_datagrams,
            rng: rng_for(seed, "net"),
            sockets: (0..slot_count).map(|_| Socket::default()).collect(),
            blocked_links: BTreeSet::new(),
            narrow_links: BTreeSet::new(),
            is_partition_refusing: false,
            silence_chance: SILENCE_CHANCE,
            stale_dns: BTreeMap::new(),
            links: vec![vec![LinkState::default(); slot_count]; slot_count],
            queue: BTreeMap::new(),
            next_poll: Duration::ZERO,
            sequence: 0,
            trace,
            violation: None,
        };
        Self { inner: Arc::new(Mutex::new(inner)), changed: Arc::new(Notify::new()), ledger }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[must_use]
    pub fn slot_count(&self) -> usize {
        self.lock().sockets.len()
    }

    /// Returns the current or most recent member of every slot that has had one.
    #[must_use]
    pub fn ids(&self) -> Vec<MemberId> {
        self.lock().sockets.iter().map(|socket| socket.id).filter(|id| id.0 != 0).collect()
    }

    /// Returns the current or most recent member at `slot`, or zero if there has been none.
    #[must_use]
    pub fn id_at(&self, slot: usize) -> MemberId {
        self.lock().sockets[slot].id
    }

    /// Sets whether the member at `slot` looks like etcd to its peers. It still runs detcd.
    pub(crate) fn set_poses_as_etcd(&self, slot: usize, poses_as_etcd: bool) {
        self.lock().sockets[slot].poses_as_etcd = poses_as_etcd;
    }

    /// Whether the member at `slot` knows no peers.
    #[must_use]
    pub fn has_no_peers(&self, slot: usize) -> bool {
        self.lock().sockets[slot].peers.is_empty()
    }

    /// Returns the slot with this peer URL.
    #[must_use]
    pub fn slot_of(&self, url: &str) -> Option<usize> {
        (0..self.slot_count()).find(|slot| peer_url(*slot) == url)
    }

    /// Checks that all delivered messages were valid.
    ///
    /// # Errors
    /// The violation for the first invalid message.
    pub fn check(&self) -> Result<(), Violation> {
        self.lock().violation.clone().map_or(Ok(()), Err)
    }

    /// Connects a new incarnation of the member at `slot`.
    #[must_use]
    pub fn join(&self, slot: usize, endpoint: PeerEndpoint<SimBackend>) -> Arc<dyn Transport> {
        let socket = &mut self.lock().sockets[slot];
        *socket = Socket {
            id: endpoint.directory.member(),
            is_paused: socket.is_paused,
            inbox: Some(endpoint.inbox),
            receiver_handle: Some(endpoint.snapshots),
            directory: Some(endpoint.directory),
            ..Socket::default()
        };
        Arc::new(SimTransport::new(self.clone(), slot))
    }

    /// Makes the member at `slot` available for non-Raft calls.
    pub fn register_server(&self, slot: usize, member: ServerContext<SimBackend>, node: NodeHandle) {
        self.lock().sockets[slot].server = Some((member, node));
    }

    /// Returns the server and node at `slot`, if a member is running there.
    #[must_use]
    pub fn server_at(&self, slot: usize) -> Option<(ServerContext<SimBackend>, NodeHandle)> {
        self.lock().sockets[slot].server.clone()
    }

    /// Calls `visit` with the slot and server of every running member.
    pub fn visit(&self, mut visit: impl FnMut(usize, &ServerContext<SimBackend>)) {
        for (slot, socket) in self.lock().sockets.iter().enumerate() {
            if let Some((member, _)) = &socket.server {
                visit(slot, member);
            }
        }
    }

    /// Disconnects the member at `slot`.
    pub fn leave(&self, slot: usize) {
        let mut inner = self.lock();
        let closed_port = inner.close_port(slot);
        let socket = &mut inner.sockets[slot];
        *socket = Socket { id: socket.id, closed_port, ..Socket::default() };
    }

    /// Ends the run. The members hold the network and it holds them, so they and their disks would leak.
    pub(crate) fn release_members(&self) {
        let sockets: Vec<_> = self.lock().sockets.iter_mut().map(std::mem::take).collect();
        drop(sockets);
    }

    /// Stops delivery to the member at `slot`.
    pub fn pause(&self, slot: usize) {
        self.lock().sockets[slot].is_paused = true;
    }

    /// Resumes delivery, starting with the packets buffered during the pause.
    pub fn resume(&self, slot: usize) {
        let mut inner = self.lock();
        let socket = &mut inner.sockets[slot];
        socket.is_paused = false;
        for packet in std::mem::take(&mut socket.buffered) {
            inner.enqueue(packet, Duration::ZERO);
        }
        self.wake(inner);
    }

    /// Sets the faults that apply to messages from now on.
    pub fn set_faults(&self, faults: NetworkFaults) {
        let mut inner = self.lock();
        inner.faults = faults;
        inner.trace.log(|| format!("weather: {faults:?}"));
    }

    /// Blocks exactly these directed links, given as `(from, to)` slots.
    pub fn partition(&self, links: &[(usize, usize)]) {
        let mut inner = self.lock();
        inner.trace.log(|| format!("cut: {links:?}"));
        inner.trace.record_event(|| TraceEvent::Partition(links.to_vec()));
        inner.blocked_links = links.iter().copied().collect();
    }

    /// Makes these directed links drop large packets, as with a wrong MTU. One of them blocks its stream.
    pub(crate) fn narrow(&self, links: &[(usize, usize)]) {
        self.lock().narrow_links = links.iter().copied().collect();
    }

    pub(crate) fn drops(&self, link: (usize, usize), bytes: usize) -> bool {
        self.lock().drops(link, bytes)
    }

    /// Unblocks all links.
    pub fn heal_partition(&self) {
        let mut inner = self.lock();
        inner.trace.log(|| "mended".to_owned());
        inner.trace.record_event(|| TraceEvent::Partition(Vec::new()));
        inner.blocked_links.clear();
        inner.narrow_links.clear();
        inner.is_partition_refusing = false;
    }

    /// Whether a stall or a lack of bandwidth still delays a message by more than `delay`.
    pub(crate) fn has_backlog(&self, delay: Duration) -> bool {
        self.lock().links.iter().flatten().any(|link| now() + delay < link.last_arrival.max(link.stalled_until))
    }

    /// Simulates one direction of a non-Raft call between two members. Returns `None` if it is lost.
    pub async fn transmit(&self, from: usize, to: usize) -> Option<()> {
        let delay = {
            let mut inner = self.lock();
            if inner.blocked_links.contains(&(from, to)) {
                return None;
            }
            let loss = inner.faults.loss;
            if chance(&mut inner.rng, loss) {
                return None;
            }
            inner.draw_delay()
        };
        tokio::time::sleep(delay).await;
        Some(())
    }

    fn send(&self, from: usize, to: MemberId, message: &Message) {
        let mut inner = self.lock();
        let from = inner.endpoint(from);
        // Members with conflicting logs would exchange messages forever.
        if !self.ledger.on_send(from.id, to, message) {
            return;
        }
        let Some(to) = inner.route(from.slot, to) else { return };
        let bytes = encode_message(from.id, to.id, message);
        inner.sequence += 1;
        let crc = crc32c::crc32c(&bytes);
        let streamed = inner.stream(from.slot, to.id, message, SentMessage { number: inner.sequence, crc });
        let outcome = streamed.unwrap_or_else(|| inner.draw_outcome((from.slot, to.slot), bytes.len()));
        let hash_inputs = [inner.sequence, from.slot as u64, to.slot as u64, outcome as u64, crc.into()];
        inner.trace.log_values(&hash_inputs, || {
            format!("{} -> {} {}: {outcome:?} {message}", from.slot, to.slot, hash_inputs[0])
        });
        inner.add_to_timeline(hash_inputs[0], outcome, || TraceEvent::Sent {
            number: hash_inputs[0],
            from: from.slot,
            to: to.slot,
            text: message.to_string(),
        });
        match outcome {
            MessageOutcome::Streamed => return,
            MessageOutcome::Sent => inner.dispatch(from, to, &bytes, message),
            MessageOutcome::Held | MessageOutcome::Arrived | MessageOutcome::Removed => {
                unreachable!("this outcome is only decided on delivery")
            }
            MessageOutcome::Lost | MessageOutcome::Cut if !chance(&mut inner.rng, LOSS_REPORT_CHANCE) => return,
            MessageOutcome::Lost | MessageOutcome::Cut | MessageOutcome::NoReceiver | MessageOutcome::Full => {
                let delay = inner.draw_delay();
                inner
                    .enqueue(Packet { from, to: from, payload: Payload::Unreachable(to.id), number: 0 }, now() + delay);
            }
        }
        self.wake(inner);
    }

    /// Delivers a local notification to the member at `slot` after a short delay.
    fn notify_local(&self, slot: usize, payload: Payload) {
        let mut inner = self.lock();
        let due = now() + inner.draw_delay();
        let local = inner.endpoint(slot);
        inner.enqueue(Packet { from: local, to: local, payload, number: 0 }, due);
        self.wake(inner);
    }

    /// Wakes the delivery task if a packet is due before its next poll.
    fn wake(&self, inner: MutexGuard<'_, Inner>) {
        let is_early = inner.queue.first_key_value().is_some_and(|(key, _)| batch_deadline(key.0) < inner.next_poll);
        drop(inner);
        if is_early {
            self.changed.notify_one();
        }
    }

    /// The delivery task. Never returns.
    pub async fn run(self) {
        let mut timer = DeadlineTimer::default();
        loop {
            let current_time = now();
            let next = {
                let mut inner = self.lock();
                while let Some(entry) = inner.queue.first_entry().filter(|entry| entry.key().0 <= current_time) {
                    let packet = entry.remove();
                    inner.deliver(packet);
                }
                let due = inner.queue.first_key_value().map_or(current_time + IDLE_INTERVAL, |(key, _)| key.0);
                inner.next_poll = batch_deadline(due);
                inner.next_poll
            };
            let due = Instant::now() + next.saturating_sub(current_time);
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = timer.until(Some(due)) => {}
            }
        }
    }
}

impl Inner {
    fn endpoint(&self, slot: usize) -> Endpoint {
        Endpoint { slot, id: self.sockets[slot].id }
    }

    /// Resolves a member as seen from `slot`: to its known address or, if there is none, to the slot that it sends
    /// from.
    fn route(&self, slot: usize, to: MemberId) -> Option<Endpoint> {
        let find_by_id = || self.sockets.iter().position(|socket| socket.id == to);
        let slot = self.resolve(slot, self.sockets[slot].peers.get(&to).map(|remote| remote.slot).or_else(find_by_id)?);
        Some(Endpoint { slot, id: to })
    }

    /// May stall or reset a connection. Returns whether it was reset, which loses the message that is being sent.
    fn draw_link_fault(&mut self, from: usize, to: usize) -> bool {
        if self.faults.messages_per_link_fault == 0 || self.rng.draw(1, self.faults.messages_per_link_fault) != 1 {
            return false;
        }
        let is_reset = chance(&mut self.rng, 600);
        self.trace.log(|| format!("{from} -> {to} {}", if is_reset { "is reset" } else { "stalls" }));
        if is_reset {
            self.reset_streams(from, to);
        } else {
            self.links[from][to].stalled_until = now() + Duration::from_millis(self.rng.draw(1, STALL_MILLIS_MAX));
        }
        is_reset
    }

    fn drops(&self, link: (usize, usize), bytes: usize) -> bool {
        self.blocked_links.contains(&link) || NARROW_BYTES_MAX < bytes && self.narrow_links.contains(&link)
    }

    fn draw_delay(&mut self) -> Duration {
        let (min, max) = self.faults.delay_micros;
        Duration::from_micros(self.rng.draw(min, max))
    }

    /// When this many bytes arrive, if they follow those that are in flight.
    fn arrival_in_order(&mut self, link: (usize, usize), bytes: usize) -> Duration {
        let earliest = now() + self.draw_delay();
        let link = &mut self.links[link.0][link.1];
        let transmission = (bytes as u64 * 1_000_000).checked_div(self.faults.bytes_per_second).unwrap_or(0);
        link.last_arrival =
            earliest.max(link.last_arrival).max(link.stalled_until) + Duration::from_micros(transmission);
        link.last_arrival
    }

    fn on_bad_message(&mut self, link: (usize, usize), error: &str) {
        let description = format!("member {} sent a bad message to {}: {error}", link.0, link.1);
        self.violation.get_or_insert_with(|| Violation::new(Invariant::Consensus, description));
    }

    /// Adds a sent message to the timeline, and its outcome if it is dropped at the sender.
    fn add_to_timeline(&self, number: u64, outcome: MessageOutcome, sent: impl FnOnce() -> TraceEvent) {
        self.trace.record_event(sent);
        if !matches!(outcome, MessageOutcome::Sent | MessageOutcome::Streamed) {
            self.trace.record_event(|| TraceEvent::Ended { number, delivery: outcome.label() });
        }
    }

    fn trace_delivery(&self, (from, to): (usize, usize), number: u64, outcome: MessageOutcome) {
        self.trace.record_event(|| TraceEvent::Ended { number, delivery: outcome.label() });
        self.trace.log_values(&[from as u64, to as u64, outcome as u64], || format!("{from} -> {to}: {outcome:?}"));
    }
}

impl Socket {
    fn has_removed(&self, id: MemberId) -> bool {
        self.directory.as_ref().is_some_and(|directory| directory.status_of(id) == PeerStatus::Removed)
    }
}

/// Returns the IDs of the initial members, indexed by slot.
#[must_use]
pub fn initial_member_ids(members: usize) -> Vec<MemberId> {
    let parsed = parse_members(&initial_cluster(members)).expect("the generated URLs are valid");
    let ids = initial_members(&parsed, TOKEN);
    let id_at = |slot: usize| ids.iter().find(|member| member.peer_urls[0].as_str() == peer_url(slot));
    (0..members).map(|slot| id_at(slot).expect("every slot has an initial member").id).collect()
}

fn encode_message(from: MemberId, to: MemberId, message: &Message) -> Bytes {
    codec::to_proto(from, to, message).encode_to_vec().into()
}
