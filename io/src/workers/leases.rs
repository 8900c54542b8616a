//! The lessor task: polls the lessor for due actions and submits them to the driver.
//!
//! All decisions are made by [`detcd_core::lease::Lessor`]. The task never waits for a response, because a late tick
//! counts as a gap. It polls outstanding requests on later ticks instead.
//!
//! Invariant: a checkpoint is in the driver's queue before it is observable as in flight, so any entry that clears it
//! follows it in the Raft log.
//!
//! [`remember`] checkpoints the remaining TTLs before a leader shuts down.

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
use crate::mutants::mutated;
use crate::store::Store;
use crate::store::backend::Backend;

/// Drives the lessor of one member.
pub struct LessorTask<B> {
    store: Store<B>,
    driver: DriverHandle,
    /// How long to wait for a response.
    patience: Duration,
    proof: Option<Proof>,
    asked: Vec<Asked>,
}

/// A ReadIndex request in flight that confirms this member's leadership.
struct Proof {
    term: Term,
    /// When the request was sent, on the lessor's clock.
    at: u64,
    until: Instant,
    answer: oneshot::Receiver<Result<ReadTimes, ProposeError>>,
}

/// A proposal in flight.
struct Asked {
    term: Term,
    what: What,
    until: Instant,
    answer: oneshot::Receiver<Result<Applied, ProposeError>>,
}

enum What {
    Revoke(LeaseId),
    Checkpoint(Vec<LeaseId>),
}

impl<B: Backend> LessorTask<B> {
    /// Creates the task for `store`. `timeout` is the timeout of a client request.
    #[must_use]
    pub const fn new(store: Store<B>, driver: DriverHandle, patience: Duration) -> Self {
        Self { store, driver, patience, proof: None, asked: Vec::new() }
    }

    /// Runs until the driver stops.
    pub async fn run(mut self) {
        let tick = self.store.lease_rules().tick;
        while !self.driver.is_closed() {
            tokio::time::sleep(tick).await;
            self.take_proof();
            self.take_answers();
            self.tick();
            self.rest().await;
        }
    }

    /// Sleeps until there is work to do, so that an idle member is not woken ten times a second.
    async fn rest(&self) {
        let is_idle = self.proof.is_none() && self.asked.is_empty();
        if is_idle && self.store.with_lessor(|lessor, _| lessor.is_at_rest()) {
            tokio::select! {
                biased;
                () = self.driver.closed() => {}
                () = self.driver.gauges().leading_changed() => {}
                () = self.store.lease_granted() => {}
            }
        }
    }

    fn take_proof(&mut self) {
        let Some(proof) = &mut self.proof else { return };
        match proof.answer.try_recv() {
            Ok(Ok(_)) => {
                // The leader of some term responded. If this member still leads in the request's term, it was that
                // leader.
                if self.driver.gauges().leading() == Some(proof.term) {
                    self.store.on_leadership_proved(proof.term, proof.at);
                }
                self.proof = None;
            }
            Ok(Err(_)) | Err(oneshot::error::TryRecvError::Closed) => self.proof = None,
            Err(oneshot::error::TryRecvError::Empty) => {
                if proof.until <= Instant::now() || self.driver.gauges().leading() != Some(proof.term) {
                    self.proof = None;
                }
            }
        }
    }

    fn take_answers(&mut self) {
        let now = Instant::now();
        let store = &self.store;
        self.asked.retain_mut(|asked| match asked.answer.try_recv() {
            Ok(Ok(answer)) => {
                match answer.reply {
                    Ok(_) if matches!(asked.what, What::Revoke(_)) => {
                        store.lease_counts().expired.fetch_add(1, Ordering::Relaxed);
                    }
                    // The lease was already revoked by another request.
                    Ok(_) | Err(Rejected::LeaseNotFound) => {}
                    // An active alarm blocks the request for now.
                    Err(_) => asked.fail(store, Failure::Rejected),
                }
                false
            }
            Ok(Err(why)) => {
                tracing::debug!(?why, "a lease's proposal was refused");
                asked.fail(store, Failure::Refused);
                false
            }
            Err(oneshot::error::TryRecvError::Closed) => {
                asked.fail(store, Failure::Unanswered);
                false
            }
            Err(oneshot::error::TryRecvError::Empty) if asked.until <= now => {
                asked.fail(store, Failure::Unanswered);
                false
            }
            Err(oneshot::error::TryRecvError::Empty) => true,
        });
    }

    fn tick(&mut self) {
        let store = self.store.clone();
        // Read this first: the store must not be locked while holding the lessor's lock.
        let by = store.auth().as_root();
        store.with_lessor(|lessor, now| {
            let leading = self.driver.gauges().leading();
            let LeaseActions { prove, revoke, checkpoint } = lessor.tick(now, leading);
            if let Some(term) = prove {
                self.prove(term, now);
            }
            let Some(term) = leading else { return };
            for id in revoke {
                let message = pb::LeaseRevokeRequest { id: id.0 };
                self.ask(lessor, now, term, What::Revoke(id), |ticket| {
                    entry::encode(ticket, by.clone(), Field::LeaseRevoke, &message)
                });
            }
            if !checkpoint.is_empty() {
                self.ask(lessor, now, term, What::of(&checkpoint), |ticket| encode(ticket, &checkpoint));
            }
        });
    }

    /// Sends a ReadIndex request to confirm leadership, unless one is in flight.
    fn prove(&mut self, term: Term, at: u64) {
        if self.proof.is_some() {
            return;
        }
        let (answer, answered) = oneshot::channel();
        if self.driver.try_urgently(Request::Read { answer }) {
            self.proof = Some(Proof { term, at, until: Instant::now() + self.patience, answer: answered });
        }
    }

    /// Proposes an entry that is valid only in `term`, so that a deposed leader changes nothing.
    fn ask(&mut self, lessor: &mut Lessor, now: u64, term: Term, what: What, encode: impl FnOnce(Ticket) -> Bytes) {
        let ticket = self.driver.ticket();
        let (answer, answered) = oneshot::channel();
        let (kind, payload) = (EntryKind::Normal, encode(ticket));
        let only_in = Some(term).filter(|_| !mutated!(RevokedInAnyTerm));
        let ask = Request::Propose { ticket, kind, payload, only_in, queued: None, answer };
        if limits::KEEPER_ASKS_MAX <= self.asked.len() || !self.driver.try_urgently(ask) {
            return what.fail(lessor, term, Failure::Refused, now);
        }
        self.asked.push(Asked { term, what, until: Instant::now() + self.patience, answer: answered });
    }
}

impl Asked {
    fn fail<B: Backend>(&self, store: &Store<B>, why: Failure) {
        store.with_lessor(|lessor, now| self.what.fail(lessor, self.term, why, now));
    }
}

impl What {
    fn of(checkpoints: &[LeaseCheckpoint]) -> Self {
        Self::Checkpoint(checkpoints.iter().map(|each| each.id).collect())
    }

    fn fail(&self, lessor: &mut Lessor, term: Term, why: Failure, now: u64) {
        match self {
            Self::Revoke(id) => lessor.on_revoke_failed(term, *id, why, now),
            Self::Checkpoint(ids) => ids.iter().for_each(|id| lessor.on_checkpoint_failed(term, *id, why, now)),
        }
    }
}

fn encode(ticket: Ticket, checkpoints: &[LeaseCheckpoint]) -> Bytes {
    let each = |each: &LeaseCheckpoint| pb::LeaseCheckpoint { id: each.id.0, remaining_ttl: each.remaining_ttl };
    let message = pb::LeaseCheckpointRequest { checkpoints: checkpoints.iter().map(each).collect() };
    entry::encode(ticket, AuthInfo::default(), Field::LeaseCheckpoint, &message)
}

/// Checkpoints the remaining TTL of every lease in the Raft log, if this member is the leader. Called before a graceful
/// shutdown or a leadership transfer.
///
/// The work is bounded by `timeout` and by a maximum number of entries. Leases that are left out get their full TTL
/// again.
///
/// Not cancel safe: a lease whose checkpoint is abandoned in flight could not be renewed.
pub async fn remember<B: Backend>(store: Store<B>, driver: DriverHandle, patience: Duration) {
    let until = Instant::now() + patience;
    let mut after = None;
    for _ in 0..limits::LAST_CHECKPOINTS_MAX {
        let Some(term) = driver.gauges().leading() else { return };
        let (asked, next) = store.with_lessor(|lessor, now| {
            let (checkpoints, next) = lessor.remember(after, now);
            if checkpoints.is_empty() {
                return (None, next);
            }
            let (answer, answered) = oneshot::channel();
            let ticket = driver.ticket();
            let (kind, payload) = (EntryKind::Normal, encode(ticket, &checkpoints));
            let what = What::of(&checkpoints);
            if driver.try_urgently(Request::Propose {
                ticket,
                kind,
                payload,
                only_in: Some(term),
                queued: None,
                answer,
            }) {
                return (Some(Asked { term, what, until, answer: answered }), next);
            }
            what.fail(lessor, term, Failure::Refused, now);
            (None, None)
        });
        if let Some(mut asked) = asked {
            let why =
                match tokio::time::timeout(until.saturating_duration_since(Instant::now()), &mut asked.answer).await {
                    Ok(Ok(Ok(answer))) => answer.reply.is_err().then_some(Failure::Rejected),
                    Ok(Ok(Err(_))) => Some(Failure::Refused),
                    Ok(Err(_)) | Err(_) => Some(Failure::Unanswered),
                };
            if let Some(why) = why {
                tracing::warn!(?why, "what leases have left was not remembered");
                return asked.fail(&store, why);
            }
        }
        match next {
            Some(next) => after = Some(next),
            None => return,
        }
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::sync::Arc;

    use detcd_core::apply::Write;
    use detcd_core::command::Command;
    use detcd_core::ids::{Index, MemberId};
    use detcd_core::lease::LeaseRow;
    use tokio::sync::mpsc;

    use super::*;
    use crate::gauges::Gauges;
    use crate::handle::RequestIds;
    use crate::memory::MemoryBudget;
    use crate::store::leases::LeaseSettings;
    use crate::store::memory::MemoryBackend;

    const TERM: Term = Term(3);

    /// Read times for a ReadIndex request that was confirmed just now.
    ///
    /// The test below checks that a deposed leader revokes nothing in a later term, in which the lease may have been
    /// renewed (etcd issue 15247). The simulator cannot catch this, because there the driver receives the requests of
    /// the lessor immediately.
    fn just_now() -> ReadTimes {
        ReadTimes { taken: Instant::now(), confirmed: Instant::now() }
    }

    #[tokio::test(start_paused = true)]
    async fn revocations_and_checkpoints_hold_in_their_term_alone() {
        let rules = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(MemoryBackend::default(), rules).await.unwrap();
        let leases =
            [(1, 2), (2, 3_600)].map(|(id, ttl)| Write::Lease(LeaseRow { id: LeaseId(id), ttl, remaining: 0 }));
        store.absorb(leases.to_vec(), &[], Index(1), TERM);
        let (asks, _asks) = mpsc::channel(1);
        let (urgent, mut asked) = mpsc::channel(16);
        let gauges = Arc::new(Gauges::default());
        gauges.elect(TERM);
        let tickets = RequestIds::new(MemberId(1), 0);
        let driver = DriverHandle::new(asks, urgent, gauges, tickets, MemoryBudget::default());
        tokio::spawn(LessorTask::new(store, driver, Duration::from_secs(7)).run());
        let (mut revoked, mut remembered) = (0, 0);
        while revoked == 0 || remembered == 0 {
            match asked.recv().await.unwrap() {
                Request::Read { answer } => answer.send(Ok(just_now())).unwrap(),
                Request::Propose { payload, only_in, .. } => {
                    assert_eq!(only_in, Some(TERM));
                    match entry::decode(payload).unwrap().command {
                        Command::LeaseRevoke(request) => revoked = request.id.0,
                        _ => remembered += 1,
                    }
                }
                other => panic!("a lessor does not ask for {other:?}"),
            }
        }
        assert_eq!(revoked, 1, "the one that was over");
    }

    async fn next(asked: &mut mpsc::Receiver<Request>) -> Request {
        let asked = tokio::time::timeout(Duration::from_secs(60), asked.recv()).await;
        asked.expect("it asks for nothing").expect("it is there")
    }

    /// On a follower, or without leases, the task sleeps until an election or a grant wakes it.
    #[tokio::test(start_paused = true)]
    async fn a_keeper_at_rest_takes_up_what_comes() {
        let rules = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(MemoryBackend::default(), rules).await.unwrap();
        let (asks, _asks) = mpsc::channel(1);
        let (urgent, mut asked) = mpsc::channel(16);
        let gauges = Arc::new(Gauges::default());
        let driver = DriverHandle::new(
            asks,
            urgent,
            Arc::clone(&gauges),
            RequestIds::new(MemberId(1), 0),
            MemoryBudget::default(),
        );
        tokio::spawn(LessorTask::new(store.clone(), driver, Duration::from_secs(7)).run());
        let hour = Duration::from_secs(3_600);
        assert!(tokio::time::timeout(hour, asked.recv()).await.is_err(), "it follows");

        let begin = Instant::now();
        gauges.elect(TERM);
        let Request::Read { answer } = next(&mut asked).await else { panic!("it proves that it leads") };
        answer.send(Ok(just_now())).unwrap();
        assert!(begin.elapsed() < Duration::from_secs(1), "elected {:?} ago", begin.elapsed());
        assert!(tokio::time::timeout(hour, asked.recv()).await.is_err(), "it has nothing to keep");

        let begin = Instant::now();
        let granted = Write::Lease(LeaseRow { id: LeaseId(1), ttl: 2, remaining: 0 });
        store.absorb(vec![granted], &[], Index(1), TERM);
        let only_in = loop {
            match next(&mut asked).await {
                Request::Read { answer } => answer.send(Ok(just_now())).unwrap(),
                Request::Propose { only_in, .. } => break only_in,
                other => panic!("a lessor does not ask for {other:?}"),
            }
        };
        let after = begin.elapsed();
        assert_eq!(only_in, Some(TERM));
        assert!(Duration::from_secs(2) <= after && after < Duration::from_secs(3), "revoked after {after:?}");
    }
}
