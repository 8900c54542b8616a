//! The HTTP endpoints for health checks and metrics.

use std::fmt::Write as _;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use detcd_proto::etcdserverpb as pb;
use http::{Method, StatusCode};
use serde_json::json;
use tonic::Code;

use super::grpc::Server;
use crate::service::{Stats, Upstream as _};
use crate::state::Caller;

const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
const METRICS_TYPE: [(&str, &str); 1] = [("content-type", prometheus::TEXT_FORMAT)];

pub(super) async fn handle(server: &Server, request: Request) -> Response {
    let (head, _) = request.into_parts();
    match head.uri.path() {
        "/health" | "/proxy/health" if head.method != Method::GET => {
            (StatusCode::METHOD_NOT_ALLOWED, [("allow", "GET")], "Method Not Allowed\n").into_response()
        }
        "/health" | "/proxy/health" => health(server).await,
        "/metrics" => match Box::pin(server.cluster.pool.get("/metrics")).await {
            Ok(response) => (response.status(), METRICS_TYPE, Body::new(response.into_body())).into_response(),
            Err(error) => {
                let text =
                    format!("failed to fetch a member's metrics: {error}; check --endpoints and the TLS flags\n");
                (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
            }
        },
        "/proxy/metrics" => (METRICS_TYPE, metrics(&server.proxy.stats())).into_response(),
        _ => (StatusCode::NOT_FOUND, "404 page not found\n").into_response(),
    }
}

/// A linearizable read. A member checks permissions after ReadIndex, so a denial also proves a quorum.
async fn health(server: &Server) -> Response {
    let read = server.cluster.range(Caller::default(), pb::RangeRequest { key: "a".into(), ..Default::default() });
    let error = match tokio::time::timeout(HEALTH_TIMEOUT, read).await {
        Ok(Err(status)) if !matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument) => {
            status.message().to_owned()
        }
        Ok(_) if server.is_overloaded() => "grpc-proxy: too many requests or streams".to_owned(),
        Ok(_) => return r#"{"health":"true","reason":""}"#.into_response(),
        Err(_) => "context deadline exceeded".to_owned(),
    };
    let body = json!({ "health": "false", "reason": format!("GET ERROR:{error}") });
    (StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n")).into_response()
}

fn metrics(stats: &Stats) -> String {
    let mut text = prometheus::TextEncoder::new().encode_to_string(&prometheus::gather()).unwrap_or_default();
    // The types are etcd's.
    for (name, kind, value, help) in [
        ("etcd_grpc_proxy_watchers_coalescing_total", "gauge", stats.coalesced_watchers, "Coalesced watchers."),
        ("etcd_grpc_proxy_events_coalescing_total", "counter", stats.coalesced_responses, "Coalesced responses."),
        ("etcd_grpc_proxy_cache_keys_total", "gauge", stats.cache_entries, "Cached ranges."),
        ("etcd_grpc_proxy_cache_hits_total", "gauge", stats.cache_hits, "Cache hits."),
        ("etcd_grpc_proxy_cache_misses_total", "gauge", stats.cache_misses, "Cache misses."),
        ("detcd_grpc_proxy_watch_queued_bytes", "gauge", stats.queued_bytes, "Size of unsent watch responses."),
    ] {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
    }
    text
}
