//! Connections to the members. Requests go round-robin to the healthiest ones.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use detcd_io::boot::url::Url;
use detcd_node::frontend::{Connector, Socket};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use prost::Message as _;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::dial::{self, DIAL_TIMEOUT};
use super::flags::Flags;
use super::health::{self, Health};
use super::tls::ClientTls;
use super::wire::{self, Budget, MESSAGE_BYTES_MAX, Reader};
use crate::service::{NO_LEADER, lock};
use crate::state::Caller;

pub(super) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
const GET_TIMEOUT: Duration = Duration::from_secs(8);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(4);
/// Members disconnect clients that ping more often.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The maximum, so that the streams of slow clients do not block the others.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// A connected member.
#[derive(Clone)]
pub(super) struct Member {
    url: Arc<Url>,
    sender: SendRequest<Body>,
    health: Health,
}

pub(super) struct Pool {
    pub(super) tls: ClientTls,
    pub(super) send_bytes_max: usize,
    /// The endpoints at startup.
    configured: Vec<Url>,
    budget: Budget,
    connector: Connector,
    builder: Builder<TokioExecutor>,
    /// Dropping a sender stops the endpoint's task.
    endpoints: Mutex<BTreeMap<String, (Url, oneshot::Sender<()>)>>,
    members: watch::Sender<Vec<Member>>,
    picks: AtomicUsize,
    /// How many connections have become usable.
    pub(super) connections: AtomicU64,
}

/// The members that requests may go to.
fn usable(members: &[Member]) -> impl Iterator<Item = &Member> {
    let best = members.iter().map(|member| member.health).max();
    members.iter().filter(move |member| Some(member.health) == best)
}

fn authority(url: &Url) -> &str {
    if url.scheme().is_local() { "localhost" } else { url.authority() }
}

/// `previous` is `None` after a connection that worked.
fn reconnect_delay(previous: Option<Duration>, error: io::ErrorKind) -> Duration {
    // A refused connection costs nothing, but a repeated handshake does.
    let is_refused = matches!(error, io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
    previous.filter(|_| !is_refused).map_or(RECONNECT_DELAY, |delay| RECONNECT_DELAY_MAX.min(delay * 2))
}

impl Pool {
    pub(super) async fn new(flags: &Flags) -> Result<Arc<Self>, String> {
        let size = |name| usize::try_from(flags.integer(name)).ok().filter(|bytes| *bytes > 0);
        let receive_bytes_max = size("max-recv-bytes").unwrap_or(usize::MAX).min(MESSAGE_BYTES_MAX);
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            // Frames for streams that clients have canceled must not close the shared connection.
            .max_local_error_reset_streams(None)
            .keep_alive_interval(flags.duration("dial-keepalive-time").map(|time| time.max(PING_INTERVAL_MIN)))
            .keep_alive_timeout(flags.duration("dial-keepalive-timeout").unwrap_or(Duration::from_secs(20)))
            .keep_alive_while_idle(flags.boolean("permit-without-stream"));
        let tls = ClientTls::new(flags)?;
        let endpoints = dial::endpoints(flags, "cacert", tls.is_configured()).await?;
        let pool = Arc::new(Self {
            tls,
            configured: endpoints.into_iter().map(|endpoint| endpoint.url).collect(),
            send_bytes_max: size("max-send-bytes").unwrap_or(2 << 20).min(MESSAGE_BYTES_MAX),
            budget: Budget::new(receive_bytes_max, receive_bytes_max.max(256 << 20)),
            connector: Connector::default(),
            builder,
            endpoints: Mutex::default(),
            members: watch::Sender::default(),
            picks: AtomicUsize::new(0),
            connections: AtomicU64::new(0),
        });
        pool.set_endpoints(pool.configured.clone());
        Ok(pool)
    }

    /// Whether an advertised URL may become an endpoint. A proxy that started with TLS adds no plaintext one.
    pub(super) fn permits(&self, url: &Url) -> bool {
        let is_secure = |url: &Url| url.scheme().is_secure();
        is_secure(url) || self.configured.contains(url) || !self.configured.iter().any(is_secure)
    }

    pub(super) fn set_endpoints(self: &Arc<Self>, urls: Vec<Url>) {
        let mut endpoints = lock(&self.endpoints);
        endpoints.retain(|_, (url, _)| urls.contains(url));
        for url in urls {
            endpoints.entry(url.to_string()).or_insert_with(|| {
                tracing::info!(endpoint = url.as_str(), "added an endpoint");
                let (stop, stopped) = oneshot::channel();
                tokio::spawn(Arc::clone(self).maintain(Arc::new(url.clone()), stopped));
                (url, stop)
            });
        }
    }

    async fn maintain(self: Arc<Self>, url: Arc<Url>, mut stopped: oneshot::Receiver<()>) {
        let mut last_error = String::new();
        let mut delay = RECONNECT_DELAY;
        loop {
            let result = tokio::select! {
                _ = &mut stopped => Ok(()),
                result = self.stay_connected(&url, &mut last_error) => result,
            };
            self.members.send_if_modified(|members| {
                members.extract_if(.., |member| Arc::ptr_eq(&member.url, &url)).count() > 0
            });
            let Err(error) = result else { return tracing::info!(endpoint = url.as_str(), "removed an endpoint") };
            delay = reconnect_delay((!last_error.is_empty()).then_some(delay), error.kind());
            if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                let hint = "check the member, --endpoints and the TLS flags";
                tracing::warn!(endpoint = url.as_str(), %error, hint, "failed to reach an endpoint; retrying");
            }
            sleep(delay).await;
        }
    }

    async fn open(&self, url: &Url, alpn: &str) -> io::Result<TokioIo<Box<dyn Socket>>> {
        let mut socket = self.connector.connect_grpc(url, DIAL_TIMEOUT).await?;
        if url.scheme().is_secure() {
            let host = url.host_port().map_or("localhost", |(host, _)| host);
            socket = timeout(DIAL_TIMEOUT, self.tls.connect(socket, host, alpn)).await??;
        }
        Ok(TokioIo::new(socket))
    }

    /// Connects, and checks the member's health until the connection fails.
    async fn stay_connected(&self, url: &Arc<Url>, last_error: &mut String) -> io::Result<()> {
        let (sender, connection) =
            self.builder.handshake(self.open(url, "h2").await?).await.map_err(io::Error::other)?;
        let mut connection = tokio::spawn(connection);
        let mut member = Member { url: Arc::clone(url), sender, health: Health::Down };
        loop {
            // A sole endpoint is checked only once, because requests have no other place to go.
            let is_listed = self.members.borrow().iter().any(|member| Arc::ptr_eq(&member.url, url));
            let is_sole = lock(&self.endpoints).len() == 1;
            if !is_listed || !is_sole {
                let caller = Caller { token: None, requires_leader: true };
                let check =
                    async { self.send(member.clone(), TXN, &caller, wire::frame(&[]).into()).await?.single().await };
                member.health = match timeout(health::TIMEOUT, check).await {
                    Ok(Err(status)) if !is_listed && status.message().starts_with("grpc-proxy:") => {
                        return Err(io::Error::other(status.message()));
                    }
                    Ok(Ok(_)) if is_sole => Health::Healthy,
                    Ok(Ok(_)) => member.health.after(&self.probe(&member, &caller).await),
                    _ => Health::Down,
                };
                last_error.clear();
                self.publish(member.clone());
            }
            if timeout(health::INTERVAL, &mut connection).await.is_ok() {
                return Err(io::Error::other("the connection was closed"));
            }
        }
    }

    async fn probe(&self, member: &Member, caller: &Caller) -> Result<(), Status> {
        let body = wire::frame(&health::probe().encode_to_vec()).into();
        let read =
            async { self.send_with(member.clone(), RANGE, caller, health::refusable(), body).await?.single().await };
        timeout(member.health.probe_timeout(), read)
            .await
            .map_err(|_| Status::deadline_exceeded("no response"))?
            .map(drop)
    }

    /// A usable member other than `excluded`, in rotation.
    pub(super) fn pick_other(&self, excluded: &Member) -> Option<Member> {
        let members = self.members.borrow();
        let others = || usable(&members).filter(|member| member.url != excluded.url);
        others().nth(self.picks.fetch_add(1, Ordering::Relaxed).checked_rem(others().count())?).cloned()
    }

    fn publish(&self, member: Member) {
        let endpoint = member.url.to_string();
        let health = member.health;
        let update = |members: &mut Vec<Member>| {
            if let Some(listed) = members.iter_mut().find(|listed| Arc::ptr_eq(&listed.url, &member.url)) {
                return std::mem::replace(&mut listed.health, health) != health;
            }
            self.connections.fetch_add(1, Ordering::SeqCst);
            members.push(member);
            true
        };
        if self.members.send_if_modified(update) {
            tracing::info!(endpoint, healthy = health == Health::Healthy, ?health, "endpoint health changed");
        }
    }

    /// Waits for a connected member.
    pub(super) async fn pick(&self, caller: &Caller) -> Result<Member, Status> {
        let mut members = self.members.subscribe();
        let turn = self.picks.fetch_add(1, Ordering::Relaxed);
        loop {
            {
                let members = members.borrow_and_update();
                let open = || usable(&members).filter(|member| !member.sender.is_closed());
                if let Some(member) = turn.checked_rem(open().count()).and_then(|index| open().nth(index)) {
                    return Ok(member.clone());
                }
            }
            if timeout(health::TIMEOUT, members.changed()).await.is_err() && caller.requires_leader {
                return Err(Status::unavailable(NO_LEADER));
            }
        }
    }

    /// Completes when requests no longer go to the member.
    pub(super) fn unusable(&self, member: &Member) -> impl Future<Output = Status> + use<> {
        let mut members = self.members.subscribe();
        let url = Arc::clone(&member.url);
        async move {
            let _ = members.wait_for(|members| usable(members).all(|member| member.url != url)).await;
            Status::unavailable("grpc-proxy: the member became unhealthy; retry")
        }
    }

    pub(super) fn send(
        &self,
        member: Member,
        path: &str,
        caller: &Caller,
        body: Body,
    ) -> impl Future<Output = Result<Reader, Status>> {
        self.send_with(member, path, caller, HeaderMap::new(), body)
    }

    async fn send_with(
        &self,
        mut member: Member,
        path: &str,
        caller: &Caller,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Reader, Status> {
        let scheme = if member.url.scheme().is_secure() { "https" } else { "http" };
        let mut request = Request::post(format!("{scheme}://{}{path}", authority(&member.url)));
        request = request.header("content-type", "application/grpc").header("te", "trailers");
        if let Some(token) = &caller.token {
            request = request.header("token", &token[..]);
        }
        if caller.requires_leader {
            request = request.header("hasleader", "true");
        }
        let mut request = request.body(body).map_err(|error| Status::internal(error.to_string()))?;
        request.headers_mut().extend(headers);
        let response = member.sender.send_request(request);
        // A request that races with the connection's end fails only once all senders are dropped (hyper issue 4122).
        drop(member);
        let response = response
            .await
            .map_err(|error| wire::connection_lost(std::error::Error::source(&error).unwrap_or(&error)))?;
        wire::check_status(response.headers())?;
        if !response.status().is_success() {
            return Err(wire::connection_lost(format!("HTTP status {}; is this a client port?", response.status())));
        }
        let needs_status = !response.headers().contains_key("grpc-status");
        Ok(Reader::new(Body::new(response.into_body()), &self.budget, needs_status))
    }

    /// Sends an HTTP GET to the first endpoint that responds, healthy ones first. It need not serve gRPC.
    pub(super) async fn get(&self, path: &str) -> io::Result<Response<Incoming>> {
        let mut urls: Vec<Url> = lock(&self.endpoints).values().map(|(url, _)| url.clone()).collect();
        urls.sort_by_cached_key(|url| {
            !self.members.borrow().iter().any(|member| member.health == Health::Healthy && *member.url == *url)
        });
        let mut last_error = io::Error::other("no endpoints");
        for url in urls {
            let get = async {
                let socket = self.open(&url, "http/1.1").await?;
                let (mut sender, connection) =
                    hyper::client::conn::http1::handshake(socket).await.map_err(io::Error::other)?;
                tokio::spawn(connection);
                let request = Request::get(path).header("host", authority(&url)).body(Body::empty());
                sender.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)
            };
            match timeout(GET_TIMEOUT, get).await.map_err(io::Error::from).flatten() {
                Ok(response) => return Ok(response),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_in_flight_holds_no_sender() {
        let args = ["grpc-proxy", "start", "--endpoints=unix://missing:0"].map(Into::into);
        let pool = Pool::new(&Flags::parse(&args).unwrap().unwrap()).await.unwrap();
        let (socket, _silent_member) = tokio::io::duplex(4096);
        let (sender, connection) = pool.builder.handshake(TokioIo::new(socket)).await.unwrap();
        let member = Member { url: Arc::new(pool.configured[0].clone()), sender, health: Health::Healthy };
        let caller = Caller { token: None, requires_leader: false };
        tokio::select! {
            biased;
            _ = pool.send(member, TXN, &caller, Body::empty()) => panic!("the request must stay in flight"),
            // This future ends with the last sender.
            ended = timeout(health::TIMEOUT, connection) => ended.unwrap().unwrap(),
        }
    }

    #[test]
    fn reconnects_back_off_unless_the_connection_is_refused() {
        let delays = |error| {
            let mut delay = None;
            [(); 6].map(|()| {
                let next = reconnect_delay(delay, error);
                delay.insert(next).as_millis()
            })
        };
        assert_eq!(delays(io::ErrorKind::Other), [250, 500, 1_000, 2_000, 4_000, 4_000]);
        assert_eq!(delays(io::ErrorKind::ConnectionRefused), [250; 6]);
    }
}
