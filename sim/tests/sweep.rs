//! Crashes a member at every crash point in turn: during a short run, during crash recovery, and during snapshot
//! transfers and membership changes.
#![cfg(madsim)]

use std::fmt::Debug;
use std::sync::Mutex;

use detcd_io::copier::Format;
use detcd_sim::check::Violation;
use detcd_sim::cluster::sweep::{self as between, Struck};
use detcd_sim::machine::{At, Crash, CrashPoint, Side};
use detcd_sim::record::Lines;
use detcd_sim::sweep::{Played, Points, play, points, scenario};

/// Enough crash points to cover boot, WAL append, segment cut, commit, snapshot record and segment release. Detects a
/// scenario that has lost coverage.
const POINTS_LEAST: usize = 1_000;
/// The restart after one in this many power cuts is swept as well.
const CUTS_PER_START: usize = 17;
/// Minimum total number of crash points in those restarts.
const STARTS_LEAST: usize = 5_000;

/// Minimum number of calls that the crashed machine makes in the cluster scenario.
const CALLS_LEAST: usize = 60;

/// Runs all crash points on two threads.
fn sweep<P: Copy + Debug + Send + Sync, T>(points: &[P], play: impl Fn(P) -> Result<T, Violation> + Sync) {
    let failed: Mutex<Vec<(P, String)>> = Mutex::default();
    std::thread::scope(|scope| {
        for half in 0..2 {
            let (play, failed) = (&play, &failed);
            scope.spawn(move || {
                for point in points.iter().skip(half).step_by(2) {
                    if let Err(violation) = play(*point) {
                        failed.lock().expect("runs catch their panics").push((*point, violation.to_string()));
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("runs catch their panics");
    assert!(failed.is_empty(), "{} of {} points: {:?}", failed.len(), points.len(), &failed[..failed.len().min(6)]);
}

fn sweep_life(log_apart: bool) {
    let options = scenario(log_apart);
    let points = points(&options, None).expect("nothing goes wrong without a crash");
    assert!(points.len() >= POINTS_LEAST, "only {} points", points.len());
    sweep(&points, |first| play(&options, None, Points { first: Some(first), again: None }, Lines::Forget));
}

#[test]
fn a_member_survives_a_crash_at_every_call() {
    sweep_life(false);
}

#[test]
fn and_with_its_log_in_a_directory_of_its_own() {
    sweep_life(true);
}

#[test]
fn and_another_one_at_every_call_of_the_start_that_follows() {
    let options = scenario(false);
    let points = points(&options, None).expect("nothing goes wrong without a crash");
    let cuts = points.into_iter().filter(|point| point.crash == Crash::PowerCut).step_by(CUTS_PER_START);
    let mut both = Vec::new();
    for first in cuts {
        let alone = Points { first: Some(first), again: None };
        let Played { start, .. } = play(&options, None, alone, Lines::Forget).expect("one crash is survived");
        both.extend(CrashPoint::around(1..=start).into_iter().map(|again| Points { again: Some(again), ..alone }));
    }
    assert!(both.len() >= STARTS_LEAST, "only {} points", both.len());
    sweep(&both, |points| play(&options, None, points, Lines::Forget));
}

/// In this scenario a lagging member receives and installs a snapshot. Then another member joins and is promoted, and
/// the first one leaves.
fn sweep_between(struck: Struck, format: Format) {
    let mut options = between::scenario();
    options.cluster.snapshot_format = Some(format);
    let played = between::play(&options, None, (struck, None), Lines::Forget);
    let calls = played.expect("nothing goes wrong without a crash").calls;
    assert!(calls.clone().count() >= CALLS_LEAST, "only {calls:?}");
    let points = CrashPoint::around(calls);
    sweep(&points, |point| between::play(&options, None, (struck, Some(point)), Lines::Forget));
}

#[test]
fn a_member_survives_a_crash_at_every_call_while_it_is_sent_a_store() {
    sweep_between(Struck::Receiver, Format::Rows);
    sweep_between(Struck::Receiver, Format::Bbolt);
}

#[test]
fn and_at_every_call_while_it_sends_one_and_changes_the_membership() {
    sweep_between(Struck::Sender, Format::Rows);
}

#[test]
fn and_at_every_call_while_it_joins() {
    sweep_between(Struck::Joiner, Format::Rows);
}

/// Guards against vacuous sweeps: a crash that waits for a snapshot to be received or installed must trigger.
#[test]
fn stores_are_received_and_installed_there() {
    for at in [At::Received, At::Installed] {
        for struck in [Struck::Receiver, Struck::Joiner] {
            let point = CrashPoint { at, side: Side::After, crash: Crash::PowerCut };
            let played = between::play(&between::scenario(), None, (struck, Some(point)), Lines::Forget);
            assert!(played.expect("it is survived").was_struck, "{struck:?} came by no {at:?}");
        }
    }
}
