//! Differential fuzzing of apply: the engine applies requests in slices, and the reference implementation in one step.
//!
//! An input is a pace byte followed by either framed log entries or generator choices ([`super::generator`]). Framed
//! entries reach requests that the generator cannot produce; choices reach deeper states.
//!
//! A request that fails validation is still evaluated, but its outcome is discarded. It must not panic, because another
//! member's log may contain it. After every other request, the response, the changes and the whole state must match the
//! reference. At the end, so must every uncompacted revision. The store is rebuilt from its rows midway and at the end.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_core::apply::{ApplyRun, Outcome, Step, Write};
use detcd_core::command::{Command, RangeRequest, TxnRequest};
use detcd_core::ids::{LeaseId, MemberId, Revision};
use detcd_core::lease::{LeaseRow, LeaseTable};
use detcd_core::membership::{Member, Membership};
use detcd_core::mvcc::hash::RowKind;
use detcd_core::mvcc::index::{IndexLoader, RowMetadata};
use detcd_core::mvcc::{KeyValue, ReadPoint, View, validate};
use detcd_core::reply::{OpReply, Rejected, Reply, TxnReply};

use super::generator::CommandGenerator;
use super::reference_store::{ClientResponse, MEMBER, ReferenceStore};
use super::reference_txn::{Kv, changes, resolve_reply};
use super::store::{Slices, Store, advance_to_end, range};

/// Maximum number of requests per input. The reference copies the whole state for each.
const REQUESTS_MAX: usize = 96;
/// etcd's default `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;

/// Request counts of a run, by result.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Tally {
    /// Requests that were applied successfully.
    pub applied: usize,
    /// Requests that the engine rejected at apply time.
    pub rejected: usize,
    /// Requests that failed validation.
    pub invalid: usize,
}

/// Flag in an input's first byte: generator choices follow instead of framed requests. The other bits are the pace.
const GENERATED: u8 = 0x80;

/// Builds an input from a pace and generator choices.
#[must_use]
pub fn generator_input(pace: u8, choices: &[u8]) -> Vec<u8> {
    [&[pace | GENERATED], choices].concat()
}

/// Applies the requests of an input. `framed` decodes inputs that hold framed requests.
///
/// # Panics
/// If the engine and the reference implementation differ.
pub fn replay(input: &[u8], framed: impl FnOnce(&[u8]) -> (u8, Vec<Command>)) -> Tally {
    match input.split_first() {
        Some((first, choices)) if *first & GENERATED != 0 => {
            let mut generator = CommandGenerator::new(choices);
            run(*first & !GENERATED, |current| generator.command(current))
        }
        _ => {
            let (pace, commands) = framed(input);
            let mut commands = commands.into_iter();
            run(pace, |_| commands.next())
        }
    }
}

/// Applies the requests that `next` returns for the current revision. `pace` determines the slice sizes.
fn run(pace: u8, mut next: impl FnMut(i64) -> Option<Command>) -> Tally {
    let slices = [usize::from(pace % 7) + 1, usize::from(pace / 7 % 7) + 1, usize::from(pace) + 1];
    let mut harness = Harness::new(slices);
    let mut tally = Tally::default();
    for index in 0..REQUESTS_MAX {
        let Some(command) = next(harness.reference.history.current()) else { break };
        if index == usize::from(pace / 2) {
            harness.store = harness.restarted(usize::from(pace) + 1);
        }
        if is_invalid(&command) {
            harness.dry_run(command);
            tally.invalid += 1;
        } else if harness.apply(command) {
            tally.applied += 1;
        } else {
            tally.rejected += 1;
        }
        harness.compare_state();
    }
    harness.compare_history();
    harness.store = harness.restarted(usize::from(pace) + 1);
    harness.compare_history();
    harness.compare_state();
    tally
}

/// Whether a request fails validation before it is proposed.
fn is_invalid(command: &Command) -> bool {
    match command {
        Command::Range(request) => validate::range(request).is_err(),
        Command::Put(request) => validate::put(request).is_err(),
        Command::DeleteRange(request) => validate::delete_range(request).is_err(),
        Command::Txn(request) => validate::txn(request, TXN_OPS_MAX).is_err(),
        // The reference does not model auth yet.
        Command::Auth(_) => true,
        _ => false,
    }
}

/// The engine's store and the reference, after the same requests.
struct Harness {
    store: Store,
    /// The store's tombstone rows.
    tombstones: BTreeMap<Revision, Bytes>,
    reference: ReferenceStore,
    /// The current and compacted revisions at the last key comparison. No key can change unless one of them does.
    compared: (i64, i64),
    slices: [usize; 3],
}

impl Harness {
    fn new(slices: [usize; 3]) -> Self {
        let member = Member { id: MEMBER, ..Member::default() };
        let membership =
            Membership::restore([member], [MemberId(0)], None).expect("one current and one removed member");
        let store = Store { membership, ..Store::default() };
        let reference = ReferenceStore::default();
        Self { store, tombstones: BTreeMap::new(), reference, compared: (0, 0), slices }
    }

    /// Evaluates a request and discards its outcome.
    fn dry_run(&self, command: Command) {
        let _ = advance_to_end(&self.store, ApplyRun::begin(command), &self.slices);
    }

    /// Checks a read-only transaction on the read path, which bypasses the Raft log and is not blocked by alarms.
    fn compare_read(&self, request: &TxnRequest) {
        let step = advance_to_end(&self.store, ApplyRun::begin_read(request.clone()), &self.slices);
        let Step::Done(outcome) = step else { panic!("reading {request:?} returned {step:?}") };
        assert!(outcome.writes.is_empty() && outcome.events.is_empty(), "{request:?}");
        let (expected, ..) = self.reference.txn(request);
        assert_eq!(self.response(&Command::Txn(request.clone()), outcome), expected.map(ClientResponse::Kv));
    }

    /// Applies a request to both sides and compares them. Returns whether it was accepted.
    fn apply(&mut self, command: Command) -> bool {
        if let Command::Txn(request) = &command
            && request.is_read_only()
        {
            self.compare_read(request);
        }
        let step = advance_to_end(&self.store, ApplyRun::begin(command.clone()), &self.slices);
        assert_eq!(matches!(step, Step::Unsupported(_)), self.reference.is_fatal(&command), "{command:?}");
        let Step::Done(outcome) = step else { return false };
        self.store.apply_outcome(&outcome);
        self.tombstones.extend(outcome.writes.iter().filter_map(|write| match write {
            Write::Tombstone { revision, key } => Some((*revision, key.clone())),
            _ => None,
        }));
        let (expected, expected_changes) = self.reference.apply(&command);
        assert_eq!(changes(&self.store, &outcome), expected_changes, "{command:?}");
        let accepted = outcome.reply.is_ok();
        assert_eq!(self.response(&command, outcome), expected, "{command:?}");
        if let (true, Command::Compaction(request)) = (accepted, command) {
            self.sweep(request.revision);
        }
        accepted
    }

    /// The response that a client would get, with all rows resolved.
    fn response(&self, command: &Command, outcome: Outcome) -> Result<ClientResponse, Rejected> {
        let single_op = |reply| {
            let reply = TxnReply { revision: 0, succeeded: true, responses: vec![reply] };
            match resolve_reply(&self.store, &reply, &self.slices) {
                Kv::Txn { mut responses, .. } => ClientResponse::Kv(responses.remove(0)),
                response => panic!("expected a txn response, got {response:?}"),
            }
        };
        Ok(match outcome.reply? {
            // A standalone range may ask for an unavailable revision. That error surfaces only when it is read.
            Reply::Range(read) => {
                let read = *read;
                ClientResponse::Kv(Kv::Range(self.store.range_at(&read.request, &read.point, &self.slices)?))
            }
            Reply::Put(reply) => single_op(OpReply::Put(reply)),
            Reply::DeleteRange(reply) => single_op(OpReply::DeleteRange(reply)),
            Reply::Txn(reply) => ClientResponse::Kv(resolve_reply(&self.store, &reply, &self.slices)),
            Reply::LeaseGrant(granted) => ClientResponse::Granted(granted),
            Reply::Alarms(alarms) => ClientResponse::Alarms(alarms),
            Reply::Empty => ClientResponse::Empty,
            reply => panic!("unexpected reply to {command:?}: {reply:?}"),
        })
    }

    /// Removes the rows that a compaction made obsolete, in slices.
    fn sweep(&mut self, revision: i64) {
        let mut slices = Slices::new(&self.slices);
        let mut from = None;
        loop {
            let swept = self.store.index.compact(revision, from.as_deref(), slices.step());
            for (row_revision, kind) in swept.dead {
                let row = self.store.rows.remove(&row_revision);
                let tombstone = self.tombstones.remove(&row_revision);
                assert_eq!(
                    (row.is_some(), tombstone.is_some()),
                    (kind == RowKind::Put, kind != RowKind::Put),
                    "{row_revision:?}"
                );
            }
            from = swept.resume;
            if from.is_none() {
                return;
            }
        }
    }

    /// Asserts that keys, alarms, leases, their attached keys and cluster metadata match the reference.
    fn compare_state(&mut self) {
        let revisions = (self.store.current, self.store.compacted);
        assert_eq!(revisions, (self.reference.history.current(), self.reference.history.compacted));
        if self.compared != revisions {
            let all = self.store.range(&range("\0", "\0")).expect("the current revision is readable").kvs;
            assert_eq!(all, self.reference.state().values().cloned().collect::<Vec<_>>());
            self.compared = revisions;
        }
        let member = |member: &Member| (member.id, (member.name.clone(), member.client_urls.clone()));
        let members = self.store.membership.iter().map(member).collect();
        let version = self.store.membership.cluster_version();
        let downgrade = self.store.membership.downgrade().clone();
        assert_eq!((members, version, downgrade), self.reference.cluster);
        assert_eq!(self.store.alarms.iter().collect::<Vec<_>>(), self.reference.alarms());
        let leases: BTreeMap<LeaseId, LeaseRow> = self.store.leases.rows().map(|row| (row.id, row)).collect();
        assert_eq!(leases, self.reference.leases);
        for id in leases.into_keys() {
            let keys = self.store.lease_keys(id, None, usize::MAX);
            assert_eq!(keys, self.reference.keys_of(id), "{id:?}");
        }
    }

    /// Simulates a restart: rebuilds the key index and the lease attachments from the rows, `rows_max` at a time.
    fn restarted(&self, rows_max: usize) -> Store {
        let puts = self.store.rows.iter().map(|(row_revision, kv)| (*row_revision, (&kv.key, Some(kv))));
        let tombstones = self.tombstones.iter().map(|(row_revision, key)| (*row_revision, (key, None)));
        let rows: BTreeMap<Revision, (&Bytes, Option<&KeyValue>)> = puts.chain(tombstones).collect();
        let mut loader = IndexLoader::with_batch_size(rows_max);
        let mut leases = LeaseTable::default();
        self.store.leases.rows().for_each(|row| leases.on_write(&Write::Lease(row)));
        for (row_revision, (key, kv)) in rows {
            let row = match kv {
                Some(kv) => {
                    leases.attach(key, kv.lease);
                    RowMetadata::Put { key, created: kv.created, version: kv.version }
                }
                None => {
                    leases.detach(key);
                    RowMetadata::Tombstone { key }
                }
            };
            loader.add(row_revision, row).expect("rows in order");
        }
        Store { index: loader.finish().expect("rows in order"), leases, ..self.store.clone() }
    }

    /// Asserts that every uncompacted revision matches the reference.
    fn compare_history(&self) {
        let history = &self.reference.history;
        for revision in history.compacted.max(1)..=history.current() {
            let request = RangeRequest { revision, ..range("\0", "\0") };
            let reply = self.store.range_at(&request, &ReadPoint::now(&self.store), &self.slices);
            assert_eq!(reply, history.range(&request), "at revision {revision}");
        }
    }
}
