//! The simulated peer network, which delays, duplicates, reorders and drops messages as determined by the seed.
//!
//! A slot is an address, and the member behind it changes with the membership. Like the real transport, each member
//! sends to the addresses that it knows, and a message for a member that has left its address is dropped. A removed
//! member learns of its removal from the peers that it still dials.
//!
//! Messages travel in wire format, and one task delivers all of them. Faults are chosen when a message is sent, and
//! whether the receiver is present is decided on arrival. As with the real transport, the sender is notified of some
//! losses, but not all. Each link is bounded and drops messages when it is full.

mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::MemberId;
use detcd_core::membership;
use detcd_core::raft::Message;
use detcd_io::boot::identity::founders;
use detcd_io::boot::options::parse_members;
use detcd_io::clock::{Alarm, Instant};
use detcd_io::copier::Format;
use detcd_io::driver::Peers;
use detcd_io::entropy::Entropy;
use detcd_io::peer::codec::{self, Received};
use detcd_io::peer::limits::STREAM_MESSAGES_MAX;
use detcd_io::peer::snapshot_receiver::SnapshotReceiverHandle;
use detcd_io::peer::{Directory, Inbox, Incoming, Peer, PeerStatus, inbox};
use detcd_io::wal::Metadata;
use detcd_server::context::ServerContext;
use madsim::runtime::NodeHandle;
use prost::Message as _;
use tokio::sync::Notify;

use self::wire::Wire;
use super::node_config::{initial_cluster, peer_url};
use super::options::{ClusterOptions, NetworkFaults};
use crate::check::consensus::Ledger;
use crate::check::{Promise, Violation};
use crate::leases::now;
use crate::options::{chance, dice_of};
use crate::record::Trace;
use crate::store::SimBackend;
use crate::timeline::TraceEvent;

/// The default of `--initial-cluster-token`.
const TOKEN: &str = "etcd-cluster";
/// Per-mille chance that the sender is notified of a lost message.
const HEARD_OF: u64 = 300;
/// Maximum extra delay of a stray message.
const STRAY_MILLIS_MAX: u64 = 4_000;
/// Maximum extra delay of a reordered message.
const REORDER_MICROS_MAX: u64 = 30_000;
/// Packets that are due within the same window are delivered together.
const SLOT: Duration = Duration::from_millis(1);
/// How often a member redials its peers.
const DIAL_PAUSE: Duration = Duration::from_millis(500);

/// A handle to the simulated network. Clones share the same state.
#[derive(Clone)]
pub struct Net {
    inner: Arc<Mutex<Inner>>,
    changed: Arc<Notify>,
    ledger: Ledger,
}

struct Inner {
    weather: NetworkFaults,
    snapshot_format: Option<Format>,
    dice: Entropy,
    sockets: Vec<Socket>,
    cut: BTreeSet<(usize, usize)>,
    /// The state of each directed link, indexed by source slot and then by destination slot.
    ways: Vec<Vec<Way>>,
    queue: BTreeMap<(Duration, u64), Packet>,
    /// When the delivery task next polls the queue, unless it is woken earlier.
    looks_at: Duration,
    sent: u64,
    trace: Trace,
    violation: Option<Violation>,
}

/// One member's end of the network.
#[derive(Default)]
struct Socket {
    id: MemberId,
    inbox: Option<Inbox>,
    since: Option<Instant>,
    is_paused: bool,
    held: Vec<Packet>,
    receiver_handle: Option<SnapshotReceiverHandle>,
    /// The slot at which this member reaches each peer.
    peers: BTreeMap<MemberId, usize>,
    directory: Option<Directory>,
    housed: Option<(ServerContext<SimBackend>, NodeHandle)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Way {
    newest: Duration,
    under_way: usize,
}

/// A member and its slot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct End {
    place: usize,
    id: MemberId,
}

/// A message or notification in flight.
struct Packet {
    from: End,
    to: End,
    content: Content,
    /// The message's sequence number, or zero for a notification.
    number: u64,
}

enum Content {
    Bytes(Bytes),
    /// Local notification that a message did not reach this member.
    Unreachable(MemberId),
    /// A peer reports that the receiver was removed from the cluster.
    Removed,
    /// Local notification of whether this member received a snapshot.
    SnapshotEnded(MemberId, bool),
}

/// The result of sending or delivering a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Fate {
    Sent,
    Lost,
    NobodyThere,
    Cut,
    Full,
    Held,
    Arrived,
    Removed,
}

impl Fate {
    /// The label shown in the timeline.
    const fn word(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::Lost => "lost",
            Self::NobodyThere => "nobody there",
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
fn slot(due: Duration) -> Duration {
    let slots = due.as_nanos() / SLOT.as_nanos() + 1;
    SLOT * u32::try_from(slots).unwrap_or(u32::MAX)
}

impl Net {
    /// Creates a network whose slots are all empty.
    #[must_use]
    pub fn new(options: &ClusterOptions, seed: u64, ledger: Ledger, trace: Trace) -> Self {
        let places = options.places();
        let inner = Inner {
            weather: NetworkFaults::FAIR,
            snapshot_format: options.snapshot_format,
            dice: dice_of(seed, "net"),
            sockets: (0..places).map(|_| Socket::default()).collect(),
            cut: BTreeSet::new(),
            ways: vec![vec![Way::default(); places]; places],
            queue: BTreeMap::new(),
            looks_at: Duration::ZERO,
            sent: 0,
            trace,
            violation: None,
        };
        Self { inner: Arc::new(Mutex::new(inner)), changed: Arc::new(Notify::new()), ledger }
    }

    fn look(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[must_use]
    pub fn places(&self) -> usize {
        self.look().sockets.len()
    }

    /// Returns the current or most recent member of every slot that has had one.
    #[must_use]
    pub fn ids(&self) -> Vec<MemberId> {
        self.look().sockets.iter().map(|socket| socket.id).filter(|id| id.0 != 0).collect()
    }

    /// Returns the current or most recent member at `place`, or zero if there has been none.
    #[must_use]
    pub fn id_at(&self, place: usize) -> MemberId {
        self.look().sockets[place].id
    }

    /// Whether the member at `place` knows no peers.
    #[must_use]
    pub fn knows_nobody(&self, place: usize) -> bool {
        self.look().sockets[place].peers.is_empty()
    }

    /// Returns the slot with this peer URL.
    #[must_use]
    pub fn place_of(&self, url: &str) -> Option<usize> {
        (0..self.places()).find(|place| peer_url(*place) == url)
    }

    /// Checks that all delivered messages were valid.
    ///
    /// # Errors
    /// The violation for the first invalid message.
    pub fn check(&self) -> Result<(), Violation> {
        self.look().violation.clone().map_or(Ok(()), Err)
    }

    /// Connects a new incarnation of the member at `place`. Incoming snapshots go to `receiver_handle`. For a joining
    /// member, `others` lists the existing members.
    #[must_use]
    pub fn join(
        &self,
        place: usize,
        who: Metadata,
        receiver_handle: SnapshotReceiverHandle,
        others: &[membership::Member],
    ) -> Peers {
        let (inbox, arrivals) = inbox();
        let directory = Directory::new(who.cluster, who.member);
        let mut inner = self.look();
        let socket = &mut inner.sockets[place];
        *socket = Socket { id: who.member, is_paused: socket.is_paused, ..Socket::default() };
        (socket.inbox, socket.receiver_handle, socket.since) =
            (Some(inbox), Some(receiver_handle), Some(Instant::now()));
        socket.directory = Some(directory.clone());
        drop(inner);
        let transport = Arc::new(Wire::new(self.clone(), place));
        let first = others.iter().map(|other| Peer { id: other.id, urls: other.peer_urls.clone() }).collect();
        Peers { transport, arrivals, directory, first }
    }

    /// Makes the member at `place` available for non-Raft calls.
    pub fn house(&self, place: usize, member: ServerContext<SimBackend>, node: NodeHandle) {
        self.look().sockets[place].housed = Some((member, node));
    }

    /// Returns the server and node at `place`, if a member is running there.
    #[must_use]
    pub fn housed(&self, place: usize) -> Option<(ServerContext<SimBackend>, NodeHandle)> {
        self.look().sockets[place].housed.clone()
    }

    /// Calls `visit` with the slot and server of every running member.
    pub fn visit(&self, mut visit: impl FnMut(usize, &ServerContext<SimBackend>)) {
        for (place, socket) in self.look().sockets.iter().enumerate() {
            if let Some((member, _)) = &socket.housed {
                visit(place, member);
            }
        }
    }

    /// Disconnects the member at `place`.
    pub fn leave(&self, place: usize) {
        let mut inner = self.look();
        let socket = &mut inner.sockets[place];
        *socket = Socket { id: socket.id, ..Socket::default() };
    }

    /// Stops delivery to the member at `place`.
    pub fn pause(&self, place: usize) {
        self.look().sockets[place].is_paused = true;
    }

    /// Resumes delivery, starting with the packets buffered during the pause.
    pub fn resume(&self, place: usize) {
        let mut inner = self.look();
        let socket = &mut inner.sockets[place];
        socket.is_paused = false;
        for parcel in std::mem::take(&mut socket.held) {
            inner.put(parcel, Duration::ZERO);
        }
        self.wake(inner);
    }

    /// Sets the faults that apply to messages from now on.
    pub fn set_weather(&self, weather: NetworkFaults) {
        let mut inner = self.look();
        inner.weather = weather;
        inner.trace.line(|| format!("weather: {weather:?}"));
    }

    /// Blocks exactly these directed links, given as `(from, to)` slots.
    pub fn cut(&self, ways: &[(usize, usize)]) {
        let mut inner = self.look();
        inner.trace.line(|| format!("cut: {ways:?}"));
        inner.trace.show(|| TraceEvent::Cut(ways.to_vec()));
        inner.cut = ways.iter().copied().collect();
    }

    /// Unblocks all links.
    pub fn mend(&self) {
        let mut inner = self.look();
        inner.trace.line(|| "mended".to_owned());
        inner.trace.show(|| TraceEvent::Cut(Vec::new()));
        inner.cut.clear();
    }

    /// Simulates one direction of a non-Raft call between two members. Returns `None` if it is lost.
    pub async fn cross(&self, from: usize, to: usize) -> Option<()> {
        let delay = {
            let mut inner = self.look();
            if inner.cut.contains(&(from, to)) {
                return None;
            }
            let loss = inner.weather.loss;
            if chance(&mut inner.dice, loss) {
                return None;
            }
            inner.draw_delay()
        };
        tokio::time::sleep(delay).await;
        Some(())
    }

    fn send(&self, from: usize, to: MemberId, message: &Message) {
        let mut inner = self.look();
        let from = inner.end(from);
        // Members with conflicting logs would exchange messages forever.
        if !self.ledger.on_said(from.id, to, message) {
            return;
        }
        let Some(to) = inner.route(from.place, to) else { return };
        let bytes = Bytes::from(codec::wire(from.id, to.id, message).encode_to_vec());
        let fate = inner.fate((from.place, to.place));
        inner.sent += 1;
        let crc = u64::from(crc32c::crc32c(&bytes));
        let facts = [inner.sent, from.place as u64, to.place as u64, fate as u64, crc];
        inner.trace.note(&facts, || format!("{} -> {} {}: {fate:?} {message}", from.place, to.place, facts[0]));
        inner.film(facts[0], fate, || TraceEvent::Sent {
            number: facts[0],
            from: from.place,
            to: to.place,
            text: message.to_string(),
        });
        match fate {
            Fate::Sent => inner.dispatch(from, to, &bytes, message),
            Fate::Held | Fate::Arrived | Fate::Removed => unreachable!("that is decided at the other end"),
            Fate::Lost | Fate::Cut if !chance(&mut inner.dice, HEARD_OF) => return,
            Fate::Lost | Fate::Cut | Fate::NobodyThere | Fate::Full => {
                let delay = inner.draw_delay();
                inner.put(Packet { from, to: from, content: Content::Unreachable(to.id), number: 0 }, now() + delay);
            }
        }
        self.wake(inner);
    }

    /// Delivers a local notification to the member at `place` after a short delay.
    fn tell(&self, place: usize, content: Content) {
        let mut inner = self.look();
        let (at, own) = (now() + inner.draw_delay(), inner.end(place));
        inner.put(Packet { from: own, to: own, content, number: 0 }, at);
        self.wake(inner);
    }

    /// Wakes the delivery task if a packet is due before its next poll.
    fn wake(&self, inner: MutexGuard<'_, Inner>) {
        let is_early = inner.queue.first_key_value().is_some_and(|(key, _)| slot(key.0) < inner.looks_at);
        drop(inner);
        if is_early {
            self.changed.notify_one();
        }
    }

    /// The delivery task. Never returns.
    pub async fn run(self) {
        let (mut dial, mut alarm) = (now() + DIAL_PAUSE, Alarm::default());
        loop {
            let at = now();
            let next = {
                let mut inner = self.look();
                while let Some(entry) = inner.queue.first_entry().filter(|entry| entry.key().0 <= at) {
                    let parcel = entry.remove();
                    inner.arrive(parcel);
                }
                if dial <= at {
                    inner.dial();
                    dial = at + DIAL_PAUSE;
                }
                inner.looks_at = slot(inner.queue.first_key_value().map_or(dial, |(key, _)| key.0.min(dial)));
                inner.looks_at
            };
            let due = Instant::now() + next.saturating_sub(at);
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = alarm.until(Some(due)) => {}
            }
        }
    }
}

impl Inner {
    fn end(&self, place: usize) -> End {
        End { place, id: self.sockets[place].id }
    }

    /// Resolves a member as seen from `place`: to its known address or, if there is none, to the slot that it sends
    /// from.
    fn route(&self, place: usize, to: MemberId) -> Option<End> {
        let heard = || self.sockets.iter().position(|socket| socket.id == to);
        let place = self.sockets[place].peers.get(&to).copied().or_else(heard)?;
        Some(End { place, id: to })
    }

    /// Every member dials its peers. A removed member is notified of its removal.
    fn dial(&mut self) {
        for place in 0..self.sockets.len() {
            let (own, socket) = (self.end(place), &self.sockets[place]);
            if socket.is_paused || socket.inbox.is_none() {
                continue;
            }
            let tells = |other: &usize| {
                let is_open = !self.cut.contains(&(place, *other)) && !self.cut.contains(&(*other, place));
                is_open && !self.sockets[*other].is_paused && self.sockets[*other].has_removed(own.id)
            };
            if let Some(teller) = socket.peers.values().copied().find(tells) {
                let (from, at) = (self.end(teller), now() + self.draw_delay());
                self.put(Packet { from, to: own, content: Content::Removed, number: 0 }, at);
            }
        }
    }

    fn fate(&mut self, way: (usize, usize)) -> Fate {
        let is_cut = self.cut.contains(&way);
        let is_lost = chance(&mut self.dice, self.weather.loss);
        let is_there = self.sockets[way.1].inbox.as_ref().is_some_and(|inbox| !inbox.is_closed());
        let is_full = STREAM_MESSAGES_MAX <= self.ways[way.0][way.1].under_way;
        if is_cut {
            Fate::Cut
        } else if !is_there {
            Fate::NobodyThere
        } else if is_full {
            Fate::Full
        } else if is_lost {
            Fate::Lost
        } else {
            Fate::Sent
        }
    }

    fn draw_delay(&mut self) -> Duration {
        let (min, max) = self.weather.delay_micros;
        Duration::from_micros(self.dice.draw(min, max))
    }

    /// Queues a message, and possibly a duplicate.
    fn dispatch(&mut self, from: End, to: End, bytes: &Bytes, message: &Message) {
        // A duplicated proposal would be applied twice. Neither our transport nor etcd's resends proposals.
        let may_repeat = !matches!(message, Message::Propose { .. });
        let number = self.sent;
        let copies = 1 + u64::from(chance(&mut self.dice, self.weather.repeat) && may_repeat);
        for copy in 0..copies {
            let mut at = now() + self.draw_delay();
            if chance(&mut self.dice, self.weather.stray) {
                at += Duration::from_millis(self.dice.draw(1, STRAY_MILLIS_MAX));
            } else if copy > 0 || chance(&mut self.dice, self.weather.reorder) {
                at += Duration::from_micros(self.dice.draw(1, REORDER_MICROS_MAX));
            } else {
                let way = &mut self.ways[from.place][to.place];
                at = at.max(way.newest);
                way.newest = at;
            }
            self.put(Packet { from, to, content: Content::Bytes(bytes.clone()), number }, at);
        }
    }

    fn put(&mut self, parcel: Packet, at: Duration) {
        self.ways[parcel.from.place][parcel.to.place].under_way += 1;
        self.sent += 1;
        self.queue.insert((at, self.sent), parcel);
    }

    fn arrive(&mut self, parcel: Packet) {
        let (from, to) = (parcel.from, parcel.to);
        let (way, number) = ((from.place, to.place), parcel.number);
        self.ways[way.0][way.1].under_way -= 1;
        let is_cut = self.cut.contains(&way);
        let holds = self.weather.holds_paused;
        let socket = &mut self.sockets[to.place];
        if socket.is_paused {
            let has_room = socket.held.len() < STREAM_MESSAGES_MAX;
            if holds && has_room && !is_cut {
                socket.held.push(parcel);
            }
            return self.note(way, number, Fate::Held);
        }
        let is_here = socket.id == to.id;
        let Some(inbox) = socket.inbox.as_ref().filter(|_| !is_cut && is_here) else {
            return self.note(way, number, if is_cut { Fate::Cut } else { Fate::NobodyThere });
        };
        let incoming = match parcel.content {
            Content::Unreachable(member) => Incoming::Unreachable { member },
            Content::SnapshotEnded(to, is_received) => Incoming::SnapshotSent { to, is_received },
            Content::Removed => Incoming::Removed { by: from.id },
            // Messages from a removed member are dropped. It learns of its removal when it requests a stream.
            Content::Bytes(_) if socket.has_removed(from.id) => return self.note(way, number, Fate::Removed),
            Content::Bytes(bytes) => match said(bytes, from.id, to.id) {
                Ok(message) => Incoming::Message { from: from.id, message },
                Err(why) => {
                    let what = format!("member {} said {why} to {}", from.place, to.place);
                    self.violation.get_or_insert_with(|| Violation::new(Promise::Consensus, what));
                    return;
                }
            },
        };
        // A full inbox drops the message. The real transport leaves it in the sender's bounded queue.
        let is_in = inbox.offer(incoming);
        self.note(way, number, if is_in { Fate::Arrived } else { Fate::Full });
    }

    /// Adds a sent message to the timeline, and its outcome if it is dropped at the sender.
    fn film(&self, number: u64, fate: Fate, sent: impl FnOnce() -> TraceEvent) {
        self.trace.show(sent);
        if fate != Fate::Sent {
            self.trace.show(|| TraceEvent::Ended { number, fate: fate.word() });
        }
    }

    fn note(&self, (from, to): (usize, usize), number: u64, fate: Fate) {
        self.trace.show(|| TraceEvent::Ended { number, fate: fate.word() });
        self.trace.note(&[from as u64, to as u64, fate as u64], || format!("{from} -> {to}: {fate:?}"));
    }
}

impl Socket {
    fn has_removed(&self, id: MemberId) -> bool {
        self.directory.as_ref().is_some_and(|directory| directory.status_of(id) == PeerStatus::Removed)
    }
}

/// Returns the IDs of the initial members, indexed by slot.
#[must_use]
pub fn founding_ids(members: usize) -> Vec<MemberId> {
    let named = parse_members(&initial_cluster(members)).expect("these URLs are lawful");
    let ids = founders(&named, TOKEN);
    let id_at = |place: usize| ids.iter().find(|each| each.peer_urls[0].as_str() == peer_url(place));
    (0..members).map(|place| id_at(place).expect("each has its place").id).collect()
}

/// Decodes a Raft message and checks that it is valid on this link.
fn said(bytes: Bytes, remote: MemberId, local: MemberId) -> Result<Message, String> {
    let received: Received = codec::read(bytes).map_err(|error| error.to_string())?;
    let said = received.over_link(remote, local).map_err(|dropped| dropped.to_string())?;
    said.ok_or_else(|| "nothing".to_owned())
}
