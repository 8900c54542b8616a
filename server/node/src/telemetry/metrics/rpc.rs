//! gRPC metrics: requests by method and status, messages and their bytes, and client versions.
//!
//! A request looks up its method once, by path, in a sorted table. After that, counting only increments atomics. The
//! only allocations are the request's timeline and the two body wrappers. Cardinality is bounded: the methods are a
//! fixed table, and only a limited number of client versions get their own series.

mod body;
mod slowest;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Request, Response, Version};
use detcd_io::clock::Instant;
use detcd_io::stats::Histogram;
use detcd_io::stats::slow::LineLimit;
use detcd_services::request::header;
use detcd_services::request::timeline::Timeline;

use self::Kind::{BidiStream, ServerStream, Unary};
use self::body::{CountedRequest, CountedResponse};
use self::slowest::{SlowRequest, Slowest};
use super::families::{Families, SECONDS};
use crate::telemetry::traces::{TraceContext, TracedRequest, Tracer};

/// Whether a method streams requests or responses.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    Unary,
    ServerStream,
    BidiStream,
}

impl Kind {
    const fn label(self) -> &'static str {
        match self {
            Unary => "unary",
            ServerStream => "server_stream",
            BidiStream => "bidi_stream",
        }
    }
}

/// All methods, sorted by path.
#[rustfmt::skip]
const METHODS: &[(&str, Kind)] = &[
    ("/etcdserverpb.Auth/AuthDisable", Unary),
    ("/etcdserverpb.Auth/AuthEnable", Unary),
    ("/etcdserverpb.Auth/AuthStatus", Unary),
    ("/etcdserverpb.Auth/Authenticate", Unary),
    ("/etcdserverpb.Auth/RoleAdd", Unary),
    ("/etcdserverpb.Auth/RoleDelete", Unary),
    ("/etcdserverpb.Auth/RoleGet", Unary),
    ("/etcdserverpb.Auth/RoleGrantPermission", Unary),
    ("/etcdserverpb.Auth/RoleList", Unary),
    ("/etcdserverpb.Auth/RoleRevokePermission", Unary),
    ("/etcdserverpb.Auth/UserAdd", Unary),
    ("/etcdserverpb.Auth/UserChangePassword", Unary),
    ("/etcdserverpb.Auth/UserDelete", Unary),
    ("/etcdserverpb.Auth/UserGet", Unary),
    ("/etcdserverpb.Auth/UserGrantRole", Unary),
    ("/etcdserverpb.Auth/UserList", Unary),
    ("/etcdserverpb.Auth/UserRevokeRole", Unary),
    ("/etcdserverpb.Cluster/MemberAdd", Unary),
    ("/etcdserverpb.Cluster/MemberList", Unary),
    ("/etcdserverpb.Cluster/MemberPromote", Unary),
    ("/etcdserverpb.Cluster/MemberRemove", Unary),
    ("/etcdserverpb.Cluster/MemberUpdate", Unary),
    ("/etcdserverpb.KV/Compact", Unary),
    ("/etcdserverpb.KV/DeleteRange", Unary),
    ("/etcdserverpb.KV/Put", Unary),
    ("/etcdserverpb.KV/Range", Unary),
    ("/etcdserverpb.KV/RangeStream", ServerStream),
    ("/etcdserverpb.KV/Txn", Unary),
    ("/etcdserverpb.Lease/LeaseGrant", Unary),
    ("/etcdserverpb.Lease/LeaseKeepAlive", BidiStream),
    ("/etcdserverpb.Lease/LeaseLeases", Unary),
    ("/etcdserverpb.Lease/LeaseRevoke", Unary),
    ("/etcdserverpb.Lease/LeaseTimeToLive", Unary),
    ("/etcdserverpb.Maintenance/Alarm", Unary),
    ("/etcdserverpb.Maintenance/Defragment", Unary),
    ("/etcdserverpb.Maintenance/Downgrade", Unary),
    ("/etcdserverpb.Maintenance/Hash", Unary),
    ("/etcdserverpb.Maintenance/HashKV", Unary),
    ("/etcdserverpb.Maintenance/MoveLeader", Unary),
    ("/etcdserverpb.Maintenance/Snapshot", ServerStream),
    ("/etcdserverpb.Maintenance/Status", Unary),
    ("/etcdserverpb.Watch/Watch", BidiStream),
    ("/grpc.health.v1.Health/Check", Unary),
    ("/grpc.health.v1.Health/List", Unary),
    ("/grpc.health.v1.Health/Watch", ServerStream),
    ("/v3electionpb.Election/Campaign", Unary),
    ("/v3electionpb.Election/Leader", Unary),
    ("/v3electionpb.Election/Observe", ServerStream),
    ("/v3electionpb.Election/Proclaim", Unary),
    ("/v3electionpb.Election/Resign", Unary),
    ("/v3lockpb.Lock/Lock", Unary),
    ("/v3lockpb.Lock/Unlock", Unary),
];

/// Go's names for the gRPC status codes, indexed by code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
const OK: usize = 0;
const CANCELED: usize = 1;
const UNKNOWN: usize = 2;

const MILLI: u64 = 1_000_000;
/// Bucket bounds for the handling time, in nanoseconds.
const HANDLING_BUCKETS: &[u64] = &[
    5 * MILLI,
    10 * MILLI,
    25 * MILLI,
    50 * MILLI,
    100 * MILLI,
    250 * MILLI,
    500 * MILLI,
    1_000 * MILLI,
    2_500 * MILLI,
    5_000 * MILLI,
    10_000 * MILLI,
];

/// Number of client version slots. The last slot counts all other versions.
const VERSIONS_MAX: usize = 32;
const VERSION_BYTES_MAX: usize = 64;
const OTHER_VERSIONS: &str = "other";

#[derive(Debug, Default)]
struct MethodCounters {
    started: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    seconds: Option<Histogram>,
}

/// Request counts for one client version: unary, then streaming.
#[derive(Debug, Default)]
struct ClientCounters {
    version: OnceLock<Box<str>>,
    requests: [AtomicU64; 2],
}

/// The gRPC counters of one server.
#[derive(Debug)]
pub(crate) struct Rpcs {
    methods: Box<[MethodCounters]>,
    clients: [ClientCounters; VERSIONS_MAX],
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    /// A unary request that takes longer is logged.
    slow_threshold: Duration,
    slow_lines: LineLimit,
    pub(crate) slowest: Slowest,
    pub(super) tracer: Option<Arc<Tracer>>,
}

/// A request in progress. Dropping it before it ends counts it as cancelled by the client.
#[derive(Debug)]
pub(crate) struct Call {
    rpcs: Arc<Rpcs>,
    method: usize,
    started: Instant,
    timeline: Timeline,
    sampled: Option<TraceContext>,
    has_sent: bool,
    has_ended: bool,
}

fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

impl Rpcs {
    /// With `extensive`, records a latency histogram per method. A unary request that takes longer than
    /// `slow_threshold` is logged.
    pub(crate) fn new(extensive: bool, slow_threshold: Duration) -> Self {
        let method = |_| MethodCounters {
            seconds: extensive.then(|| Histogram::new(HANDLING_BUCKETS)),
            ..MethodCounters::default()
        };
        Self {
            methods: METHODS.iter().map(method).collect(),
            clients: Default::default(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            slow_threshold,
            slow_lines: LineLimit::default(),
            slowest: Slowest::new(),
            tracer: None,
        }
    }

    /// Starts counting a request and its messages. Returns `None` unless it is a gRPC request to a known method.
    pub(crate) fn begin(self: &Arc<Self>, request: &mut Request<Body>) -> Option<Call> {
        let is_grpc = request.version() == Version::HTTP_2
            && request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let path = request.uri().path();
        let index = if is_grpc { METHODS.binary_search_by(|(method, _)| (*method).cmp(path)).ok() } else { None };
        let method = index?;
        let counters = &self.methods[method];
        count(&counters.started, 1);
        self.on_client(METHODS[method].1, request.headers());
        let started = Instant::now();
        let timeline = Timeline::new(request.extensions().get().copied(), started);
        request.extensions_mut().insert(timeline.clone());
        let sampled = self.tracer.as_ref().and_then(|tracer| tracer.sample(request.headers()));
        let call =
            Call { rpcs: Arc::clone(self), method, started, timeline, sampled, has_sent: false, has_ended: false };
        let rpcs = Arc::clone(self);
        *request.body_mut() = Body::new(CountedRequest::new(std::mem::take(request.body_mut()), rpcs, method));
        Some(call)
    }

    fn on_client(&self, kind: Kind, headers: &HeaderMap) {
        let version =
            match header::find(headers, "client-api-version").map(|value| std::str::from_utf8(value.as_bytes())) {
                None => Some("unknown"),
                Some(Ok(version)) => {
                    Some(version).filter(|text| text.len() <= VERSION_BYTES_MAX && *text != OTHER_VERSIONS)
                }
                // The whole request will be rejected.
                Some(Err(_)) => return,
            };
        let (others, slots) = self.clients.split_last().expect("the last slot is for other versions");
        let claim_or_match = |slot: &&ClientCounters| {
            version.is_some_and(|version| **slot.version.get_or_init(|| version.into()) == *version)
        };
        let slot = slots.iter().find(claim_or_match).unwrap_or(others);
        count(&slot.requests[usize::from(kind != Unary)], 1);
    }

    /// Adds all gRPC metrics to a scrape.
    pub(super) fn add(&self, out: &mut Families) {
        let each = || self.methods.iter().zip(METHODS);
        type Get = fn(&MethodCounters) -> &AtomicU64;
        let simple: [(&str, &str, Get); 3] = [
            ("grpc_server_started_total", "Total number of RPCs started.", |method| &method.started),
            ("grpc_server_msg_received_total", "Total gRPC messages received.", |method| &method.received),
            ("grpc_server_msg_sent_total", "Total gRPC messages sent.", |method| &method.sent),
        ];
        for (name, help, counter) in simple {
            let mut series = out.counters(name, help);
            let counts = each().map(|(method, descriptor)| (descriptor, load(counter(method))));
            counts.filter(is_exported).for_each(|(descriptor, count)| series.count(&labels(descriptor), count));
        }
        let mut series = out.counters("grpc_server_handled_total", "Total number of RPCs completed, by status code.");
        for (method, descriptor) in each() {
            for (code, handled) in CODES.iter().zip(&method.handled) {
                let [kind, service, name] = labels(descriptor);
                if is_exported(&(descriptor, load(handled))) {
                    series.count(&[("grpc_code", code), name, service, kind], load(handled));
                }
            }
        }
        let mut series = out.histograms("grpc_server_handling_seconds", "Latency of RPCs from start to completion.");
        for (method, descriptor) in each() {
            let completed = method.handled.iter().map(load).sum();
            if let Some(seconds) = method.seconds.as_ref().filter(|_| is_exported(&(descriptor, completed))) {
                series.histogram(&labels(descriptor), SECONDS, seconds);
            }
        }
        let (name, help) =
            ("etcd_network_client_grpc_received_bytes_total", "Total message bytes received from gRPC clients.");
        out.counter(name, help, load(&self.received_bytes));
        let (name, help) = ("etcd_network_client_grpc_sent_bytes_total", "Total message bytes sent to gRPC clients.");
        out.counter(name, help, load(&self.sent_bytes));
        let mut series = out.counters("etcd_server_client_requests_total", "Total requests by client API version.");
        for (index, clients) in self.clients.iter().enumerate() {
            let version =
                if index + 1 == VERSIONS_MAX { Some(OTHER_VERSIONS) } else { clients.version.get().map(|v| &**v) };
            for (kind, requests) in ["unary", "stream"].iter().zip(&clients.requests) {
                if let Some(version) = version.filter(|_| load(requests) > 0) {
                    series.count(&[("client_api_version", version), ("type", kind)], load(requests));
                }
            }
        }
    }
}

/// Whether a method's series is exported. etcd exports the Lock and Election series only once they are non-zero.
fn is_exported(((path, _), count): &(&(&'static str, Kind), u64)) -> bool {
    *count > 0 || !path.starts_with("/v3")
}

fn labels((path, kind): &(&'static str, Kind)) -> [(&'static str, &'static str); 3] {
    let (service, method) = path.trim_start_matches('/').split_once('/').expect("a path has a service and a method");
    [("grpc_type", kind.label()), ("grpc_service", service), ("grpc_method", method)]
}

impl Call {
    /// Wraps the response to count its messages and its final status.
    pub(crate) fn on_response(mut self, response: Response<Body>) -> Response<Body> {
        if let Some(code) = status_code(response.headers()) {
            self.end(code);
            return response;
        }
        response.map(|body| Body::new(CountedResponse::new(body, self)))
    }

    fn on_sent(&mut self, bytes: u64) {
        self.has_sent = true;
        count(&self.rpcs.methods[self.method].sent, 1);
        count(&self.rpcs.sent_bytes, bytes);
        // The handler has finished. The status is the same whether or not the client reads the whole response.
        if METHODS[self.method].1 == Unary {
            self.end(OK);
        }
    }

    fn end(&mut self, code: usize) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        let method = &self.rpcs.methods[self.method];
        // A unary request always counts one sent message, even if it fails.
        if METHODS[self.method].1 == Unary && !self.has_sent {
            count(&method.sent, 1);
        }
        count(&method.handled[code], 1);
        let (duration, (path, kind)) = (self.started.elapsed(), METHODS[self.method]);
        if let Some(seconds) = &method.seconds {
            seconds.observe(duration);
        }
        if let (Some(tracer), Some(context)) = (&self.rpcs.tracer, self.sampled) {
            let time = self.started..self.started + duration;
            let timeline = self.timeline.clone();
            tracer.record(TracedRequest { context, path, code: (code as i32).into(), time, timeline });
        }
        if kind != Unary || self.timeline.is_throttled() {
            return;
        }
        // Lock and Election calls block by design.
        if !path.starts_with("/v3") {
            let ended = self.started + duration;
            let timeline = self.timeline.clone();
            self.rpcs.slowest.offer(SlowRequest { path, result: CODES[code], duration, ended, timeline });
        }
        if duration > self.rpcs.slow_threshold && self.rpcs.slow_lines.admit(duration) {
            let (phases, hint) = self.timeline.explain(self.started + duration);
            let remote = self.timeline.client().map(|address| address.to_string());
            // The message and field names are etcd's.
            tracing::warn!("time spent" = ?duration, remote, "response type" = path, result = CODES[code], phases, hint, "request stats");
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(CANCELED);
    }
}

/// The gRPC status code in headers or trailers, if present.
fn status_code(headers: &HeaderMap) -> Option<usize> {
    let status = header::find(headers, "grpc-status")?;
    let code = status.to_str().ok().and_then(|text| text.parse().ok());
    Some(code.filter(|code| *code < CODES.len()).unwrap_or(UNKNOWN))
}

#[cfg(test)]
mod tests;
