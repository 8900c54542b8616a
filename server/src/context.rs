//! What every service of a member shares: the way to the log, the store to read from, who this is, and the limits.
//!
//! A service decodes, asks here, and encodes. The checks that etcd makes for every request – leader wanted, size, deadline – are made once, here.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::auth::AuthInfo;
use detcd_core::ids::{MemberId, Ticket};
use detcd_core::raft::Refusal;
use detcd_io::clock::Instant;
use detcd_io::codec::entry::{self, Field};
use detcd_io::copier::CopierHandle;
use detcd_io::fault::Fault;
use detcd_io::handle::{Applied, DriverHandle, ProposeError, WhenFull};
use detcd_io::peer::Transport;
use detcd_io::stats::ops::{self, Op};
use detcd_io::stats::{self, Histogram, Outcomes};
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::workers::defragment;
use detcd_proto::etcdserverpb as pb;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::auth::authenticator::Authenticator;
use crate::auth::refusals::Refusals;
use crate::auth::{Administrator, Caller};
use crate::cluster::forward::MemberClient;
use crate::cluster::promotions::Promotions;
use crate::corruption::found::Found;
use crate::header;
use crate::overload;
use crate::respond::reply_budget::ReplyBudget;
use crate::status::{self, Refused};
use crate::tenants::Admission;
use crate::timeline::Phase;
use crate::watch::handle::FanoutHandle;
use crate::writers::Writers;

/// The version of etcd that this server is, to everybody who asks.
pub const VERSION: &str = "3.7.5";

/// How often a request that found no leader asks again.
const LEADER_POLL: Duration = Duration::from_millis(50);
/// The first pause is shorter, because a leadership transfer takes only milliseconds.
const FIRST_LEADER_POLL: Duration = Duration::from_millis(2);

/// Who this member is.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Identity {
    /// The cluster.
    pub cluster: u64,
    /// The member.
    pub member: MemberId,
    /// Its name.
    pub name: String,
}

/// What one request may ask for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RequestLimits {
    /// Whether changes of the membership that endanger the majority are refused.
    pub strict_reconfig: bool,
    /// Bytes of an encoded request.
    pub request_bytes_max: usize,
    /// Operations in one transaction.
    pub txn_ops_max: usize,
    /// How long a request may wait for the log: 5 s and two election timeouts.
    pub timeout: Duration,
    /// How long a leader may have been lost before another one is elected: two election timeouts.
    pub leader_loss: Duration,
    /// Bytes of the store at which writes stop; below zero: never.
    pub quota_bytes: i64,
    /// Bytes at which a watch response is cut for who wants that.
    pub fragment_bytes: usize,
    /// Whether leases may still be revoked where other requests are too many.
    pub revokes_first: bool,
    /// Whether clients are told to go elsewhere while the store is defragmented.
    pub steps_aside_to_defragment: bool,
}

/// The way to those who look after the store.
#[derive(Clone, Debug)]
pub struct MaintenanceHandles {
    /// Takes requests to defragment.
    pub defragment: mpsc::Sender<defragment::Request>,
    /// Makes copies.
    pub copies: CopierHandle,
    /// How many reasons there are for clients to go elsewhere.
    pub aside: watch::Sender<usize>,
}

/// Keeps clients away until it is dropped.
pub(crate) struct Aside(watch::Sender<usize>);

impl Drop for Aside {
    fn drop(&mut self) {
        self.0.send_modify(|reasons| *reasons -= 1);
    }
}

impl MaintenanceHandles {
    /// Clients stay.
    #[must_use]
    pub fn new(defragment: mpsc::Sender<defragment::Request>, copies: CopierHandle) -> Self {
        Self { defragment, copies, aside: watch::Sender::new(0) }
    }

    /// Has the health service send clients elsewhere for a while.
    pub(crate) fn step_aside(&self) -> Aside {
        self.aside.send_modify(|reasons| *reasons += 1);
        Aside(self.aside.clone())
    }

    /// Defragments the store, and returns once its file is the new one. `None`: the member stops.
    pub async fn defragment(&self, _: &Administrator) -> Option<defragment::Answer> {
        let (ask, answered) = oneshot::channel();
        self.defragment.send(ask).await.ok()?;
        answered.await.ok()
    }
}

/// The way to other members.
#[derive(Clone)]
pub struct Network {
    /// What carries Raft's messages, and knows who is connected.
    pub transport: Arc<dyn Transport>,
    /// What asks other members' services.
    pub forward: Arc<dyn MemberClient>,
}

/// Counters of the services.
#[derive(Debug)]
pub struct ServiceCounters {
    /// Proposals that failed.
    pub proposals_failed: AtomicU64,
    /// Proposals that wait.
    pub proposals_pending: AtomicU64,
    /// Linearizable reads that failed.
    pub reads_failed: AtomicU64,
    /// Requests that went through the log, from the proposal to the reply, by [`Op`].
    pub requests: Box<[Outcomes]>,
    /// Ranges, with the wait for the log.
    pub ranges: Outcomes,
    /// Transactions that write nothing, without that wait.
    pub read_txns: Outcomes,
    /// How long maintenance takes.
    pub maintenance: MaintenanceTimes,
    pub(crate) writers: Writers,
    /// Learners that were to be promoted.
    pub promotions: Promotions,
    /// Who did not get in, or was not let do something.
    pub refusals: Refusals,
    /// Members that were found to hold other data.
    pub corruption: Found,
}

/// Of the Maintenance service.
#[derive(Debug)]
pub struct MaintenanceTimes {
    /// Hashes of the whole store.
    pub hashes: Histogram,
    /// Hashes of its keys.
    pub key_hashes: Histogram,
    /// Lives of the copies that clients take away.
    pub snapshots: Histogram,
}

impl Default for ServiceCounters {
    fn default() -> Self {
        let counter = || AtomicU64::new(0);
        Self {
            proposals_failed: counter(),
            proposals_pending: counter(),
            reads_failed: counter(),
            requests: ops::NAMES.iter().map(|_| Outcomes::new(stats::DISK)).collect(),
            ranges: Outcomes::new(stats::DISK),
            read_txns: Outcomes::new(stats::DISK),
            maintenance: MaintenanceTimes {
                hashes: Histogram::new(stats::HASH),
                key_hashes: Histogram::new(stats::HASH),
                snapshots: Histogram::new(stats::SNAPSHOT),
            },
            writers: Writers::default(),
            promotions: Promotions::default(),
            refusals: Refusals::default(),
            corruption: Found::default(),
        }
    }
}

/// Counts a proposal as pending, and then as failed unless it was applied: also when its client gives up.
struct Pending<'a> {
    counts: &'a ServiceCounters,
    is_applied: bool,
}

impl<'a> Pending<'a> {
    fn count(counts: &'a ServiceCounters) -> Self {
        counts.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Self { counts, is_applied: false }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.counts.proposals_pending.fetch_sub(1, Ordering::Relaxed);
        if !self.is_applied {
            self.counts.proposals_failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A member, as its services see it. Clones share it.
pub struct ServerContext<B> {
    inner: Arc<Inner<B>>,
}

/// What a member's services work with.
pub struct ContextParts<B> {
    /// The way to the log.
    pub driver: DriverHandle,
    /// The store.
    pub store: Store<B>,
    /// Who this is.
    pub identity: Identity,
    /// What requests may ask for.
    pub limits: RequestLimits,
    /// The way to the watchers.
    pub fanout: FanoutHandle,
    /// The way to the maintenance of the store.
    pub maintenance: MaintenanceHandles,
    /// The way to other members.
    pub network: Network,
    /// What makes tokens and looks at passwords.
    pub auth: Authenticator,
    /// Takes failures of the machine that a service meets.
    pub faults: mpsc::Sender<Fault>,
}

struct Inner<B> {
    driver: DriverHandle,
    store: Store<B>,
    identity: Identity,
    limits: RequestLimits,
    counts: ServiceCounters,
    reply_budget: ReplyBudget,
    admission: Admission,
    fanout: FanoutHandle,
    maintenance: MaintenanceHandles,
    network: Network,
    auth: Authenticator,
    faults: mpsc::Sender<Fault>,
}

impl<B> Clone for ServerContext<B> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

impl<B: Backend> ServerContext<B> {
    /// A member of these parts.
    #[must_use]
    pub fn new(parts: ContextParts<B>) -> Self {
        let ContextParts { driver, store, identity, limits, fanout, maintenance, network, auth, faults } = parts;
        let reply_budget = ReplyBudget::new(driver.memory().clone(), limits.timeout);
        let counts = ServiceCounters::default();
        Self {
            inner: Arc::new(Inner {
                driver,
                store,
                identity,
                limits,
                counts,
                reply_budget,
                admission: Admission::default(),
                fanout,
                maintenance,
                network,
                auth,
                faults,
            }),
        }
    }

    /// The way to the log.
    #[must_use]
    pub fn driver(&self) -> &DriverHandle {
        &self.inner.driver
    }

    /// The store.
    #[must_use]
    pub fn store(&self) -> &Store<B> {
        &self.inner.store
    }

    /// Who this is.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// The limits.
    #[must_use]
    pub fn limits(&self) -> &RequestLimits {
        &self.inner.limits
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    /// Room for replies under preparation.
    #[must_use]
    pub fn reply_budget(&self) -> &ReplyBudget {
        &self.inner.reply_budget
    }

    /// The way to the watchers.
    #[must_use]
    pub fn fanout(&self) -> &FanoutHandle {
        &self.inner.fanout
    }

    /// The way to the maintenance of the store.
    #[must_use]
    pub fn maintenance(&self) -> &MaintenanceHandles {
        &self.inner.maintenance
    }

    /// What carries Raft's messages to other members.
    #[must_use]
    pub fn transport(&self) -> &dyn Transport {
        &*self.inner.network.transport
    }

    /// The way to other members' services.
    #[must_use]
    pub fn forward(&self) -> &dyn MemberClient {
        &*self.inner.network.forward
    }

    /// What makes tokens and looks at passwords.
    #[must_use]
    pub fn auth(&self) -> &Authenticator {
        &self.inner.auth
    }

    /// The counters.
    #[must_use]
    pub fn counters(&self) -> &ServiceCounters {
        &self.inner.counts
    }

    /// A response header with the store's `revision`.
    #[must_use]
    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.inner.identity.cluster,
            member_id: self.inner.identity.member.0,
            revision,
            raft_term: self.inner.driver.gauges().applied_term().0,
        }
    }

    /// Whether this member only listens.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        self.inner.store.membership().get(self.inner.identity.member).is_some_and(|member| member.is_learner)
    }

    /// What etcd asks of every request's metadata. Answers who asks.
    ///
    /// # Errors
    /// This member is a learner; or no leader although the client wants one, or a client version that is not text.
    pub fn check_metadata<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        if self.is_learner() {
            return Err(Refused::Learner.into());
        }
        self.check_metadata_at_any(request)
    }

    /// The same for what a learner does, too: its own state, and reads of it.
    ///
    /// # Errors
    /// As [`Self::check_metadata`], but for the learner.
    pub fn check_metadata_at_any<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let metadata = request.metadata();
        if let Some(version) = header::find(metadata.as_ref(), "client-api-version")
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            return Err(Refused::ClientApiVersion.into());
        }
        if self.wants_leader(metadata) && self.inner.driver.gauges().leader().is_none() {
            return Err(Refused::NoLeader.into());
        }
        Ok(Caller::of(request))
    }

    /// Whether a client wants to be served only while there is a leader.
    #[must_use]
    pub fn wants_leader(&self, metadata: &MetadataMap) -> bool {
        header::find(metadata.as_ref(), "hasleader").is_some_and(|value| value.as_bytes() == b"true")
    }

    /// Takes `message` through the log, as the request of `field` that `caller` makes, and waits until it is applied here.
    ///
    /// # Errors
    /// etcd's status for a request that is too large, refused, late or rejected.
    pub async fn propose(
        &self,
        caller: &Caller,
        field: Field,
        message: &impl prost::Message,
    ) -> Result<Applied, Status> {
        let info = self.identify(caller).await.map_err(|why| status::status(status::rejected(why)))?;
        if matches!(field, Field::Put | Field::Txn | Field::DeleteRange) {
            let address = caller.timeline.as_ref().and_then(|timeline| Some(timeline.client()?.ip().to_canonical()));
            self.inner.counts.writers.on_write(&info.username, address, message);
        }
        let began = Instant::now();
        let answered = self.propose_in_time(caller, info, field, message).await;
        self.inner.counts.requests[Op::from(field) as usize].observe(answered.is_ok(), began.elapsed());
        answered
    }

    async fn propose_in_time(
        &self,
        caller: &Caller,
        info: AuthInfo,
        field: Field,
        message: &impl prost::Message,
    ) -> Result<Applied, Status> {
        let ticket = self.inner.driver.ticket();
        let payload = entry::encode(ticket, info, field, message);
        if payload.len() > self.inner.limits.request_bytes_max {
            return Err(Refused::TooLarge.into());
        }
        let leaderless = AtomicBool::new(false);
        let is_urgent = field == Field::LeaseRevoke && self.inner.limits.revokes_first;
        // Pinned here, it takes its room once and not in every future that it is handed to.
        let proposing = pin!(self.propose_to_leader((ticket, &payload), is_urgent, caller.when_full, &leaderless));
        caller.enter(Phase::Unanswered);
        let answer = self.wait_for_answer(proposing, &leaderless).await?;
        if let (Some(timeline), Some(times)) = (&caller.timeline, answer.times) {
            timeline.on_applied(times);
        }
        if let Err(why) = answer.reply {
            self.on_rejected(caller, &payload, why);
        }
        Ok(answer)
    }

    /// Takes a membership change through the log and waits until it is applied here.
    ///
    /// # Errors
    /// etcd's status for a proposal that is late or refused.
    pub async fn propose_change(
        &self,
        _: &Administrator,
        encode: impl FnOnce(Ticket) -> Bytes,
    ) -> Result<Applied, Status> {
        let ticket = self.inner.driver.ticket();
        let payload = encode(ticket);
        let leaderless = AtomicBool::new(false);
        let proposing = async {
            loop {
                leaderless.store(self.inner.driver.gauges().leader().is_none(), Ordering::Relaxed);
                let propose = || self.inner.driver.propose_change(ticket, payload.clone());
                match overload::retry(WhenFull::Wait, propose).await {
                    // Nothing was appended; the change before it will be over soon.
                    Err(ProposeError::Refused(
                        why @ (Refusal::NoLeader | Refusal::ChangePending | Refusal::Transferring),
                    )) => {
                        leaderless.store(why == Refusal::NoLeader, Ordering::Relaxed);
                        tokio::time::sleep(LEADER_POLL).await;
                    }
                    answered => return answered,
                }
            }
        };
        self.wait_for_answer(proposing, &leaderless).await
    }

    async fn wait_for_answer(
        &self,
        proposing: impl Future<Output = Result<Applied, ProposeError>>,
        leaderless: &AtomicBool,
    ) -> Result<Applied, Status> {
        let mut pending = Pending::count(&self.inner.counts);
        let began = Instant::now();
        let waited = tokio::time::timeout(self.inner.limits.timeout, proposing).await;
        let answer = match waited {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(why)) => Err(status::of_proposal(why)),
            // A request that finds no leader is never proposed and keeps the bare text; one that was proposed, to a leader that is lost by now, gets etcd's.
            Err(_) if leaderless.load(Ordering::Relaxed) => Err(Refused::DeadlineExceeded.into()),
            Err(_) => Err(self.why_late(began).into()),
        };
        answer.inspect(|_| pending.is_applied = true)
    }

    /// Why a proposal that began then has no answer yet, as far as this member can tell.
    fn why_late(&self, began: Instant) -> Refused {
        let Inner { driver, store, limits, identity, network, .. } = &*self.inner;
        if driver.gauges().elected_at().is_some_and(|at| at < began + limits.leader_loss && began < at) {
            return Refused::TimeoutLeaderFailed;
        }
        let own = identity.member;
        let is_connected = |id| network.transport.active_since(id).is_some_and(|since| since < began);
        let is_lost = match driver.gauges().leader() {
            None => false,
            Some(leader) if leader == own => {
                let membership = store.membership();
                let connected = membership.iter().filter(|member| member.id == own || is_connected(member.id)).count();
                connected < membership.iter().len() / 2 + 1
            }
            Some(leader) => !is_connected(leader),
        };
        if is_lost { Refused::TimeoutConnectionLost } else { Refused::Timeout }
    }

    /// Proposes once there is a leader that accepts proposals, and says meanwhile whether there is none.
    async fn propose_to_leader(
        &self,
        (ticket, payload): (Ticket, &Bytes),
        is_urgent: bool,
        when_full: WhenFull,
        leaderless: &AtomicBool,
    ) -> Result<Applied, ProposeError> {
        let (driver, mut pause) = (&self.inner.driver, FIRST_LEADER_POLL);
        loop {
            leaderless.store(driver.gauges().leader().is_none(), Ordering::Relaxed);
            let answered = match is_urgent {
                true => driver.propose_urgently(ticket, payload.clone(), None).await,
                false => overload::retry(when_full, || driver.propose(ticket, payload.clone(), when_full)).await,
            };
            match answered {
                // Nothing was appended or forwarded, so another attempt cannot apply it twice.
                Err(ProposeError::Refused(Refusal::NoLeader | Refusal::Transferring)) => {
                    leaderless.store(true, Ordering::Relaxed);
                    tokio::time::sleep(pause).await;
                    pause = (2 * pause).min(LEADER_POLL);
                }
                answered => return answered,
            }
        }
    }

    /// Waits until the store here has everything that was committed when this was called.
    ///
    /// # Errors
    /// No leader within the request timeout, or it changed meanwhile.
    pub async fn read_barrier(&self, caller: &Caller) -> Result<(), Status> {
        caller.enter(Phase::Unanswered);
        let asking = async {
            loop {
                match overload::retry(caller.when_full, || self.inner.driver.read_barrier(caller.when_full)).await {
                    Err(ProposeError::Refused(Refusal::NoLeader)) => tokio::time::sleep(LEADER_POLL).await,
                    answered => return answered,
                }
            }
        };
        let result = match tokio::time::timeout(self.inner.limits.timeout, asking).await {
            Ok(Ok(times)) => {
                if let Some(timeline) = &caller.timeline {
                    timeline.on_readable(times);
                }
                Ok(())
            }
            Ok(Err(why)) => Err(status::status(status::unanswered(why))),
            Err(_) => {
                self.driver().gauges().counted().slow_reads.fetch_add(1, Ordering::Relaxed);
                return Err(Refused::Timeout.into());
            }
        };
        result.inspect_err(|_| {
            self.inner.counts.reads_failed.fetch_add(1, Ordering::Relaxed);
        })
    }

    /// A failure of the machine that a request met: the member stops, and the client is told that it is gone.
    pub fn fail(&self, fault: Fault) -> Status {
        // If the queue is full, another fault is already on its way.
        let _ = self.inner.faults.try_send(fault);
        Refused::Stopped.into()
    }
}

/// A response without metadata.
pub(crate) fn respond<T>(message: T) -> Result<Response<T>, Status> {
    Ok(Response::new(message))
}
