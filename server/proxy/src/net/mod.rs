//! The proxies on a real machine.
//!
//! - `flags`: the command lines
//! - `dial`, `tls`: endpoints, DNS discovery and TLS settings
//! - `gateway`: the TCP gateway
//! - `wire`: gRPC framing
//! - `health`, `pool`: health checks and connections to members
//! - `namespace`, `cluster`: typed calls to the cluster
//! - `account`: the proxy's own user
//! - `registry`: endpoint auto-sync and the proxy's own registration
//! - `grpc`, `monitor`: the gRPC and HTTP handlers

mod account;
mod cluster;
mod dial;
mod flags;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gateway;
mod grpc;
mod health;
mod monitor;
mod namespace;
mod pool;
mod registry;
mod renewals;
mod tls;
mod wire;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use detcd_io::boot::url::Url;
use detcd_node::frontend::{self, Keepalive, Port};

use self::account::Account;
use self::cluster::Cluster;
pub use self::flags::Flags;
use self::grpc::{CONNECTION_STREAMS_MAX, Server};
use self::pool::Pool;
use self::registry::Registry;
use crate::service::Proxy;
use crate::state::Limits;

/// Renewals of one lease wait up to this long to be coalesced.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// A member fragments watch responses at its request limit plus this overhead.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Runs the proxy or the gateway until the process is killed.
///
/// # Errors
/// Startup failed.
pub fn run(flags: &Flags) -> Result<Infallible, String> {
    let serve = async {
        if flags.is_gateway { gateway::start(flags).await } else { start(flags).await }?;
        frontend::notify_ready();
        std::future::pending().await
    };
    frontend::block_on(serve).map_err(|error| format!("failed to start threads: {error}; raise ulimit -u"))?
}

async fn start(flags: &Flags) -> Result<(), String> {
    if !flags.text("experimental-leasing-prefix").is_empty() {
        return Err(
            "--experimental-leasing-prefix is not supported, and ignoring it would let other proxies serve stale \
                    linearizable reads; remove it from all proxies"
                .to_owned(),
        );
    }
    for flag in ["enable-pprof", "experimental-enable-grpc-logging"].into_iter().filter(|flag| flags.boolean(flag)) {
        tracing::warn!(flag, "ignoring an unsupported flag");
    }
    let (registry, (tls, protocol)) = (Registry::new(flags)?, tls::listener(flags)?);
    let address = flags.text("listen-addr");
    let port = Port::bind("client", &dial::listen_url(address, tls.is_some())?, tls.as_ref(), &protocol).await?;
    tracing::info!(address, "listening for gRPC proxy client requests");
    let cluster = Arc::new(Cluster::new(Pool::new(flags).await?, flags));
    let account = Arc::new(Account::new(Arc::clone(&cluster), flags)?);
    let limits = Limits { fragment_bytes: cluster.pool.send_bytes_max + GRPC_OVERHEAD_BYTES, ..Limits::default() };
    let proxy = Proxy::new(Arc::<Cluster>::clone(&cluster), limits, RENEWAL_INTERVAL);
    tokio::spawn(Arc::clone(&cluster).close_idle_streams());
    tokio::spawn(registry::sync_endpoints(Arc::clone(&account), flags.duration("endpoints-auto-sync-interval")));
    tokio::spawn(registry.clone().stay_registered(Arc::clone(&account)));
    let server = Arc::new(Server::new(account, proxy, registry, flags));
    let streams_max = u32::try_from(flags.integer("max-concurrent-streams")).ok().filter(|max| *max > 0);
    if !flags.text("metrics-addr").is_empty() {
        let url = Url::parse(flags.text("metrics-addr"))
            .map_err(|error| format!("--metrics-addr: {error}; use http://HOST:PORT"))?;
        let port = Port::bind("metrics", &url, tls.as_ref(), &protocol).await?;
        let server = Arc::clone(&server);
        let router = Router::new().fallback(async move |request: Request| monitor::handle(&server, request).await);
        tokio::spawn(port.serve_http(
            router,
            keepalive(flags),
            streams_max.unwrap_or(u32::MAX).min(CONNECTION_STREAMS_MAX),
        ));
        tracing::info!(address = url.as_str(), "gRPC proxy listening for metrics");
    }
    let router = Router::new().fallback(async move |request: Request| match frontend::is_grpc(&request) {
        true => server.handle(request).await,
        false => monitor::handle(&server, request).await,
    });
    // As in etcd, `--max-concurrent-streams` does not limit gRPC.
    tokio::spawn(port.serve_http(router, keepalive(flags), CONNECTION_STREAMS_MAX));
    tracing::info!(address, "started gRPC proxy");
    Ok(())
}

/// Zero selects gRPC's default.
fn keepalive(flags: &Flags) -> Keepalive {
    Keepalive {
        interval: flags
            .duration("grpc-keepalive-interval")
            .unwrap_or(Duration::from_hours(2))
            .max(Duration::from_secs(1)),
        timeout: flags.duration("grpc-keepalive-timeout").unwrap_or(Duration::from_secs(20)),
        client_interval: flags.duration("grpc-keepalive-min-time").unwrap_or(Duration::from_mins(5)),
        permits_idle_pings: flags.boolean("grpc-keepalive-permit-without-stream"),
    }
}
