//! An in-memory store: the production key index over a map of rows.
//!
//! It contains none of the engine's logic. The expected results come from [`super::reference_kv`].

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_core::alarm::Alarms;
use detcd_core::apply::{ApplyRun, Outcome, Step, Write};
use detcd_core::auth::AuthStore;
use detcd_core::command::{Command, DeleteRangeRequest, PutRequest, RangeRequest, Request};
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::lease::{LeaseRow, LeaseTable};
use detcd_core::membership::Membership;
use detcd_core::mvcc::{
    CountChunk, KeyChunk, KeyIndex, KeyMetadata, KeyValue, Progress, RangeRead, RangeReply, ReadPoint, Scan, View,
};
use detcd_core::reply::Rejected;

/// The error for a row that should exist but does not.
#[derive(Debug, Eq, PartialEq)]
pub struct MissingRow(pub Revision);

#[derive(Clone, Debug)]
pub struct Store {
    pub index: KeyIndex,
    pub rows: BTreeMap<Revision, KeyValue>,
    pub current: i64,
    pub compacted: i64,
    pub leases: LeaseTable,
    pub membership: Membership,
    pub alarms: Alarms,
    pub auth: AuthStore,
}

impl Default for Store {
    fn default() -> Self {
        let (index, rows, membership) = (KeyIndex::default(), BTreeMap::new(), Membership::default());
        let mut leases = LeaseTable::default();
        for id in [1, -2] {
            leases.on_write(&Write::Lease(LeaseRow { id: LeaseId(id), ttl: 60, remaining: 0 }));
        }
        let (alarms, auth) = (Alarms::default(), AuthStore::default());
        Self { index, rows, current: 1, compacted: -1, leases, membership, alarms, auth }
    }
}

impl View for Store {
    type Fault = MissingRow;

    fn current(&self) -> i64 {
        self.current
    }

    fn compacted(&self) -> i64 {
        self.compacted
    }

    fn physically_compacted(&self) -> i64 {
        self.compacted
    }

    fn key_at(&self, key: &[u8], revision: Revision) -> Option<KeyMetadata> {
        self.index.get(key, revision)
    }

    fn keys(&self, scan: &Scan<'_>) -> KeyChunk {
        self.index.keys(scan)
    }

    fn count(&self, scan: &Scan<'_>) -> CountChunk {
        self.index.count(scan)
    }

    fn row(&self, revision: Revision) -> Result<KeyValue, MissingRow> {
        self.rows.get(&revision).cloned().ok_or(MissingRow(revision))
    }

    fn lease(&self, id: LeaseId) -> Option<LeaseRow> {
        self.leases.get(id)
    }

    fn lease_keys(&self, id: LeaseId, after: Option<&[u8]>, max: usize) -> Vec<Bytes> {
        self.leases.keys(id, after, max)
    }

    fn lease_ttl_min(&self) -> i64 {
        2
    }

    fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    fn membership(&self) -> &Membership {
        &self.membership
    }

    fn auth(&self) -> &AuthStore {
        &self.auth
    }
}

impl Store {
    /// Evaluates a command in slices of these sizes (the last one repeats) and applies its outcome.
    pub fn apply(&mut self, command: impl Into<Request>, slices: &[usize]) -> Outcome {
        let outcome = self.outcome(command, slices);
        self.apply_outcome(&outcome);
        outcome
    }

    /// Evaluates a command without changing the store.
    pub fn outcome(&self, command: impl Into<Request>, slices: &[usize]) -> Outcome {
        match advance_to_end(self, ApplyRun::begin(command), slices) {
            Step::Done(outcome) => outcome,
            step => panic!("command did not complete: {step:?}"),
        }
    }

    pub fn apply_outcome(&mut self, outcome: &Outcome) {
        for write in &outcome.writes {
            self.membership.on_write(write);
            self.alarms.on_write(write);
            self.leases.on_write(write);
            self.auth.on_write(write);
            match write {
                Write::Row { revision, kv } => {
                    self.index.put(&kv.key, *revision);
                    assert!(self.rows.insert(*revision, kv.clone()).is_none());
                    self.current = revision.main;
                }
                Write::Tombstone { revision, key } => {
                    self.index.delete(key, *revision);
                    self.current = revision.main;
                }
                Write::Tombstones(run) => {
                    run.iter().for_each(|(revision, key)| self.index.delete(key, revision));
                    self.current = run.first().main;
                }
                Write::Compacted(revision) => self.compacted = *revision,
                _ => {}
            }
        }
    }

    pub fn put(&mut self, key: &str, value: &str) -> Outcome {
        self.apply(Command::Put(put(key, value)), &[usize::MAX])
    }

    pub fn delete(&mut self, key: &str, range_end: &str) -> Outcome {
        self.apply(Command::DeleteRange(delete(key, range_end)), &[usize::MAX])
    }

    /// Reads a range at a read point, in slices of these sizes.
    pub fn range_at(
        &self,
        request: &RangeRequest,
        point: &ReadPoint,
        slices: &[usize],
    ) -> Result<RangeReply, Rejected> {
        let mut read = RangeRead::new(request, point)?;
        let mut slices = Slices::new(slices);
        loop {
            match read.advance(self, slices.step()).expect("no row is missing") {
                Progress::More => {}
                Progress::Done(reply) => return Ok(reply),
                Progress::Rejected(rejected) => return Err(rejected),
            }
        }
    }

    /// Reads a range at the current read point.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, Rejected> {
        self.range_at(request, &ReadPoint::now(self), &[usize::MAX])
    }
}

/// Advances an [`ApplyRun`] until it finishes.
pub fn advance_to_end(view: &Store, mut run: ApplyRun, slices: &[usize]) -> Step {
    let mut slices = Slices::new(slices);
    loop {
        match run.advance(view, slices.step()).expect("no row is missing") {
            Step::More => {}
            step => return step,
        }
    }
}

/// Yields the given slice budgets in order, repeating the last. Panics if the operation never finishes.
pub struct Slices<'a> {
    sizes: &'a [usize],
    steps: usize,
}

impl<'a> Slices<'a> {
    pub fn new(sizes: &'a [usize]) -> Self {
        Self { sizes, steps: 0 }
    }

    pub fn step(&mut self) -> usize {
        self.steps += 1;
        assert!(self.steps < 100_000, "the operation does not terminate");
        self.sizes[(self.steps - 1).min(self.sizes.len() - 1)]
    }
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

pub fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: true }
}

pub fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(range_end), ..RangeRequest::default() }
}
