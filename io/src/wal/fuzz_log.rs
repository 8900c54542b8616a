//! Builds WALs with valid checksums from fuzzer input. Mutating raw bytes would almost always just fail the checksum.
//!
//! Each input item is an opcode byte, two argument bytes and a payload. Entries are consecutive. As in a real WAL, a
//! snapshot record refers either to a committed entry that is never overwritten or to an index past the end. Only a
//! membership change overwrites an entry of its own term, as in a forced new cluster. Everything else is unconstrained.

use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::membership::Member;
use detcd_core::raft::{Configuration, Entry, EntryKind, HardState, LogPosition};

use super::entry::{self, Metadata, SnapshotRecord};
use super::record;
use crate::codec::conf_change::{self, ProposedChange};

/// Builds a WAL of one segment.
pub(crate) struct WalBuilder {
    bytes: Vec<u8>,
    crc: u32,
    /// The position of the newest snapshot record. `terms` holds the terms of the entries after it.
    snapshot: LogPosition,
    terms: Vec<Term>,
    /// The position of every entry, including overwritten ones.
    written: BTreeSet<LogPosition>,
    /// The members that an item's argument selects from.
    members: [Member; 4],
}

impl WalBuilder {
    /// Starts an empty WAL owned by the first of `members`.
    pub(crate) fn new(members: [Member; 4], cluster: u64) -> Self {
        let mut bytes = Vec::new();
        let mut crc = 0;
        record::encode_crc(&mut bytes, crc);
        entry::put_metadata(&mut bytes, &mut crc, Metadata { member: members[0].id, cluster });
        entry::put_snapshot(&mut bytes, &mut crc, &SnapshotRecord { position: LogPosition::ZERO, conf_state: None });
        Self { bytes, crc, snapshot: LogPosition::ZERO, terms: Vec::new(), written: BTreeSet::new(), members }
    }

    /// Builds a WAL with placeholder members from items that each have a one-byte length prefix.
    pub(crate) fn from_input(input: &[u8]) -> Self {
        let members = [1, 2, 3, 4].map(|id| Member { id: MemberId(id), ..Member::default() });
        let mut builder = Self::new(members, 9);
        let mut rest = input;
        while let Some((length, tail)) = rest.split_first() {
            let (item, tail) = tail.split_at(usize::from(*length).min(tail.len()));
            builder.put(item);
            rest = tail;
        }
        builder
    }

    /// Appends the record that `item` describes. An item that is too short is ignored.
    pub(crate) fn put(&mut self, item: &[u8]) {
        let [opcode, first, second, rest @ ..] = item else { return };
        let member = self.members[usize::from(*first) % self.members.len()].clone();
        let change = |change: ProposedChange<'_>| conf_change::encode(Ticket(7), member.id, &change);
        match opcode % 11 {
            0 | 1 => self.append_entry(*second, EntryKind::Normal, Bytes::copy_from_slice(rest)),
            2 => self.append_entry(*second, EntryKind::ConfChange, change(ProposedChange::AddVoter(&member))),
            3 => self.append_entry(*second, EntryKind::ConfChange, change(ProposedChange::AddLearner(&member))),
            4 => self.append_entry(*second, EntryKind::ConfChange, change(ProposedChange::Promote)),
            5 => self.append_entry(*second, EntryKind::ConfChange, change(ProposedChange::Remove)),
            6 => self.append_entry(*second, EntryKind::ConfChange, change(ProposedChange::Update(&member))),
            7 => self.append_entry(*second, EntryKind::ConfChange, Bytes::copy_from_slice(rest)),
            8 => self.append_snapshot(*first, *second),
            9 => self.overwrite(*first),
            _ => self.append_state(member.id, *second),
        }
    }

    /// Returns the content of the segment.
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    fn last(&self) -> LogPosition {
        let term = self.terms.last().copied().unwrap_or(self.snapshot.term);
        LogPosition::new(Index(self.snapshot.index.0 + self.terms.len() as u64), term)
    }

    /// Appends the next entry, occasionally in a higher term.
    fn append_entry(&mut self, term_selector: u8, kind: EntryKind, payload: Bytes) {
        let last = self.last();
        let index = last.index.next();
        let mut term = Term(last.term.0.max(1) + u64::from(term_selector % 8 == 7));
        while !self.written.insert(LogPosition::new(index, term)) && kind == EntryKind::Normal {
            term = Term(term.0 + 1);
        }
        self.terms.push(term);
        entry::put_entry(&mut self.bytes, &mut self.crc, &Entry { term, index, kind, payload });
    }

    /// Appends a snapshot record for one of the newest entries, or for an index past the end of the log.
    fn append_snapshot(&mut self, back: u8, voters: u8) {
        let back = usize::from(back % 8);
        if back == 7 {
            self.snapshot = LogPosition::new(Index(self.last().index.0 + 3), Term(self.last().term.0.max(1)));
            self.terms.clear();
        } else if let Some(position) = self.terms.len().checked_sub(back + 1) {
            self.snapshot = LogPosition::new(Index(self.snapshot.index.0 + position as u64 + 1), self.terms[position]);
            self.terms.drain(..=position);
        }
        self.append_state(self.members[0].id, 0);
        let voters = self.members[..usize::from(voters) % self.members.len()].iter().map(|member| member.id).collect();
        let conf_state = Some(entry::conf_state(&Configuration { voters, ..Configuration::default() }));
        entry::put_snapshot(&mut self.bytes, &mut self.crc, &SnapshotRecord { position: self.snapshot, conf_state });
    }

    /// Makes the next entries overwrite some of the newest ones.
    fn overwrite(&mut self, back: u8) {
        self.terms.truncate(self.terms.len().saturating_sub(usize::from(back % 8)));
    }

    /// Appends a hard state whose commit index is at, shortly before or just past the last entry, but never below the
    /// newest snapshot record.
    fn append_state(&mut self, vote: MemberId, back: u8) {
        let last = self.last();
        let commit = match back % 8 {
            7 => Index(last.index.0 + 1),
            back => Index(last.index.0.saturating_sub(back.into())).max(self.snapshot.index),
        };
        let state = HardState { term: last.term, vote: Some(vote), commit };
        entry::put_state(&mut self.bytes, &mut self.crc, &state);
    }
}
