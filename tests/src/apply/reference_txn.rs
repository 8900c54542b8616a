//! Reference implementation of transactions: copies the whole state, then reads and writes the copy directly.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_core::apply::{EventKind, Outcome, Write};
use detcd_core::command::{
    Compare, CompareOperand, CompareResult, CompareTarget, DeleteRangeRequest, Op, PutRequest, RangeRequest, TxnRequest,
};
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::mvcc::{KeyValue, RangeReply};
use detcd_core::reply::{OpReply, Rejected, TxnReply};

use super::reference_kv::{self, History, State};
use super::store::Store;

/// The response to a KV request, with all rows resolved.
#[derive(Clone, Debug, PartialEq)]
pub enum Kv {
    Range(RangeReply),
    Put { revision: i64, prev: Option<KeyValue> },
    Delete { revision: i64, deleted: i64, prev: Vec<KeyValue> },
    Txn { revision: i64, succeeded: bool, responses: Vec<Self> },
}

/// One change as a watcher sees it: the new row (`None` for a delete), the key, and the row before the transaction.
pub type Change = (Option<KeyValue>, Bytes, Option<KeyValue>);

/// One transaction, running on a copy of the state.
struct ReferenceTxn<'a> {
    history: &'a History,
    leases: &'a BTreeSet<LeaseId>,
    before: &'a State,
    state: State,
    changes: Vec<Change>,
}

impl ReferenceTxn<'_> {
    fn base(&self) -> i64 {
        self.history.current()
    }

    fn revision(&self) -> i64 {
        self.base() + i64::from(!self.changes.is_empty())
    }

    fn holds(&self, compare: &Compare) -> bool {
        let ordering = |kv: &KeyValue| match (compare.target, &compare.operand) {
            (CompareTarget::Version, CompareOperand::Version(operand)) => kv.version.cmp(operand),
            (CompareTarget::Create, CompareOperand::Create(operand)) => kv.created.cmp(operand),
            (CompareTarget::Mod, CompareOperand::Mod(operand)) => kv.modified.cmp(operand),
            (CompareTarget::Lease, CompareOperand::Lease(operand)) => kv.lease.0.cmp(operand),
            (CompareTarget::Value, CompareOperand::Value(operand)) => kv.value.cmp(operand),
            (CompareTarget::Version, _) => kv.version.cmp(&0),
            (CompareTarget::Create, _) => kv.created.cmp(&0),
            (CompareTarget::Mod, _) => kv.modified.cmp(&0),
            (CompareTarget::Lease, _) => kv.lease.0.cmp(&0),
            (CompareTarget::Value, _) => kv.value.len().cmp(&0),
            (CompareTarget::Unknown(_), _) => Ordering::Equal,
        };
        let holds = |kv: &KeyValue| match compare.result {
            CompareResult::Equal => ordering(kv).is_eq(),
            CompareResult::Greater => ordering(kv).is_gt(),
            CompareResult::Less => ordering(kv).is_lt(),
            CompareResult::NotEqual => ordering(kv).is_ne(),
            CompareResult::Unknown(_) => true,
        };
        let keys: Vec<&KeyValue> = self
            .before
            .values()
            .filter(|kv| reference_kv::is_in_range(&kv.key, &compare.key, &compare.range_end))
            .collect();
        if keys.is_empty() {
            return compare.target != CompareTarget::Value && holds(&KeyValue::default());
        }
        keys.into_iter().all(holds)
    }

    /// Returns whether the compares succeed, and the branch to run. All compares, including nested ones, see the state
    /// before the transaction.
    fn branch<'t>(&self, txn: &'t TxnRequest) -> (bool, &'t [Op]) {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        (succeeded, if succeeded { &txn.success } else { &txn.failure })
    }

    fn check(&self, txn: &TxnRequest) -> Result<(), Rejected> {
        for op in self.branch(txn).1 {
            match op {
                Op::Range(RangeRequest { revision: 0, .. }) | Op::DeleteRange(_) | Op::Empty => {}
                Op::Range(range) if range.revision > self.base() => return Err(Rejected::FutureRevision),
                Op::Range(range) if range.revision < self.history.compacted => return Err(Rejected::Compacted),
                Op::Range(_) => {}
                Op::Put(put) if put.lease.0 != 0 && !self.leases.contains(&put.lease) => {
                    return Err(Rejected::LeaseNotFound);
                }
                Op::Put(put) if (put.ignore_value || put.ignore_lease) && !self.before.contains_key(&put.key) => {
                    return Err(Rejected::KeyNotFound);
                }
                Op::Put(_) => {}
                Op::Txn(inner) => self.check(inner)?,
            }
        }
        Ok(())
    }

    fn run(&mut self, txn: &TxnRequest) -> Result<Kv, Rejected> {
        let (succeeded, ops) = self.branch(txn);
        let mut responses = Vec::new();
        for op in ops {
            responses.push(match op {
                Op::Range(range) => Kv::Range(self.range(range)),
                Op::Put(put) => self.put(put)?,
                Op::DeleteRange(delete) => self.delete(delete),
                Op::Txn(inner) => self.run(inner)?,
                Op::Empty => panic!("empty operations are not generated"),
            });
        }
        Ok(Kv::Txn { revision: 0, succeeded, responses })
    }

    fn range(&self, request: &RangeRequest) -> RangeReply {
        let state = if request.revision <= 0 { &self.state } else { &self.history.states[request.revision as usize] };
        reference_kv::range(state, request, self.revision())
    }

    fn put(&mut self, request: &PutRequest) -> Result<Kv, Rejected> {
        let old = self.state.get(&request.key).cloned();
        let modified = self.base() + 1;
        let mut kv = KeyValue {
            key: request.key.clone(),
            created: old.as_ref().map_or(modified, |old| old.created),
            modified,
            version: old.as_ref().map_or(0, |old| old.version) + 1,
            value: request.value.clone(),
            lease: request.lease,
        };
        if request.ignore_value {
            kv.value = old.as_ref().ok_or(Rejected::KeyNotFound)?.value.clone();
        }
        if request.ignore_lease {
            kv.lease = old.as_ref().ok_or(Rejected::KeyNotFound)?.lease;
        }
        self.state.insert(kv.key.clone(), kv.clone());
        let before = self.before.get(&kv.key).cloned();
        self.changes.push((Some(kv), request.key.clone(), before));
        Ok(Kv::Put { revision: modified, prev: old.filter(|_| request.prev_kv) })
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> Kv {
        let removed: Vec<KeyValue> = self
            .state
            .values()
            .filter(|kv| reference_kv::is_in_range(&kv.key, &request.key, &request.range_end))
            .cloned()
            .collect();
        for kv in &removed {
            self.state.remove(&kv.key);
            self.changes.push((None, kv.key.clone(), self.before.get(&kv.key).cloned()));
        }
        let deleted = removed.len() as i64;
        Kv::Delete { revision: self.revision(), deleted, prev: if request.prev_kv { removed } else { Vec::new() } }
    }
}

/// Runs a transaction on the reference. Returns the response, the changes and the resulting state.
pub fn run_reference_txn(
    history: &History,
    leases: &BTreeSet<LeaseId>,
    txn: &TxnRequest,
) -> (Result<Kv, Rejected>, Vec<Change>, State) {
    let before = history.states.last().expect("a state");
    let mut run = ReferenceTxn { history, leases, before, state: before.clone(), changes: Vec::new() };
    let response = run.check(txn).and_then(|()| run.run(txn)).map(|response| match response {
        Kv::Txn { succeeded, responses, .. } => Kv::Txn { revision: run.revision(), succeeded, responses },
        response => response,
    });
    match response {
        Ok(_) => (response, run.changes, run.state),
        Err(_) => (response, Vec::new(), before.clone()),
    }
}

/// Converts a reply to the response a client gets: resolves rows and evaluates ranges after the transaction was
/// applied.
pub fn resolve_reply(store: &Store, reply: &TxnReply, slices: &[usize]) -> Kv {
    let row = |revision: &Revision| store.rows[revision].clone();
    let resolve_op = |op: &OpReply| match op {
        OpReply::Range(read) => {
            Kv::Range(store.range_at(&read.request, &read.point, slices).expect("the revision was checked"))
        }
        OpReply::Put(reply) => Kv::Put { revision: reply.revision, prev: reply.prev.as_ref().map(row) },
        OpReply::DeleteRange(reply) => {
            let prev = reply.prev.iter().map(row).collect();
            Kv::Delete { revision: reply.revision, deleted: reply.deleted, prev }
        }
        OpReply::Txn(reply) => resolve_reply(store, reply, slices),
        OpReply::Empty => panic!("empty operations are not generated"),
    };
    let responses = reply.responses.iter().map(resolve_op).collect();
    Kv::Txn { revision: reply.revision, succeeded: reply.succeeded, responses }
}

/// The changes of an outcome, as a watcher sees them.
pub fn changes(store: &Store, outcome: &Outcome) -> Vec<Change> {
    let is_row = |write: &&Write| matches!(write, Write::Row { .. } | Write::Tombstone { .. });
    let writes: Vec<&Write> = outcome.writes.iter().filter(is_row).collect();
    assert_eq!(writes.len(), outcome.events.len(), "one event per write");
    let change = |(sub, (write, event)): (usize, (&Write, &detcd_core::apply::Event))| {
        let (kv, key, revision, kind) = match write {
            Write::Row { revision, kv } => (Some(kv.clone()), kv.key.clone(), revision, EventKind::Put),
            Write::Tombstone { revision, key } => (None, key.clone(), revision, EventKind::Delete),
            other => panic!("not a key change: {other:?}"),
        };
        assert_eq!((event.revision, event.kind), (*revision, kind));
        assert_eq!(revision.sub, sub as i64);
        (kv, key, event.prev.map(|revision| store.rows[&revision].clone()))
    };
    writes.into_iter().zip(&outcome.events).enumerate().map(change).collect()
}
