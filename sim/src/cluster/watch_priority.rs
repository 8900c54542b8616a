//! Heavy writers beside a watcher that falls behind, because of its client or because of the member.
//!
//! Simulated work takes no time, so the watcher's stream models a busy CPU itself: it sends one frame per turn, and
//! waits longer for its next turn while writes are being applied. `make bench` covers a real CPU.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::policy::Policies;
use detcd_proto::etcdserverpb as pb;
use detcd_services::context::ServerContext;
use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};
use pb::watch_request::RequestUnion;
use pb::watch_server::Watch as _;
use prost::Message as _;
use tokio::time::sleep;
use tonic::{Request, Streaming};

use super::liveness::{DEADLINE, Run, options};
use crate::check::Violation;
use crate::check::availability::{P99_MAX, check_requests};
use crate::machine::Crash;
use crate::machine::store::SimBackend;
use crate::random::rng_for;
use crate::record::TraceOutput;
use crate::record::leases::now;
use crate::supervise::{Members as _, run_on_thread};

const DURATION: Duration = Duration::from_secs(4);
const WRITERS: u64 = 24;
const VALUE_BYTES: usize = 2_000;
const SYNC_MILLIS: u64 = 4;
const SHORT_TURN: Duration = Duration::from_millis(1);
const LONG_TURN: Duration = Duration::from_millis(30);

/// What limits the watcher.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Watcher {
    Unlimited,
    /// Its client reads nothing.
    Stuck,
    /// Its link carries 1 Mbit/s.
    SlowLink,
    /// Its turns are long while writes are applied.
    BusyMember,
    /// The same for a watcher that starts a second into the load, at the first revision.
    HistoryOnBusyMember,
    /// Its turns are always long, as if it had thousands of watchers.
    Insatiable,
}

/// What the heavy writers and the watcher have seen.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub puts: usize,
    pub slowest_put: Duration,
    pub held_writes: u64,
    /// The longest time from a response to its event. `None` if an event had not arrived a second after the load.
    pub watch_delay: Option<Duration>,
}

struct Put {
    sent: Duration,
    ended: Duration,
    revision: i64,
}

/// # Errors
/// A light client was delayed, or an invariant was violated.
///
/// # Panics
/// A heavy write failed, or the watcher missed an event.
pub fn run_scenario(seed: u64, watcher: Watcher, policies: Policies) -> Result<Outcome, Violation> {
    run_on_thread(seed, move || async move {
        let mut options = options(seed, 1);
        options.member.segment_bytes = detcd_io::wal::SEGMENT_BYTES;
        options.watch.limits = detcd_config::watch::Limits::default();
        let mut run = Run::start(options, rng_for(seed, "load"), None, TraceOutput::Discard).await?;
        run.cluster.worlds[0].config.policies = policies;
        run.cluster.worlds[0].crash(Crash::Kill).await;
        run.cluster.recover().await?;
        run.cluster.worlds[0].machine().lock().faults.sync_millis = SYNC_MILLIS;

        let (member, _) = run.cluster.net.server_at(0).expect("the member runs");
        let arrivals = Arc::<Mutex<Vec<Duration>>>::default();
        let watch = tokio::spawn(watch(&run, member.clone(), watcher, Arc::clone(&arrivals)));
        run.cluster.run_for(Duration::from_millis(100)).await?;
        let writers: Vec<_> = (0..WRITERS).map(|number| tokio::spawn(write(&run, number))).collect();
        run.load(DURATION, DEADLINE, true).await?;
        run.cluster.run_for(Duration::from_secs(1)).await?;
        watch.abort();
        let puts: Vec<Put> = join_all(writers).await.into_iter().flat_map(|puts| puts.expect("no panic")).collect();

        check_requests(&run.samples.lock().expect("a panic ends the run"), Duration::ZERO, P99_MAX)?;
        let outcome = outcome(&puts, &arrivals.lock().expect("a panic ends the run"), &member);
        drop(member);
        run.check_writes().await.map(|()| outcome)
    })?
}

fn outcome(puts: &[Put], arrivals: &[Duration], member: &ServerContext<SimBackend>) -> Outcome {
    let delay = |put: &Put| Some(arrivals.get(put.revision as usize - 2)?.saturating_sub(put.ended));
    Outcome {
        puts: puts.len(),
        slowest_put: puts.iter().map(|put| put.ended - put.sent).max().unwrap_or_default(),
        held_writes: member.shedder().held_writes(),
        watch_delay: puts.iter().try_fold(Duration::ZERO, |longest, put| Some(longest.max(delay(put)?))),
    }
}

/// One writer of a closed loop. The writers share two connections.
fn write(run: &Run, number: u64) -> impl Future<Output = Vec<Put>> + use<> {
    let client = run.client(100 + (number % 2) as u8, vec![0]);
    async move {
        let (end, value) = (now() + DURATION, Bytes::from(vec![0; VALUE_BYTES]));
        let mut puts = Vec::new();
        while now() < end {
            let key = format!("kh{number}-{}", puts.len()).into();
            let request = pb::PutRequest { key, value: value.clone(), ..Default::default() };
            let sent = now();
            let revision = client.call(Some(request), DEADLINE).await.expect("a held write is not rejected");
            puts.push(Put { sent, ended: now(), revision });
        }
        puts
    }
}

/// Records the arrival time of each revision from 2 on.
fn watch(
    run: &Run,
    member: ServerContext<SimBackend>,
    watcher: Watcher,
    arrivals: Arc<Mutex<Vec<Duration>>>,
) -> impl Future<Output = ()> + use<> {
    let client = run.cluster.worlds[0].endpoints().local_client.clone();
    async move {
        if watcher == Watcher::HistoryOnBusyMember {
            sleep(Duration::from_secs(1)).await;
        }
        let create =
            pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), start_revision: 2, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let request = Request::new(Streaming::from_stream(Box::pin(tokio_stream::once(Ok(create)))));
        let opened = client.call(|services| async move { services.watch.watch(request).await }).await;
        let mut responses = opened.expect("the member runs");
        let mut revision_at_last_turn = member.store().current();
        loop {
            let Some(response) = responses.next().now_or_never() else {
                let revision = member.store().current();
                let is_busy = std::mem::replace(&mut revision_at_last_turn, revision) < revision;
                sleep(turn(watcher, is_busy)).await;
                continue;
            };
            let response = response.expect("the stream stays open").expect("the stream does not fail");
            for kv in response.events.iter().flat_map(|event| &event.kv) {
                let mut arrivals = arrivals.lock().expect("a panic ends the run");
                assert_eq!(kv.mod_revision, arrivals.len() as i64 + 2, "the watch has a gap or a duplicate");
                arrivals.push(now());
            }
            match watcher {
                Watcher::Stuck => std::future::pending().await,
                Watcher::SlowLink => sleep(Duration::from_micros(8 * response.encoded_len() as u64)).await,
                _ => {}
            }
        }
    }
}

/// How long the stream waits for its next turn.
const fn turn(watcher: Watcher, is_member_busy: bool) -> Duration {
    match watcher {
        Watcher::BusyMember | Watcher::HistoryOnBusyMember if is_member_busy => LONG_TURN,
        Watcher::Insatiable => LONG_TURN,
        _ => SHORT_TURN,
    }
}
