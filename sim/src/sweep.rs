//! Tests every crash point of a short scenario: boot, first append, WAL rotation, store commit, snapshot record and WAL
//! release, defragmentation, and snapshot download.
//!
//! The scenario first runs without a crash to count its disk and store calls. It then runs once per call, side of the
//! call and crash kind. After the crash the member restarts and continues, and then always loses power. This second
//! crash exposes anything that the first left unfinished, such as a directory that was never synced. An optional extra
//! crash point falls within the recovery from the first crash.

use std::time::Duration;

use detcd_io::store::online_copy::Chunk;
use detcd_io::store::overlay::OverlayMax;
use madsim::task::JoinHandle;

use crate::check::quiet_period::QuietPeriod;
use crate::check::{Promise, Violation};
use crate::clients::Client;
use crate::clients::context::ClientContext;
use crate::clients::snapshots::SnapshotClient;
use crate::clients::start::spawn_on_node;
use crate::cluster::options::ClusterOptions;
use crate::machine::{At, Crash, CrashPoint, Machine, Side};
use crate::mutants::Mutant;
use crate::options::{
    Batch, ELECTION_MILLIS, Faults, Kind, Load, MemberOptions, Options, PATIENCE_MILLIS, Slow, Steps, Values,
    WatchLoad, Weights,
};
use crate::record::{Lines, Recorder, Trace};
use crate::run::{end, on_thread};
use crate::world::World;

/// Number of operations before the final power cut.
const FIRST_ACT: u64 = 45;
/// When the store is defragmented and a snapshot is downloaded: in the middle of the first phase.
const MOMENT: Duration = Duration::from_millis(60);
/// Number of operations after the final power cut.
const SECOND_ACT: u64 = 6;

/// A short run that exercises every kind of disk operation.
#[must_use]
pub fn scenario(log_apart: bool) -> Options {
    Options {
        kind: Kind::Server,
        seed: 7,
        trouble_seconds: 0,
        calm_seconds: 0,
        member: MemberOptions {
            segment_bytes: 4 << 10,
            snapshot_entries: 12,
            catch_up_entries: 5_000,
            wals_max: 2,
            batch: Batch { millis: 10, operations: 10 },
            election_millis: ELECTION_MILLIS,
            log_apart,
            steps: Steps { copy: Chunk { rows: 12, bytes: 10_000 }, ..Steps::USUAL },
            quota_bytes: 0,
            overlay_max: OverlayMax::default(),
            retention_seconds: 0,
        },
        load: Load {
            clients: 1,
            rate: 1,
            keys: 5,
            crowd: None,
            values: Values { bytes_max: 700, large: 0 },
            weights: Weights { put: 6, range: 1, stream: 0, delete: 1, txn: 2, hash: 0, compact: 2 },
            impatience: 0,
            patience_millis: PATIENCE_MILLIS,
            holders: 0,
            rewrites: 0,
            upkeep_millis: 0,
            unlawful: 0,
        },
        watch: WatchLoad::nobody(),
        faults: Faults {
            crash_millis: 0,
            crashes: vec![Crash::PowerCut],
            restart_millis: 0,
            disk_millis: 0,
            sync_millis: 0,
            full_millis: 0,
            slow: Slow { millis: 0, call_millis: 0, commit_millis: 0 },
            pause_millis: 0,
            at_stores: 0,
            only_leaders: false,
            rot: 0,
        },
        cluster: ClusterOptions::ONE,
        lockers: 0,
    }
}

/// The points at which a member crashes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Points {
    /// A crash in the first phase.
    pub first: Option<CrashPoint>,
    /// A second crash, with its calls counted from the first.
    pub again: Option<CrashPoint>,
}

/// The number of disk and store calls that a scenario made.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Played {
    /// Calls in the first phase.
    pub calls: u64,
    /// Calls during the restart after the crash, until the member was serving.
    pub start: u64,
}

/// Lists a scenario's crash points: a kill and a power cut, before and after each call.
///
/// # Errors
/// The scenario fails without any crash.
pub fn points(options: &Options, mutant: Option<Mutant>) -> Result<Vec<CrashPoint>, Violation> {
    let Played { calls, .. } = play(options, mutant, Points::default(), Lines::Forget)?;
    Ok(CrashPoint::around(1..=calls))
}

/// Runs a scenario with a crash at each of the given points.
///
/// # Errors
/// An invariant was violated.
pub fn play(options: &Options, mutant: Option<Mutant>, points: Points, lines: Lines) -> Result<Played, Violation> {
    let options = options.clone();
    on_thread(options.seed, move || async move { acts(&options, mutant, points, Trace::new(lines)).await })?
}

/// Derives the crash RNG seed from the crash point, so that each point leaves a different disk state.
pub(crate) fn fate(point: Option<CrashPoint>) -> u64 {
    point.map_or(0, |point| match point.at {
        At::Call(call) => call * 2 + u64::from(point.side == Side::After),
        At::Rename | At::Received | At::Installed => 1,
    })
}

async fn acts(options: &Options, mutant: Option<Mutant>, points: Points, trace: Trace) -> Result<Played, Violation> {
    let fate = fate(points.first) ^ fate(points.again) << 32;
    let machine = Machine::new(options.seed, fate, trace.clone(), Recorder::default());
    let mut world = World::new(options, machine.clone(), mutant);
    let context = ClientContext::new(options, std::slice::from_ref(&world), &trace, &Recorder::default());
    machine.crash_at(points.first);
    machine.crash_again_at(points.again);
    let archivist = after_a_moment(SnapshotClient::new(&context).run_once());
    let start = accompany(&mut world, Client::new(0, &context), FIRST_ACT).await?;
    drop(archivist);
    let calls = machine.calls();
    machine.crash_at(None);
    machine.crash_again_at(None);
    world.crash(Crash::PowerCut).await;
    world.check()?;
    world.recover().await?;
    let quiet = QuietPeriod::from(context.recorder.begin());
    accompany(&mut world, Client::new(1, &context), SECOND_ACT).await?;
    end(&mut world, &context, &quiet).await?;
    Ok(Played { calls, start })
}

/// Spawns maintenance work on its own node, shortly after the clients start.
fn after_a_moment(work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_on_node("archivist", (5, 1), async {
        tokio::time::sleep(MOMENT).await;
        work.await;
    })
}

/// Runs a client to completion and restarts the member whenever it is down. Returns the number of calls made by the
/// first restart.
async fn accompany(world: &mut World, client: Client, operations: u64) -> Result<u64, Violation> {
    world.recover().await?;
    let (mut down, mut start) = (None, 0);
    let id = client.id();
    let mut working = spawn_on_node(&format!("client {id}"), (1, id + 1), client.run_some(operations));
    for _ in 0..2_000 {
        tokio::select! {
            biased;
            ended = &mut working => {
                ended.expect("a panic ends the run");
                return Ok(start);
            }
            () = world.watch(Duration::from_millis(10)) => {}
        }
        world.check()?;
        if !world.is_up() {
            down = down.or_else(|| Some(world.machine().calls()));
            world.start();
        }
        if let Some(down) = down.filter(|_| start == 0 && world.is_serving()) {
            start = world.machine().calls() - down;
        }
    }
    Err(Violation::new(Promise::Progress, "the client does not come to its end".to_owned()))
}
