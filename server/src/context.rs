//! The state shared by a member's services: the driver handle, the store, the member's identity and request limits.
//!
//! A service decodes a request, calls into this module, and encodes the response. The checks that etcd makes for every
//! request (require-leader, size, deadline) are implemented once, here.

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

/// The etcd version that this server reports.
pub const VERSION: &str = "3.7.5";

/// The retry interval for a request that found no leader.
const LEADER_POLL: Duration = Duration::from_millis(50);
/// The first retry comes sooner, because a leadership transfer takes only milliseconds.
const FIRST_LEADER_POLL: Duration = Duration::from_millis(2);

/// This member's cluster ID, member ID and name.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Identity {
    pub cluster: u64,
    pub member: MemberId,
    pub name: String,
}

/// Limits and policies that apply to each request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RequestLimits {
    /// Whether membership changes that risk quorum loss are rejected.
    pub strict_reconfig: bool,
    /// The maximum size of an encoded request.
    pub request_bytes_max: usize,
    /// The maximum number of operations in a transaction.
    pub txn_ops_max: usize,
    /// How long a request may wait for Raft: 5 s plus two election timeouts.
    pub timeout: Duration,
    /// The longest expected time from losing a leader to electing the next: two election timeouts.
    pub leader_loss: Duration,
    /// The backend size in bytes at which writes are rejected. A negative value disables the quota.
    pub quota_bytes: i64,
    /// The size at which a watch response is fragmented, if the watcher enabled fragmentation.
    pub fragment_bytes: usize,
    /// Whether lease revocations are still accepted when other requests are rejected for overload.
    pub revokes_first: bool,
    /// Whether the gRPC health service reports `NOT_SERVING` during defragmentation.
    pub steps_aside_to_defragment: bool,
}

/// Handles to the store's maintenance workers.
#[derive(Clone, Debug)]
pub struct MaintenanceHandles {
    /// Sends defragmentation requests to the committer.
    pub defragment: mpsc::Sender<defragment::Request>,
    /// Requests snapshots of the store.
    pub copies: CopierHandle,
    /// The number of live guards that make the health service report `NOT_SERVING`.
    pub aside: watch::Sender<usize>,
}

/// Makes the health service report `NOT_SERVING` until it is dropped.
pub(crate) struct Aside(watch::Sender<usize>);

impl Drop for Aside {
    fn drop(&mut self) {
        self.0.send_modify(|reasons| *reasons -= 1);
    }
}

impl MaintenanceHandles {
    /// The health status starts as `SERVING`.
    #[must_use]
    pub fn new(defragment: mpsc::Sender<defragment::Request>, copies: CopierHandle) -> Self {
        Self { defragment, copies, aside: watch::Sender::new(0) }
    }

    /// Makes the health service report `NOT_SERVING` while the guard lives, so that clients use other members.
    pub(crate) fn step_aside(&self) -> Aside {
        self.aside.send_modify(|reasons| *reasons += 1);
        Aside(self.aside.clone())
    }

    /// Defragments the store and returns once the new file is in place. Returns `None` if the member is stopping.
    pub async fn defragment(&self, _: &Administrator) -> Option<defragment::Answer> {
        let (ask, answered) = oneshot::channel();
        self.defragment.send(ask).await.ok()?;
        answered.await.ok()
    }
}

/// Handles for communicating with peers.
#[derive(Clone)]
pub struct Network {
    /// Carries Raft messages and tracks which peers are connected.
    pub transport: Arc<dyn Transport>,
    /// The client for peer requests outside Raft.
    pub forward: Arc<dyn MemberClient>,
}

/// Metrics that the services update.
#[derive(Debug)]
pub struct ServiceCounters {
    pub proposals_failed: AtomicU64,
    pub proposals_pending: AtomicU64,
    /// Failed linearizable reads.
    pub reads_failed: AtomicU64,
    /// The latency of proposed requests from proposal to reply, by [`Op`].
    pub requests: Box<[Outcomes]>,
    /// Range latency, including the ReadIndex wait.
    pub ranges: Outcomes,
    /// Read-only transaction latency, excluding the ReadIndex wait.
    pub read_txns: Outcomes,
    pub maintenance: MaintenanceTimes,
    pub(crate) writers: Writers,
    pub promotions: Promotions,
    /// Failed logins and denied requests.
    pub refusals: Refusals,
    /// The findings of the corruption checks.
    pub corruption: Found,
}

/// Latency histograms of the Maintenance service.
#[derive(Debug)]
pub struct MaintenanceTimes {
    /// Hash requests.
    pub hashes: Histogram,
    /// HashKV requests.
    pub key_hashes: Histogram,
    /// Snapshot requests, until the last chunk is sent.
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

/// Counts a proposal as pending. On drop it counts as failed unless it was applied, which includes client cancellation.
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

/// A member as seen by its services. Clones share the same state.
pub struct ServerContext<B> {
    inner: Arc<Inner<B>>,
}

/// The components from which a `ServerContext` is built.
pub struct ContextParts<B> {
    /// Submits proposals and ReadIndex requests to Raft.
    pub driver: DriverHandle,
    pub store: Store<B>,
    pub identity: Identity,
    pub limits: RequestLimits,
    /// Creates and cancels watchers.
    pub fanout: FanoutHandle,
    pub maintenance: MaintenanceHandles,
    pub network: Network,
    pub auth: Authenticator,
    /// Receives the fatal local errors that services encounter.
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

    /// Submits proposals and ReadIndex requests to Raft.
    #[must_use]
    pub fn driver(&self) -> &DriverHandle {
        &self.inner.driver
    }

    #[must_use]
    pub fn store(&self) -> &Store<B> {
        &self.inner.store
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    #[must_use]
    pub fn limits(&self) -> &RequestLimits {
        &self.inner.limits
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    /// The memory budget for responses that are being built.
    #[must_use]
    pub fn reply_budget(&self) -> &ReplyBudget {
        &self.inner.reply_budget
    }

    /// Creates and cancels watchers.
    #[must_use]
    pub fn fanout(&self) -> &FanoutHandle {
        &self.inner.fanout
    }

    #[must_use]
    pub fn maintenance(&self) -> &MaintenanceHandles {
        &self.inner.maintenance
    }

    /// The Raft transport.
    #[must_use]
    pub fn transport(&self) -> &dyn Transport {
        &*self.inner.network.transport
    }

    /// The client for peer requests outside Raft.
    #[must_use]
    pub fn forward(&self) -> &dyn MemberClient {
        &*self.inner.network.forward
    }

    #[must_use]
    pub fn auth(&self) -> &Authenticator {
        &self.inner.auth
    }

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

    #[must_use]
    pub fn is_learner(&self) -> bool {
        self.inner.store.membership().get(self.inner.identity.member).is_some_and(|member| member.is_learner)
    }

    /// Applies etcd's checks to a request's metadata, and returns the caller.
    ///
    /// # Errors
    /// This member is a learner, the client requires a leader and there is none, or the client API version is not
    /// UTF-8.
    pub fn check_metadata<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        if self.is_learner() {
            return Err(Refused::Learner.into());
        }
        self.check_metadata_at_any(request)
    }

    /// The metadata checks for requests that a learner also serves, such as status and serializable reads.
    ///
    /// # Errors
    /// As [`Self::check_metadata`], except that a learner is accepted.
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

    /// Whether the client set the require-leader metadata.
    #[must_use]
    pub fn wants_leader(&self, metadata: &MetadataMap) -> bool {
        header::find(metadata.as_ref(), "hasleader").is_some_and(|value| value.as_bytes() == b"true")
    }

    /// Proposes `message` on behalf of `caller` as the entry's `field`, and waits until this member has applied it.
    ///
    /// # Errors
    /// etcd's status for a request that is too large, unauthenticated, refused by Raft, or timed out.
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
        // Pinned here so that it is stored once, instead of in every future that it is passed to.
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

    /// Proposes a membership change and waits until this member has applied it.
    ///
    /// # Errors
    /// etcd's status for a proposal that timed out or was refused.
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
                    // Nothing was appended, so it is safe to retry. The blocking condition is short-lived.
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
            // A request that found no leader was never proposed and gets the plain deadline error. One that was
            // proposed gets etcd's timeout error, even if the leader has been lost since.
            Err(_) if leaderless.load(Ordering::Relaxed) => Err(Refused::DeadlineExceeded.into()),
            Err(_) => Err(self.why_late(began).into()),
        };
        answer.inspect(|_| pending.is_applied = true)
    }

    /// Chooses etcd's timeout error for a proposal that started at `began`, from what this member knows.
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

    /// Proposes, retrying until a leader accepts proposals. `leaderless` tracks whether there currently is none.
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
                // Nothing was appended or forwarded, so a retry cannot apply it twice.
                Err(ProposeError::Refused(Refusal::NoLeader | Refusal::Transferring)) => {
                    leaderless.store(true, Ordering::Relaxed);
                    tokio::time::sleep(pause).await;
                    pause = (2 * pause).min(LEADER_POLL);
                }
                answered => return answered,
            }
        }
    }

    /// Waits until the local store has applied everything that was committed at the time of the call (ReadIndex).
    ///
    /// # Errors
    /// There was no leader within the request timeout, or the leader changed.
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

    /// Reports a fatal local error, which stops the member. Returns the "server stopped" status for the client.
    pub fn fail(&self, fault: Fault) -> Status {
        // If the queue is full, another fault is already pending.
        let _ = self.inner.faults.try_send(fault);
        Refused::Stopped.into()
    }
}

/// Wraps a message in a response without metadata.
pub(crate) fn respond<T>(message: T) -> Result<Response<T>, Status> {
    Ok(Response::new(message))
}
