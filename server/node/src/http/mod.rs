//! The plain HTTP endpoints for clients and peers: version, health and metrics.
//!
//! Paths, bodies and status codes match etcd (`docs/reference/http.md`). A gRPC request for an unknown method gets a
//! gRPC error.
//!
//! - [`access`]: host whitelist and CORS
//! - [`invalid_grpc`]: malformed gRPC requests
//! - [`paths`]: responses sent before routing
//! - [`status_page`]: the HTML status page
//! - [`vars`]: the path `/debug/vars`

pub(crate) mod access;
mod invalid_grpc;
pub(crate) mod paths;
mod status_page;
mod vars;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{self, RawQuery, State};
use axum::http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::routing::{any, get};
use detcd_common::program::VERSION;
use detcd_core::command::{AlarmKind, RangeRequest};
use detcd_core::health::{Assessment, Cause};
use detcd_io::clock::Instant;
use detcd_io::store::backend::Backend;
use detcd_services::context::ServerContext;
use detcd_services::reply::Ranges;
use detcd_services::request::caller::Caller;

use self::access::Access;
use self::paths::Port;
use crate::grpc::services::GrpcServices;
use crate::telemetry::metrics::Metrics;

/// How long `/readyz` waits for this member's WAL. By then, a disk that hangs has been reported as such.
const WAL_WAIT_ELECTION_TIMEOUTS: u32 = 4;
const WAL_POLL_INTERVAL: Duration = Duration::from_millis(5);

const TEXT: &str = "text/plain; charset=utf-8";

struct ClientState<B> {
    member: ServerContext<B>,
    metrics: Metrics,
}

impl<B> Clone for ClientState<B> {
    fn clone(&self) -> Self {
        Self { member: self.member.clone(), metrics: self.metrics.clone() }
    }
}

impl<B: Backend> Clone for PeerState<B> {
    fn clone(&self) -> Self {
        Self { member: self.member.clone() }
    }
}

struct PeerState<B> {
    member: ServerContext<B>,
}

/// The client HTTP routes, on the gRPC port or on a separate one (`--listen-client-http-urls`).
pub(crate) fn client_router<B: Backend>(
    member: ServerContext<B>,
    metrics: Metrics,
    access: Arc<Access>,
    optional: Router,
    grpc: Option<Arc<GrpcServices>>,
) -> Router {
    let serves_grpc = grpc.is_some();
    client_routes(ClientState { member, metrics })
        .merge(optional)
        .fallback(async move |request: Request<Body>| {
            let is_meant_for_grpc = |grpc: &Arc<GrpcServices>| grpc.has_path(request.uri().path());
            if access::is_grpc_request(&request) && grpc.as_ref().is_some_and(is_meant_for_grpc) {
                return invalid_grpc::on_grpc_port(&request);
            }
            page_not_found().await
        })
        .layer(middleware::from_fn(move |request: Request<Body>, next| {
            let admission = match serves_grpc && invalid_grpc::claims_grpc(&request) {
                true => Err(Box::new(invalid_grpc::on_shared_port(&request))),
                false => access.admit(&request),
            };
            async move {
                match admission {
                    Ok(cors) => cors.apply(respond_before_routing(request, next, Port::Client).await),
                    Err(response) => *response,
                }
            }
        }))
}

/// Go's profiler routes for `--enable-pprof`. They return an error in the form that `go tool pprof` prints.
pub(crate) fn profiler_router() -> Router {
    let handler = any(async || {
        let message = "detcd has no Go runtime to profile. For CPU: perf record -g -p PID. For memory: process_resident_memory_bytes in /metrics\n";
        let mut response = text(StatusCode::NOT_IMPLEMENTED, message.to_owned());
        response.headers_mut().insert("x-go-pprof", HeaderValue::from_static("1"));
        response
    });
    let paths = ["/debug/pprof", "/debug/pprof/", "/debug/pprof/{*profile}"];
    paths.into_iter().fold(Router::new(), |router, path| router.route(path, handler.clone()))
}

/// The fallback for a gRPC-only port, used when HTTP is served on separate ports.
pub(crate) fn grpc_only_router() -> Router {
    Router::new().fallback(async |request: Request<Body>| invalid_grpc::on_grpc_port(&request))
}

/// The routes of a `--listen-metrics-urls` port.
pub(crate) fn metrics_router<B: Backend>(member: ServerContext<B>, metrics: Metrics) -> Router {
    monitoring_routes()
        .route("/", get(status_page::page::<B>).fallback(page_not_found))
        .with_state(ClientState { member, metrics })
        .fallback(page_not_found)
        .layer(middleware::from_fn(|request, next| respond_before_routing(request, next, Port::Metrics)))
}

fn client_routes<B: Backend>(state: ClientState<B>) -> Router {
    let member = state.member.clone();
    monitoring_routes().route("/debug/vars", any(debug_vars::<B>)).with_state(state).merge(peer_routes(member))
}

/// Health checks and metrics.
fn monitoring_routes<B: Backend>() -> Router<ClientState<B>> {
    let health = Router::new().route("/health", any(health::<B>));
    health.merge(LIVEZ.router()).merge(READYZ.router()).route("/metrics", any(scrape::<B>))
}

async fn respond_before_routing(request: Request<Body>, next: Next, port: Port) -> Response<Body> {
    match paths::early_response(&request, port) {
        Some(response) => response,
        None => next.run(request).await,
    }
}

/// The general routes of a peer port, and its fallback.
pub(crate) fn peer_router<B: Backend>(member: ServerContext<B>) -> Router {
    peer_routes(member).fallback(not_found)
}

fn peer_routes<B: Backend>(member: ServerContext<B>) -> Router {
    Router::new().route("/version", any(version::<B>)).with_state(PeerState { member })
}

/// Builds a response like Go's `http.Error`.
pub(crate) fn text(status: StatusCode, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

async fn page_not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

async fn not_found(uri: Uri, headers: HeaderMap) -> Response<Body> {
    let is_grpc = headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    if is_grpc {
        let path = uri.path().trim_start_matches('/');
        let service = path.rsplit_once('/').map_or("", |(service, _)| service);
        return tonic::Status::unimplemented(format!("unknown service {service}")).into_http();
    }
    page_not_found().await
}

/// Returns a 405 response unless the method is GET. Like etcd, it sets `Allow`.
fn require_get(method: &Method) -> Option<Response<Body>> {
    if method == Method::GET {
        return None;
    }
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    Some(response)
}

async fn version<B: Backend>(State(state): State<PeerState<B>>, method: Method) -> Response<Body> {
    if let Some(response) = require_get(&method) {
        return response;
    }
    let cluster = state.member.store().membership().cluster_version();
    let storage = state.member.store().storage_version();
    let body = format!(
        "{{\"etcdserver\":\"{VERSION}\",\"etcdcluster\":\"{}\",\"storage\":\"{}\"}}",
        cluster.map_or_else(|| "not_decided".to_owned(), |version| version.to_string()),
        storage.map_or_else(|| "3.5.0".to_owned(), |version| version.to_string()),
    );
    let mut response = Response::new(Body::from(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// All values of the query parameter `name`.
fn parameters<'a>(query: Option<&'a str>, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = query.unwrap_or_default().split('&');
    pairs.filter_map(move |pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })
}

async fn health<B: Backend>(
    State(state): State<ClientState<B>>,
    method: Method,
    RawQuery(query): RawQuery,
) -> Response<Body> {
    if let Some(response) = require_get(&method) {
        return response;
    }
    let serializable = parameters(query.as_deref(), "serializable").next() == Some("true");
    let excluded: Vec<&str> = parameters(query.as_deref(), "exclude").collect();
    let reason = if let Some(alarm) = active_alarm(&state.member, &excluded) {
        Some(format!("ALARM {alarm}"))
    } else if !serializable && state.member.driver().state().leader().is_none() {
        Some("RAFT NO LEADER".to_owned())
    } else {
        probe(&state.member, serializable).await.err().map(|error| format!("RANGE ERROR:{error}"))
    };
    state.metrics.on_health(reason.is_none());
    let Some(reason) = reason else {
        let mut response = Response::new(Body::from("{\"health\":\"true\",\"reason\":\"\"}"));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
        return response;
    };
    let body = serde_json::json!({ "health": "false", "reason": reason });
    text(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
}

async fn debug_vars<B: Backend>(State(state): State<ClientState<B>>, method: Method) -> Response<Body> {
    if let Some(response) = require_get(&method) {
        return response;
    }
    let mut response = Response::new(Body::from(vars::render(&state.member)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}

/// The name of an active alarm that is not excluded.
fn active_alarm<B: Backend>(member: &ServerContext<B>, excluded: &[&str]) -> Option<&'static str> {
    member.store().alarms().iter().map(|alarm| alarm_name(alarm.kind)).find(|name| !excluded.contains(name))
}

const fn alarm_name(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
        AlarmKind::None | AlarmKind::Unknown(_) => "UNKNOWN",
    }
}

/// Reads at most one key, as a client would.
async fn probe<B: Backend>(member: &ServerContext<B>, serializable: bool) -> Result<(), String> {
    let key = bytes::Bytes::from_static(b"\0");
    let request = RangeRequest { key, limit: 1, keys_only: true, serializable, ..Default::default() };
    Ranges::new(member)
        .range(&Caller::MEMBER, &request, None)
        .await
        .map(drop)
        .map_err(|status| status.message().to_owned())
}

/// Drains and upgrades take a ready member for a part of the quorum. A read does not prove that, because it does not
/// wait for this member's disk. So the check also waits until the WAL has what was read, as those of a quorum already
/// do. As on etcd, the prober's timeout then decides whether the disk is too slow.
async fn check_part_of_quorum<B: Backend>(member: &ServerContext<B>) -> Result<(), String> {
    let check_disk = || match member.diverter().assessment() {
        Assessment { has_hung_disk: true, cause: Some(cause), .. } => Err(describe_sickness(cause)),
        _ => Ok(()),
    };
    check_disk()?;
    // A stalled member tries too, as in etcd, because it may recover before the caller gives up.
    let read = probe(member, false).await;
    read.map_err(|error| member.diverter().assessment().cause.map_or(error, describe_sickness))?;

    let state = member.driver().state();
    let applied = state.applied();
    let deadline = Instant::now() + member.limits().election_timeout() * WAL_WAIT_ELECTION_TIMEOUTS;
    while state.persisted() < applied && Instant::now() < deadline {
        tokio::time::sleep(WAL_POLL_INTERVAL).await;
        check_disk()?;
    }
    Ok(())
}

/// The checks of `/livez` and `/readyz`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    DiskSpace,
    ReachedByPeers,
}

impl Check {
    const fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::DiskSpace => "disk_space",
            Self::ReachedByPeers => "reached_by_peers",
        }
    }

    async fn run<B: Backend>(self, member: &ServerContext<B>) -> Result<(), String> {
        match self {
            Self::DataCorruption if member.store().alarms().any(AlarmKind::Corrupt) => {
                Err("alarm activated: CORRUPT".to_owned())
            }
            Self::DataCorruption if member.driver().state().store_health().is_corrupt() => {
                Err("the store is corrupt".to_owned())
            }
            // A member with data stays ready on a full disk, because clients need it to read and to delete.
            Self::DiskSpace if member.driver().state().is_disk_full() && member.store().current() <= 1 => {
                Err("no disk space for the first write".to_owned())
            }
            Self::ReachedByPeers if member.driver().state().awaits_peers.load(std::sync::atomic::Ordering::Relaxed) => {
                Err("not all running members have connected to this one yet".to_owned())
            }
            Self::DataCorruption | Self::DiskSpace | Self::ReachedByPeers => Ok(()),
            Self::SerializableRead => probe(member, true).await,
            Self::LinearizableRead => check_part_of_quorum(member).await,
            Self::NonLearner => {
                let id = member.identity().member;
                let learner = member.store().membership().get(id).is_some_and(|member| member.is_learner);
                if learner { Err("not supported for learner".to_owned()) } else { Ok(()) }
            }
        }
    }
}

fn describe_sickness(cause: Cause) -> String {
    format!("this member is sick ({}): {}", cause.name(), cause.description())
}

async fn run_checks<B: Backend>(
    state: &ClientState<B>,
    kind: &'static str,
    checks: &[Check],
    excluded: &[&str],
    query: Option<&str>,
) -> Response<Body> {
    let verbose = parameters(query, "verbose").next().is_some();
    let mut report = String::new();
    let mut failed = false;
    for check in checks.iter().filter(|check| !excluded.contains(&check.name())) {
        let result = check.run(&state.member).await;
        // The metrics and a healthy member list exactly etcd's checks.
        if !matches!(check, Check::DiskSpace | Check::ReachedByPeers) {
            state.metrics.on_check(kind, check.name(), result.is_ok());
        } else if result.is_ok() {
            continue;
        }
        match result {
            Ok(()) => writeln!(report, "[+]{} ok", check.name()).expect("writing to a String cannot fail"),
            Err(error) => {
                failed = true;
                writeln!(report, "[-]{} failed: {error}", check.name()).expect("writing to a String cannot fail");
            }
        }
    }
    if failed {
        return text(StatusCode::SERVICE_UNAVAILABLE, format!("{report}\n"));
    }
    // A slow member stays ready, because it still serves.
    if let Some(cause) = state.member.diverter().assessment().cause.filter(|_| kind == READYZ.kind) {
        writeln!(report, "warn: {}", describe_sickness(cause)).expect("writing to a String cannot fail");
    }
    text(StatusCode::OK, if verbose { format!("{report}ok\n") } else { "ok\n".to_owned() })
}

/// The checks of one endpoint. Its path runs all of them, and a subpath runs the named one.
#[derive(Clone, Copy, Debug)]
struct Checks {
    kind: &'static str,
    all: &'static [Check],
}

const LIVEZ: Checks = Checks { kind: "livez", all: &[Check::SerializableRead] };
const READYZ: Checks = Checks {
    kind: "readyz",
    all: &[
        Check::DataCorruption,
        Check::SerializableRead,
        Check::LinearizableRead,
        Check::NonLearner,
        Check::DiskSpace,
        Check::ReachedByPeers,
    ],
};

impl Checks {
    async fn handle<B: Backend>(
        self,
        state: ClientState<B>,
        name: Option<String>,
        method: Method,
        query: Option<String>,
    ) -> Response<Body> {
        if let Some(response) = require_get(&method) {
            return response;
        }
        let Some(name) = name else {
            let excluded: Vec<&str> = parameters(query.as_deref(), "exclude").collect();
            return run_checks(&state, self.kind, self.all, &excluded, query.as_deref()).await;
        };
        match self.all.iter().find(|check| check.name() == name) {
            // `exclude` does not apply to a check that is requested by name.
            Some(check) => run_checks(&state, self.kind, &[*check], &[], query.as_deref()).await,
            None => page_not_found().await,
        }
    }

    /// Routes the endpoint and its subpaths.
    fn router<B: Backend>(self) -> Router<ClientState<B>> {
        let root = move |State(state), method, RawQuery(query)| self.handle::<B>(state, None, method, query);
        let single = move |State(state), extract::Path(name), method, RawQuery(query)| {
            self.handle::<B>(state, Some(name), method, query)
        };
        let path = format!("/{}", self.kind);
        Router::new().route(&path, any(root)).route(&format!("{path}/{{check}}"), any(single))
    }
}

async fn scrape<B: Backend>(State(state): State<ClientState<B>>) -> Response<Body> {
    let mut response = Response::new(Body::from(state.metrics.render(&state.member).await));
    let format = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(format));
    response
}
