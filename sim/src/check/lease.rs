//! Lease oracle: a lease lasts for its TTL and not much longer.
//!
//! The checks use the virtual times of client requests and their responses:
//!
//! - A lease never expires before the TTL of its last acknowledged renewal has elapsed.
//! - A renewal that was sent in time and reached the leader is never rejected.
//! - A lease does not outlive its TTL by much, despite crashes, pauses and full disks.
//! - At the end, every key's lease exists.
//! - `LeaseTimeToLive` returns the granted TTL and the attached keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::store::buckets::Bucket;
use detcd_proto::leasepb;
use detcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::rows::{Change, Rows};
use super::{Invariant, Violation};
use crate::machine::store::Tables;
use crate::record::leases::{LeaseAction, LeaseDetails, LeaseHistory, LeaseOperation, LeaseOutcome, Span};
use crate::scenario::options::{CHECKPOINT_MILLIS, LEASE_TTL_MIN};

/// The time that a new leader adds to every lease.
const EXTENSION: Duration = Duration::from_millis(1_000);
/// A renewal sent at least this long before expiry must succeed.
const RENEWAL_MARGIN: Duration = Duration::from_millis(500);
/// How long an operation with an unknown outcome may still take effect.
const LINGER: Duration = Duration::from_secs(8);
/// Covers one tick, committing the revocation, and the time for a member to become leader and confirm it.
const SLACK: Duration = Duration::from_millis(1_500);
/// The delay before a failed revocation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(3_500);

/// Checks all observations of every lease, and the leases that remain at time `end`.
///
/// # Errors
/// The first lease that expired too early or too late.
pub fn check(history: &LeaseHistory, tables: &Tables, rows: &Rows, end: Duration) -> Result<(), Violation> {
    let remaining = stored_leases(tables)?;
    let mut leases: BTreeMap<i64, Vec<&LeaseOperation>> = BTreeMap::new();
    for operation in &history.operations {
        leases.entry(operation.id).or_default().push(operation);
    }
    for (id, operations) in &leases {
        let Some(timeline) = LeaseTimeline::new(operations) else { continue };
        timeline.check_not_expired_early(history).map_err(|error| violation(*id, &error))?;
        timeline
            .check_not_expired_late(history, remaining.contains(id).then_some(end))
            .map_err(|error| violation(*id, &error))?;
    }
    let mut granted_ttls = BTreeMap::new();
    for operation in &history.operations {
        if let LeaseAction::Grant(ttl) = operation.action {
            granted_ttls.insert(operation.id, ttl.max(LEASE_TTL_MIN));
        }
    }
    for query in &history.details {
        let result = match granted_ttls.get(&query.id) {
            Some(ttl) if *ttl != query.granted_ttl => Err(format!("was granted for {ttl} s, but reported {query:?}")),
            None => Err(format!("was never granted, but reported {query:?}")),
            Some(_) if history.is_multi_member => check_keys_ever_attached(query, rows),
            Some(_) => check_attached_keys(query, rows),
        };
        result.map_err(|error| violation(query.id, &error))?;
    }
    for (key, kv) in rows.state(rows.current()) {
        if kv.lease != 0 && !remaining.contains(&kv.lease) {
            return Err(violation(kv.lease, &format!("is gone, but its key {key:?} still exists")));
        }
    }
    Ok(())
}

/// Checks that a `LeaseTimeToLive` response lists the keys attached at one of the revisions at which it may have been
/// served.
fn check_attached_keys(query: &LeaseDetails, rows: &Rows) -> Result<(), String> {
    let (from, to) = query.revisions;
    if to < from {
        return Err(format!("was read before revision {from}, which the client had already seen: {query:?}"));
    }
    let is_attached = |kv: &KeyValue| kv.lease == query.id;
    let (mut touched, mut attached): (BTreeSet<&Bytes>, BTreeSet<&Bytes>) = Default::default();
    let between = (Bound::Excluded(from), Bound::Included(to));
    for change in rows.changes.range(between).flat_map(|(_, changes)| changes) {
        match change {
            Change::Put(kv) if is_attached(kv) => attached.insert(&kv.key),
            Change::Put(KeyValue { key, .. }) | Change::Delete(key) => touched.insert(key),
        };
    }
    let was_attached = |key: &Bytes| rows.at(key, from).is_some_and(is_attached);
    if let Some(key) = query.keys.iter().find(|key| !attached.contains(key) && !was_attached(key)) {
        return Err(format!("lists unattached key {key:?}: {query:?}"));
    }
    let is_omitted = |key: &&Bytes| !query.keys.contains(*key) && !touched.contains(key) && was_attached(key);
    match rows.keys().find(is_omitted) {
        Some(key) => Err(format!("omits attached key {key:?}: {query:?}")),
        None => Ok(()),
    }
}

/// The weaker check for a cluster, where the responding member may be behind or ahead of the one that supplied the
/// revision.
fn check_keys_ever_attached(query: &LeaseDetails, rows: &Rows) -> Result<(), String> {
    let was_attached = |key: &Bytes| {
        let mut changes = rows.changes.values().flatten();
        changes.any(|change| matches!(change, Change::Put(kv) if kv.lease == query.id && kv.key == key))
    };
    match query.keys.iter().find(|key| !was_attached(key)) {
        Some(key) => Err(format!("lists key {key:?}, which was never attached: {query:?}")),
        None => Ok(()),
    }
}

fn violation(id: i64, message: &str) -> Violation {
    Violation::new(Invariant::Lease, format!("lease {id} {message}"))
}

/// The IDs in the store's lease bucket.
fn stored_leases(tables: &Tables) -> Result<BTreeSet<i64>, Violation> {
    let table = tables.get(&Bucket::Lease).cloned().unwrap_or_default();
    let decode_id = |value: Bytes| leasepb::Lease::decode(value).map(|lease| lease.id);
    table.into_values().map(decode_id).collect::<Result<_, _>>().map_err(|error| violation(0, &error.to_string()))
}

/// The operations on one lease whose grant was acknowledged.
struct LeaseTimeline<'a> {
    ttl: Duration,
    operations: &'a [&'a LeaseOperation],
}

impl<'a> LeaseTimeline<'a> {
    fn new(operations: &'a [&'a LeaseOperation]) -> Option<Self> {
        let ttl = operations.iter().find_map(|operation| match (operation.action, operation.outcome) {
            (LeaseAction::Grant(ttl), LeaseOutcome::Done) => Some(ttl.max(LEASE_TTL_MIN)),
            _ => None,
        })?;
        Some(Self { ttl: Duration::from_secs(ttl.cast_unsigned()), operations })
    }

    /// The acknowledged grants and renewals. Each guarantees a full TTL.
    fn refreshes(&self) -> impl Iterator<Item = &'a LeaseOperation> + '_ {
        self.operations.iter().copied().filter(|operation| {
            matches!(
                (operation.action, operation.outcome),
                (LeaseAction::Grant(_), LeaseOutcome::Done) | (LeaseAction::Renew, LeaseOutcome::Alive(_))
            )
        })
    }

    fn check_not_expired_early(&self, history: &LeaseHistory) -> Result<(), String> {
        let is_not_found = |operation: &&&LeaseOperation| operation.outcome == LeaseOutcome::NotFound;
        for operation in self.operations.iter().filter(is_not_found) {
            let is_revoked = self
                .operations
                .iter()
                .any(|other| other.action == LeaseAction::Revoke && other.sent < operation.completed);
            if let Some(later) = self.refreshes().find(|refresh| operation.completed < refresh.sent) {
                return Err(format!("was not found by {operation:?}, but reappeared in {later:?}"));
            }
            if is_revoked {
                continue;
            }
            if let Some(last_refresh) = self.refreshes().find(|refresh| operation.completed < refresh.sent + self.ttl) {
                return Err(format!("expired early in {operation:?}: {last_refresh:?} gave it {:?}", self.ttl));
            }
            let earlier = self.refreshes().filter(|refresh| refresh.completed <= operation.sent);
            let expiry = earlier.map(|refresh| refresh.sent + self.ttl).max().unwrap_or_default();
            let is_delayed = history.is_multi_member && is_disturbed(history, (operation.sent, operation.completed));
            if operation.action == LeaseAction::Renew && operation.sent + RENEWAL_MARGIN <= expiry && !is_delayed {
                return Err(format!("was valid until {expiry:?}, but timely renewal {operation:?} failed"));
            }
        }
        Ok(())
    }

    fn check_not_expired_late(&self, history: &LeaseHistory, alive_at_end: Option<Duration>) -> Result<(), String> {
        let observations = self.operations.iter().filter(|operation| match operation.action {
            LeaseAction::TimeToLive | LeaseAction::Renew => matches!(operation.outcome, LeaseOutcome::Alive(_)),
            LeaseAction::Attach | LeaseAction::List => operation.outcome == LeaseOutcome::Done,
            LeaseAction::Grant(_) | LeaseAction::Revoke => false,
        });
        let times = observations.map(|operation| operation.sent).chain(alive_at_end);
        for time in times {
            let earlier = self.operations.iter().filter(|operation| operation.sent < time);
            let last_refresh = earlier
                .filter_map(|operation| match (operation.action, operation.outcome) {
                    (LeaseAction::Grant(_), _) | (LeaseAction::Renew, LeaseOutcome::Alive(_)) => {
                        Some(operation.completed)
                    }
                    (LeaseAction::Renew, LeaseOutcome::Unknown) => Some(operation.completed + LINGER),
                    _ => None,
                })
                .max()
                .unwrap_or_default();
            let deadline = last_refresh + self.ttl + SLACK + self.allowance(history, last_refresh, time);
            if deadline < time {
                return Err(format!("still exists at {time:?}, {:?} past its deadline", time - deadline));
            }
        }
        Ok(())
    }

    /// The extra lifetime that faults and leader changes in the given interval allow.
    fn allowance(&self, history: &LeaseHistory, from: Duration, to: Duration) -> Duration {
        let mut extra = Duration::ZERO;
        let interval = Duration::from_millis(CHECKPOINT_MILLIS) + SLACK;
        let mut served = Duration::ZERO;
        let mut previous: Option<Span> = None;
        for uptime in &history.serving_spans {
            // Add the downtime, and the elapsed time that the new leader does not know about because it was not
            // checkpointed.
            if let Some((_, down)) = previous
                && from < uptime.0
                && down < to
            {
                let unrecorded = interval.min(self.ttl).min(served);
                extra += uptime.0.saturating_sub(down.max(from)) + unrecorded + EXTENSION + SLACK;
                served = Duration::ZERO;
            }
            served += overlap(*uptime, (from, to));
            previous = Some(*uptime);
        }
        for fault in &history.fault_spans {
            let affected = overlap(*fault, (from, to));
            if affected > Duration::ZERO {
                extra += affected + RETRY_DELAY;
            }
        }
        extra
    }
}

/// Whether the interval had a fault or was not covered by a single leader. In a cluster, a renewal may then be stuck at
/// a deposed leader.
fn is_disturbed(history: &LeaseHistory, (from, to): Span) -> bool {
    history.fault_spans.iter().any(|fault| overlap(*fault, (from, to)) > Duration::ZERO)
        || !history.serving_spans.iter().any(|uptime| uptime.0 < from && to < uptime.1)
}

fn overlap(left: Span, right: Span) -> Duration {
    left.1.min(right.1).saturating_sub(left.0.max(right.0))
}

#[cfg(test)]
mod tests {
    use detcd_io::store::buckets::RevisionKey;

    use super::*;

    const fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn operation(action: LeaseAction, sent: u64, outcome: LeaseOutcome) -> LeaseOperation {
        LeaseOperation { id: 1, action, sent: at(sent), completed: at(sent + 10), outcome, member_index: 0 }
    }

    fn check_history(operations: Vec<LeaseOperation>, uptimes: Vec<Span>, faults: Vec<Span>) -> Result<(), Violation> {
        let history =
            LeaseHistory { operations, serving_spans: uptimes, fault_spans: faults, ..LeaseHistory::default() };
        check(&history, &Tables::default(), &Rows::default(), at(60_000))
    }

    fn grant() -> LeaseOperation {
        operation(LeaseAction::Grant(5), 1_000, LeaseOutcome::Done)
    }

    #[test]
    fn lease_that_expires_on_time_passes() {
        let operations = vec![
            grant(),
            operation(LeaseAction::Renew, 3_000, LeaseOutcome::Alive(5)),
            operation(LeaseAction::TimeToLive, 8_500, LeaseOutcome::Alive(0)),
            operation(LeaseAction::TimeToLive, 9_000, LeaseOutcome::NotFound),
        ];
        assert_eq!(check_history(operations, vec![(at(0), at(60_000))], vec![]), Ok(()));
    }

    #[test]
    fn early_expiry_is_a_violation() {
        let operations = vec![grant(), operation(LeaseAction::TimeToLive, 5_900, LeaseOutcome::NotFound)];
        assert!(check_history(operations.clone(), vec![], vec![]).is_err());
        let revoked = [operations, vec![operation(LeaseAction::Revoke, 2_000, LeaseOutcome::Done)]].concat();
        assert_eq!(check_history(revoked, vec![], vec![]), Ok(()), "the lease was revoked");
    }

    #[test]
    fn rejecting_a_timely_renewal_is_a_violation() {
        let delayed =
            LeaseOperation { completed: at(9_000), ..operation(LeaseAction::Renew, 3_000, LeaseOutcome::NotFound) };
        assert!(check_history(vec![grant(), delayed], vec![], vec![]).is_err());
        let too_late =
            LeaseOperation { completed: at(9_000), ..operation(LeaseAction::Renew, 5_900, LeaseOutcome::NotFound) };
        assert_eq!(check_history(vec![grant(), too_late], vec![], vec![]), Ok(()));
    }

    #[test]
    fn late_expiry_requires_a_restart_or_fault() {
        let operations = vec![grant(), operation(LeaseAction::TimeToLive, 9_000, LeaseOutcome::Alive(0))];
        assert!(check_history(operations.clone(), vec![(at(0), at(60_000))], vec![]).is_err());
        let restarted = vec![(at(0), at(4_000)), (at(5_000), at(60_000))];
        assert_eq!(check_history(operations.clone(), restarted, vec![]), Ok(()), "a restart extends the lease");
        assert_eq!(
            check_history(operations, vec![(at(0), at(60_000))], vec![(at(2_000), at(4_000))]),
            Ok(()),
            "a pause extends it"
        );
    }

    #[test]
    fn lease_list_counts_as_an_observation() {
        let uptimes = || vec![(at(0), at(60_000))];
        let listed = |millis, saw| vec![grant(), operation(LeaseAction::List, millis, saw)];
        assert!(check_history(listed(5_900, LeaseOutcome::NotFound), vec![], vec![]).is_err(), "expired too early");
        assert!(check_history(listed(9_000, LeaseOutcome::Done), uptimes(), vec![]).is_err(), "expired too late");
        assert_eq!(check_history(listed(5_900, LeaseOutcome::Done), uptimes(), vec![]), Ok(()));
        assert_eq!(check_history(listed(9_000, LeaseOutcome::NotFound), uptimes(), vec![]), Ok(()));
    }

    #[test]
    fn renewal_of_expired_lease_is_a_violation() {
        let operations = vec![
            grant(),
            operation(LeaseAction::TimeToLive, 7_000, LeaseOutcome::NotFound),
            operation(LeaseAction::Renew, 7_100, LeaseOutcome::Alive(5)),
        ];
        assert!(check_history(operations, vec![], vec![]).is_err());
    }

    /// `a` is attached to lease 1 at revision 2 and `b` at 3. At 4, `a` is overwritten without a lease.
    fn rows_with_attached_keys() -> Rows {
        let mut table = super::super::rows::Table::new();
        for (main, key, version, lease) in [(2, "a", 1, 1), (3, "b", 1, 1), (4, "a", 2, 0)] {
            let created = main - 2 * (version - 1);
            let kv = KeyValue {
                key: key.into(),
                create_revision: created,
                mod_revision: main,
                version,
                value: Bytes::new(),
                lease,
            };
            let revision_key = RevisionKey::put(detcd_core::ids::Revision::new(main, 0));
            table.insert(Bytes::copy_from_slice(revision_key.as_slice()), kv.encode_to_vec().into());
        }
        Rows::read(&table).expect("the table is valid")
    }

    fn time_to_live_violation(
        is_cluster: bool,
        granted_ttl: i64,
        keys: &[&'static str],
        revisions: (i64, i64),
    ) -> Option<String> {
        let keys = keys.iter().map(|key| Bytes::from_static(key.as_bytes())).collect();
        let query = LeaseDetails { id: 1, granted_ttl, keys, revisions };
        let operations = vec![grant()];
        let history =
            LeaseHistory { operations, details: vec![query], is_multi_member: is_cluster, ..LeaseHistory::default() };
        let row = leasepb::Lease { id: 1, ttl: 5, ..Default::default() };
        let tables = Tables::from([(Bucket::Lease, [(Bytes::new(), row.encode_to_vec().into())].into())]);
        check(&history, &tables, &rows_with_attached_keys(), at(2_000)).err().map(|violation| violation.message)
    }

    #[test]
    fn time_to_live_must_report_granted_ttl_and_attached_keys() {
        let is_violation = |granted, keys: &[&'static str], revisions| {
            time_to_live_violation(false, granted, keys, revisions).is_some()
        };
        assert!(!is_violation(5, &["a", "b"], (3, 3)));
        assert!(is_violation(6, &["a", "b"], (3, 3)), "the granted TTL is 5");
        assert!(is_violation(5, &["a"], (3, 3)), "b is attached too");
        assert!(is_violation(5, &["a", "b", "c"], (3, 3)), "c was never attached");
        assert!(is_violation(5, &["a", "b"], (4, 4)), "a is no longer attached");
        assert!(is_violation(5, &["a", "b"], (4, 3)), "the client had already seen revision 4");
        // Each key set is correct at one revision in this range.
        for keys in [&["a"][..], &["a", "b"], &["b"]] {
            assert!(!is_violation(5, keys, (2, 4)));
        }
    }

    #[test]
    fn time_to_live_may_be_stale_in_a_cluster() {
        let is_violation =
            |granted, keys: &[&'static str]| time_to_live_violation(true, granted, keys, (4, 2)).is_some();
        assert!(!is_violation(5, &["a", "b"]) && !is_violation(5, &[]));
        assert!(is_violation(5, &["c"]), "c was never attached");
        assert!(is_violation(6, &[]), "the granted TTL is 5");
    }
}
