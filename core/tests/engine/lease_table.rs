//! Compares lease commands with a reference implementation: a plain list of leases, and a scan of all keys for
//! attachments.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_core::apply::{Event, EventKind, Outcome, Write};
use detcd_core::command::{
    Command, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};
use detcd_core::ids::{LeaseId, Revision};
use detcd_core::lease::{LeaseRow, LeaseTable, TTL_SECONDS_MAX};
use detcd_core::mvcc::ReadPoint;
use detcd_core::reply::{LeaseGranted, Rejected, Reply};
use proptest::prelude::*;

use crate::support::{any_budgets, any_delete, any_put, any_txn};
use detcd_tests::apply::store::{Store, bytes, put, range};

fn grant(id: i64, ttl: i64) -> Command {
    Command::LeaseGrant(LeaseGrantRequest { ttl, id: LeaseId(id) })
}

fn revoke(id: i64) -> Command {
    Command::LeaseRevoke(LeaseRevokeRequest { id: LeaseId(id) })
}

fn checkpoint(times: &[(i64, i64)]) -> Command {
    let to_checkpoint =
        |(id, remaining_ttl): &(i64, i64)| LeaseCheckpoint { id: LeaseId(*id), remaining_ttl: *remaining_ttl };
    Command::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints: times.iter().map(to_checkpoint).collect() })
}

fn rejected_outcome(rejected: Rejected) -> Outcome {
    Outcome { reply: Err(rejected), writes: vec![], events: vec![] }
}

#[test]
fn removing_lease_before_its_keys_detaches_them() {
    let mut table = LeaseTable::default();
    let lease = Write::Lease(LeaseRow { id: LeaseId(5), ttl: 60, remaining: 0 });
    table.on_write(&lease);
    table.attach(b"k", LeaseId(5));
    table.on_write(&Write::LeaseRemoved(LeaseId(5)));
    table.detach(b"k");
    assert_eq!(table, LeaseTable::default());
}

#[test]
fn table_lists_the_leases_that_have_a_checkpoint() {
    let mut table = LeaseTable::default();
    for (id, remaining) in [(1, 0), (2, 30), (3, 30), (4, 30), (3, 0)] {
        table.on_write(&Write::Lease(LeaseRow { id: LeaseId(id), ttl: 60, remaining }));
    }
    table.on_write(&Write::LeaseRemoved(LeaseId(4)));
    assert_eq!(table.checkpointed(10), [LeaseId(2)]);
}

#[test]
fn grant_applies_minimum_ttl_and_etcd_checks() {
    let mut store = Store::default();
    for (id, ttl, granted) in [(5, 60, 60), (-6, 1, 2), (7, -3, 2), (8, TTL_SECONDS_MAX, TTL_SECONDS_MAX)] {
        let outcome = store.apply(grant(id, ttl), &[1]);
        let id = LeaseId(id);
        assert_eq!(outcome.reply, Ok(Reply::LeaseGrant(LeaseGranted { id, ttl: granted })));
        assert_eq!(outcome.writes, [Write::Lease(LeaseRow { id, ttl: granted, remaining: 0 })]);
    }
    assert_eq!((store.current, store.leases.rows().len()), (1, 6), "a grant creates no revision");
    assert_eq!(store.outcome(grant(5, 60), &[1]), rejected_outcome(Rejected::LeaseExists));
    assert_eq!(store.outcome(grant(5, TTL_SECONDS_MAX + 1), &[1]), rejected_outcome(Rejected::LeaseTtlTooLarge));
    assert_eq!(store.outcome(grant(0, TTL_SECONDS_MAX + 1), &[1]), rejected_outcome(Rejected::LeaseNotFound));
}

#[test]
fn revoke_deletes_keys_in_order_in_one_revision() {
    let mut store = Store::default();
    for key in ["c", "a", "b", "d"] {
        store.apply(Command::Put(PutRequest { lease: LeaseId(1), ..put(key, "") }), &[1]);
    }
    store.put("b", "without");
    let outcome = store.apply(revoke(1), &[2, 1]);
    let at = |sub| Revision::new(7, sub);
    let tombstone = |sub, key| Write::Tombstone { revision: at(sub), key: bytes(key) };
    let writes = vec![tombstone(0, "a"), tombstone(1, "c"), tombstone(2, "d"), Write::LeaseRemoved(LeaseId(1))];
    let event = |sub, prev| Event { kind: EventKind::Delete, revision: at(sub), prev: Some(Revision::new(prev, 0)) };
    let events = vec![event(0, 3), event(1, 2), event(2, 5)];
    assert_eq!(outcome, Outcome { reply: Ok(Reply::Empty), writes, events });
    assert_eq!(store.outcome(revoke(1), &[1]), rejected_outcome(Rejected::LeaseNotFound));
    let empty = store.apply(revoke(-2), &[1]);
    assert_eq!((empty.writes, store.current), (vec![Write::LeaseRemoved(LeaseId(-2))], 7), "no key, no revision");
}

#[test]
fn checkpoint_skips_missing_leases() {
    let mut store = Store::default();
    let outcome = store.apply(checkpoint(&[(9, 1), (1, 30), (-2, 0)]), &[1]);
    let row = |id, remaining| Write::Lease(LeaseRow { id: LeaseId(id), ttl: 60, remaining });
    assert_eq!(outcome, Outcome { reply: Ok(Reply::Empty), writes: vec![row(1, 30), row(-2, 0)], events: vec![] });
    let remaining_ttls: Vec<_> = store.leases.rows().map(|row| row.remaining_ttl()).collect();
    assert_eq!(remaining_ttls, [60, 30]);
}

#[test]
fn key_with_unknown_lease_is_not_attached() {
    let mut table = LeaseTable::default();
    table.attach(&bytes("k"), LeaseId(4));
    assert_eq!(table.keys(LeaseId(4), None, usize::MAX), Vec::<Bytes>::new());
    assert_eq!(table.rows().len(), 0);
    table.detach(&bytes("k"));
}

/// Reference implementation: a list of leases, with attachments found by scanning all live keys.
#[derive(Default)]
struct Reference {
    leases: BTreeMap<LeaseId, (i64, i64)>,
}

impl Reference {
    fn attachments(store: &Store) -> BTreeMap<LeaseId, Vec<Bytes>> {
        let all = range("\0", "\0");
        let kvs = store.range_at(&all, &ReadPoint::now(store), &[usize::MAX]).expect("valid").kvs;
        let mut attached: BTreeMap<LeaseId, Vec<Bytes>> = BTreeMap::new();
        for kv in kvs.into_iter().filter(|kv| kv.lease != LeaseId(0)) {
            attached.entry(kv.lease).or_default().push(kv.key);
        }
        attached
    }

    fn apply(&mut self, command: &Command) -> Option<Result<(), Rejected>> {
        match command {
            Command::LeaseGrant(LeaseGrantRequest { id, ttl }) => Some(if self.leases.contains_key(id) {
                Err(Rejected::LeaseExists)
            } else {
                self.leases.insert(*id, ((*ttl).max(2), 0));
                Ok(())
            }),
            Command::LeaseRevoke(LeaseRevokeRequest { id }) => {
                Some(self.leases.remove(id).map(|_| ()).ok_or(Rejected::LeaseNotFound))
            }
            Command::LeaseCheckpoint(request) => {
                for entry in &request.checkpoints {
                    if let Some(lease) = self.leases.get_mut(&entry.id) {
                        lease.1 = entry.remaining_ttl;
                    }
                }
                Some(Ok(()))
            }
            _ => None,
        }
    }
}

fn any_command() -> impl Strategy<Value = Command> {
    let id = || prop::sample::select(vec![1i64, -2, 9]);
    prop_oneof![
        6 => any_put().prop_map(Command::Put),
        2 => any_delete().prop_map(Command::DeleteRange),
        3 => any_txn().prop_map(Command::Txn),
        3 => (id(), 0..9i64).prop_map(|(id, ttl)| grant(id, ttl)),
        2 => id().prop_map(revoke),
        1 => prop::collection::vec((id(), 0..9i64), 0..3).prop_map(|times| checkpoint(&times)),
    ]
}

proptest! {
    #[test]
    fn lease_table_matches_keys_and_reference(
        commands in prop::collection::vec((any_command(), any_budgets()), 0..40)
    ) {
        let mut store = Store::default();
        let mut reference = Reference { leases: [(LeaseId(1), (60, 0)), (LeaseId(-2), (60, 0))].into() };
        for (command, budgets) in commands {
            let before = Reference::attachments(&store);
            let outcome = store.apply(command.clone(), &budgets);
            if let Some(expected) = reference.apply(&command) {
                prop_assert_eq!(outcome.reply.map(|_| ()), expected, "{:?}", command);
            }
            let rows: BTreeMap<_, _> = store.leases.rows().map(|row| (row.id, (row.ttl, row.remaining))).collect();
            prop_assert_eq!(&rows, &reference.leases);
            let attached = Reference::attachments(&store);
            for id in [1, -2, 9].map(LeaseId) {
                let expected = attached.get(&id).cloned().unwrap_or_default();
                prop_assert_eq!(store.leases.keys(id, None, usize::MAX), expected);
            }
            if let Command::LeaseRevoke(LeaseRevokeRequest { id }) = command {
                let deleted = before.get(&id).map_or(0, Vec::len);
                prop_assert_eq!(outcome.events.len(), if rows.contains_key(&id) { 0 } else { deleted });
                prop_assert!(!attached.contains_key(&id), "keys are deleted with their lease");
            }
        }
    }
}
