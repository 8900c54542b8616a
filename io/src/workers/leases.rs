//! The lessor task: polls the lessor for due actions and submits them to the driver.
//!
//! All decisions are made by [`detcd_core::lease::Lessor`]. The task never waits for a response, because a late tick
//! counts as a gap. It polls outstanding requests on later ticks instead.
//!
//! Invariant: a checkpoint is in the driver's queue before it is observable as in flight, so any entry that clears it
//! follows it in the Raft log.
//!
//! [`checkpoint_all`] checkpoints the remaining TTLs before a leader shuts down.
//!
//! Checkpoints are unsafe beside etcd. By default an etcd leader does not clear them. It acknowledges a renewal with
//! the full TTL, but extends the lease only by the checkpointed one, and the next leader also finds that stale value.
//! While a peer runs etcd, the task therefore writes no checkpoints and clears the stored ones.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::auth::AuthInfo;
use detcd_core::command::LeaseCheckpoint;
use detcd_core::ids::{LeaseId, Term, Ticket};
use detcd_core::lease::{Failure, LeaseActions, Lessor};
use detcd_core::raft::EntryKind;
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use tokio::sync::oneshot;

use crate::clock::Instant;
use crate::codec::entry::{self, Field};
use crate::handle::{Applied, DriverHandle, ProposeError, ReadTimes, Request};
use crate::limits;
use crate::marks::Mark;
use crate::mutants::mutated;
use crate::peer::{PeerProgram, Transport};
use crate::store::Store;
use crate::store::backend::Backend;

/// Drives the lessor of one member.
pub struct LessorTask<B> {
    store: Store<B>,
    driver: DriverHandle,
    transport: Arc<dyn Transport>,
    /// How long to wait for a leadership confirmation, or for checkpoints to be cleared.
    timeout: Duration,
    leadership_check: Option<LeadershipCheck>,
    proposals: Vec<PendingProposal>,
    clearing: Option<Clearing>,
    /// Called for each expired lease that this task has revoked.
    pub on_expired: Option<ExpiryObserver>,
}

pub type ExpiryObserver = Box<dyn Fn(LeaseId, &Applied) + Send + Sync>;

/// A ReadIndex request in flight that confirms this member's leadership.
struct LeadershipCheck {
    term: Term,
    /// When the request was sent, on the lessor's clock.
    sent_at: u64,
    deadline: Instant,
    response: oneshot::Receiver<Result<ReadTimes, ProposeError>>,
}

/// A proposal in flight. It has no timeout: while its term lasts, it is either refused or applied. If a checkpoint were
/// given up, an earlier entry could clear it in the lessor before it is stored.
struct PendingProposal {
    term: Term,
    action: Action,
    response: oneshot::Receiver<Result<Applied, ProposeError>>,
}

/// An entry in flight that clears checkpoints beside etcd. A follower forwards it, so it can be lost.
struct Clearing {
    term: Term,
    retry_at: Instant,
    response: oneshot::Receiver<Result<Applied, ProposeError>>,
}

enum Action {
    Revoke(LeaseId),
    Checkpoint(Vec<LeaseId>),
}

impl<B: Backend> LessorTask<B> {
    /// Creates the task for `store`. `timeout` is the timeout of a client request.
    #[must_use]
    pub const fn new(store: Store<B>, driver: DriverHandle, transport: Arc<dyn Transport>, timeout: Duration) -> Self {
        Self {
            store,
            driver,
            transport,
            timeout,
            leadership_check: None,
            proposals: Vec::new(),
            clearing: None,
            on_expired: None,
        }
    }

    /// Runs until the driver stops.
    pub async fn run(mut self) {
        let tick = self.store.lease_settings().tick;
        while !self.driver.is_closed() {
            tokio::time::sleep(tick).await;
            self.poll_leadership_check();
            self.poll_proposals();
            let runs_etcd = |id| self.transport.capabilities(id).program == PeerProgram::Etcd;
            let is_beside_etcd = self.store.membership().iter().any(|member| runs_etcd(member.id));
            self.tick(is_beside_etcd);
            if is_beside_etcd {
                self.clear_stored_checkpoints();
            }
            self.wait_if_idle().await;
        }
    }

    /// Sleeps until there is work to do, so that an idle member is not woken ten times a second.
    async fn wait_if_idle(&self) {
        let is_idle = self.leadership_check.is_none() && self.proposals.is_empty();
        // Any peer may restart as etcd.
        let has_checkpoints = !self.store.checkpointed_leases(1).is_empty();
        if is_idle && !has_checkpoints && self.store.with_lessor(|lessor, _| lessor.is_idle()) {
            tokio::select! {
                biased;
                () = self.driver.closed() => {}
                () = self.driver.state().leadership_changed() => {}
                () = self.store.lease_granted() => {}
            }
        }
    }

    fn poll_leadership_check(&mut self) {
        let Some(check) = &mut self.leadership_check else { return };
        match check.response.try_recv() {
            Ok(Ok(_)) => {
                // The leader of some term responded. If this member still leads in the request's term, it was that
                // leader.
                if self.driver.state().leader_term() == Some(check.term) {
                    self.store.on_leadership_confirmed(check.term, check.sent_at);
                }
                self.leadership_check = None;
            }
            Ok(Err(_)) | Err(oneshot::error::TryRecvError::Closed) => self.leadership_check = None,
            Err(oneshot::error::TryRecvError::Empty) => {
                if check.deadline <= Instant::now() || self.driver.state().leader_term() != Some(check.term) {
                    self.leadership_check = None;
                }
            }
        }
    }

    fn poll_proposals(&mut self) {
        let leader_term = self.driver.state().leader_term();
        let store = &self.store;
        self.proposals.retain_mut(|proposal| match proposal.response.try_recv() {
            Ok(Ok(applied)) => {
                match applied.reply {
                    Ok(_) if let Action::Revoke(id) = proposal.action => {
                        self.on_expired.iter().for_each(|observer| observer(id, &applied));
                        store.lease_counts().expired.fetch_add(1, Ordering::Relaxed);
                    }
                    // The lease was already revoked by another request.
                    Ok(_) | Err(Rejected::LeaseNotFound) => {}
                    // An active alarm blocks the request for now.
                    Err(_) => proposal.fail(store, Failure::Rejected),
                }
                false
            }
            Ok(Err(error)) => {
                tracing::debug!(?error, "failed to propose a lease revocation or checkpoint");
                proposal.fail(store, Failure::Dropped);
                false
            }
            Err(oneshot::error::TryRecvError::Closed) => {
                proposal.fail(store, Failure::Indeterminate);
                false
            }
            Err(oneshot::error::TryRecvError::Empty) if leader_term != Some(proposal.term) => {
                proposal.fail(store, Failure::Indeterminate);
                false
            }
            Err(oneshot::error::TryRecvError::Empty) => true,
        });
    }

    fn tick(&mut self, mut is_beside_etcd: bool) {
        if mutated!(CheckpointBesideEtcd) {
            is_beside_etcd = false;
        }
        let store = self.store.clone();
        // Read this first: the store must not be locked while holding the lessor's lock.
        let auth_info = store.auth().as_root();
        store.with_lessor_and_table(|lessor, table, now| {
            let leading = self.driver.state().leader_term();
            let LeaseActions { confirm_leadership, revoke, checkpoint } =
                lessor.tick_paced(now, leading, |id| table.key_count(id));
            if let Some(term) = confirm_leadership {
                self.confirm_leadership(lessor, term, now);
            }
            let Some(term) = leading else { return };
            for id in revoke {
                Mark::LeaseExpired.hit();
                let message = pb::LeaseRevokeRequest { id: id.0 };
                self.propose(lessor, now, term, Action::Revoke(id), |ticket| {
                    entry::encode(ticket, auth_info.clone(), Field::LeaseRevoke, &message)
                });
            }
            if is_beside_etcd {
                // The lessor retries, so checkpoints resume soon after the last etcd member is upgraded.
                Action::from_checkpoints(&checkpoint).fail(lessor, term, Failure::Dropped, now);
            } else if !checkpoint.is_empty() {
                self.propose(lessor, now, term, Action::from_checkpoints(&checkpoint), |ticket| {
                    encode_checkpoints(ticket, &checkpoint)
                });
            }
        });
    }

    /// Proposes to clear a batch of the stored checkpoints, unless one is in flight. Followers do so too, because etcd
    /// may already be the leader. A clear never shortens a lease, so it needs no fence.
    fn clear_stored_checkpoints(&mut self) {
        if mutated!(CheckpointKeptBesideEtcd) {
            return;
        }
        let (term, now) = (self.driver.state().term(), Instant::now());
        if let Some(clearing) = &mut self.clearing {
            let is_finished = match clearing.response.try_recv() {
                // An alarm rejects the entry. Retrying on every tick would only fill the log.
                Ok(Ok(applied)) => applied.reply.is_ok(),
                Ok(Err(_)) => true,
                Err(_) => false,
            };
            if !is_finished && clearing.term == term && now < clearing.retry_at {
                return;
            }
        }
        self.clearing = None;
        let ids = self.store.checkpointed_leases(self.store.lease_settings().lessor_config.checkpoints_max);
        if ids.is_empty() || self.driver.state().leader().is_none() {
            return;
        }
        let (responder, response) = oneshot::channel();
        let ticket = self.driver.ticket();
        let payload = encode_clear(ticket, &ids);
        let request =
            Request::Propose { ticket, kind: EntryKind::Normal, payload, only_in: None, queued: None, responder };
        if self.driver.try_send_urgent(request) {
            self.clearing = Some(Clearing { term, retry_at: now + self.timeout, response });
        }
    }

    /// Sends a ReadIndex request to confirm leadership, unless one is in flight.
    fn confirm_leadership(&mut self, lessor: &Lessor, term: Term, sent_at: u64) {
        if self.leadership_check.is_some() {
            return;
        }
        let (sender, receiver) = oneshot::channel();
        // Only a promotion needs the lease table. On a slow disk, waiting for apply would stop all expiry.
        let request = match lessor.leading() {
            Some(_) => Request::ConfirmLeadership { term, responder: sender },
            None => Request::Read { responder: sender },
        };
        if self.driver.try_send_urgent(request) {
            self.leadership_check =
                Some(LeadershipCheck { term, sent_at, deadline: Instant::now() + self.timeout, response: receiver });
        }
    }

    /// Proposes an entry that is valid only in `term`, so that a deposed leader changes nothing.
    fn propose(
        &mut self,
        lessor: &mut Lessor,
        now: u64,
        term: Term,
        action: Action,
        encode: impl FnOnce(Ticket) -> Bytes,
    ) {
        let ticket = self.driver.ticket();
        let (sender, receiver) = oneshot::channel();
        let kind = EntryKind::Normal;
        let payload = encode(ticket);
        let mut only_in = Some(term);
        if mutated!(RevokedInAnyTerm) {
            only_in = None;
        }
        let request = Request::Propose { ticket, kind, payload, only_in, queued: None, responder: sender };
        if limits::LESSOR_IN_FLIGHT_MAX <= self.proposals.len() || !self.driver.try_send_urgent(request) {
            return action.fail(lessor, term, Failure::Dropped, now);
        }
        self.proposals.push(PendingProposal { term, action, response: receiver });
    }
}

impl PendingProposal {
    fn fail<B: Backend>(&self, store: &Store<B>, failure: Failure) {
        store.with_lessor(|lessor, now| self.action.fail(lessor, self.term, failure, now));
    }
}

impl Action {
    fn from_checkpoints(checkpoints: &[LeaseCheckpoint]) -> Self {
        Self::Checkpoint(checkpoints.iter().map(|checkpoint| checkpoint.id).collect())
    }

    fn fail(&self, lessor: &mut Lessor, term: Term, failure: Failure, now: u64) {
        match self {
            Self::Revoke(id) => lessor.on_revoke_failed(term, *id, failure, now),
            Self::Checkpoint(ids) => ids.iter().for_each(|id| lessor.on_checkpoint_failed(term, *id, failure, now)),
        }
    }
}

fn encode_checkpoints(ticket: Ticket, checkpoints: &[LeaseCheckpoint]) -> Bytes {
    let each = |each: &LeaseCheckpoint| pb::LeaseCheckpoint { id: each.id.0, remaining_ttl: each.remaining_ttl };
    let message = pb::LeaseCheckpointRequest { checkpoints: checkpoints.iter().map(each).collect() };
    entry::encode(ticket, AuthInfo::default(), Field::LeaseCheckpoint, &message)
}

fn encode_clear(ticket: Ticket, ids: &[LeaseId]) -> Bytes {
    let cleared: Vec<_> = ids.iter().map(|&id| LeaseCheckpoint { id, remaining_ttl: 0 }).collect();
    encode_checkpoints(ticket, &cleared)
}

/// Confirms leadership in `term`, waits for apply, and promotes the lessor if the task has not done so yet.
///
/// # Errors
/// [`ProposeError`].
pub async fn catch_up<B: Backend>(store: &Store<B>, driver: &DriverHandle, term: Term) -> Result<(), ProposeError> {
    let sent_at = store.lease_time();
    driver.read_barrier_urgently().await?;
    // The term is read under the lock, so that the lessor never returns to a term that it has left.
    store.with_lessor(|lessor, _| lessor.on_leader_term(driver.state().leader_term()));
    store.on_leadership_confirmed(term, sent_at);
    Ok(())
}

/// Clears the checkpoints of these leases with one entry of `term`, and waits until it is applied.
///
/// # Errors
/// [`ProposeError`].
pub async fn clear_checkpoints(driver: &DriverHandle, term: Term, ids: &[LeaseId]) -> Result<(), ProposeError> {
    if ids.is_empty() {
        return Ok(());
    }
    Mark::LeaseCheckpointCleared.hit();
    let ticket = driver.ticket();
    driver.propose_urgently(ticket, encode_clear(ticket, ids), Some(term)).await.map(drop)
}

/// Checkpoints the remaining TTL of every lease in the Raft log, if this member is the leader. Called before a graceful
/// shutdown or a leadership transfer.
///
/// It proposes a bounded number of entries, and none after `timeout`. Leases that are left out get their full TTL
/// again.
///
/// Not cancel safe: a lease whose checkpoint is abandoned in flight could not be renewed.
pub async fn checkpoint_all<B: Backend>(store: Store<B>, driver: DriverHandle, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    let mut after = None;
    let mut in_flight: VecDeque<PendingProposal> = VecDeque::new();
    for _ in 0..limits::SHUTDOWN_CHECKPOINTS_MAX {
        if limits::SHUTDOWN_CHECKPOINTS_IN_FLIGHT_MAX <= in_flight.len()
            && let Some(oldest) = in_flight.pop_front()
            && !finish_checkpoint(&store, &driver, oldest).await
        {
            break;
        }
        let Some(term) = driver.state().leader_term().filter(|_| Instant::now() < deadline) else { break };
        let (proposal, next) = store.with_lessor(|lessor, now| {
            // The deadlines of an earlier term may lack later renewals.
            if lessor.leading() != Some(term) {
                return (None, None);
            }
            let (checkpoints, next) = lessor.checkpoint_all(after, now);
            if checkpoints.is_empty() {
                return (None, next);
            }
            let (sender, receiver) = oneshot::channel();
            let ticket = driver.ticket();
            let kind = EntryKind::Normal;
            let payload = encode_checkpoints(ticket, &checkpoints);
            let action = Action::from_checkpoints(&checkpoints);
            if driver.try_send_urgent(Request::Propose {
                ticket,
                kind,
                payload,
                only_in: Some(term),
                queued: None,
                responder: sender,
            }) {
                return (Some(PendingProposal { term, action, response: receiver }), next);
            }
            action.fail(lessor, term, Failure::Dropped, now);
            (None, None)
        });
        in_flight.extend(proposal);
        after = next;
        if after.is_none() {
            break;
        }
    }
    for proposal in in_flight {
        finish_checkpoint(&store, &driver, proposal).await;
    }
}

/// Waits for a checkpoint while its term lasts. Returns whether it was applied.
async fn finish_checkpoint<B: Backend>(store: &Store<B>, driver: &DriverHandle, mut proposal: PendingProposal) -> bool {
    let failure = loop {
        match tokio::time::timeout(store.lease_settings().tick, &mut proposal.response).await {
            Ok(Ok(Ok(Applied { reply: Ok(_), .. }))) => return true,
            Ok(Ok(Ok(_))) => break Failure::Rejected,
            Ok(Ok(Err(_))) => break Failure::Dropped,
            Err(_) if driver.state().leader_term() == Some(proposal.term) => {}
            Ok(Err(_)) | Err(_) => break Failure::Indeterminate,
        }
    };
    tracing::warn!(?failure, "failed to checkpoint lease TTLs");
    proposal.fail(store, failure);
    false
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use detcd_core::apply::Write;
    use detcd_core::command::Command;
    use detcd_core::ids::{Index, MemberId};
    use detcd_core::lease::{LeaseRow, Renewal};
    use tokio::sync::mpsc;

    use super::*;
    use crate::handle::RequestIds;
    use crate::member_state::MemberState;
    use crate::memory::MemoryBudget;
    use crate::peer::NoPeers;
    use crate::store::leases::LeaseSettings;
    use crate::store::memory::MemoryBackend;

    const TERM: Term = Term(3);

    /// Read times for a ReadIndex request that was confirmed just now.
    ///
    /// The test below checks that a deposed leader revokes nothing in a later term, in which the lease may have been
    /// renewed (etcd issue 15247). The simulator cannot catch this, because there the driver receives the requests of
    /// the lessor immediately.
    fn just_now() -> ReadTimes {
        ReadTimes { dequeued: Instant::now(), confirmed: Instant::now() }
    }

    #[tokio::test(start_paused = true)]
    async fn revocations_and_checkpoints_are_fenced_by_term() {
        let lease_settings = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(MemoryBackend::default(), lease_settings).await.unwrap();
        let leases =
            [(1, 2), (2, 3_600)].map(|(id, ttl)| Write::Lease(LeaseRow { id: LeaseId(id), ttl, remaining: 0 }));
        store.apply_writes(leases.to_vec(), &[], Index(1), TERM);
        let (request_sender, _request_receiver) = mpsc::channel(1);
        let (urgent, mut urgent_requests) = mpsc::channel(16);
        let state = Arc::new(MemberState::default());
        state.elect(TERM);
        let tickets = RequestIds::new(MemberId(1), 0);
        let driver =
            DriverHandle::new(request_sender.clone(), request_sender, urgent, state, tickets, MemoryBudget::default());
        tokio::spawn(LessorTask::new(store, driver, Arc::new(NoPeers), Duration::from_secs(7)).run());
        let (mut revoked, mut checkpoints) = (0, 0);
        while revoked == 0 || checkpoints == 0 {
            match urgent_requests.recv().await.unwrap() {
                Request::Read { responder } | Request::ConfirmLeadership { responder, .. } => {
                    responder.send(Ok(just_now())).unwrap()
                }
                Request::Propose { payload, only_in, .. } => {
                    assert_eq!(only_in, Some(TERM));
                    match entry::decode(payload).unwrap().command {
                        Command::LeaseRevoke(request) => revoked = request.id.0,
                        _ => checkpoints += 1,
                    }
                }
                other => panic!("unexpected request from the lessor: {other:?}"),
            }
        }
        assert_eq!(revoked, 1, "only the expired lease is revoked");
    }

    #[tokio::test(start_paused = true)]
    async fn earlier_clear_does_not_cover_a_checkpoint_that_waits_for_the_disk() {
        let lease_settings = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(MemoryBackend::default(), lease_settings).await.unwrap();
        let cleared = || vec![Write::Lease(LeaseRow { id: LeaseId(1), ttl: 60, remaining: 0 })];
        store.apply_writes(cleared(), &[], Index(1), TERM);
        store.with_lessor(|lessor, _| lessor.on_leader_term(Some(TERM)));
        store.on_leadership_confirmed(TERM, 0);
        let (requests, _unanswered) = mpsc::channel(1);
        let tickets = RequestIds::new(MemberId(1), 0);
        let driver = DriverHandle::new(
            requests.clone(),
            requests.clone(),
            requests,
            Arc::default(),
            tickets,
            MemoryBudget::default(),
        );
        driver.state().elect(TERM);
        tokio::spawn(checkpoint_all(store.clone(), driver, Duration::from_secs(2)));
        tokio::time::sleep(Duration::from_secs(10)).await;
        store.apply_writes(cleared(), &[], Index(2), TERM);
        assert_eq!(store.renew_leases(TERM, &[LeaseId(1)]), Some(vec![Renewal::ClearCheckpoint(TERM)]));
    }

    async fn next_request(urgent_requests: &mut mpsc::Receiver<Request>) -> Request {
        let result = tokio::time::timeout(Duration::from_secs(60), urgent_requests.recv()).await;
        result.expect("timed out waiting for a request").expect("channel closed")
    }

    /// On a follower, or without leases, the task sleeps until an election or a grant wakes it.
    #[tokio::test(start_paused = true)]
    async fn idle_lessor_wakes_on_election_and_grant() {
        let lease_settings = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(MemoryBackend::default(), lease_settings).await.unwrap();
        let (request_sender, _request_receiver) = mpsc::channel(1);
        let (urgent, mut urgent_requests) = mpsc::channel(16);
        let state = Arc::new(MemberState::default());
        let driver = DriverHandle::new(
            request_sender.clone(),
            request_sender,
            urgent,
            Arc::clone(&state),
            RequestIds::new(MemberId(1), 0),
            MemoryBudget::default(),
        );
        tokio::spawn(LessorTask::new(store.clone(), driver, Arc::new(NoPeers), Duration::from_secs(7)).run());
        let hour = Duration::from_secs(3_600);
        assert!(tokio::time::timeout(hour, urgent_requests.recv()).await.is_err(), "a follower sends no requests");

        let started = Instant::now();
        state.elect(TERM);
        let Request::Read { responder } = next_request(&mut urgent_requests).await else {
            panic!("expected a ReadIndex")
        };
        responder.send(Ok(just_now())).unwrap();
        assert!(started.elapsed() < Duration::from_secs(1), "elected {:?} ago", started.elapsed());
        assert!(tokio::time::timeout(hour, urgent_requests.recv()).await.is_err(), "no leases, so no requests");

        let started = Instant::now();
        let granted = Write::Lease(LeaseRow { id: LeaseId(1), ttl: 2, remaining: 0 });
        store.apply_writes(vec![granted], &[], Index(1), TERM);
        let only_in = loop {
            match next_request(&mut urgent_requests).await {
                Request::Read { responder } | Request::ConfirmLeadership { responder, .. } => {
                    responder.send(Ok(just_now())).unwrap()
                }
                Request::Propose { only_in, .. } => break only_in,
                other => panic!("unexpected request from the lessor: {other:?}"),
            }
        };
        let elapsed = started.elapsed();
        assert_eq!(only_in, Some(TERM));
        assert!(Duration::from_secs(2) <= elapsed && elapsed < Duration::from_secs(3), "revoked after {elapsed:?}");
    }
}
