//! HTTP client for a peer's member API: lease requests to the leader, learner promotion, version and KV hash.
//!
//! Each connection carries one request at a time. A few idle connections are pooled.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use detcd_common::status::{self, Refused};
use detcd_core::backup::status::PeerReport;
use detcd_core::health;
use detcd_core::ids::{Index, LeaseId};
use detcd_core::membership::{self, Version};
use detcd_io::boot::url::Url;
use detcd_io::codec::member;
use detcd_io::store::metadata_digest::MetadataDigest;
use detcd_io::wal::Metadata;
use detcd_proto::{etcdserverpb as pb, leasepb};
use detcd_services::peers::forward::{
    ForwardError, ForwardFuture, LeaseInfo, MemberClient, PeerDigest, PeerHash, Versions,
};
use detcd_services::peers::promotions::NotPromotable;
use detcd_services::peers::renewals::{Lane, Ttls};
use prost::Message as _;

use super::client::{Connection, RequestBody, full_body};
use super::members_api::{
    BACKUP_PATH, BACKUP_QUERY, CHECKPOINTS_PATH, DEFRAGMENTING_PATH, DIGEST_PATH, HASH_KV_PATH, HEALTH_PATH,
    LEARNER_LIMIT_PATH, METADATA_DIGEST_PATH, RENEW_BATCH_PATH, RenewBatchRequest, RenewBatchResponse,
};
use super::repair;
use super::repair_tokens::RepairTokens;
use super::{headers, timeouts};
use crate::transport::dialer::Dialer;

/// Maximum number of idle connections per peer URL.
const IDLE_MAX: usize = 8;
/// Maximum number of peer URLs in the pool. Beyond it, another URL's connections are closed.
const MEMBERS_MAX: usize = 64;

/// Clones share the connection pool.
#[derive(Clone)]
pub(crate) struct HttpMemberClient {
    idle: Arc<Mutex<BTreeMap<String, Vec<Connection>>>>,
    dialer: Dialer,
    repair_tokens: RepairTokens,
}

/// A request that can be sent more than once.
#[derive(Clone)]
struct PeerRequest {
    path: String,
    payload: Payload,
    /// The caller's auth token, if the peer has to verify it.
    token: Option<String>,
    /// How long to wait for the response.
    timeout: Duration,
}

/// A request's method and body.
#[derive(Clone)]
enum Payload {
    /// A GET without a body.
    Empty,
    /// A POST with a protobuf body.
    Protobuf(Bytes),
    /// A GET with a JSON body and the cluster ID header.
    Json(Bytes, HeaderValue),
}

impl PeerRequest {
    fn new(path: impl Into<String>, payload: Payload) -> Self {
        Self { path: path.into(), payload, token: None, timeout: timeouts::RESPONSE }
    }

    fn to_http(&self) -> io::Result<Request<RequestBody>> {
        let (request, body) = match &self.payload {
            Payload::Empty => (Request::get(&self.path), Bytes::new()),
            Payload::Protobuf(body) if body.is_empty() => (Request::post(&self.path), Bytes::new()),
            Payload::Protobuf(body) => {
                (Request::post(&self.path).header(CONTENT_TYPE, "application/protobuf"), body.clone())
            }
            Payload::Json(body, cluster) => {
                let request = Request::get(&self.path).header(CONTENT_TYPE, "application/json");
                (request.header(headers::CLUSTER, cluster), body.clone())
            }
        };
        let request = match &self.token {
            Some(token) => request.header(AUTHORIZATION, token),
            None => request,
        };
        request.body(full_body(body)).map_err(io::Error::other)
    }
}

impl HttpMemberClient {
    pub(crate) fn new(dialer: Dialer, repair_tokens: RepairTokens) -> Self {
        Self { idle: Arc::default(), dialer, repair_tokens }
    }

    /// Tries the URLs in order, and returns the first response.
    async fn send(&self, urls: &[String], request: &PeerRequest) -> Result<(StatusCode, Bytes), ForwardError> {
        for url in urls.iter().filter_map(|url| Url::parse(url).ok()) {
            match self.send_to(&url, request).await {
                Ok(response) => return Ok(response),
                Err(error) => {
                    tracing::debug!(url = url.as_str(), path = request.path, %error, "request to peer failed")
                }
            }
        }
        Err(ForwardError::Retry)
    }

    async fn send_to(&self, url: &Url, request: &PeerRequest) -> io::Result<(StatusCode, Bytes)> {
        let mut connection = match self.take_idle(url) {
            Some(connection) => connection,
            None => Connection::open(&self.dialer, url).await?,
        };
        let response = connection.send_and_read(request.to_http()?, request.timeout).await?;
        self.return_idle(url, connection);
        Ok(response)
    }

    fn take_idle(&self, url: &Url) -> Option<Connection> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let connections = idle.get_mut(url.as_str())?;
        connections.retain(Connection::is_open);
        connections.pop()
    }

    fn return_idle(&self, url: &Url, connection: Connection) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if MEMBERS_MAX <= idle.len() && !idle.contains_key(url.as_str()) {
            idle.pop_first();
        }
        let connections = idle.entry(url.as_str().to_owned()).or_default();
        if connections.len() < IDLE_MAX {
            connections.push(connection);
        }
    }
}

fn body_text(body: &[u8]) -> String {
    String::from_utf8_lossy(body).trim_end().to_owned()
}

fn parse_keep_alive(id: LeaseId, status: StatusCode, body: Bytes) -> Result<Option<i64>, ForwardError> {
    match status {
        StatusCode::OK => {
            let response = pb::LeaseKeepAliveResponse::decode(body).ok().filter(|response| response.id == id.0);
            response.map(|response| Some(response.ttl)).ok_or(ForwardError::Retry)
        }
        StatusCode::NOT_FOUND => Ok(None),
        // The peer is not the leader, or is lagging.
        _ => Err(ForwardError::Retry),
    }
}

fn parse_batch(count: usize, status: StatusCode, body: Bytes) -> Result<Option<Ttls>, ForwardError> {
    match (status, RenewBatchResponse::decode(body)) {
        (StatusCode::OK, Ok(RenewBatchResponse { ttls })) if ttls.len() == count => {
            Ok(Some(ttls.into_iter().map(|ttl| (0 <= ttl).then_some(ttl)).collect()))
        }
        (StatusCode::NOT_FOUND, _) => Ok(None),
        _ => Err(ForwardError::Retry),
    }
}

fn parse_time_to_live(id: LeaseId, status: StatusCode, body: Bytes) -> Result<Option<LeaseInfo>, ForwardError> {
    match status {
        StatusCode::OK => {
            let response = leasepb::LeaseInternalResponse::decode(body).ok();
            let response = response.and_then(|response| response.lease_time_to_live_response);
            let response = response.filter(|response| response.id == id.0).ok_or(ForwardError::Retry)?;
            Ok(Some(LeaseInfo { remaining_ttl: response.ttl, ttl: response.granted_ttl, keys: response.keys }))
        }
        StatusCode::NOT_FOUND => Ok(None),
        _ => Err(ForwardError::Retry),
    }
}

fn parse_promotion(status: StatusCode, body: &[u8]) -> Result<Vec<membership::Member>, ForwardError> {
    match status {
        StatusCode::OK => {
            let rows: Vec<serde_json::Value> = serde_json::from_slice(body).map_err(|_| ForwardError::Retry)?;
            let members = rows.iter().map(|row| member::decode(row.to_string().as_bytes()));
            members.collect::<Result<_, _>>().map_err(|_| ForwardError::Retry)
        }
        StatusCode::NOT_FOUND => Err(ForwardError::NotPromoted(NotPromotable::NotFound)),
        StatusCode::PRECONDITION_FAILED => {
            let is_behind = body_text(body).contains(status::refused(Refused::LearnerNotReady).1);
            let reason = if is_behind { NotPromotable::NotReady } else { NotPromotable::NotLearner };
            Err(ForwardError::NotPromoted(reason))
        }
        _ => Err(ForwardError::Retry),
    }
}

fn parse_versions(status: StatusCode, body: &[u8]) -> Result<Versions, ForwardError> {
    let json: serde_json::Value = serde_json::from_slice(body).map_err(|_| ForwardError::Retry)?;
    let server = json.get("etcdserver").and_then(serde_json::Value::as_str).filter(|_| status == StatusCode::OK);
    // Prerelease and build suffixes are ignored in comparisons.
    let numbers = server.and_then(|server| server.split(['-', '+']).next());
    let server = numbers.and_then(Version::parse).ok_or(ForwardError::Retry)?;
    Ok(Versions { server })
}

fn parse_hash(status: StatusCode, body: &[u8]) -> Result<PeerHash, ForwardError> {
    if status != StatusCode::OK {
        let message = body_text(body);
        let known = HASH_ERRORS.iter().find(|(pattern, _)| message.contains(pattern));
        return Err(known.map_or(ForwardError::Retry, |&(_, cause)| ForwardError::HashUnavailable(cause)));
    }
    let json: serde_json::Value = serde_json::from_slice(body).map_err(|_| ForwardError::Retry)?;
    // Go omits zero values.
    let number =
        |pointer: &str| json.pointer(pointer).map_or(Some(0), serde_json::Value::as_i64).ok_or(ForwardError::Retry);
    let hash = u32::try_from(number("/hash")?).map_err(|_| ForwardError::Retry)?;
    Ok(PeerHash { hash, compact_revision: number("/compact_revision")?, revision: number("/header/revision")? })
}

/// Maps a peer's error text to the cause that is reported locally.
const HASH_ERRORS: [(&str, &str); 3] = [
    ("required revision has been compacted", "the peer has compacted that revision"),
    ("required revision is a future revision", "the peer has not reached that revision"),
    ("cluster ID mismatch", "the peer belongs to another cluster"),
];

impl MemberClient for HttpMemberClient {
    fn renew_lease(&self, urls: Vec<String>, id: LeaseId) -> ForwardFuture<Option<i64>> {
        let client = self.clone();
        let message = pb::LeaseKeepAliveRequest { id: id.0 };
        Box::pin(async move {
            let request = PeerRequest::new("/leases", Payload::Protobuf(message.encode_to_vec().into()));
            let (status, body) = client.send(&urls, &request).await?;
            parse_keep_alive(id, status, body)
        })
    }

    fn renew_leases(&self, urls: Vec<String>, ids: Vec<LeaseId>, lane: Lane) -> ForwardFuture<Option<Ttls>> {
        let client = self.clone();
        let batch =
            RenewBatchRequest { ids: ids.into_iter().map(|id| id.0).collect(), waits_for_apply: lane == Lane::Apply };
        Box::pin(async move {
            let request = PeerRequest::new(RENEW_BATCH_PATH, Payload::Protobuf(batch.encode_to_vec().into()));
            let (status, body) = client.send(&urls, &request).await?;
            parse_batch(batch.ids.len(), status, body)
        })
    }

    fn lease_time_to_live(&self, urls: Vec<String>, id: LeaseId, wants_keys: bool) -> ForwardFuture<Option<LeaseInfo>> {
        let client = self.clone();
        let time_to_live = pb::LeaseTimeToLiveRequest { id: id.0, keys: wants_keys };
        let message = leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(time_to_live) };
        Box::pin(async move {
            let request = PeerRequest::new("/leases/internal", Payload::Protobuf(message.encode_to_vec().into()));
            let (status, body) = client.send(&urls, &request).await?;
            parse_time_to_live(id, status, body)
        })
    }

    fn clears_checkpoints(&self, urls: Vec<String>) -> ForwardFuture<bool> {
        let client = self.clone();
        Box::pin(async move {
            let (status, _) = client.send(&urls, &PeerRequest::new(CHECKPOINTS_PATH, Payload::Empty)).await?;
            Ok(status == StatusCode::NO_CONTENT)
        })
    }

    fn row(&self, urls: Vec<String>, requester: Metadata, key: Bytes) -> ForwardFuture<Option<Bytes>> {
        let Self { dialer, repair_tokens, .. } = self.clone();
        Box::pin(async move {
            for url in &urls {
                if let Ok(row) = repair::row(&dialer, &repair_tokens, url, requester, &key).await {
                    return Ok(row);
                }
            }
            Err(ForwardError::Retry)
        })
    }

    fn is_defragmenting(&self, urls: Vec<String>) -> ForwardFuture<bool> {
        let client = self.clone();
        Box::pin(async move {
            let (status, body) = client.send(&urls, &PeerRequest::new(DEFRAGMENTING_PATH, Payload::Empty)).await?;
            Ok(status == StatusCode::OK && body == "true")
        })
    }

    fn learner_limit(&self, urls: Vec<String>) -> ForwardFuture<Option<usize>> {
        let client = self.clone();
        Box::pin(async move {
            let (status, body) = client.send(&urls, &PeerRequest::new(LEARNER_LIMIT_PATH, Payload::Empty)).await?;
            Ok(serde_json::from_slice(&body).ok().filter(|_| status == StatusCode::OK))
        })
    }

    fn health(&self, urls: Vec<String>, padding: usize) -> ForwardFuture<health::Response> {
        // A peer could respond without reading a body.
        let request = PeerRequest::new(format!("{HEALTH_PATH}?{}", "x".repeat(padding)), Payload::Empty);
        let client = self.clone();
        Box::pin(async move {
            let mut failure = health::Response::Down;
            for url in urls.iter().filter_map(|url| Url::parse(url).ok()) {
                match client.send_to(&url, &request).await {
                    Ok((StatusCode::OK | StatusCode::NOT_FOUND, body)) => {
                        let report = detcd_io::codec::health::decode(&body);
                        return Ok(report.map_or(health::Response::Unsupported, health::Response::Report));
                    }
                    Err(error)
                        if !matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) =>
                    {
                        failure = health::Response::Silent
                    }
                    Ok(_) | Err(_) => {}
                }
            }
            Ok(failure)
        })
    }

    fn backup_status(&self, urls: Vec<String>) -> ForwardFuture<Option<PeerReport>> {
        let client = self.clone();
        Box::pin(async move {
            let (status, body) =
                client.send(&urls, &PeerRequest::new(format!("{BACKUP_PATH}?{BACKUP_QUERY}"), Payload::Empty)).await?;
            let numbers = serde_json::from_slice::<Option<Vec<u64>>>(&body).ok().filter(|_| status == StatusCode::OK);
            Ok(numbers.map(|numbers| PeerReport::decode(&numbers.unwrap_or_default())))
        })
    }

    fn promote(&self, urls: Vec<String>, id: u64, token: Option<String>) -> ForwardFuture<Vec<membership::Member>> {
        let client = self.clone();
        Box::pin(async move {
            let base = PeerRequest::new(format!("/members/promote/{id}"), Payload::Protobuf(Bytes::new()));
            let request = PeerRequest { token, ..base };
            let (status, body) = client.send(&urls, &request).await?;
            parse_promotion(status, &body)
        })
    }

    fn versions(&self, urls: Vec<String>) -> ForwardFuture<Versions> {
        let client = self.clone();
        Box::pin(async move {
            let (status, body) = client.send(&urls, &PeerRequest::new("/version", Payload::Empty)).await?;
            parse_versions(status, &body)
        })
    }

    fn hash_keys(&self, urls: Vec<String>, cluster: u64, revision: i64) -> ForwardFuture<PeerHash> {
        let client = self.clone();
        Box::pin(async move {
            let body = format!("{{\"revision\":{revision}}}");
            let request = PeerRequest::new(HASH_KV_PATH, Payload::Json(body.into(), headers::id_value(cluster)));
            let (status, body) = client.send(&urls, &PeerRequest { timeout: timeouts::HASH, ..request }).await?;
            parse_hash(status, &body)
        })
    }

    fn metadata_digest(&self, urls: Vec<String>, cluster: u64, index: Index) -> ForwardFuture<Option<MetadataDigest>> {
        let client = self.clone();
        let path = format!("{METADATA_DIGEST_PATH}/{}", index.0);
        Box::pin(async move {
            let request = PeerRequest::new(path, Payload::Json(Bytes::new(), headers::id_value(cluster)));
            let (status, body) = client.send(&urls, &request).await?;
            serde_json::from_slice(&body)
                .ok()
                .filter(|_| status == StatusCode::OK)
                .ok_or(ForwardError::HashUnavailable("no digest"))
        })
    }

    fn history_digest(&self, urls: Vec<String>, cluster: u64, after: i64, last: i64) -> ForwardFuture<PeerDigest> {
        let client = self.clone();
        let path = format!("{DIGEST_PATH}/{after}/{last}");
        Box::pin(async move {
            let request = PeerRequest::new(path, Payload::Json(Bytes::new(), headers::id_value(cluster)));
            match client.send(&urls, &PeerRequest { timeout: timeouts::HASH, ..request }).await? {
                (StatusCode::OK, body) => {
                    u64::from_str_radix(&body_text(&body), 16).map(PeerDigest::Digest).map_err(|_| ForwardError::Retry)
                }
                (StatusCode::NOT_FOUND, _) => Ok(PeerDigest::Unsupported),
                _ => Err(ForwardError::Retry),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_response_needs_one_result_per_lease() {
        let body = || Bytes::from_static(b"\x0a\x03\x12\x00\x01");
        assert_eq!(parse_batch(3, StatusCode::OK, body()), Ok(Some(vec![Some(9), Some(0), None])));
        assert_eq!(parse_batch(4, StatusCode::OK, body()), Err(ForwardError::Retry));
        assert_eq!(parse_batch(3, StatusCode::NOT_FOUND, "404 page not found".into()), Ok(None));
    }

    #[test]
    fn lease_responses_must_match_the_requested_id() {
        let id = LeaseId(7);
        let renewed =
            |lease_id: i64| pb::LeaseKeepAliveResponse { header: None, id: lease_id, ttl: 9 }.encode_to_vec().into();
        assert_eq!(parse_keep_alive(id, StatusCode::OK, renewed(7)), Ok(Some(9)));
        assert_eq!(parse_keep_alive(id, StatusCode::OK, renewed(8)), Err(ForwardError::Retry));
        assert_eq!(parse_keep_alive(id, StatusCode::NOT_FOUND, Bytes::new()), Ok(None));
        assert_eq!(parse_keep_alive(id, StatusCode::BAD_REQUEST, Bytes::new()), Err(ForwardError::Retry));
        assert_eq!(parse_time_to_live(id, StatusCode::OK, Bytes::new()), Err(ForwardError::Retry));
        assert_eq!(parse_time_to_live(id, StatusCode::NOT_FOUND, Bytes::new()), Ok(None));
    }

    #[test]
    fn hash_response_is_parsed_from_go_json() {
        let parse = |text: &str| parse_hash(StatusCode::OK, text.as_bytes());
        let expected = PeerHash { hash: u32::MAX, compact_revision: -1, revision: 9 };
        let text = "{\"header\":{\"revision\":9},\"hash\":4294967295,\"compact_revision\":-1,\"hash_revision\":9}";
        assert_eq!(parse(text), Ok(expected));
        assert_eq!(parse("{\"header\":{}}"), Ok(PeerHash { hash: 0, compact_revision: 0, revision: 0 }));
        assert_eq!(
            [parse("{\"hash\":-1}"), parse("{\"hash\":\"1\"}"), parse("")],
            [const { Err(ForwardError::Retry) }; 3]
        );
        let error_for = |status, body: &str| parse_hash(status, body.as_bytes()).unwrap_err();
        assert_eq!(
            error_for(StatusCode::BAD_REQUEST, "mvcc: required revision is a future revision\n"),
            ForwardError::HashUnavailable("the peer has not reached that revision")
        );
        assert_eq!(error_for(StatusCode::NOT_FOUND, "404 page not found\n"), ForwardError::Retry);
    }

    #[test]
    fn etcd_version_and_promotion_responses_are_parsed() {
        let version = |text: &str| parse_versions(StatusCode::OK, text.as_bytes()).map(|versions| versions.server);
        let json = "{\"etcdserver\":\"3.6.1-rc.0\",\"etcdcluster\":\"not_decided\"}";
        assert_eq!(version(json), Ok(Version::new(3, 6, 1)));
        assert_eq!(version("{}"), Err(ForwardError::Retry));
        assert_eq!(version("<html>"), Err(ForwardError::Retry));
        let error_for = |status, body: &str| parse_promotion(status, body.as_bytes()).unwrap_err();
        let not_ready = status::refused(Refused::LearnerNotReady).1;
        let body = format!("{not_ready}\n");
        assert_eq!(
            error_for(StatusCode::PRECONDITION_FAILED, &body),
            ForwardError::NotPromoted(NotPromotable::NotReady)
        );
        let body = "membership: can only promote a learner member\n";
        assert_eq!(
            error_for(StatusCode::PRECONDITION_FAILED, body),
            ForwardError::NotPromoted(NotPromotable::NotLearner)
        );
        assert_eq!(error_for(StatusCode::INTERNAL_SERVER_ERROR, ""), ForwardError::Retry);
        let members = "[{\"id\":18446744073709551615,\"peerURLs\":[\"http://h:1\"],\"name\":\"n\"}]";
        let members = parse_promotion(StatusCode::OK, members.as_bytes()).unwrap();
        assert_eq!((members.len(), members[0].id.0, members[0].name.as_str()), (1, u64::MAX, "n"));
    }
}
