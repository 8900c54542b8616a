//! The lessor's task: asks the lessor what is due, and takes it to the driver.
//!
//! It decides nothing; the clockwork is [`detcd_core::lease::Lessor`]. It never waits for an answer, since a tick that comes late counts as a gap: what it
//! asked for it looks after on later ticks. Invariant: a checkpoint is in the driver's queue before anybody can see that it is under way, so
//! that whatever clears it comes behind it in the log.
//!
//! Beside the task stands [`remember`]: what a leader does for its leases before it ends.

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

/// The task of one member's leases.
pub struct LessorTask<B> {
    store: Store<B>,
    driver: DriverHandle,
    /// How long an answer may take.
    patience: Duration,
    proof: Option<Proof>,
    asked: Vec<Asked>,
}

/// A question whether this member leads.
struct Proof {
    term: Term,
    /// When it was asked, by the lessor's time.
    at: u64,
    until: Instant,
    answer: oneshot::Receiver<Result<ReadTimes, ProposeError>>,
}

/// A proposal under way.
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
    /// The task for `store`; an answer may take as long as a client's request.
    #[must_use]
    pub const fn new(store: Store<B>, driver: DriverHandle, patience: Duration) -> Self {
        Self { store, driver, patience, proof: None, asked: Vec::new() }
    }

    /// Runs until the driver is gone.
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

    /// Waits for something to keep: a member that nobody asks for anything is not to be woken ten times a second.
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
                // Answered by the leader of a term; that this member still leads in it says that it was the one.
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
                    // Gone by another's hand.
                    Ok(_) | Err(Rejected::LeaseNotFound) => {}
                    // An alarm forbids it for now.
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
        // Looked at first: whoever has the lessor does not wait for the store.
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

    /// Asks for a proof of leadership, unless that is under way.
    fn prove(&mut self, term: Term, at: u64) {
        if self.proof.is_some() {
            return;
        }
        let (answer, answered) = oneshot::channel();
        if self.driver.try_urgently(Request::Read { answer }) {
            self.proof = Some(Proof { term, at, until: Instant::now() + self.patience, answer: answered });
        }
    }

    /// Proposes for this term alone: a member that was voted out in the meantime changes nothing.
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

/// Has the log remember what each lease has left, if this member leads: before it ends in order, or makes room for another one. Within `patience` and a bounded number of entries; who
/// is left out has all of its time again. To be carried out to its end: a lease whose checkpoint nobody looks after would not be renewed.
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

    /// A leader that was voted out revokes nothing in a later term, which may have renewed the lease (etcd issue 15247). The simulator cannot see
    /// this: there nothing comes between what the lessor asks for and the driver that takes it.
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

    /// A member that follows, or has no leases, is woken by nothing but what it waits for.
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
