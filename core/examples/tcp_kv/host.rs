//! The event loop: turns events into Raft inputs, and executes the effects. Any storage error stops the member.

use std::collections::BTreeMap;
use std::mem;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use detcd_core::ids::{Index, MemberId, Ticket};
use detcd_core::raft::{Config, Effect, Effects, Entry, EntryKind, Input, Message, Raft, Received, Timer};

use crate::Result;
use crate::state::{Command, State};
use crate::storage::{Checkpoint, Storage};
use crate::transport::{Event, Request, Response, Transport};

const TICK: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const EVENTS_PER_SYNC_MAX: usize = 256;
const COMMAND_BYTES_MAX: usize = 1024;
/// Small, so that the demo takes snapshots.
const SNAPSHOT_ENTRIES: u64 = 16;

struct Pending {
    request: Request,
    reply: SyncSender<Response>,
    deadline: Instant,
    read_index: Option<Index>,
}

pub(crate) struct Host {
    raft: Raft,
    effects: Effects,
    state: State,
    storage: Storage,
    transport: Transport,
    deadlines: BTreeMap<Timer, Instant>,
    /// At most one per connection.
    pending: BTreeMap<Ticket, Pending>,
    /// Kept from `SnapshotAccepted` until the `Append` of the same step.
    incoming_snapshot: Option<State>,
    /// Kept from `MakeSnapshot` until `Send`.
    outgoing_snapshots: BTreeMap<MemberId, State>,
}

impl Host {
    pub(crate) fn new(id: MemberId, storage: Storage, transport: Transport) -> Result<Self> {
        let Checkpoint { restored, state } = storage.checkpoint.clone();
        Ok(Self {
            raft: Raft::restore(Config::new(id), restored)?,
            effects: Effects::new(),
            state,
            storage,
            transport,
            deadlines: BTreeMap::new(),
            pending: BTreeMap::new(),
            incoming_snapshot: None,
            outgoing_snapshots: BTreeMap::new(),
        })
    }

    pub(crate) fn run(mut self) -> Result<()> {
        self.raft.start(&mut self.effects);
        loop {
            self.execute_all()?;
            self.fire_timers()?;
            while let writes @ 1.. = self.storage.sync()? {
                self.step(Input::Persisted { writes });
                self.execute_all()?;
            }
            self.finish_requests();
            self.compact()?;
            let timeouts = self.deadlines.values().map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let mut timeout = timeouts.fold(TICK, Duration::min);
            for _ in 0..EVENTS_PER_SYNC_MAX {
                let Ok(event) = self.transport.inbox.recv_timeout(mem::take(&mut timeout)) else { break };
                self.on_event(event)?;
                self.execute_all()?;
            }
        }
    }

    fn step(&mut self, input: Input) {
        self.raft.step(input, &mut self.effects);
    }

    fn fire_timers(&mut self) -> Result<()> {
        for timer in Timer::ALL {
            if self.deadlines.get(&timer).is_some_and(|&deadline| deadline <= Instant::now()) {
                self.deadlines.remove(&timer);
                self.step(Input::Expired(timer));
                self.execute_all()?;
            }
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::SendReport(input) => self.step(input),
            // The message is for an earlier member at this address.
            Event::Peer(envelope) if envelope.to != self.raft.id() => {}
            Event::Peer(envelope) => {
                self.transport.add_peer(envelope.from, envelope.reply_to);
                let received = self.raft.receive(envelope.from, envelope.message, &mut self.effects)?;
                if received == Received::SnapshotAccepted {
                    self.incoming_snapshot = Some(envelope.snapshot_data.ok_or("received a snapshot without data")?);
                }
            }
            Event::Client(request, reply) => self.on_request(request, reply)?,
        }
        Ok(())
    }

    fn on_request(&mut self, request: Request, reply: SyncSender<Response>) -> Result<()> {
        // Random, so that tickets differ across members and restarts.
        let ticket = Ticket(getrandom::u64().map_err(|error| error.to_string())?);
        if let Request::Write(command) = &request {
            let payload = postcard::to_vec(&(ticket, command))?;
            if COMMAND_BYTES_MAX < payload.len() {
                let _ = reply.send(Err("command too large".into()));
                return Ok(());
            }
            let kind = if matches!(command, Command::Put(..)) { EntryKind::Normal } else { EntryKind::ConfChange };
            self.step(Input::Proposed { ticket, kind, payload: payload.into(), only_in: None });
        } else {
            self.step(Input::read_index(ticket));
        }
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.pending.insert(ticket, Pending { request, reply, deadline, read_index: None });
        Ok(())
    }

    fn execute_all(&mut self) -> Result<()> {
        while !self.effects.is_empty() {
            mem::take(&mut self.effects).into_iter().try_for_each(|effect| self.execute(effect))?;
        }
        Ok(())
    }

    fn execute(&mut self, effect: Effect) -> Result<()> {
        match effect {
            Effect::Append(write) => {
                let snapshot_data = self.incoming_snapshot.take_if(|_| write.snapshot.is_some());
                self.storage.append(write, snapshot_data)?;
            }
            Effect::Send { to, message } => self.send(to, message),
            Effect::Arm { timer, within } => {
                let jitter = (TICK * (within.max.0 - within.min.0)).mul_f64(fastrand::f64());
                self.deadlines.insert(timer, Instant::now() + TICK * within.min.0 + jitter);
            }
            Effect::Apply { entries } => entries.iter().try_for_each(|entry| self.apply(entry))?,
            Effect::MakeSnapshot { to } => {
                self.outgoing_snapshots.insert(to, self.state.clone());
                self.step(Input::SnapshotMade { to, snapshot: self.raft.applied_snapshot() });
            }
            Effect::Install { snapshot } => {
                println!("  member {} installs a snapshot at index {}", self.raft.id(), snapshot.mark.index);
                self.state = self.storage.checkpoint.state.clone();
                self.step(Input::Applied { upto: snapshot.mark.index });
            }
            Effect::ReadReady { ticket, index } => {
                self.pending.entry(ticket).and_modify(|pending| pending.read_index = Some(index));
            }
            Effect::Refused { ticket, why } => self.respond(ticket, Err(format!("refused: {why:?}"))),
            Effect::LeaderChanged { term, leader } if leader == Some(self.raft.id()) => {
                println!("  member {} leads term {term}", self.raft.id());
            }
            Effect::LeaderChanged { .. } | Effect::Ignored { .. } => {}
        }
        Ok(())
    }

    fn send(&mut self, to: MemberId, message: Message) {
        if let Some(&address) = self.state.addresses.get(&to) {
            self.transport.add_peer(to, address);
        }
        let is_snapshot = matches!(message, Message::Snapshot { .. });
        let snapshot_data = if is_snapshot { self.outgoing_snapshots.remove(&to) } else { None };
        if let Some(report) = self.transport.send(to, message, snapshot_data) {
            self.step(report);
        }
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        if !entry.payload.is_empty() {
            let (ticket, command) = postcard::from_bytes(&entry.payload)?;
            let result = self.state.apply(command, self.raft.configuration());
            if entry.kind == EntryKind::ConfChange {
                self.step(Input::ConfigurationChanged { index: entry.index, change: result.unwrap_or(None) });
            }
            self.respond(ticket, result.map(|_| "OK".into()).map_err(String::from));
        }
        self.step(Input::Applied { upto: entry.index });
        Ok(())
    }

    fn respond(&mut self, ticket: Ticket, response: Response) {
        if let Some(pending) = self.pending.remove(&ticket) {
            let _ = pending.reply.send(response);
        }
    }

    /// Serves the reads whose read index is applied, and drops the requests that have timed out.
    fn finish_requests(&mut self) {
        self.pending.retain(|_, pending| {
            if pending.read_index.is_none_or(|index| self.raft.applied() < index) {
                return Instant::now() < pending.deadline;
            }
            let _ = pending.reply.send(match &pending.request {
                Request::Get(key) => Ok(self.state.values.get(key).cloned().unwrap_or_default()),
                Request::Members => Ok(format!("cluster {}", self.raft.configuration())),
                Request::Write(_) => unreachable!("a write has no read index"),
            });
            false
        });
    }

    fn compact(&mut self) -> Result<()> {
        let previous = self.storage.checkpoint.restored.applied;
        if SNAPSHOT_ENTRIES <= self.raft.applied().distance_from(previous)
            && let Some(snapshot) = self.raft.applied_snapshot()
        {
            self.storage.compact(snapshot, self.state.clone())?;
            // The entries since the previous snapshot stay in memory, for followers that lag only a little.
            self.step(Input::Trimmed { upto: previous });
        }
        Ok(())
    }
}
