//! The state shared by a member's services: the driver handle, the store, the member's identity and request limits.
//!
//! It holds handles and makes etcd's checks of request metadata. Authorization, proposals, admission, leases and
//! membership are separate types that borrow it.

use std::sync::atomic::{AtomicU32, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use detcd_common::log::repeats::LogLimiter;
use detcd_common::status::{self, Refused};
use detcd_core::admission::Refusal;
use detcd_core::backup::status::BackupStatus;
use detcd_core::ids::MemberId;
use detcd_core::reply::Rejected;
use detcd_io::clock::Instant;
use detcd_io::copier::CopierHandle;
use detcd_io::fault::Fault;
use detcd_io::handle::DriverHandle;
use detcd_io::marks::Mark;
use detcd_io::memory::{Consumer, MemoryBudget};
use detcd_io::peer::Transport;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::workers::defragment;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::{JoinAll, join_all};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::audit::AuditLog;
use crate::credentials::authenticator::Authenticator;
use crate::fanout::handle::FanoutHandle;
use crate::peers::forward::{ForwardFuture, MemberClient};
use crate::peers::renewals::RenewalQueues;
use crate::request::caller::{Administrator, Caller};
use crate::request::diversion::Diverter;
use crate::request::header;
use crate::request::refusal;
use crate::request::shedder::Shedder;
use crate::respond::reply_budget::ReplyBudget;
use crate::stats::counters::ServiceCounters;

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

impl RequestLimits {
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.failover_timeout / 2
    }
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
    /// The number of announced or running defragmentations.
    defragmenting: watch::Sender<usize>,
}

/// Decrements a count when it is dropped.
pub(crate) struct CountGuard(watch::Sender<usize>);

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl MaintenanceHandles {
    /// The health status starts as `SERVING`.
    #[must_use]
    pub fn new(defragment: mpsc::Sender<defragment::Request>, copier: CopierHandle) -> Self {
        Self { defragment, copier, not_serving: watch::Sender::new(0), defragmenting: watch::Sender::new(0) }
    }

    /// Makes the health service report `NOT_SERVING` while the guard lives, so that clients use other members.
    pub(crate) fn report_not_serving(&self) -> CountGuard {
        self.not_serving.send_modify(|count| *count += 1);
        CountGuard(self.not_serving.clone())
    }

    /// Makes peers postpone their automatic defragmentation while the guard lives.
    pub(crate) fn announce_defragment(&self) -> CountGuard {
        self.defragmenting.send_modify(|count| *count += 1);
        CountGuard(self.defragmenting.clone())
    }

    /// Whether a defragmentation is announced or running.
    #[must_use]
    pub fn is_defragmenting(&self) -> bool {
        0 < *self.defragmenting.borrow()
    }

    /// Defragments the store and returns once the new file is in place. Returns `None` if the member is stopping.
    pub async fn defragment(&self, _: &Administrator) -> Option<defragment::Response> {
        let _announcement = self.announce_defragment();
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
    diverter: Arc<Diverter>,
    shedder: Arc<Shedder>,
    renewals: RenewalQueues,
    audit_log: OnceLock<Arc<AuditLog>>,
    backup_status: watch::Sender<Option<BackupStatus>>,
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
        let policies = driver.state().policies();
        let memory = driver.memory().clone();
        Self {
            inner: Arc::new(Inner {
                shedder: Arc::new(Shedder::new(limits.timeout, memory.clone(), policies)),
                driver,
                store,
                identity,
                limits,
                counters,
                reply_budget,
                admission: Admission::default(),
                diverter: Arc::new(Diverter::new(limits.timeout, limits.election_timeout(), memory, policies)),
                renewals: RenewalQueues::default(),
                audit_log: OnceLock::new(),
                backup_status: watch::Sender::new(None),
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

    #[must_use]
    pub fn diverter(&self) -> &Arc<Diverter> {
        &self.inner.diverter
    }

    #[must_use]
    pub fn shedder(&self) -> &Arc<Shedder> {
        &self.inner.shedder
    }

    /// The host sets it before the member runs, if one is configured.
    #[must_use]
    pub fn audit_log(&self) -> &OnceLock<Arc<AuditLog>> {
        &self.inner.audit_log
    }

    pub(crate) fn renewals(&self) -> &RenewalQueues {
        &self.inner.renewals
    }

    /// The timeline and progress of continuous backup. `None` without it.
    #[must_use]
    pub fn backup_status(&self) -> &watch::Sender<Option<BackupStatus>> {
        &self.inner.backup_status
    }

    /// For test clusters: while `remaining` is positive, each committed write decrements it and reports a timeout.
    pub fn inject_ambiguous_writes(&self, remaining: Arc<AtomicU32>) {
        let _ = self.inner.admission.ambiguous_writes.set(remaining);
    }

    /// The memory budget, with the current usage of all consumers.
    pub fn sample_memory(&self) -> &MemoryBudget {
        let budget = self.driver().memory();
        // These two enforce their limits themselves.
        budget.record(Consumer::Apply, self.store().pending().1);
        budget.record(Consumer::WatchCache, self.store().recent_bytes());
        budget
    }

    /// Counts a refusal and returns its status.
    pub(crate) fn refuse(&self, refusal: Refusal) -> Status {
        refusal::refuse(self.driver().memory(), refusal)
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

    /// Sends a request to all peers at once, so that their round trips and timeouts do not add up.
    pub(crate) fn query_peers<T>(
        &self,
        request: impl Fn(&dyn MemberClient, Vec<String>) -> ForwardFuture<T>,
    ) -> JoinAll<ForwardFuture<T>> {
        let membership = self.store().membership();
        let peers = membership.iter().filter(|peer| peer.id != self.identity().member);
        join_all(peers.map(|peer| request(self.forward(), peer.peer_urls.clone())))
    }

    /// On a leader, for how long `follower` has been silent, if that is longer than half an election timeout. A frozen
    /// or powerless peer counts as connected for much longer.
    pub(crate) fn unresponsive_for(&self, follower: MemberId) -> Option<Duration> {
        // A peer that has just restarted may not have had a heartbeat yet.
        let connected_for = self.transport().active_since(follower).map_or(Duration::MAX, |since| since.elapsed());
        let silence = self.driver().state().silence(follower).min(connected_for);
        (self.limits().election_timeout() / 2 < silence).then_some(silence)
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
            raft_term: self.inner.driver.state().applied_term().0,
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
            Mark::LearnerRefusedRequest.hit();
            return Err(Refused::Learner.into());
        }
        self.check_metadata_allow_learner(request)
    }

    /// Like [`Self::check_metadata`], for a request that needs the quorum. A sick member may refuse it.
    pub(crate) async fn admit<T: prost::Message>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let visit = self.inner.diverter.admit(request).await?;
        Ok(Caller { visit, ..self.check_metadata(request)? })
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
        if self.requires_leader(metadata) && self.inner.driver.state().leader().is_none() {
            return Err(Refused::NoLeader.into());
        }
        Ok(Caller::from_request(request))
    }

    /// Whether the client set the require-leader metadata.
    #[must_use]
    pub fn requires_leader(&self, metadata: &MetadataMap) -> bool {
        header::requires_leader(metadata.as_ref())
    }

    /// Runs a long-lived request until the member shuts down.
    ///
    /// # Errors
    /// The request's own error, or `Unavailable`, after which clients resume on another member.
    pub async fn until_shutdown<T>(&self, request: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        tokio::select! {
            biased;
            () = self.driver().shutting_down() => Err(Refused::Stopped.into()),
            result = request => result,
        }
    }

    /// Reports a fatal local error, which stops the member. Returns the "server stopped" status, on which clients retry
    /// elsewhere. A corrupt value fails only this request.
    pub fn fail(&self, fault: Fault) -> Status {
        let health = self.inner.driver.state().store_health();
        if health.try_restore(&fault) {
            return Refused::Stopped.into();
        }
        health.on_fatal_read_error(&fault);
        if health.is_read_only() && fault.is_store_corrupt() {
            return status::status(status::rejected(Rejected::Corrupt));
        }
        // If the queue is full, another fault is already pending.
        let _ = self.inner.faults.try_send(fault);
        Refused::Stopped.into()
    }
}

/// Wraps a message in a response without metadata.
pub(crate) fn respond<T>(message: T) -> Result<Response<T>, Status> {
    Ok(Response::new(message))
}

/// The most distinct rejections that are logged per rate-limit interval.
const LOGGED_REJECTIONS_MAX: usize = 32;

/// A member's state for admitting tenants' requests.
#[derive(Debug)]
pub(crate) struct Admission {
    /// The time origin of the rate limiters.
    pub(crate) started: Instant,
    pub(crate) log_limiter: Mutex<LogLimiter<(Bytes, &'static str)>>,
    /// The cost of the range deletes that the measured memory may not show yet.
    pub(crate) delete_bytes: Arc<AtomicUsize>,
    /// See [`ServerContext::inject_ambiguous_writes`].
    pub(crate) ambiguous_writes: OnceLock<Arc<AtomicU32>>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            delete_bytes: Arc::default(),
            ambiguous_writes: OnceLock::new(),
            log_limiter: Mutex::new(LogLimiter::new(LOGGED_REJECTIONS_MAX)),
        }
    }
}
