//! Crashes a member at every crash point in turn: during a short run, during crash recovery, and during snapshot
//! transfers and membership changes.

use std::fmt::Debug;
use std::sync::Mutex;

use detcd_io::copier::Format;
use detcd_sim::check::Violation;
use detcd_sim::cluster::sweep::{self as between, CrashTarget};
use detcd_sim::machine::{Crash, CrashPoint, CrashTrigger, Side};
use detcd_sim::record::TraceOutput;
use detcd_sim::sweep::{CallCounts, CrashPoints, crash_points, run_scenario, scenario};

/// Enough crash points to cover boot, WAL append, segment cut, commit, snapshot record and segment release. Detects a
/// scenario that has lost coverage.
const POINTS_MIN: usize = 1_000;
/// The restart after one in this many power cuts is swept as well.
const POWER_CUTS_PER_SWEPT_RESTART: usize = 17;
/// Minimum total number of crash points in those restarts.
const RESTART_POINTS_MIN: usize = 5_000;

/// Minimum number of calls that the crashed machine makes in the cluster scenario.
const CALLS_MIN: usize = 60;

/// Runs the crash points on two threads: all of them, or one in `SWEEP_STRIDE`. Each call has four points, so an odd
/// stride covers every kind of crash.
fn sweep<P: Copy + Debug + Send + Sync, T>(points: &[P], run_point: impl Fn(P) -> Result<T, Violation> + Sync) {
    let stride = std::env::var("SWEEP_STRIDE").map_or(1, |text| text.parse().expect("SWEEP_STRIDE is a number"));
    let failures: Mutex<Vec<(P, String)>> = Mutex::default();
    std::thread::scope(|scope| {
        for worker in 0..2 {
            let (run_point, failures) = (&run_point, &failures);
            scope.spawn(move || {
                for point in points.iter().step_by(stride).skip(worker).step_by(2) {
                    if let Err(violation) = run_point(*point) {
                        failures.lock().expect("runs catch their panics").push((*point, violation.to_string()));
                    }
                }
            });
        }
    });
    let failures = failures.into_inner().expect("runs catch their panics");
    assert!(
        failures.is_empty(),
        "{} of {} points: {:?}",
        failures.len(),
        points.len(),
        &failures[..failures.len().min(6)]
    );
}

fn sweep_single_member(separate_wal_dir: bool) {
    let options = scenario(separate_wal_dir);
    let points = crash_points(&options, None).expect("the run passes without a crash");
    assert!(points.len() >= POINTS_MIN, "only {} points", points.len());
    sweep(&points, |first| {
        run_scenario(&options, None, CrashPoints { first: Some(first), second: None }, TraceOutput::Discard)
    });
}

#[test]
fn member_survives_crash_at_every_call() {
    sweep_single_member(false);
}

#[test]
fn member_with_separate_wal_dir_survives_crash_at_every_call() {
    sweep_single_member(true);
}

#[test]
fn member_survives_second_crash_at_every_call_of_recovery() {
    let options = scenario(false);
    let points = crash_points(&options, None).expect("the run passes without a crash");
    let power_cuts =
        points.into_iter().filter(|point| point.crash == Crash::PowerCut).step_by(POWER_CUTS_PER_SWEPT_RESTART);
    let mut double_crashes = Vec::new();
    for first in power_cuts {
        let single_crash = CrashPoints { first: Some(first), second: None };
        let CallCounts { restart_calls, .. } =
            run_scenario(&options, None, single_crash, TraceOutput::Discard).expect("the first crash is survived");
        double_crashes.extend(
            CrashPoint::around(1..=restart_calls)
                .into_iter()
                .map(|second| CrashPoints { second: Some(second), ..single_crash }),
        );
    }
    assert!(double_crashes.len() >= RESTART_POINTS_MIN, "only {} points", double_crashes.len());
    sweep(&double_crashes, |points| run_scenario(&options, None, points, TraceOutput::Discard));
}

/// In this scenario a lagging member receives and installs a snapshot. Then another member joins and is promoted, and
/// the first one leaves.
fn sweep_cluster(victim: CrashTarget, format: Format) {
    let mut options = between::scenario();
    options.cluster.snapshot_format = Some(format);
    let result = between::run_scenario(&options, None, victim, None, TraceOutput::Discard);
    let calls = result.expect("the run passes without a crash").calls;
    assert!(calls.clone().count() >= CALLS_MIN, "only {calls:?}");
    let points = CrashPoint::around(calls);
    sweep(&points, |point| between::run_scenario(&options, None, victim, Some(point), TraceOutput::Discard));
}

#[test]
fn snapshot_receiver_survives_crash_at_every_call() {
    sweep_cluster(CrashTarget::Receiver, Format::Rows);
    sweep_cluster(CrashTarget::Receiver, Format::Bbolt);
}

#[test]
fn sender_survives_crash_at_every_call_of_snapshot_and_membership_change() {
    sweep_cluster(CrashTarget::Sender, Format::Rows);
}

#[test]
fn joining_member_survives_crash_at_every_call() {
    sweep_cluster(CrashTarget::Joiner, Format::Rows);
}

/// Guards against vacuous sweeps: a crash that waits for a snapshot to be received or installed must trigger.
#[test]
fn cluster_scenario_receives_and_installs_snapshots() {
    for at in [CrashTrigger::SnapshotReceive, CrashTrigger::SnapshotInstall] {
        for victim in [CrashTarget::Receiver, CrashTarget::Joiner] {
            let point = CrashPoint { at, side: Side::After, crash: Crash::PowerCut };
            let result = between::run_scenario(&between::scenario(), None, victim, Some(point), TraceOutput::Discard);
            assert!(result.expect("the crash is survived").crashed, "{victim:?} never reached {at:?}");
        }
    }
}
