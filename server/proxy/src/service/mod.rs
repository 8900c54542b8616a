//! Drives the state machines: serializable ranges and lease renewals here, watches in `watch`.

#[cfg(all(test, not(madsim)))]
mod tests;
mod watch;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

use self::watch::Watches;
use crate::state::cache::{self, Cache};
use crate::state::rounds::Rounds;
use crate::state::{Caller, Epoch, Limits};

/// The error for a caller that requires a leader while there is none.
pub(crate) const NO_LEADER: &str = "etcdserver: no leader";
/// The error for a request that exceeds a memory budget.
const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";

pub type Reply<'a, T> = BoxFuture<'a, Result<T, Status>>;
pub type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// The cluster behind the proxy. Any call may go to any member.
pub trait Upstream: Send + Sync {
    /// The default suits a cluster that is never restored.
    fn epoch(&self) -> Epoch {
        Epoch::default()
    }
    fn range(&self, caller: Caller, request: pb::RangeRequest) -> Reply<'_, pb::RangeResponse>;
    /// The transaction is read-only.
    fn txn(&self, caller: Caller, request: pb::TxnRequest) -> Reply<'_, pb::TxnResponse>;
    fn renew(&self, caller: Caller, id: i64) -> Reply<'_, pb::LeaseKeepAliveResponse>;
    /// Fails with `Unavailable` if another attempt may succeed.
    fn watch(
        &self,
        caller: Caller,
        requests: BoxStream<'static, pb::WatchRequest>,
    ) -> Reply<'_, Messages<pb::WatchResponse>>;
}

/// Gives an overload error the code that makes clients retry, and resume their streams.
pub(crate) fn retryable(status: Status) -> Status {
    if status.message() == TOO_MANY_REQUESTS { Status::unavailable(TOO_MANY_REQUESTS) } else { status }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

type Waiter<T> = oneshot::Sender<Result<T, Status>>;

/// Runs [`Rounds`] of one kind of request.
struct Coalescer<T> {
    rounds: Arc<Mutex<Rounds<cache::Key, Waiter<T>>>>,
    /// The pause between two rounds of a key.
    pause: Duration,
}

impl<T: Clone + Send + 'static> Coalescer<T> {
    fn new(pause: Duration) -> Self {
        Self { rounds: Arc::new(Mutex::new(Rounds::new())), pause }
    }

    async fn call<F>(&self, key: cache::Key, send: impl Fn(cache::Key) -> F + Send + 'static) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>> + Send,
    {
        let (waiter, response) = oneshot::channel();
        if lock(&self.rounds).join(key.clone(), waiter, |waiter| !waiter.is_closed()) {
            let rounds = Arc::clone(&self.rounds);
            let pause = self.pause;
            tokio::spawn(async move {
                loop {
                    let Some(mut waiters) = lock(&rounds).next(&key) else { return };
                    let result = tokio::select! {
                        biased;
                        () = async { for waiter in &mut waiters { waiter.closed().await } } => continue,
                        result = send(key.clone()) => result,
                    };
                    waiters.into_iter().for_each(|waiter| drop(waiter.send(result.clone())));
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                }
            });
        }
        response.await.unwrap_or_else(|_| Err(Status::unavailable("grpc-proxy: shutting down")))
    }
}

/// The values of the proxy's metrics.
#[derive(Clone, Copy, Debug)]
pub struct Stats {
    pub coalesced_watchers: u64,
    pub coalesced_responses: u64,
    pub queued_bytes: u64,
    pub cache_entries: u64,
    pub cache_hits: u64,
    pub cache_misses: u64,
}

/// The coalescing and caching layer of a proxy.
pub struct Proxy {
    upstream: Arc<dyn Upstream>,
    watches: Mutex<Watches>,
    cache: Mutex<Cache>,
    ranges: Coalescer<[Bytes; 2]>,
    probes: Coalescer<pb::ResponseHeader>,
    renewals: Coalescer<pb::LeaseKeepAliveResponse>,
}

impl Proxy {
    /// A lease is renewed at most once per `renewal_interval` and caller.
    pub fn new(upstream: Arc<dyn Upstream>, limits: Limits, renewal_interval: Duration) -> Arc<Self> {
        Arc::new(Self {
            upstream,
            watches: Mutex::new(Watches::new(limits)),
            cache: Mutex::new(Cache::new(limits.cache_bytes)),
            ranges: Coalescer::new(Duration::ZERO),
            probes: Coalescer::new(Duration::ZERO),
            renewals: Coalescer::new(renewal_interval),
        })
    }

    pub fn stats(&self) -> Stats {
        let (watches, cache) = (lock(&self.watches), lock(&self.cache));
        Stats {
            coalesced_watchers: watches.hub.coalesced_watchers() as u64,
            coalesced_responses: watches.hub.coalesced_responses,
            queued_bytes: watches.hub.queued_bytes as u64,
            cache_entries: cache.len() as u64,
            cache_hits: cache.hits,
            cache_misses: cache.misses,
        }
    }

    /// Serves a serializable range. The two parts form an encoded `RangeResponse`.
    ///
    /// # Errors
    /// The member's.
    pub async fn range(self: &Arc<Self>, caller: Caller, request: pb::RangeRequest) -> Result<[Bytes; 2], Status> {
        assert!(request.serializable, "a probe does not make a read linearizable");
        let proxy = Arc::clone(self);
        let key = (caller, request.encode_to_vec().into());
        self.ranges.call(key, move |key| Arc::clone(&proxy).read_through(key, request.clone())).await
    }

    async fn read_through(self: Arc<Self>, key: cache::Key, request: pb::RangeRequest) -> Result<[Bytes; 2], Status> {
        let head = |header| pb::RangeResponse { header: Some(header), ..Default::default() }.encode_to_vec().into();
        // If the probe fails, the range itself produces the exact error.
        if lock(&self.cache).may_hit(&key, self.upstream.epoch())
            && let probe = cache::probe(&request.key, &request.range_end, request.revision)
            && let Ok(pb::TxnResponse { header: Some(header), .. }) = self.upstream.txn(key.0.clone(), probe).await
            && let Some(body) = lock(&self.cache).get(&key, header, self.upstream.epoch())
        {
            return Ok([head(header), body]);
        }
        lock(&self.cache).misses += 1;
        let is_pinned = request.revision > 0;
        let epoch = self.upstream.epoch();
        let mut response = self.upstream.range(key.0.clone(), request).await?;
        let header = response.header.take().unwrap_or_default();
        let body = Bytes::from(response.encode_to_vec());
        lock(&self.cache).insert(&key, header, epoch, body.clone(), is_pinned);
        // Holds the received message until the response is sent, so that the transport's memory limit covers it.
        Ok([head(header), Bytes::from_owner(Retaining { body, _source: response.kvs.pop() })])
    }

    /// Renews a lease.
    ///
    /// # Errors
    /// The member's.
    pub async fn renew(&self, caller: Caller, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let upstream = Arc::clone(&self.upstream);
        let send = move |(caller, _)| {
            let upstream = Arc::clone(&upstream);
            async move { upstream.renew(caller, id).await }
        };
        self.renewals.call((caller, Bytes::copy_from_slice(&id.to_be_bytes())), send).await
    }

    async fn probe(&self, caller: Caller, request: pb::TxnRequest) -> Result<pb::ResponseHeader, Status> {
        let upstream = Arc::clone(&self.upstream);
        let key = (caller, request.encode_to_vec().into());
        let send = move |(caller, _)| {
            let upstream = Arc::clone(&upstream);
            let request = request.clone();
            async move { Ok(upstream.txn(caller, request).await?.header.unwrap_or_default()) }
        };
        self.probes.call(key, send).await
    }
}

/// Bytes that keep the message alive that they were derived from.
pub(crate) struct Retaining<T> {
    pub(crate) body: Bytes,
    pub(crate) _source: T,
}

impl<T> AsRef<[u8]> for Retaining<T> {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
