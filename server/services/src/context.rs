//! The state shared by a member's services: the driver handle, the store, the member's identity and request limits.
//!
//! A service decodes a request, calls into this module, and encodes the response. The checks that etcd makes for every
//! request (require-leader, size, deadline) are implemented once, here.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use detcd_common::status::{self, Refused};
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
use detcd_io::stats::{self, Histogram, OutcomeHistograms};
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
use crate::corruption::findings::Findings;
use crate::header;
use crate::overload;
use crate::respond::reply_budget::ReplyBudget;
use crate::tenants::Admission;
use crate::timeline::Phase;
use crate::watch::handle::FanoutHandle;
use crate::writers::Writers;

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
    pub failover_timeout: Duration,
    /// The backend size in bytes at which writes are rejected. A negative value disables the quota.
    pub quota_bytes: i64,
    /// The size at which a watch response is fragmented, if the watcher enabled fragmentation.
    pub fragment_bytes: usize,
    /// Whether lease revocations are still accepted when other requests are rejected for overload.
    pub prioritize_revokes: bool,
    /// Whether the gRPC health service reports `NOT_SERVING` during defragmentation.
    pub stop_grpc_on_defrag: bool,
}

/// Handles to the store's maintenance workers.
#[derive(Clone, Debug)]
pub struct MaintenanceHandles {
    /// Sends defragmentation requests to the committer.
    pub defragment: mpsc::Sender<defragment::Request>,
    /// Requests snapshots of the store.
    pub copier: CopierHandle,
    /// The number of live guards that make the health service report `NOT_SERVING`.
    pub not_serving: watch::Sender<usize>,
}

/// Makes the health service report `NOT_SERVING` until it is dropped.
pub(crate) struct NotServingGuard(watch::Sender<usize>);

impl Drop for NotServingGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl MaintenanceHandles {
    /// The health status starts as `SERVING`.
    #[must_use]
    pub fn new(defragment: mpsc::Sender<defragment::Request>, copier: CopierHandle) -> Self {
        Self { defragment, copier, not_serving: watch::Sender::new(0) }
    }

    /// Makes the health service report `NOT_SERVING` while the guard lives, so that clients use other members.
    pub(crate) fn report_not_serving(&self) -> NotServingGuard {
        self.not_serving.send_modify(|count| *count += 1);
        NotServingGuard(self.not_serving.clone())
    }

    /// Defragments the store and returns once the new file is in place. Returns `None` if the member is stopping.
    pub async fn defragment(&self, _: &Administrator) -> Option<defragment::Response> {
        let (sender, receiver) = oneshot::channel();
        self.defragment.send(sender).await.ok()?;
        receiver.await.ok()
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
    pub requests: Box<[OutcomeHistograms]>,
    /// Range latency, including the ReadIndex wait.
    pub ranges: OutcomeHistograms,
    /// Read-only transaction latency, excluding the ReadIndex wait.
    pub read_txns: OutcomeHistograms,
    pub maintenance: MaintenanceTimes,
    pub(crate) writers: Writers,
    pub promotions: Promotions,
    /// Failed logins and denied requests.
    pub refusals: Refusals,
    /// The findings of the corruption checks.
    pub corruption: Findings,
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
            requests: ops::NAMES.iter().map(|_| OutcomeHistograms::new(stats::DISK)).collect(),
            ranges: OutcomeHistograms::new(stats::DISK),
            read_txns: OutcomeHistograms::new(stats::DISK),
            maintenance: MaintenanceTimes {
                hashes: Histogram::new(stats::HASH),
                key_hashes: Histogram::new(stats::HASH),
                snapshots: Histogram::new(stats::SNAPSHOT),
            },
            writers: Writers::default(),
            promotions: Promotions::default(),
            refusals: Refusals::default(),
            corruption: Findings::default(),
        }
    }
}

/// Counts a proposal as pending. On drop it counts as failed unless it was applied, which includes client cancellation.
struct PendingProposal<'a> {
    counters: &'a ServiceCounters,
    is_applied: bool,
}

impl<'a> PendingProposal<'a> {
    fn new(counters: &'a ServiceCounters) -> Self {
        counters.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Self { counters, is_applied: false }
    }
}

impl Drop for PendingProposal<'_> {
    fn drop(&mut self) {
        self.counters.proposals_pending.fetch_sub(1, Ordering::Relaxed);
        if !self.is_applied {
            self.counters.proposals_failed.fetch_add(1, Ordering::Relaxed);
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
    counters: ServiceCounters,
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
        let counters = ServiceCounters::default();
        Self {
            inner: Arc::new(Inner {
                driver,
                store,
                identity,
                limits,
                counters,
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
        &self.inner.counters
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
        self.check_metadata_allow_learner(request)
    }

    /// The metadata checks for requests that a learner also serves, such as status and serializable reads.
    ///
    /// # Errors
    /// As [`Self::check_metadata`], except that a learner is accepted.
    pub fn check_metadata_allow_learner<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let metadata = request.metadata();
        if let Some(version) = header::find(metadata.as_ref(), "client-api-version")
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            return Err(Refused::ClientApiVersion.into());
        }
        if self.requires_leader(metadata) && self.inner.driver.gauges().leader().is_none() {
            return Err(Refused::NoLeader.into());
        }
        Ok(Caller::from_request(request))
    }

    /// Whether the client set the require-leader metadata.
    #[must_use]
    pub fn requires_leader(&self, metadata: &MetadataMap) -> bool {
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
        let info = self.identify(caller).await.map_err(|reason| status::status(status::rejected(reason)))?;
        if matches!(field, Field::Put | Field::Txn | Field::DeleteRange) {
            let address = caller.timeline.as_ref().and_then(|timeline| Some(timeline.client()?.ip().to_canonical()));
            self.inner.counters.writers.on_write(&info.username, address, message);
        }
        let started = Instant::now();
        let result = self.propose_with_timeout(caller, info, field, message).await;
        self.inner.counters.requests[Op::from(field) as usize].observe(result.is_ok(), started.elapsed());
        result
    }

    async fn propose_with_timeout(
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
        let is_urgent = field == Field::LeaseRevoke && self.inner.limits.prioritize_revokes;
        // Pinned here so that it is stored once, instead of in every future that it is passed to.
        let proposal = pin!(self.propose_to_leader((ticket, &payload), is_urgent, caller.when_full, &leaderless));
        caller.enter(Phase::Unanswered);
        let applied = self.wait_for_apply(proposal, &leaderless).await?;
        if let (Some(timeline), Some(times)) = (&caller.timeline, applied.times) {
            timeline.on_applied(times);
        }
        if let Err(reason) = applied.reply {
            self.on_rejected(caller, &payload, reason);
        }
        Ok(applied)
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
        let proposal = async {
            loop {
                leaderless.store(self.inner.driver.gauges().leader().is_none(), Ordering::Relaxed);
                let propose = || self.inner.driver.propose_change(ticket, payload.clone());
                match overload::retry(WhenFull::Wait, propose).await {
                    // Nothing was appended, so it is safe to retry. The blocking condition is short-lived.
                    Err(ProposeError::Refused(
                        reason @ (Refusal::NoLeader | Refusal::ChangePending | Refusal::Transferring),
                    )) => {
                        leaderless.store(reason == Refusal::NoLeader, Ordering::Relaxed);
                        tokio::time::sleep(LEADER_POLL).await;
                    }
                    result => return result,
                }
            }
        };
        self.wait_for_apply(proposal, &leaderless).await
    }

    async fn wait_for_apply(
        &self,
        proposal: impl Future<Output = Result<Applied, ProposeError>>,
        leaderless: &AtomicBool,
    ) -> Result<Applied, Status> {
        let mut pending = PendingProposal::new(&self.inner.counters);
        let started = Instant::now();
        let timeout_result = tokio::time::timeout(self.inner.limits.timeout, proposal).await;
        let result = match timeout_result {
            Ok(Ok(applied)) => Ok(applied),
            Ok(Err(reason)) => Err(status::from_propose_error(reason)),
            // A request that found no leader was never proposed and gets the plain deadline error. One that was
            // proposed gets etcd's timeout error, even if the leader has been lost since.
            Err(_) if leaderless.load(Ordering::Relaxed) => Err(Refused::DeadlineExceeded.into()),
            Err(_) => Err(self.timeout_error(started).into()),
        };
        result.inspect(|_| pending.is_applied = true)
    }

    /// Chooses etcd's timeout error for a proposal that started at `started`, from what this member knows.
    fn timeout_error(&self, started: Instant) -> Refused {
        let Inner { driver, store, limits, identity, network, .. } = &*self.inner;
        if driver.gauges().elected_at().is_some_and(|at| at < started + limits.failover_timeout && started < at) {
            return Refused::TimeoutLeaderFailed;
        }
        let local_id = identity.member;
        let is_connected = |id| network.transport.active_since(id).is_some_and(|since| since < started);
        let is_disconnected = match driver.gauges().leader() {
            None => false,
            Some(leader) if leader == local_id => {
                let membership = store.membership();
                let connected =
                    membership.iter().filter(|member| member.id == local_id || is_connected(member.id)).count();
                connected < membership.iter().len() / 2 + 1
            }
            Some(leader) => !is_connected(leader),
        };
        if is_disconnected { Refused::TimeoutConnectionLost } else { Refused::Timeout }
    }

    /// Proposes, retrying until a leader accepts proposals. `leaderless` tracks whether there currently is none.
    async fn propose_to_leader(
        &self,
        (ticket, payload): (Ticket, &Bytes),
        is_urgent: bool,
        when_full: WhenFull,
        leaderless: &AtomicBool,
    ) -> Result<Applied, ProposeError> {
        let (driver, mut backoff) = (&self.inner.driver, FIRST_LEADER_POLL);
        loop {
            leaderless.store(driver.gauges().leader().is_none(), Ordering::Relaxed);
            let result = match is_urgent {
                true => driver.propose_urgently(ticket, payload.clone(), None).await,
                false => overload::retry(when_full, || driver.propose(ticket, payload.clone(), when_full)).await,
            };
            match result {
                // Nothing was appended or forwarded, so a retry cannot apply it twice.
                Err(ProposeError::Refused(Refusal::NoLeader | Refusal::Transferring)) => {
                    leaderless.store(true, Ordering::Relaxed);
                    tokio::time::sleep(backoff).await;
                    backoff = (2 * backoff).min(LEADER_POLL);
                }
                result => return result,
            }
        }
    }

    /// Waits until the local store has applied everything that was committed at the time of the call (ReadIndex).
    ///
    /// # Errors
    /// There was no leader within the request timeout, or the leader changed.
    pub async fn read_barrier(&self, caller: &Caller) -> Result<(), Status> {
        caller.enter(Phase::Unanswered);
        let read_index = async {
            loop {
                match overload::retry(caller.when_full, || self.inner.driver.read_barrier(caller.when_full)).await {
                    Err(ProposeError::Refused(Refusal::NoLeader)) => tokio::time::sleep(LEADER_POLL).await,
                    result => return result,
                }
            }
        };
        let result = match tokio::time::timeout(self.inner.limits.timeout, read_index).await {
            Ok(Ok(times)) => {
                if let Some(timeline) = &caller.timeline {
                    timeline.on_readable(times);
                }
                Ok(())
            }
            Ok(Err(reason)) => Err(status::status(status::propose_error(reason))),
            Err(_) => {
                self.driver().gauges().counters().slow_reads.fetch_add(1, Ordering::Relaxed);
                return Err(Refused::Timeout.into());
            }
        };
        result.inspect_err(|_| {
            self.inner.counters.reads_failed.fetch_add(1, Ordering::Relaxed);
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
