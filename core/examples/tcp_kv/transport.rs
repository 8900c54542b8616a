//! TCP for peers and clients, with a thread per connection.
//!
//! Sending never blocks the host, and never repeats a message. A full outbox drops messages, and a full inbox applies
//! backpressure.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;
use std::{io, thread};

use detcd_core::ids::MemberId;
use detcd_core::raft::{Input, Message};
use serde::{Deserialize, Serialize};

use crate::state::{Command, State};
use crate::{Result, frame};

const QUEUE_MAX: usize = 256;
/// In each direction. Further connections are closed, and further peers are unreachable.
const CONNECTIONS_MAX: usize = 128;
const SOCKET_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize, Serialize)]
pub(crate) enum Request {
    Write(Command),
    Get(String),
    Members,
}

pub(crate) type Response = std::result::Result<String, String>;

#[derive(Deserialize, Serialize)]
pub(crate) struct Envelope {
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    /// A joining or lagging member must respond to a leader that its state machine does not know yet.
    pub(crate) reply_to: SocketAddr,
    pub(crate) message: Message,
    pub(crate) snapshot_data: Option<State>,
}

#[derive(Deserialize, Serialize)]
enum Packet {
    Peer(Envelope),
    Client(Request),
}

pub(crate) enum Event {
    Peer(Envelope),
    Client(Request, SyncSender<Response>),
    SendReport(Input),
}

pub(crate) struct Transport {
    pub(crate) inbox: Receiver<Event>,
    events: SyncSender<Event>,
    id: MemberId,
    address: SocketAddr,
    outboxes: BTreeMap<MemberId, SyncSender<Envelope>>,
}

impl Transport {
    pub(crate) fn listen(id: MemberId, address: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(address)?;
        let (events, inbox) = sync_channel(QUEUE_MAX);
        let transport = Self { inbox, events: events.clone(), id, address, outboxes: BTreeMap::new() };
        thread::spawn(move || {
            let mut readers: Vec<thread::JoinHandle<()>> = Vec::new();
            for stream in listener.incoming().flatten() {
                readers.retain(|reader| !reader.is_finished());
                if readers.len() < CONNECTIONS_MAX {
                    let events = events.clone();
                    readers.push(thread::spawn(move || drop(read_connection(&stream, &events))));
                }
            }
        });
        Ok(transport)
    }

    /// Does nothing for a known peer: a member's address never changes.
    pub(crate) fn add_peer(&mut self, id: MemberId, address: SocketAddr) {
        if !self.outboxes.contains_key(&id) && self.outboxes.len() < CONNECTIONS_MAX {
            let ((sender, outbox), events) = (sync_channel(QUEUE_MAX), self.events.clone());
            thread::spawn(move || write_to_peer(address, outbox, &events));
            self.outboxes.insert(id, sender);
        }
    }

    /// Queues a message. If that fails, returns the report for Raft.
    pub(crate) fn send(&self, to: MemberId, message: Message, snapshot_data: Option<State>) -> Option<Input> {
        let is_snapshot = snapshot_data.is_some();
        let envelope = Envelope { from: self.id, to, reply_to: self.address, message, snapshot_data };
        let is_queued = self.outboxes.get(&to).is_some_and(|outbox| outbox.try_send(envelope).is_ok());
        if is_queued { None } else { send_report(to, is_snapshot, false) }
    }
}

/// Sends one client request.
pub(crate) fn call(address: SocketAddr, request: Request) -> Result<String> {
    let stream = connect(address)?;
    frame::write(&stream, &Packet::Client(request))?;
    Ok(frame::read::<Response>(&stream)??)
}

fn send_report(to: MemberId, is_snapshot: bool, is_sent: bool) -> Option<Input> {
    if is_snapshot {
        return Some(Input::SnapshotSent { to, is_received: is_sent });
    }
    (!is_sent).then_some(Input::Unreachable { member: to })
}

fn read_connection(stream: &TcpStream, events: &SyncSender<Event>) -> Result<()> {
    loop {
        match frame::read(stream)? {
            Packet::Peer(envelope) => events.send(Event::Peer(envelope))?,
            Packet::Client(request) => {
                let (reply, response) = sync_channel(1);
                events.send(Event::Client(request, reply))?;
                let response = response.recv().unwrap_or_else(|_| Err("timed out: a write may still commit".into()));
                frame::write(stream, &response)?;
            }
        }
    }
}

fn write_to_peer(address: SocketAddr, outbox: Receiver<Envelope>, events: &SyncSender<Event>) {
    let mut connection = None;
    for envelope in outbox {
        let to = envelope.to;
        let is_snapshot = envelope.snapshot_data.is_some();
        let stream = connection.or_else(|| connect(address).ok());
        connection = stream.filter(|stream| frame::write(stream, &Packet::Peer(envelope)).is_ok());
        if let Some(input) = send_report(to, is_snapshot, connection.is_some()) {
            let _ = events.send(Event::SendReport(input));
        }
    }
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, SOCKET_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
    Ok(stream)
}
