//! Tests of the backup decisions. In these histories, the Raft index and the time in seconds equal the revision.

use alloc::vec::Vec;
use core::time::Duration;

use proptest::prelude::*;

use super::catalog::{Catalog, Part, PlanError, Target, unused_revision};
use super::ownership::{Claim, LocalHistory};
use super::record::{Format, Record, Records};
use super::retention::Retention;
use super::schedule::{Action, BackupPolicy, Listing, Sample, Scheduler};
use super::segment::{Segment, SegmentKind};
use super::status::{BackupStatus, PeerReport, Problem, Problems, Requests, SharedStatus};
use super::times::Selection;

fn changes(after: i64, revision: i64) -> Segment {
    let (index, kind) = (revision as u64, SegmentKind::Changes);
    Segment {
        index,
        kind,
        millis: index * 1000,
        after,
        revision,
        fingerprint: 7,
        nonce: index * 100 + after as u64,
        base: None,
        parts: 1,
    }
}

fn snapshot(revision: i64) -> Segment {
    Segment { kind: SegmentKind::Snapshot, ..changes(0, revision) }
}

fn catalog(segments: &[Segment]) -> Catalog {
    catalog_stored_at(segments, |segment| segment.index * 1000)
}

fn catalog_stored_at(segments: &[Segment], millis: impl Fn(&Segment) -> u64) -> Catalog {
    let mut catalog = Catalog::default();
    catalog.extend(segments.iter().map(|&segment| Part {
        segment,
        number: segment.parts,
        bytes: 500,
        stored_millis: millis(&segment),
    }));
    catalog
}

fn listing(segments: &[Segment]) -> Listing {
    Listing { catalog: catalog(segments), ..Listing::default() }
}

/// The indexes of the segments that expire.
fn expired(catalog: &Catalog, seconds: u64) -> Vec<u64> {
    let retention = Retention { age: Some(Duration::from_secs(seconds)), snapshots: None };
    retention
        .expired(catalog, Duration::from_secs(10))
        .iter()
        .map(|name| Segment::parse(name).unwrap().0.index)
        .collect()
}

fn sample(revision: i64, swept: i64) -> Sample {
    let index = revision as u64;
    Sample { now: Duration::from_secs(index), wall_millis: index * 1000, index, revision, compacted: swept, swept }
}

fn scheduler(segments: &[Segment]) -> Scheduler {
    let mut scheduler = Scheduler::new(
        BackupPolicy {
            interval: Duration::from_secs(5),
            snapshot_interval: Duration::from_secs(40),
            retention: Retention { age: None, snapshots: None },
        },
        Requests::default(),
    );
    assert_eq!(poll(&mut scheduler, sample(1, 0)), [Action::List]);
    scheduler.on_listed(sample(8, 0), listing(segments));
    scheduler
}

/// The actions that are due. Expiry finishes at once.
fn poll(scheduler: &mut Scheduler, sample: Sample) -> Vec<Action> {
    let mut actions: Vec<Action> = core::iter::from_fn(|| scheduler.poll(sample)).collect();
    if actions.pop_if(|action| *action == Action::Expire).is_some() {
        scheduler.on_expired();
    }
    actions
}

#[test]
fn new_leader_continues_the_changes_across_a_later_snapshot() {
    let mut scheduler = scheduler(&[snapshot(2), changes(2, 5), snapshot(8)]);
    assert_eq!(poll(&mut scheduler, sample(9, 5)), [Action::UploadChanges { after: 5 }]);
    scheduler.on_uploaded(changes(5, 9), &[500]);
    assert_eq!(poll(&mut scheduler, sample(13, 5)), []);
    assert_eq!(poll(&mut scheduler, sample(48, 5)), [Action::UploadChanges { after: 9 }, Action::UploadSnapshot]);
}

#[test]
fn gap_is_followed_by_a_snapshot_and_changes_join_a_slow_one() {
    let mut scheduler = scheduler(&[snapshot(2), changes(2, 5)]);
    assert_eq!(poll(&mut scheduler, sample(9, 6)), [Action::UploadSnapshot]);
    assert_eq!(poll(&mut scheduler, sample(38, 6)), []);
    assert_eq!(poll(&mut scheduler, sample(39, 6)), [Action::UploadChanges { after: 9 }]);
    scheduler.on_uploaded(changes(9, 39), &[500]);
    assert_eq!(scheduler.coverage(sample(40, 30)), None);
    scheduler.on_uploaded(snapshot(10), &[500]);
    assert_eq!(scheduler.coverage(sample(40, 30)), Some((39, 39_000)));
}

#[test]
fn compaction_hurries_the_upload_but_does_not_wait_for_a_failing_bucket() {
    let mut scheduler = scheduler(&[snapshot(2)]);
    poll(&mut scheduler, sample(3, 0));
    scheduler.on_uploaded(changes(2, 3), &[500]);
    let compacting = Sample { compacted: 4, ..sample(4, 0) };
    assert_eq!(poll(&mut scheduler, compacting), [Action::UploadChanges { after: 3 }]);
    assert!(scheduler.delays_compaction(compacting));
    scheduler.on_failed(compacting.now, Action::UploadChanges { after: 3 });
    assert!(!scheduler.delays_compaction(compacting));
    assert_eq!(poll(&mut scheduler, compacting), []);
    assert_eq!(poll(&mut scheduler, sample(5, 4)), [Action::List]);
}

#[test]
fn lost_object_fails_the_latest_restore_and_triggers_a_snapshot() {
    for last in [changes(7, 9), Segment { parts: 2, ..changes(5, 9) }] {
        let segments = [snapshot(2), changes(2, 5), last];
        assert_eq!(catalog(&segments).plan(Target::Latest), Err(PlanError::Gap { after: 5 }));
        assert_eq!(Selection::new(&catalog(&segments), 8_999).unwrap().plan.revision, 5);
        assert_eq!(poll(&mut scheduler(&segments), sample(10, 0)), [Action::UploadSnapshot]);
    }
}

#[test]
fn copied_or_rolled_back_cluster_does_not_continue_the_timeline() {
    let claim = |term, nonce| Claim { term, nonce };
    let local = LocalHistory { claim: claim(3, 1), index: 5, revision: 5, fingerprint: Some(7) };
    let claims = [claim(2, 2), claim(3, 1), claim(3, 2), claim(4, 2)];
    assert_eq!(claims.map(|claim| local.continues(Some(claim), Some(&snapshot(5)))), [true, true, false, false]);
    assert!(!local.continues(None, Some(&snapshot(6))));
    assert!(!local.continues(None, Some(&Segment { fingerprint: 8, ..snapshot(4) })));
}

#[test]
fn bump_clears_every_timeline_and_grows_with_age() {
    let timelines = [catalog(&[snapshot(50)]), catalog(&[snapshot(2)])];
    assert_eq!(unused_revision(timelines.iter(), 60_000), 1_000_000_050);
    assert_eq!(unused_revision(timelines.iter(), 2 * 86_400_000 + 60_000), 3_000_000_050);
}

#[test]
fn no_single_clock_expires_history() {
    const MONTH: u64 = 30 * 86_400_000;
    let regular = [10, 20, 30, 40].map(snapshot);
    assert_eq!(expired(&catalog(&regular), 10), [10]);
    let ahead = |error| {
        regular
            .map(|segment| Segment { millis: segment.millis + if segment.index == 40 { error } else { 0 }, ..segment })
    };
    assert_eq!(expired(&catalog(&ahead(600_000)), 15), []);
    let frequent = [1, 2, 3, 4].map(snapshot);
    assert_eq!(expired(&catalog_stored_at(&frequent, |segment| segment.millis * 10), 10), [], "a fast storage clock");
    assert_eq!(expired(&catalog_stored_at(&regular, |segment| segment.millis / 10), 10), [], "a fast member clock");
    assert_eq!(expired(&catalog_stored_at(&ahead(MONTH), |segment| segment.millis), 10), [], "a local directory");
    let jumps_earlier = |segment: &Segment| segment.index * 1000 + if 30 <= segment.index { MONTH } else { 0 };
    assert_eq!(expired(&catalog_stored_at(&ahead(MONTH), jumps_earlier), 10), []);
}

#[test]
fn small_jump_of_both_clocks_expires_nothing_early() {
    for jump in [9_000, 600_000] {
        let jumped = |segment: Segment| Segment { millis: segment.millis + jump, ..segment };
        let segments = [snapshot(10), snapshot(20), snapshot(30), jumped(snapshot(31))];
        assert_eq!(expired(&catalog_stored_at(&segments, |segment| segment.millis), 15), []);
    }
}

#[test]
fn changes_need_their_base_and_expiry_keeps_it() {
    let relative = Segment { base: Some(changes(2, 5).nonce), ..changes(5, 9) };
    assert_eq!(Segment::parse(&relative.name(1)), Some((relative, 1)));
    let whole = catalog(&[snapshot(2), changes(2, 5), snapshot(7), relative, snapshot(30), snapshot(40)]);
    assert_eq!(whole.plan(Target::Revision(9)).unwrap().tables, [changes(2, 5), relative]);
    assert_eq!(expired(&whole, 10), [2]);
    assert_eq!(catalog(&[snapshot(7), relative]).plan(Target::Latest), Err(PlanError::Gap { after: 7 }));
}

#[test]
fn upload_with_a_wrong_time_misleads_no_restore() {
    for wrong_millis in [0, 9_000_000] {
        let mut segments: Vec<Segment> =
            (1..8).map(|step| changes(step * 100, step * 100 + 100)).chain([snapshot(100)]).collect();
        segments[2].millis = wrong_millis;
        for catalog in [catalog(&segments), catalog_stored_at(&segments, |_| u64::MAX)] {
            let selections = [250_000, 350_000, 750_000].map(|millis| Selection::new(&catalog, millis).unwrap());
            assert!(selections.iter().any(|selection| selection.is_disputed));
            assert_eq!(selections.map(|selection| selection.plan.revision), [200, 300, 700]);
        }
    }
}

#[test]
fn loss_of_the_fallback_snapshot_is_damage() {
    let mut scheduler = scheduler(&[snapshot(2), changes(2, 5), snapshot(5)]);
    scheduler.serve(Requests { flushes: 1, snapshots: 0 }, sample(5, 0));
    assert_eq!(poll(&mut scheduler, sample(5, 0)), [Action::List]);
    assert!(scheduler.on_listed(sample(5, 0), listing(&[changes(2, 5), snapshot(5)])));
    assert_eq!(poll(&mut scheduler, sample(5, 0)), [Action::UploadSnapshot]);
}

#[test]
fn idle_cluster_uploads_once_a_minute() {
    let mut scheduler = scheduler(&[snapshot(2)]);
    let mut uploads = |seconds| {
        poll(&mut scheduler, Sample { now: Duration::from_secs(seconds), ..sample(2, 0) })
            .contains(&Action::UploadChanges { after: 2 })
    };
    assert_eq!([uploads(59), uploads(60)], [false, true]);
}

#[test]
fn failing_snapshots_are_a_problem_although_changes_are_stored() {
    let (mut scheduler, mut problems) = (scheduler(&[snapshot(2)]), Problems::default());
    for seconds in [50, 60, 70] {
        assert!(!problems.has(Problem::SnapshotsFail));
        assert!(poll(&mut scheduler, sample(seconds, 0)).contains(&Action::UploadSnapshot));
        scheduler.on_uploaded(changes(2, seconds), &[500]);
        scheduler.on_failed(sample(seconds, 0).now, Action::UploadSnapshot);
        assert_eq!(poll(&mut scheduler, sample(seconds, 0)), [Action::List]);
        scheduler.on_listed(sample(seconds, 0), listing(&[snapshot(2), changes(2, seconds)]));
        scheduler.report(&mut problems);
    }
    assert!(problems.has(Problem::SnapshotsFail) && !problems.has(Problem::UploadsFail));
}

#[test]
fn format_changes_only_when_every_peer_is_known_to_support_it() {
    use Format::{V1, V2};
    let claim = |term| Claim { term, nonce: 1 };
    let switched = Records::new([(Record::Claim(claim(3), V2), 0)].into());
    assert_eq!(Records::default().format(None, &[None]), V2);
    assert_eq!(Records::default().format(Some(claim(2)), &[Some(V2), None]), V1);
    assert_eq!(Records::default().format(Some(claim(2)), &[Some(V2), Some(V2)]), V2);
    assert_eq!(switched.format(Some(claim(3)), &[Some(V2), None]), V2);
    assert_eq!(switched.format(Some(claim(3)), &[Some(V1), None]), V1);
    assert_eq!(switched.format(Some(claim(4)), &[None]), V1);
}

#[test]
fn reports_of_both_formats_are_decoded() {
    let legacy = [1, 2, 3, 4, 5, 6];
    let shared = SharedStatus::from_wire(legacy);
    assert_eq!(PeerReport::decode(&legacy), PeerReport { shared: Some(shared), details: None });
    assert_eq!(PeerReport::decode(&PeerReport::encode(None, 9)).shared, None);
    let mut status = BackupStatus { encrypts: true, ..BackupStatus::default() };
    status.set_shared(shared);
    let report = PeerReport::decode(&PeerReport::encode(Some(&status), 9));
    assert_eq!(
        (report.shared, report.details.map(|details| (details.wall_millis, details.encrypts))),
        (Some(shared), Some((9, true)))
    );
}

fn any_segments() -> impl Strategy<Value = Vec<Segment>> {
    let any_changes = (1..30_i64, 0..10_i64).prop_map(|(after, length)| changes(after, after + length));
    prop::collection::vec(prop_oneof![1 => (1..40_i64).prop_map(snapshot), 3 => any_changes], 0..20)
}

proptest! {
    #[test]
    fn exactly_the_advertised_revisions_can_be_restored(segments in any_segments()) {
        let catalog = catalog(&segments);
        for revision in 1..42 {
            let windows = catalog.windows();
            let is_advertised = windows.iter().any(|window| (window.first.revision..=window.last.revision).contains(&revision));
            prop_assert_eq!(catalog.plan(Target::Revision(revision)).is_ok(), is_advertised, "{}", revision);
        }
    }

    #[test]
    fn expiry_keeps_all_retained_restore_points(mut segments in any_segments(), age in 1..40_i64, count in 1..6_usize) {
        let before = catalog(&segments);
        let retention = Retention { age: Some(Duration::from_secs(age as u64)), snapshots: Some(count) };
        let expired = retention.expired(&before, Duration::from_secs(40));
        let now = before.snapshots().next_back().map_or(0, |newest| newest.revision);
        segments.retain(|segment| !expired.iter().any(|name| Segment::parse(name) == Some((*segment, 1))));
        let after = catalog(&segments);
        prop_assert!(after.snapshots().count() <= count);
        let steps = before.snapshots().zip(before.snapshots().skip(1));
        let margin = steps.map(|(earlier, later)| later.revision - earlier.revision).max().unwrap_or(0);
        prop_assert!(after.snapshots().filter(|snapshot| snapshot.revision <= now - age - margin).count() <= 1);
        let by_count = before.snapshots().nth_back(count - 1).map_or(0, |snapshot| snapshot.revision);
        for target in (by_count.max(now - age)..42).map(Target::Revision).chain([Target::Latest]) {
            prop_assert_eq!(before.plan(target).ok(), after.plan(target).ok());
        }
    }
}

#[test]
fn writes_that_were_left_in_a_parent_timeline_are_reported_for_a_day() {
    let child = Record::Child { millis: 5_000, parent: 7 };
    let name = child.name();
    assert!(super::record::AFTER_PROBES < name.as_str() && name < Record::before_claims(0));
    let records = Records::new([(Record::parse(&name).unwrap(), 0)].into());
    let reported = [4_000, 86_404_999, 86_405_000].map(|now_millis| records.has_left_writes_behind(now_millis));
    assert_eq!(reported, [true, true, false]);
    assert!(records.expired(&Catalog::default(), 9).is_empty());
}
