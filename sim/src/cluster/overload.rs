//! Heavy clients offer a multiple of the disks' bandwidth, in an open loop. Other clients must hardly notice.
//!
//! Simulated work takes no time, so the CPU is never the limit. `make overload-drill` covers that.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;
use pb::kv_server::Kv as _;
use tonic::Request;

use super::liveness::{DEADLINE, Run, TTL_SECONDS};
use crate::check::Violation;
use crate::check::availability::{check_watch, require};
use crate::mutants::Mutant;
use crate::random::{pick, rng_for};
use crate::record::TraceOutput;
use crate::record::leases::now;
use crate::supervise::{Members as _, run_on_thread};

const DURATION: Duration = Duration::from_secs(12);
/// Throughput counts from this time on.
const ONSET: Duration = Duration::from_secs(3);
/// Puts per second.
const CAPACITY: u64 = 200;
const HEAVY_CLIENTS: u64 = 4;

#[derive(Clone, Copy, Debug)]
struct Scenario {
    members: usize,
    value_bytes: u64,
    sync_millis: u64,
    /// The load as a multiple of [`CAPACITY`].
    factor: u64,
    /// Without it, slow syncs are no reason to fail any request.
    has_bandwidth_limit: bool,
    /// The heavy clients' only endpoint.
    only_slot: Option<usize>,
}

impl Scenario {
    fn draw(rng: &mut Entropy) -> Self {
        let (members, has_bandwidth_limit) = (pick(rng, &[1, 3]), 0 < rng.draw(0, 3));
        Self {
            members,
            value_bytes: pick(rng, &[2_000, 6_000]),
            sync_millis: if has_bandwidth_limit { pick(rng, &[0, 2, 10]) } else { pick(rng, &[70, 200]) },
            factor: if has_bandwidth_limit { pick(rng, &[2, 4, 8]) } else { 2 },
            has_bandwidth_limit,
            only_slot: pick(rng, &[None, Some(0), Some(members - 1)]),
        }
    }
}

#[derive(Default)]
struct Outcomes {
    /// By heavy client.
    served: [AtomicU64; HEAVY_CLIENTS as usize],
    failed: AtomicU64,
    rejected_keys: Mutex<Vec<Bytes>>,
}

/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64, mutant: Option<Mutant>, output: TraceOutput) -> Result<(), Violation> {
    let mut rng = rng_for(seed, "load");
    let scenario = Scenario::draw(&mut rng);
    let result = run_on_thread(seed, move || async move {
        let mut options = super::liveness::options(seed, scenario.members);
        // A new segment takes several syncs, so small ones would limit the bandwidth.
        options.member.segment_bytes = 64_000_000;
        let mut run = Run::start(options, rng, mutant, output).await?;
        overload(&mut run, scenario).await?;
        run.check_writes().await
    });
    result?.map_err(|violation| Violation::new(violation.invariant, format!("{scenario:?}: {violation}")))
}

/// Without any overload, a large put whose caller has left must not delay the next one.
///
/// # Errors
/// The next put was late.
pub fn run_abandoned_write(seed: u64, mutant: Option<Mutant>) -> Result<(), Violation> {
    run_on_thread(seed, move || async move {
        let options = super::liveness::options(seed, 3);
        let run = Run::start(options, rng_for(seed, "load"), mutant, TraceOutput::Discard).await?;
        run.cluster.worlds.iter().for_each(|world| world.machine().lock().faults.sync_millis = 5);
        let client = run.client(0, vec![0]);
        let put = pb::PutRequest { key: "k".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
        client.call(Some(put.clone()), Duration::from_millis(2)).await.expect_err("the sync takes longer");
        tokio::time::sleep(Duration::from_millis(100)).await;
        let next = client.call(Some(put), Duration::from_millis(60)).await;
        require(matches!(next, Ok(3)), || format!("the next put got {next:?}"))
    })?
}

/// A follower forwards a large put to a leader that dies. Its caller still waits, but the next put must not.
pub fn run_lost_write(seed: u64, mutant: Option<Mutant>) -> Result<(), Violation> {
    run_on_thread(seed, move || async move {
        let options = super::liveness::options(seed, 3);
        let mut run = Run::start(options, rng_for(seed, "load"), mutant, TraceOutput::Discard).await?;
        let (client, term) = (run.client(0, vec![(run.leader + 1) % 3]), run.term());
        let put = pb::PutRequest { key: "k".into(), value: vec![0; 1_500_000].into(), ..Default::default() };
        run.cluster.net.partition(&[((run.leader + 1) % 3, run.leader)]);
        let (first_client, first_put) = (Arc::clone(&client), put.clone());
        tokio::spawn(async move { first_client.call(Some(first_put), DURATION).await });
        run.cluster.run_for(Duration::from_millis(50)).await?;
        run.cluster.worlds[run.leader].decommission().await;
        run.cluster.net.partition(&[]);
        while run.term() == term {
            run.cluster.run_for(Duration::from_millis(10)).await?;
        }
        let next = client.call(Some(put), Duration::from_millis(400)).await;
        require(matches!(next, Ok(2)), || format!("the next put got {next:?}"))
    })?
}

async fn overload(run: &mut Run, scenario: Scenario) -> Result<(), Violation> {
    let (holders, watches) = run.hold_leases_and_watches(Duration::from_secs(TTL_SECONDS / 2)).await;
    for world in &run.cluster.worlds {
        let faults = &mut world.machine().lock().faults;
        faults.sync_millis = scenario.sync_millis;
        // The light clients' puts come on top.
        faults.write_rate = scenario.has_bandwidth_limit.then_some(CAPACITY * scenario.value_bytes + 20_000);
    }
    let term = run.term();
    run.load(Duration::from_secs(1), DEADLINE, true).await?;
    let outcomes = flood(run, scenario);
    run.load(DURATION, DEADLINE, true).await?;
    run.context.shutdown.request();
    run.cluster.run_for(DEADLINE).await?;
    join_all(holders).await.into_iter().try_for_each(|holder| holder.expect("a panic ends the run").map(drop))?;
    require(run.term() == term, || "leadership has moved".to_owned())?;
    run.check_no_client_moved()?;
    check_rejected(run, &outcomes).await?;
    let samples = run.samples.lock().expect("a panic ends the run");
    let failures = samples.iter().filter(|sample| sample.result.is_err()).count();
    require(100 * failures <= samples.len(), || format!("{failures} of {} light requests failed", samples.len()))?;
    for arrivals in watches {
        check_watch(&samples, Duration::ZERO, &arrivals.lock().expect("a panic ends the run"))?;
    }
    let served = outcomes.served.each_ref().map(|count| count.load(Ordering::Relaxed));
    let total: u64 = served.iter().sum();
    let has_half_share = |count: &u64| total <= 2 * HEAVY_CLIENTS * count;
    require(served.iter().all(has_half_share), || format!("the heavy clients got unequal shares: {served:?}"))?;
    let rate = total / (DURATION - ONSET).as_secs();
    require(CAPACITY * 7 / 10 <= rate, || format!("the useful throughput is {rate} per second"))?;
    let failed = outcomes.failed.load(Ordering::Relaxed);
    require((0 < failed) == scenario.has_bandwidth_limit, || format!("{failed} heavy requests failed"))
}

fn flood(run: &Run, scenario: Scenario) -> Arc<Outcomes> {
    let slots = scenario.only_slot.map_or_else(|| (0..scenario.members).collect(), |slot| vec![slot]);
    let clients: Vec<_> = (0..HEAVY_CLIENTS).map(|host| run.client(100 + host as u8, slots.clone())).collect();
    let (outcomes, start, rate) = (Arc::<Outcomes>::default(), now(), scenario.factor * CAPACITY);
    let value = Bytes::from(vec![0; scenario.value_bytes as usize]);
    for number in 0..rate * DURATION.as_secs() {
        let (client, outcomes) = (Arc::clone(&clients[(number % HEAVY_CLIENTS) as usize]), Arc::clone(&outcomes));
        let put = pb::PutRequest { key: format!("kh{number}").into(), value: value.clone(), ..Default::default() };
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_micros(number * 1_000_000 / rate)).await;
            let Err(status) = client.call(Some(put.clone()), DEADLINE).await else {
                let served = &outcomes.served[(number % HEAVY_CLIENTS) as usize];
                served.fetch_add((ONSET..DURATION).contains(&(now() - start)).into(), Ordering::Relaxed);
                return;
            };
            outcomes.failed.fetch_add(1, Ordering::Relaxed);
            if status.message() == "etcdserver: too many requests" {
                outcomes.rejected_keys.lock().expect("a panic ends the run").push(put.key);
            }
        });
    }
    outcomes
}

/// Clients rely on a rejected write having no effect.
async fn check_rejected(run: &Run, outcomes: &Outcomes) -> Result<(), Violation> {
    let (key, range_end) = ("kh".into(), "ki".into());
    let all = pb::RangeRequest { key, range_end, keys_only: true, serializable: true, ..Default::default() };
    let member = &run.cluster.worlds[0].endpoints().local_client;
    let range = member.call(|services| async move { services.kv.range(Request::new(all)).await }).await;
    let stored = range.expect("the member runs").kvs;
    let rejected = outcomes.rejected_keys.lock().expect("a panic ends the run");
    let applied = rejected.iter().find(|key| stored.binary_search_by(|kv| kv.key.cmp(key)).is_ok());
    require(applied.is_none(), || format!("the rejected put of {applied:?} was applied"))
}
