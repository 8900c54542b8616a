//! The host for raft-rs. Its storage is a plain vector, because `MemStorage` would add a lock and a copy.

use detcd_core::raft::{Bytes, Limits};
use raft::prelude::{ConfState, Entry, HardState, Message, MessageType, Snapshot};
use raft::{Config, GetEntriesContext, RaftState, RawNode, Result, Storage, StorageError};

use crate::Cluster;

/// The first entry only marks the position before the log.
struct Log(Vec<Entry>);

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(HardState::default(), ConfState::from((vec![1, 2, 3], vec![]))))
    }

    fn entries(&self, low: u64, high: u64, max: impl Into<Option<u64>>, _: GetEntriesContext) -> Result<Vec<Entry>> {
        let base = self.0[0].index;
        let max = max.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let entries = &self.0[(low - base) as usize..(high - base) as usize];
        let fits = |entry: &&Entry| {
            bytes += entry.data.len() as u64;
            bytes <= max
        };
        Ok(entries[..entries.iter().take_while(fits).count().max(1)].to_vec())
    }

    fn term(&self, index: u64) -> Result<u64> {
        Ok(self.0[(index - self.0[0].index) as usize].term)
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.0[0].index + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.0[self.0.len() - 1].index)
    }

    fn snapshot(&self, _: u64, _: u64) -> Result<Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

pub struct Members {
    nodes: [RawNode<Log>; 3],
    applied_bytes: [usize; 3],
}

impl Members {
    /// Returns whether the member had work.
    fn execute(&mut self, member: usize) -> bool {
        let node = &mut self.nodes[member];
        if !node.has_ready() {
            return false;
        }
        let mut ready = node.ready();
        let (messages, persisted_messages) = (ready.take_messages(), ready.take_persisted_messages());
        let committed = ready.take_committed_entries();
        node.mut_store().0.extend(ready.take_entries());
        let mut light = node.advance_append(ready);
        let entries = committed.iter().chain(light.committed_entries());
        self.applied_bytes[member] += entries.map(|entry| entry.data.len()).sum::<usize>();
        node.advance_apply();
        for batch in [messages, persisted_messages, light.take_messages()] {
            batch.into_iter().for_each(|message| self.nodes[message.to as usize - 1].step(message).unwrap());
        }
        true
    }
}

impl Cluster for Members {
    fn new() -> Self {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let nodes = [1, 2, 3].map(|id| {
            let config = Config {
                // With a limit, raft-rs computes the encoded size of every entry.
                max_size_per_msg: raft::NO_LIMIT,
                max_inflight_msgs: Limits::DEFAULT.in_flight_messages_max as usize,
                batch_append: true,
                ..Config::new(id)
            };
            RawNode::new(&config, Log(vec![Entry::default()]), &logger).unwrap()
        });
        let mut members = Self { nodes, applied_bytes: [0; 3] };
        members.nodes[0].campaign().unwrap();
        members.settle();
        members
    }

    fn propose_batch(&mut self, payloads: impl Iterator<Item = Bytes>) {
        let entries = payloads.map(|data| Entry { data, ..Entry::default() }).collect();
        let message = Message { msg_type: MessageType::MsgPropose, from: 1, entries, ..Message::default() };
        self.nodes[0].step(message).unwrap();
    }

    fn propose_each(&mut self, payloads: impl Iterator<Item = Bytes>) {
        payloads.for_each(|payload| self.propose_batch([payload].into_iter()));
    }

    fn settle(&mut self) {
        while self.execute(0) | self.execute(1) | self.execute(2) {}
    }

    fn trim(&mut self) {
        for node in &mut self.nodes {
            let Log(entries) = node.mut_store();
            entries.drain(..entries.len() - 1);
        }
    }

    fn applied_bytes(&self) -> [usize; 3] {
        self.applied_bytes
    }
}
