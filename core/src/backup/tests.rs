//! Tests of the backup decisions. In these histories, the Raft index and the time in seconds equal the revision.

use alloc::vec::Vec;
use core::time::Duration;

use proptest::prelude::*;

use super::catalog::{Catalog, PlanError, Retention, Target, unused_revision};
use super::ownership::{Claim, LocalHistory};
use super::schedule::{Action, BackupPolicy, Sample, Scheduler};
use super::segment::{Segment, SegmentKind};

fn changes(after: i64, revision: i64) -> Segment {
    let (index, kind) = (revision as u64, SegmentKind::Changes);
    Segment { index, kind, millis: index * 1000, after, revision, fingerprint: 7, nonce: 9, parts: 1 }
}

fn snapshot(revision: i64) -> Segment {
    Segment { kind: SegmentKind::Snapshot, ..changes(0, revision) }
}

fn catalog(segments: &[Segment]) -> Catalog {
    let mut catalog = Catalog::default();
    segments.iter().for_each(|segment| catalog.insert(*segment, segment.parts, 100));
    catalog
}

fn sample(revision: i64, swept: i64) -> Sample {
    let index = revision as u64;
    Sample { now: Duration::from_secs(index), wall_millis: index * 1000, index, revision, compacted: swept, swept }
}

fn scheduler(segments: &[Segment]) -> Scheduler {
    let mut scheduler = Scheduler::new(BackupPolicy {
        interval: Duration::from_secs(5),
        snapshot_interval: Duration::from_secs(40),
        retention: Retention { age: None, snapshots: None },
    });
    assert_eq!(poll(&mut scheduler, sample(1, 0)), [Action::List]);
    scheduler.on_listed(Duration::ZERO, catalog(segments));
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
    scheduler.on_uploaded(changes(5, 9), &[1]);
    assert_eq!(poll(&mut scheduler, sample(13, 5)), []);
    assert_eq!(poll(&mut scheduler, sample(48, 5)), [Action::UploadChanges { after: 9 }, Action::UploadSnapshot]);
}

#[test]
fn gap_is_followed_by_a_snapshot_and_changes_join_a_slow_one() {
    let mut scheduler = scheduler(&[snapshot(2), changes(2, 5)]);
    assert_eq!(poll(&mut scheduler, sample(9, 6)), [Action::UploadSnapshot]);
    assert_eq!(poll(&mut scheduler, sample(38, 6)), []);
    assert_eq!(poll(&mut scheduler, sample(39, 6)), [Action::UploadChanges { after: 9 }]);
    scheduler.on_uploaded(changes(9, 39), &[1]);
    assert_eq!(scheduler.coverage(sample(40, 30)), None);
    scheduler.on_uploaded(snapshot(10), &[1]);
    assert_eq!(scheduler.coverage(sample(40, 30)), Some((39, 39_000)));
}

#[test]
fn compaction_hurries_the_upload_but_does_not_wait_for_a_failing_bucket() {
    let mut scheduler = scheduler(&[snapshot(2)]);
    poll(&mut scheduler, sample(3, 0));
    scheduler.on_uploaded(changes(2, 3), &[1]);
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
        assert_eq!(catalog(&segments).plan(Target::Time(8_999)).unwrap().revision, 5);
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
        let expired = before.expired(retention, 40_000).concat();
        segments.retain(|segment| !expired.iter().any(|name| Segment::parse(name) == Some((*segment, 1))));
        let after = catalog(&segments);
        prop_assert!(after.snapshots().count() <= count);
        prop_assert!(after.snapshots().filter(|snapshot| snapshot.revision <= 40 - age).count() <= 2);
        let by_count = before.snapshots().nth_back(count - 1).map_or(0, |snapshot| snapshot.revision);
        for target in (by_count.max(40 - age)..42).map(Target::Revision).chain([Target::Latest]) {
            prop_assert_eq!(before.plan(target).ok(), after.plan(target).ok());
        }
    }
}
