//! Checks the backend quota and the NOSPACE alarm against client responses, measured store sizes and the log.
//!
//! - A request is rejected for lack of space only if the store has reached the quota or the alarm is active.
//! - A request with zero cost is never rejected, and any other is rejected while the store is at the quota.
//! - Only a store that has reached the quota raises the alarm.
//! - While the alarm is active, no put, transaction with a put, or lease grant takes effect.
//!
//! A request's cost is etcd's estimate, reimplemented here from its description.
//!
//! Each member has its own quota, store and alarm. An alarm from any member blocks writes on all of them.

use detcd_core::apply::Write;
use detcd_core::command::AlarmKind;
use detcd_core::ids::MemberId;
use detcd_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::{Invariant, Violation};
use crate::record::{History, KvRequest, NO_SPACE, Operation, Outcome, SizeSample, revision_of};

/// A period in which a NOSPACE alarm was active, according to the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AlarmPeriod {
    /// The member whose store was full.
    pub member: MemberId,
    /// The index of the entry that raised the alarm.
    pub index: u64,
    /// The current revision when the alarm was raised.
    pub revision: i64,
    /// The current revision when the alarm was disarmed.
    pub disarmed_revision: Option<i64>,
}

/// All periods in which a NOSPACE alarm was active.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AlarmHistory {
    periods: Vec<AlarmPeriod>,
}

impl AlarmHistory {
    /// Records the writes of one log entry. `revision` is the current revision before the entry.
    ///
    /// # Errors
    /// The entry made a write that an active alarm forbids.
    pub fn on_entry(
        &mut self,
        index: u64,
        revision: i64,
        writes: &[Write],
        is_grant: impl Fn(&Write) -> bool,
    ) -> Result<(), String> {
        let is_active = self.periods.iter().any(|period| period.disarmed_revision.is_none());
        for write in writes {
            match write {
                Write::AlarmRaised(alarm) if alarm.kind == AlarmKind::NoSpace => {
                    self.periods.push(AlarmPeriod { member: alarm.member, index, revision, disarmed_revision: None });
                }
                Write::AlarmCleared(alarm) if alarm.kind == AlarmKind::NoSpace => {
                    let is_open =
                        |period: &&mut AlarmPeriod| period.member == alarm.member && period.disarmed_revision.is_none();
                    let last = self.periods.iter_mut().rfind(is_open);
                    let last = last.ok_or_else(|| format!("entry {index} disarms an alarm that is not active"))?;
                    last.disarmed_revision = Some(revision);
                }
                Write::Row { .. } if is_active => {
                    return Err(format!("entry {index} writes a key during a NOSPACE alarm"));
                }
                write if is_active && is_grant(write) => {
                    return Err(format!("entry {index} grants a lease during a NOSPACE alarm"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// An event that precedes the previous alarm, and so this alarm's cause. Returns 0 in a cluster, where an alarm may
    /// be in flight for a long time, so that any earlier cause counts.
    ///
    /// A sample's index cannot order it before an alarm: after a crash, replay commits at earlier indexes again.
    fn earliest_cause(&self, history: &History, position: usize, slots: usize) -> u64 {
        let Some(previous) = self.periods[..position].last().filter(|_| slots == 1) else { return 0 };
        let is_earlier_put = |operation: &&Operation| match (&operation.request, &operation.outcome) {
            (KvRequest::Put(_), Outcome::Success(response)) => revision_of(response) <= previous.revision,
            _ => false,
        };
        history.operations.iter().filter(is_earlier_put).map(|operation| operation.invoked).max().unwrap_or(0)
    }

    /// Whether an alarm may have been active at some point between two revisions.
    fn may_be_active(&self, from: i64, to: i64) -> bool {
        let overlaps = |period: &AlarmPeriod| {
            period.revision <= to && period.disarmed_revision.is_none_or(|disarmed| from <= disarmed)
        };
        self.periods.iter().any(overlaps)
    }
}

/// The quota cost of a request, in bytes.
fn cost(kv_request: &KvRequest) -> u64 {
    match kv_request {
        KvRequest::Put(request) => put_cost(request),
        KvRequest::Txn(request) => txn_cost(request),
        KvRequest::Range(_)
        | KvRequest::Stream(_)
        | KvRequest::Delete(_)
        | KvRequest::HashKv(_)
        | KvRequest::Compact(_) => 0,
    }
}

fn put_cost(request: &pb::PutRequest) -> u64 {
    256 + request.key.len() as u64 + request.value.len() as u64
}

fn txn_cost(request: &pb::TxnRequest) -> u64 {
    let branch_cost = |ops: &[pb::RequestOp]| -> u64 {
        let op_cost = |op: &pb::RequestOp| match &op.request {
            Some(Request::RequestPut(request)) => put_cost(request),
            Some(Request::RequestTxn(request)) => txn_cost(request),
            _ => 0,
        };
        ops.iter().map(op_cost).sum()
    };
    branch_cost(&request.success).max(branch_cost(&request.failure))
}

/// The backend quota of each member.
pub struct Quotas<'a> {
    /// Quotas in bytes, by member slot. Zero means a quota that no run reaches.
    pub bytes: &'a [u64],
    /// Maps a member ID to its slot.
    pub slot_of: &'a dyn Fn(MemberId) -> Option<usize>,
}

impl Quotas<'_> {
    fn for_slot(&self, slot: usize) -> u64 {
        self.bytes.get(slot).copied().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX)
    }
}

/// Checks a run that has quotas configured.
///
/// # Errors
/// The first operation that was wrongly rejected or admitted, or the first alarm without a cause.
pub fn check(history: &History, alarms: &AlarmHistory, quotas: &Quotas<'_>) -> Result<(), Violation> {
    let slot_sizes = sizes_by_slot(&history.sizes, quotas.bytes.len());
    let ceilings = revision_ceilings(history);
    let mut floor = 0;
    let mut completions: Vec<(u64, i64)> = Vec::new();
    for (operation, ceiling) in history.operations.iter().zip(ceilings) {
        // Operations are in completion order.
        let earlier_count = completions.partition_point(|(completed, _)| *completed < operation.invoked);
        let from = earlier_count.checked_sub(1).map_or(0, |last| completions[last].1);
        let cost = cost(&operation.request);
        let quota = quotas.for_slot(operation.member_index);
        let sizes = slot_sizes.get(operation.member_index).map_or(&[][..], Vec::as_slice);
        let mut sizes = sizes_between(sizes, operation.invoked, operation.completed).peekable();
        let is_measured = sizes.peek().is_some();
        let exceeds_quota = |sample: &SizeSample| quota <= sample.bytes + cost;
        match &operation.outcome {
            Outcome::Uncertain(text) | Outcome::Refused(text) if text == NO_SPACE => {
                let is_valid = cost > 0 && (sizes.any(exceeds_quota) || alarms.may_be_active(from, ceiling));
                if !is_valid {
                    return Err(violation(
                        operation,
                        &format!("costs {cost} and was rejected although it fits the quota"),
                    ));
                }
            }
            Outcome::Success(_) | Outcome::Rejected(..) if cost > 0 && is_measured && sizes.all(exceeds_quota) => {
                return Err(violation(operation, &format!("costs {cost} and was admitted above the quota")));
            }
            _ => {}
        }
        if let Outcome::Success(response) = &operation.outcome {
            floor = floor.max(revision_of(response));
            completions.push((operation.completed, floor));
        }
    }
    let max_cost = history.operations.iter().map(|operation| cost(&operation.request)).max().unwrap_or(0);
    alarms.periods.iter().enumerate().try_for_each(|(position, period)| {
        let slot = (quotas.slot_of)(period.member).ok_or_else(|| unknown_member(period))?;
        let sizes = slot_sizes.get(slot).ok_or_else(|| unknown_member(period))?;
        let from = alarms.earliest_cause(history, position, quotas.bytes.len());
        check_alarm_cause(sizes, period, from, max_cost, quotas.for_slot(slot))
    })
}

fn sizes_by_slot(sizes: &[SizeSample], slots: usize) -> Vec<Vec<SizeSample>> {
    let for_slot = |slot: usize| sizes.iter().filter(|sample| sample.member_index == slot).copied().collect();
    (0..slots).map(for_slot).collect()
}

fn unknown_member(period: &AlarmPeriod) -> Violation {
    Violation::new(
        Invariant::Quota,
        format!("entry {} raises an alarm for unknown member {:?}", period.index, period.member),
    )
}

fn violation(operation: &Operation, message: &str) -> Violation {
    let Operation { client, invoked, request, .. } = operation;
    Violation::new(Invariant::Quota, format!("client {client}, operation {invoked} ({request:?}) {message}"))
        .with_operation(*invoked)
}

/// The store sizes that the member may have used for quota checks between two events: those measured in the interval,
/// and all earlier ones back to the last that the member was observed to use.
fn sizes_between(sizes: &[SizeSample], from: u64, to: u64) -> impl Iterator<Item = &SizeSample> {
    let start = sizes.partition_point(|sample| sample.event < from);
    let was_in_use = |sample: &SizeSample| sample.observed.is_some_and(|event| event < from);
    let first = sizes[..start].iter().rposition(was_in_use).unwrap_or(0);
    let end = sizes.partition_point(|sample| sample.event < to);
    sizes[first..end.max(first)].iter()
}

/// For each operation, the lowest revision returned to any operation invoked after it completed.
fn revision_ceilings(history: &History) -> Vec<i64> {
    let mut invocations: Vec<(u64, i64)> = Vec::new();
    for operation in &history.operations {
        let is_linearizable = !matches!(&operation.request, KvRequest::Range(request) | KvRequest::Stream(request) if request.serializable)
            && !matches!(&operation.request, KvRequest::Txn(_) | KvRequest::HashKv(_));
        if let (true, Outcome::Success(response)) = (is_linearizable, &operation.outcome) {
            invocations.push((operation.invoked, revision_of(response)));
        }
    }
    invocations.sort_unstable();
    let mut lowest = i64::MAX;
    for (_, revision) in invocations.iter_mut().rev() {
        lowest = lowest.min(*revision);
        *revision = lowest;
    }
    let later = |end: u64| invocations.get(invocations.partition_point(|(invoked, _)| *invoked <= end));
    history.operations.iter().map(|operation| later(operation.completed).map_or(i64::MAX, |next| next.1)).collect()
}

/// Checks that, between the previous alarm and this one, the store was at some point too large for the costliest
/// request.
fn check_alarm_cause(
    sizes: &[SizeSample],
    period: &AlarmPeriod,
    from: u64,
    max_cost: u64,
    quota: u64,
) -> Result<(), Violation> {
    let candidates = sizes_between(sizes, from, u64::MAX).filter(|sample| sample.applied <= period.index);
    let largest = candidates.map(|sample| sample.bytes).max().unwrap_or(0);
    if largest.saturating_add(max_cost) < quota {
        let message = format!("entry {} raises an alarm at {largest} bytes with a quota of {quota}", period.index);
        return Err(Violation::new(Invariant::Quota, message));
    }
    Ok(())
}
