//! Runs the [health monitor](detcd_core::health::monitor), and responds to the polls of other members.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_core::health::monitor::{Handover, Monitor};
use detcd_core::health::moving_watches::{Peer, Position};
use detcd_core::health::{Apply, Assessment, Report, Response, Service, Vitals};
use detcd_core::ids::MemberId;
use detcd_io::clock::Instant;
use detcd_io::marks::Mark;
use detcd_io::peer::PeerProgram;
use detcd_io::store::backend::Backend;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{sleep, timeout};

use super::moving_watches;
use super::poll::poll;
use crate::context::ServerContext;
use crate::lease::Leases;
use crate::read_index::LEADER_POLL;

/// More than a jumbo frame.
const LINK_TEST_BYTES: usize = 10_000;

/// Runs until the member shuts down.
pub async fn run<B: Backend>(member: ServerContext<B>) {
    tokio::select! {
        biased;
        () = member.driver().shutting_down() => {}
        () = monitor(&member) => {}
        () = moving_watches::hold_compactions(&member) => {}
    }
}

async fn monitor<B: Backend>(member: &ServerContext<B>) {
    let (driver, epoch) = (member.driver(), Instant::now());
    let mut monitor = Monitor::new(member.limits().election_timeout(), driver.state().policies());
    let (mut probes, mut polls) = (FuturesUnordered::new(), FuturesUnordered::new());
    let mut link_tests = FuturesUnordered::new();
    let mut checkpoints = FuturesUnordered::new();
    let (mut vitals, mut sample) = (Vitals::default(), None);
    loop {
        let (requested, response) = sample.get_or_insert_with(|| (Instant::now(), driver.vitals().boxed()));
        match timeout(monitor.interval(), response).await {
            Ok(Some(current)) => (vitals, sample) = (current, None),
            Ok(None) => return,
            // The driver blocks only when apply reads a page that was not prefetched.
            Err(_) => {
                (vitals.store.running, vitals.apply, vitals.has_requests) = (requested.elapsed(), Apply::Idle, true)
            }
        }
        member.shedder().observe_log(driver.state().log_round());
        let plan = monitor.tick(epoch.elapsed(), &vitals);
        driver.state().avoids_leadership.store(plan.avoids_leadership, Ordering::Relaxed);
        log_changes(member, &member.diverter().assessment(), &plan.assessment);
        let peers: Vec<Peer> = vitals.role.other_voters.iter().map(|id| describe_peer(member, *id)).collect();
        member.diverter().publish(plan.assessment, member.store().current(), &peers);
        if vitals.role.leader.is_some() {
            member.diverter().on_leader_known();
        }
        plan.handover.into_iter().for_each(|handover| give_up_leadership(member, handover));
        probes.extend(plan.probes.then(|| probe(member)));
        polls.extend(plan.polls.into_iter().map(|id| poll(member, id, 0)));
        link_tests.extend(plan.link_test.map(|id| test_link(member, id)));
        if plan.checkpoints_leases && checkpoints.is_empty() {
            checkpoints.push(async { Leases::new(member).checkpoint_leases().await });
        }
        let mut next_tick = pin!(sleep(plan.pause));
        loop {
            tokio::select! {
                biased;
                Some(()) = probes.next() => monitor.on_probed(),
                Some((id, response)) = polls.next() => monitor.on_response(epoch.elapsed(), id, response),
                Some(has_passed) = link_tests.next() => monitor.on_link_tested(has_passed),
                Some(()) = checkpoints.next() => {}
                () = &mut next_tick => break,
            }
        }
    }
}

fn describe_peer<B: Backend>(member: &ServerContext<B>, id: MemberId) -> Peer {
    let transport = member.transport();
    Peer {
        id,
        is_connected: transport.active_since(id).is_some(),
        runs_etcd: transport.capabilities(id).program == PeerProgram::Etcd,
    }
}

fn give_up_leadership<B: Backend>(member: &ServerContext<B>, handover: Handover) {
    match handover {
        Handover::Transfer(to) => {
            Mark::SickLeaderTransferred.hit();
            tracing::warn!(%to, "this leader's disk hangs; transferring leadership");
        }
        Handover::StepDown => {
            Mark::SickLeaderSteppedDown.hit();
            tracing::warn!("this leader cannot commit or transfer leadership; stepping down");
        }
    }
    member.diverter().handovers.fetch_add(1, Ordering::Relaxed);
    member.driver().give_up_leadership(handover);
}

/// Returns once a linearizable read could be served.
async fn probe<B: Backend>(member: &ServerContext<B>) {
    while member.driver().read_barrier_urgently().await.is_err() {
        sleep(LEADER_POLL).await;
    }
}

async fn test_link<B: Backend>(member: &ServerContext<B>, id: MemberId) -> bool {
    let result = timeout(2 * member.limits().election_timeout(), poll(member, id, LINK_TEST_BYTES)).await;
    result.is_ok_and(|(_, response)| response != Response::Silent)
}

/// Responds to a peer's poll, well before the peer takes this member for silent.
pub async fn report<B: Backend>(member: &ServerContext<B>) -> Report {
    let election = member.limits().election_timeout();
    // Longer than an idle monitor pauses, so that it notices a read that is stuck.
    let limit = election * 3 / 5;
    let (vitals, read) =
        futures_util::future::join(timeout(limit, member.driver().vitals()), timeout(limit, probe(member))).await;
    let Assessment { cause, staleness, .. } = member.diverter().assessment();
    let position = Some(Position { revision: member.store().current(), staleness });
    match vitals {
        Ok(Some(vitals)) => Report {
            can_read: read.is_ok() && !vitals.is_exempt,
            is_busy: vitals.is_exempt || vitals.is_transmitting || vitals.apply == Apply::Installing,
            wal: vitals.wal.worst,
            store: vitals.store.worst,
            cause,
            // A member that is exempt moves no watches, so no compaction is held for it.
            position: position.filter(|_| !vitals.is_exempt),
        },
        _ => Report { can_read: false, is_busy: true, wal: Duration::MAX, store: Duration::MAX, cause, position },
    }
}

fn log_changes<B: Backend>(member: &ServerContext<B>, before: &Assessment, after: &Assessment) {
    let earlier = |id| before.followers.iter().find(|follower| follower.id == id).and_then(|follower| follower.cause);
    let followers = after.followers.iter().map(|follower| (follower.id, earlier(follower.id), follower.cause));
    for (id, was, is) in followers.chain([(member.identity().member, before.cause, after.cause)]) {
        let name = || member.store().membership().get(id).map(|member| member.name.clone());
        match is {
            _ if was == is => {}
            Some(cause) => {
                let (symptom, hint) = (cause.description(), cause.hint());
                tracing::warn!(member = %id, name = name(), cause = cause.name(), symptom, hint, "a member is sick");
            }
            None => tracing::info!(member = %id, name = name(), "a member is no longer sick"),
        }
    }
    match member.diverter().service_for(after) {
        service if service == member.diverter().service_for(before) => {}
        Service::Normal => tracing::info!("no longer sending clients to other members"),
        service => tracing::warn!(?service, "sending clients to other members"),
    }
}
