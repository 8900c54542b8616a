//! Tests every crash point of a short scenario: boot, first append, WAL rotation, store commit, snapshot record and WAL
//! release, defragmentation, and snapshot download.
//!
//! The scenario first runs without a crash to count its disk and store calls. It then runs once per call, side of the
//! call and crash kind. After the crash the member restarts and continues, and then always loses power. This second
//! crash exposes anything that the first left unfinished, such as a directory that was never synced. An optional extra
//! crash point falls within the recovery from the first crash.

use std::time::Duration;

use detcd_io::store::online_copy::ChunkLimits;
use detcd_io::store::overlay::OverlayLimits;
use madsim::task::JoinHandle;

use crate::check::quiet_period::QuietPeriod;
use crate::check::{Invariant, Violation};
use crate::clients::Client;
use crate::clients::snapshots::SnapshotClient;
use crate::clients::start::spawn_on_node;
use crate::machine::{Crash, CrashPoint, CrashTrigger, Machine, Side};
use crate::member::world::World;
use crate::mutants::Mutant;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::cluster::ClusterOptions;
use crate::scenario::options::{
    BatchOptions, CLIENT_TIMEOUT_MILLIS, ELECTION_MILLIS, Faults, Features, Kind, Load, MemberOptions, Options,
    SlowDisk, StepLimits, ValueSizes, WatchLoad, Weights,
};
use crate::supervise::{client_context, run_on_thread, stop_and_check};

/// Number of operations before the final power cut.
const FIRST_PHASE_OPERATIONS: u64 = 45;
/// When the store is defragmented and a snapshot is downloaded: in the middle of the first phase.
const MAINTENANCE_DELAY: Duration = Duration::from_millis(60);
/// Number of operations after the final power cut.
const SECOND_PHASE_OPERATIONS: u64 = 6;

const SEED: u64 = 7;

/// A short run that exercises every kind of disk operation.
#[must_use]
pub fn scenario(separate_wal_dir: bool) -> Options {
    Options {
        kind: Kind::Server,
        seed: SEED,
        fault_seconds: 0,
        quiet_seconds: 0,
        member: MemberOptions {
            segment_bytes: 4 << 10,
            snapshot_entries: 12,
            catch_up_entries: 5_000,
            wals_max: 2,
            batch: BatchOptions { millis: 10, operations: 10 },
            election_millis: ELECTION_MILLIS,
            separate_wal_dir,
            steps: StepLimits { copy: ChunkLimits { rows: 12, bytes: 10_000 }, ..StepLimits::DEFAULT },
            quota_bytes: 0,
            overlay_max: OverlayLimits::default(),
            retention_seconds: 0,
            has_default_memory: false,
        },
        load: Load {
            clients: 1,
            rate: 1,
            keys: 5,
            large_keyspace: None,
            values: ValueSizes { bytes_max: 700, large_per_mille: 0 },
            weights: Weights { put: 6, range: 1, stream: 0, delete: 1, txn: 2, hash: 0, compact: 2 },
            cancel_per_mille: 0,
            timeout_millis: CLIENT_TIMEOUT_MILLIS,
            lease_clients: 0,
            rewrite_per_mille: 0,
            maintenance_millis: 0,
            invalid_per_mille: 0,
        },
        watch: WatchLoad::none(),
        faults: Faults {
            crash_millis: 0,
            crashes: vec![Crash::PowerCut],
            restart_millis: 0,
            disk_millis: 0,
            sync_failure_millis: 0,
            disk_full_millis: 0,
            slow: SlowDisk { millis: 0, call_millis: 0, commit_millis: 0 },
            pause_millis: 0,
            snapshot_crash_per_mille: 0,
            only_leaders: false,
            wal_corruption_per_mille: 0,
        },
        cluster: ClusterOptions::SINGLE_MEMBER,
        lock_clients: 0,
        features: Features::preset(Kind::Server, SEED),
    }
}

/// The points at which a member crashes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct CrashPoints {
    /// A crash in the first phase.
    pub first: Option<CrashPoint>,
    /// A second crash, with its calls counted from the first.
    pub second: Option<CrashPoint>,
}

/// The number of disk and store calls that a scenario made.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CallCounts {
    /// Calls in the first phase.
    pub calls: u64,
    /// Calls during the restart after the crash, until the member was serving.
    pub restart_calls: u64,
}

/// Lists a scenario's crash points: a kill and a power cut, before and after each call.
///
/// # Errors
/// The scenario fails without any crash.
pub fn crash_points(options: &Options, mutant: Option<Mutant>) -> Result<Vec<CrashPoint>, Violation> {
    let CallCounts { calls, .. } = run_scenario(options, mutant, CrashPoints::default(), TraceOutput::Discard)?;
    Ok(CrashPoint::around(1..=calls))
}

/// Runs a scenario with a crash at each of the given points.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(
    options: &Options,
    mutant: Option<Mutant>,
    points: CrashPoints,
    output: TraceOutput,
) -> Result<CallCounts, Violation> {
    let options = options.clone();
    run_on_thread(options.seed, move || async move { run_phases(&options, mutant, points, Trace::new(output)).await })?
}

/// Derives the crash RNG seed from the crash point, so that each point leaves a different disk state.
pub(crate) fn crash_seed(point: Option<CrashPoint>) -> u64 {
    point.map_or(0, |point| match point.at {
        CrashTrigger::Call(call) => call * 2 + u64::from(point.side == Side::After),
        CrashTrigger::Rename | CrashTrigger::SnapshotReceive | CrashTrigger::SnapshotInstall => 1,
    })
}

async fn run_phases(
    options: &Options,
    mutant: Option<Mutant>,
    points: CrashPoints,
    trace: Trace,
) -> Result<CallCounts, Violation> {
    let seed = crash_seed(points.first) ^ crash_seed(points.second) << 32;
    let machine = Machine::new(options.seed, seed, trace.clone(), Recorder::default());
    let mut world = World::new(options, machine.clone(), mutant);
    let context = client_context(options, std::slice::from_ref(&world), &trace, &Recorder::default());
    machine.crash_at(points.first);
    machine.crash_again_at(points.second);
    let snapshot_task = spawn_delayed(SnapshotClient::new(&context).run_once());
    let restart_calls = run_client_with_restarts(&mut world, Client::new(0, &context), FIRST_PHASE_OPERATIONS).await?;
    drop(snapshot_task);
    let calls = machine.calls();
    machine.crash_at(None);
    machine.crash_again_at(None);
    world.crash(Crash::PowerCut).await;
    world.check()?;
    world.recover().await?;
    let quiet = QuietPeriod::starting_at(context.recorder.begin());
    run_client_with_restarts(&mut world, Client::new(1, &context), SECOND_PHASE_OPERATIONS).await?;
    stop_and_check(&mut world, &context, &quiet).await?;
    Ok(CallCounts { calls, restart_calls })
}

/// Spawns maintenance work on its own node, shortly after the clients start.
fn spawn_delayed(work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_on_node("archivist", 5, 1, async {
        tokio::time::sleep(MAINTENANCE_DELAY).await;
        work.await;
    })
}

/// Runs a client to completion and restarts the member whenever it is down. Returns the number of calls made by the
/// first restart.
async fn run_client_with_restarts(world: &mut World, client: Client, operations: u64) -> Result<u64, Violation> {
    world.recover().await?;
    let (mut calls_at_crash, mut restart_calls) = (None, 0);
    let id = client.id();
    let mut client_task = spawn_on_node(&format!("client {id}"), 1, id + 1, client.run_operations(operations));
    for _ in 0..2_000 {
        tokio::select! {
            biased;
            result = &mut client_task => {
                result.expect("client task panicked");
                return Ok(restart_calls);
            }
            () = world.wait_for_event(Duration::from_millis(10)) => {}
        }
        world.check()?;
        if !world.is_up() {
            calls_at_crash = calls_at_crash.or_else(|| Some(world.machine().calls()));
            world.start();
        }
        if let Some(calls_at_crash) = calls_at_crash.filter(|_| restart_calls == 0 && world.is_serving()) {
            restart_calls = world.machine().calls() - calls_at_crash;
        }
    }
    Err(Violation::new(Invariant::Progress, "the client did not finish".to_owned()))
}
