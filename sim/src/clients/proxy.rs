//! Puts a gRPC proxy between the in-process clients and each member.
//!
//! Watches, serializable ranges and lease renewals run through the production coalescing and cache code. The real proxy
//! forwards other requests unchanged, so they go directly to the member.
//!
//! Unary calls stay on the proxy's member, because the oracles check local reads against that member's state. While
//! faults are injected, watch streams go to random members and break at random.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use detcd_proxy::service::{Messages, Proxy, Reply, Upstream};
use detcd_proxy::state::{Caller, Limits, PREFIX_BYTES};
use detcd_services::request::certificate::ClientCertificate;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use madsim::time::Instant;
use pb::kv_server::Kv as _;
use pb::lease_server::Lease as _;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::local_client::LocalClient;
use crate::random::{pick, rng_for};
use crate::scenario::options::Options;

/// Short enough for the latency oracle.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(5);
const FEED_MILLIS_MAX: u64 = 3_000;
const FEED_WINDOW: u64 = 16;
/// Marks a token that stands for a client certificate, which a real proxy cannot pass on.
const CERTIFICATE: &str = "certificate:";

/// Adds a proxy to each member's client.
pub(super) fn install(members: &mut [LocalClient], options: &Options) {
    let direct = members.to_vec();
    let mut rng = rng_for(options.seed, "proxy");
    let stream_bytes = pick(&mut rng, &[2_000, 50_000, 4 << 20]);
    let limits = Limits {
        stream_bytes,
        // As in production, one stream cannot fill the total.
        queued_bytes: pick(&mut rng, &[1 << 20, 256 << 20]).max(4 * stream_bytes),
        fragment_bytes: options.watch.limits.fragment_bytes.unwrap_or(2 << 20),
        cache_bytes: pick(&mut rng, &[20_000, 64 << 20]),
        ..Limits::default()
    };
    let faults_end = Instant::now() + Duration::from_secs(options.fault_seconds);
    for (own, member) in members.iter_mut().enumerate() {
        let rng = Mutex::new(Entropy::seeded(rng.draw(0, u64::MAX)));
        let upstream = Members { members: direct.clone(), own, rng, faults_end };
        member.proxy = Some(Proxy::new(Arc::new(upstream), limits, RENEWAL_INTERVAL));
    }
}

pub(super) fn caller<T>(request: &Request<T>) -> Caller {
    let token = request.metadata().get("token").map(|token| Bytes::copy_from_slice(token.as_bytes()));
    let name = request.extensions().get::<ClientCertificate>().map(|certificate| &certificate.common_name);
    Caller { token: token.or_else(|| name.map(|name| format!("{CERTIFICATE}{name}").into())), requires_leader: false }
}

fn request<T>(caller: &Caller, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = caller.token.as_deref().map(String::from_utf8_lossy) {
        match token.strip_prefix(CERTIFICATE) {
            Some(name) => drop(request.extensions_mut().insert(ClientCertificate { common_name: name.into() })),
            None => drop(request.metadata_mut().insert("token", token.parse().expect("a token is valid metadata"))),
        }
    }
    request
}

/// Reads twice, because the workload rarely repeats a request and would leave the cache unused.
pub(super) async fn range(proxy: &Arc<Proxy>, request: Request<pb::RangeRequest>) -> Result<pb::RangeResponse, Status> {
    proxy.range(caller(&request), request.get_ref().clone()).await?;
    let parts = proxy.range(caller(&request), request.into_inner()).await?;
    Ok(pb::RangeResponse::decode(&*parts.concat()).expect("the proxy's response is valid"))
}

pub(super) fn watch(
    proxy: &Arc<Proxy>,
    requests: Request<mpsc::Receiver<pb::WatchRequest>>,
) -> Streaming<pb::WatchResponse> {
    let chunks = proxy.watch(caller(&requests), ReceiverStream::new(requests.into_inner()).map(Ok).boxed());
    let mut received = BytesMut::new();
    let decode = move |chunk: Bytes| {
        received.extend_from_slice(&chunk);
        let mut responses = Vec::new();
        while let Some(end) = received.get(1..PREFIX_BYTES).map(|mut length| PREFIX_BYTES + length.get_u32() as usize)
            && end <= received.len()
        {
            let response = pb::WatchResponse::decode(&received.split_to(end)[PREFIX_BYTES..]);
            responses.push(Ok(response.expect("the proxy's response is valid")));
        }
        stream::iter(responses)
    };
    Streaming::from_stream(Box::pin(chunks.map_ok(decode).try_flatten()))
}

struct Members {
    members: Vec<LocalClient>,
    own: usize,
    rng: Mutex<Entropy>,
    faults_end: Instant,
}

impl Members {
    /// The member for a new watch stream, and when the stream breaks.
    fn place_feed(&self) -> (&LocalClient, Instant) {
        let (mut rng, now) = (self.rng.lock().expect("a panic ends the run"), Instant::now());
        if self.faults_end <= now {
            return (&self.members[self.own], now + Duration::from_hours(24));
        }
        let member = &self.members[rng.draw(0, self.members.len() as u64 - 1) as usize];
        (member, self.faults_end.min(now + Duration::from_millis(rng.draw(1, FEED_MILLIS_MAX))))
    }
}

impl Upstream for Members {
    fn range(&self, caller: Caller, range: pb::RangeRequest) -> Reply<'_, pb::RangeResponse> {
        let request = request(&caller, range);
        Box::pin(self.members[self.own].call(|services| async move { services.kv.range(request).await }))
    }

    fn txn(&self, caller: Caller, txn: pb::TxnRequest) -> Reply<'_, pb::TxnResponse> {
        let request = request(&caller, txn);
        Box::pin(self.members[self.own].call(|services| async move { services.kv.txn(request).await }))
    }

    fn renew(&self, caller: Caller, id: i64) -> Reply<'_, pb::LeaseKeepAliveResponse> {
        let requests = Streaming::from_stream(Box::pin(stream::iter([Ok(pb::LeaseKeepAliveRequest { id })])));
        let requests = request(&caller, requests);
        Box::pin(self.members[self.own].call(|services| async move {
            let response = services.lease.lease_keep_alive(requests).await?.into_inner().next().await;
            response.unwrap_or_else(|| Err(Status::unavailable("the member is gone"))).map(Response::new)
        }))
    }

    fn watch(
        &self,
        caller: Caller,
        mut requests: BoxStream<'static, pb::WatchRequest>,
    ) -> Reply<'_, Messages<pb::WatchResponse>> {
        Box::pin(async move {
            let ((member, end), (sender, receiver)) = (self.place_feed(), mpsc::channel(1));
            if self.faults_end < end && !member.is_open() {
                return Err(Status::aborted("the proxy was removed with its member"));
            }
            let feed = member.watch(request(&caller, receiver), FEED_WINDOW)?;
            tokio::spawn(async move {
                while let Some(request) = requests.next().await
                    && sender.send(request).await.is_ok()
                {}
            });
            let responses = stream::try_unfold(feed, async |mut feed| {
                Ok(feed.responses.message().await?.map(|response| (response, feed)))
            });
            Ok(responses.take_until(tokio::time::sleep_until(end)).boxed())
        })
    }
}
