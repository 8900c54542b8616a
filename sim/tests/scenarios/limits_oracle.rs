//! Checks that the quota, bounds and watch fragmentation oracles accept a valid history and reject one with a single
//! defect.

use bytes::Bytes;
use detcd_core::alarm::Alarm;
use detcd_core::apply::Write;
use detcd_core::command::AlarmKind;
use detcd_core::ids::{MemberId, Revision};
use detcd_core::mvcc::KeyValue;
use detcd_proto::{etcdserverpb as pb, mvccpb};
use detcd_sim::check::bounds::{self, HighWaterMarks};
use detcd_sim::check::quota::{self, AlarmHistory, Quotas};
use detcd_sim::check::rows::Rows;
use detcd_sim::check::{Invariant, watch};
use detcd_sim::record::{
    History, KvRequest, KvResponse, NO_SPACE, Operation, Outcome, SizeSample, WatchRecorder, WatcherHistory,
};
use detcd_sim::scenario::options::{Kind, Options};
use detcd_sim::sweep::scenario;

const QUOTA: u64 = 1_000;

/// A put that costs 260 bytes of quota.
fn put() -> KvRequest {
    KvRequest::Put(pb::PutRequest {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"123"),
        ..Default::default()
    })
}

fn put_ok(revision: i64) -> Outcome {
    let header = Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() });
    Outcome::Success(KvResponse::Put(pb::PutResponse { header, prev_kv: None }))
}

fn no_space() -> Outcome {
    Outcome::Uncertain(NO_SPACE.to_owned())
}

/// Builds a history of sequential operations. Each is given with the store size measured before it.
fn build_history(operations: Vec<(u64, KvRequest, Outcome)>) -> History {
    let mut history = History::default();
    for ((bytes, request, outcome), index) in operations.into_iter().zip(0..) {
        let (event, observed) = (index * 10 + 1, Some(index * 10 + 2));
        history.sizes.push(SizeSample { event, applied: index, bytes, member_index: 0, observed });
        history.operations.push(Operation::for_test(request, index * 10 + 3, index * 10 + 4, outcome));
    }
    history
}

fn alarm_raised_at(index: u64, revision: i64) -> AlarmHistory {
    let mut alarms = AlarmHistory::default();
    let alarm = Alarm { member: MemberId(1), kind: AlarmKind::NoSpace };
    let result = alarms.on_entry(index, revision, &[Write::AlarmRaised(alarm)], |_| false);
    result.expect("raising the alarm is valid");
    alarms
}

fn quota_violation(operations: Vec<(u64, KvRequest, Outcome)>, alarms: &AlarmHistory) -> Option<Invariant> {
    let quotas = Quotas { bytes: &[QUOTA], slot_of: &|_| Some(0) };
    quota::check(&build_history(operations), alarms, &quotas).err().map(|violation| violation.invariant)
}

#[test]
fn quota_oracle_requires_no_space_exactly_at_the_quota() {
    let no_alarms = AlarmHistory::default();
    assert_eq!(quota_violation(vec![(739, put(), put_ok(2)), (740, put(), no_space())], &no_alarms), None);
    assert_eq!(
        quota_violation(vec![(739, put(), no_space())], &no_alarms),
        Some(Invariant::Quota),
        "one byte was left"
    );
    assert_eq!(
        quota_violation(vec![(740, put(), put_ok(2))], &no_alarms),
        Some(Invariant::Quota),
        "the put reaches the quota"
    );
    let txn = |put: KvRequest| {
        let KvRequest::Put(put) = put else { unreachable!("the request is a put") };
        let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        KvRequest::Txn(pb::TxnRequest {
            success: vec![op.clone()],
            failure: vec![op.clone(), op],
            ..Default::default()
        })
    };
    assert_eq!(quota_violation(vec![(479, txn(put()), put_ok(2))], &no_alarms), None);
    assert_eq!(
        quota_violation(vec![(480, txn(put()), put_ok(2))], &no_alarms),
        Some(Invariant::Quota),
        "the larger branch counts"
    );
    let delete = KvRequest::Delete(pb::DeleteRangeRequest::default());
    assert_eq!(
        quota_violation(vec![(5_000, delete, no_space())], &no_alarms),
        Some(Invariant::Quota),
        "a delete costs no quota"
    );
}

#[test]
fn nospace_alarm_justifies_rejections_and_forbids_writes() {
    let operations = || vec![(900, put(), no_space()), (0, put(), no_space())];
    assert_eq!(
        quota_violation(operations(), &alarm_raised_at(1, 1)),
        None,
        "the first put raises the alarm, the second sees it"
    );
    let late = vec![(0, put(), no_space()), (0, put(), put_ok(5)), (900, put(), no_space())];
    assert_eq!(
        quota_violation(late, &alarm_raised_at(2, 9)),
        Some(Invariant::Quota),
        "the first rejection precedes the alarm"
    );
    assert_eq!(
        quota_violation(vec![(100, put(), put_ok(2))], &alarm_raised_at(1, 1)),
        Some(Invariant::Quota),
        "the alarm has no cause"
    );

    let mut alarms = alarm_raised_at(1, 1);
    let row = Write::Row { revision: Revision::new(2, 0), kv: KeyValue::default() };
    assert!(alarms.on_entry(2, 1, std::slice::from_ref(&row), |_| false).is_err());
    assert!(alarms.on_entry(2, 1, &[Write::LeaseRemoved(detcd_core::ids::LeaseId(1))], |_| true).is_err());
    let alarm = Alarm { member: MemberId(1), kind: AlarmKind::NoSpace };
    assert_eq!(alarms.on_entry(3, 1, &[Write::AlarmCleared(alarm)], |_| false), Ok(()));
    assert_eq!(alarms.on_entry(4, 1, &[row], |_| false), Ok(()));
    assert!(alarms.on_entry(5, 2, &[Write::AlarmCleared(alarm)], |_| false).is_err(), "the alarm is already cleared");
}

/// Found by seed 1798664879 of the kind `server`.
#[test]
fn replay_after_a_crash_does_not_hide_the_cause_of_a_second_alarm() {
    let alarm = Alarm { member: MemberId(1), kind: AlarmKind::NoSpace };
    let mut alarms = alarm_raised_at(10, 2);
    alarms.on_entry(11, 2, &[Write::AlarmCleared(alarm)], |_| false).unwrap();
    alarms.on_entry(12, 2, &[Write::AlarmRaised(alarm)], |_| false).unwrap();
    let full = || (900, put(), no_space());
    assert_eq!(quota_violation(vec![full(), (0, put(), put_ok(3)), (0, put(), put_ok(4))], &alarms), None);
    let shrunk_before = vec![full(), (0, put(), put_ok(2))];
    assert_eq!(quota_violation(shrunk_before, &alarms), Some(Invariant::Quota));
}

#[test]
fn bounds_oracle_detects_each_exceeded_limit() {
    let mut options = scenario(false);
    options.load.weights.compact = 0;
    options.watch.limits = Options::draw(Kind::Engine, 1).watch.limits;
    let limits = options.watch.limits;
    let peaks = HighWaterMarks {
        overlay_operations: options.member.overlay_max.operations,
        overlay_bytes: options.member.overlay_max.bytes,
        recent_bytes: limits.recent_bytes,
        outbox_bytes: limits.outbox.bytes as u64,
        outbox_messages: limits.outbox.messages as u64,
        max_rows_per_read: limits.chunk.rows,
        retained_entries: 2 * options.member.catch_up_entries + options.member.snapshot_entries + 2 * 1_024,
        reply_bytes_held: 0,
        over_budget: None,
    };
    let violated = |peaks: HighWaterMarks| {
        bounds::check(&options, &peaks, &Rows::default()).err().map(|violation| violation.invariant)
    };
    assert_eq!(violated(peaks), None);
    let over_limit = [
        HighWaterMarks { overlay_operations: peaks.overlay_operations + 13, ..peaks },
        HighWaterMarks { overlay_bytes: peaks.overlay_bytes + 1, ..peaks },
        HighWaterMarks { recent_bytes: peaks.recent_bytes + 1, ..peaks },
        HighWaterMarks { outbox_bytes: peaks.outbox_bytes + 1, ..peaks },
        HighWaterMarks { outbox_messages: peaks.outbox_messages + 17, ..peaks },
        HighWaterMarks { max_rows_per_read: peaks.max_rows_per_read + 1, ..peaks },
        HighWaterMarks { retained_entries: peaks.retained_entries + 1, ..peaks },
        HighWaterMarks { reply_bytes_held: 1, ..peaks },
    ];
    for case in over_limit {
        assert_eq!(violated(case), Some(Invariant::Bounds), "{case:?}");
    }
}

/// Runs the fragmentation oracle on a watcher that received one revision in fragments with these event counts, given a
/// size limit of `limit` bytes.
fn fragmentation_violation(fragment: bool, event_counts: &[usize], limit: usize) -> Option<Invariant> {
    let request = pb::WatchCreateRequest { fragment, ..pb::WatchCreateRequest::default() };
    let mut watched = WatcherHistory::new(0, request, &pb::WatchResponse::default());
    let event = mvccpb::Event {
        kv: Some(mvccpb::KeyValue { value: vec![7; 96].into(), ..Default::default() }),
        ..Default::default()
    };
    for (index, count) in event_counts.iter().enumerate() {
        let fragment = index + 1 < event_counts.len();
        let events = vec![event.clone(); *count];
        watched.responses.push(pb::WatchResponse { fragment, events, ..pb::WatchResponse::default() });
    }
    watch::check_fragments(&watched, limit).err().map(|violation| violation.invariant)
}

#[test]
fn watch_oracle_checks_fragment_boundaries() {
    // An event takes 102 bytes and the fragment flag takes 2.
    assert_eq!(fragmentation_violation(true, &[2, 1], 207), None);
    assert_eq!(fragmentation_violation(true, &[2, 1], 206), Some(Invariant::Watch), "two events reach the limit");
    assert_eq!(fragmentation_violation(true, &[1, 1, 1], 206), None);
    assert_eq!(fragmentation_violation(true, &[1, 1, 1], 207), Some(Invariant::Watch), "two events fit");
    assert_eq!(fragmentation_violation(true, &[1], 50), None, "a single event may exceed the limit");
    assert_eq!(fragmentation_violation(false, &[3], 50), None);
    assert_eq!(fragmentation_violation(false, &[2, 1], 207), Some(Invariant::Watch), "fragmentation was not requested");
    assert_eq!(watch::check(&WatchRecorder::default(), &Rows::default(), &[], Some(9)), Ok(()));
}
