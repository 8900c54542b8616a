//! What a member's ports do while it waits for a good copy of its store, or to join its cluster.
//!
//! It is alive but not ready, so an orchestrator neither kills it nor sends it clients. The client port speaks only
//! HTTP/1: a gRPC client fails to connect and uses another member, instead of sending writes that it cannot retry.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use detcd_io::boot::execute::BootError;
use detcd_io::memory::process::Reservation;
use detcd_io::repair::{FetchError, FetchRequest, PeerState, StateRequest, StoreSource};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::Metadata;
use detcd_services::auto_cluster::Agent;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::sync::{Notify, mpsc};

use crate::http::text;
use crate::member::listeners::ClientListener;
use crate::peer::repair;
use crate::peer::repair_tokens::RepairTokens;
use crate::peer::starting::Starting;
use crate::platform::systemd::{ServiceManager, Stage};
use crate::telemetry::metrics::{auto_cluster, store_health};
use crate::transport::connection_limit::{ConnectionSlot, Listener};
use crate::transport::dialer::Dialer;
use crate::transport::sockets::Accepted;

/// A probe's connection is closed after this time, whatever it does.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// What a connection may allocate for its request.
const CONNECTION_BYTES: usize = 32 << 10;

/// Fetches stores over the peer transport.
pub(super) struct PeerSource<'a> {
    pub(super) dialer: &'a Dialer,
    pub(super) starting: &'a Starting,
    pub(super) manager: &'a ServiceManager,
    pub(super) tokens: RepairTokens,
    /// Notified when a repair starts.
    pub(super) started: &'a Notify,
}

impl StoreSource for PeerSource<'_> {
    async fn fetch(&self, url: &str, request: FetchRequest) -> Result<mpsc::Receiver<Bytes>, FetchError> {
        repair::fetch(self.dialer, &self.tokens, url, request).await
    }

    async fn state(&self, url: &str, requester: Metadata, request: StateRequest) -> Result<PeerState, FetchError> {
        repair::state(self.dialer, &self.tokens, url, requester, request).await
    }

    fn on_repair_started(&self, cause: &BootError) {
        self.starting.repairing(self.tokens.clone());
        self.manager.enter(Stage::Starting(if cause.needs_new_wal() {
            "repairing the WAL"
        } else {
            "repairing the store"
        }));
        self.started.notify_one();
    }
}

/// What the member is waiting for.
#[derive(Clone)]
pub(super) enum Waiting {
    /// A store, after this many earlier repairs.
    Repair(u64),
    Admission(Arc<Agent<Lmdb>>),
}

/// Responds to probes until it is cancelled.
pub(super) async fn serve_probes(clients: &[ClientListener], monitors: &[Listener], waiting: Waiting) -> Infallible {
    let listeners = clients.iter().map(|(_, listener)| (listener, true));
    let waiting = &waiting;
    let mut accept_loops = Vec::new();
    for (listener, is_client_port) in listeners.chain(monitors.iter().map(|listener| (listener, false))) {
        accept_loops.push(listener.serve_meanwhile(move |accepted, slot| {
            let connection = serve_connection((accepted, slot), is_client_port, waiting.clone());
            tokio::time::timeout(CONNECTION_TIMEOUT, connection).map(drop)
        }));
    }
    join_all(accept_loops).await;
    std::future::pending().await
}

async fn serve_connection((accepted, _slot): (Accepted, ConnectionSlot), is_client_port: bool, waiting: Waiting) {
    let _buffers = Reservation::new(CONNECTION_BYTES);
    let Some(socket) = accepted.open().await else { return };
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().keep_alive(false).max_buf_size(CONNECTION_BYTES / 2);
    let builder = if is_client_port { builder.http1_only() } else { builder };
    let service = service_fn(move |request| std::future::ready(Ok::<_, Infallible>(respond(&request, &waiting))));
    let _ = builder.serve_connection(TokioIo::new(socket), service).await;
}

fn respond(request: &Request<Incoming>, waiting: &Waiting) -> Response<Body> {
    let unavailable = |body: &str| text(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"));
    match (request.uri().path(), waiting) {
        ("/livez", _) => text(StatusCode::OK, "ok\n".to_owned()),
        ("/health", Waiting::Admission(_)) => unavailable(r#"{"health":"false","reason":"NOT A MEMBER"}"#),
        ("/metrics", Waiting::Admission(agent)) => {
            text(StatusCode::OK, auto_cluster::render_while_waiting(agent.stats()))
        }
        ("/survivors", Waiting::Admission(agent)) => {
            agent.ranking().map_or_else(|| unavailable(&agent.status()), |ranking| text(StatusCode::OK, ranking))
        }
        (_, Waiting::Admission(agent)) => unavailable(&format!("[-]membership failed: {}", agent.status())),
        ("/metrics", &Waiting::Repair(repairs)) => text(StatusCode::OK, store_health::render_while_repairing(repairs)),
        ("/health", _) => unavailable(r#"{"health":"false","reason":"STORE CORRUPT"}"#),
        _ => unavailable("[-]data_corruption failed: the WAL or the store is corrupt and is being repaired"),
    }
}
