//! The member API on the peer port: membership, KV hashes, leases and learner promotion. Status codes, messages and
//! headers match etcd.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, State};
use axum::http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderValue};
use axum::http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use axum::routing::{any, get};
use bytes::Bytes;
use detcd_common::status::{self, Refused};
use detcd_core::backup::status::{BackupStatus, PeerReport, SharedStatus};
use detcd_core::ids::{Index, LeaseId, MemberId};
use detcd_core::membership;
use detcd_io::clock::wall_millis;
use detcd_io::codec::member::encode;
use detcd_io::failpoints::Failpoint;
use detcd_io::store::backend::Backend;
use detcd_proto::{etcdserverpb as pb, leasepb};
use detcd_services::auth::Authorizer;
use detcd_services::cluster::health;
use detcd_services::cluster::membership::Members;
use detcd_services::context::ServerContext;
use detcd_services::corruption::continuous::history_digest;
use detcd_services::grpc::maintenance::MaintenanceService;
use detcd_services::lease::Leases;
use detcd_services::peers::promotions::{NotPromotable, PromoteError};
use detcd_services::peers::renewals::{self, Lane};
use detcd_services::read_index::read_barrier;
use detcd_services::request::caller::{Administrator, Caller};
use prost::Message as _;
use tokio::time::timeout;

use super::routes::{abort_connection, empty, require_method};
use super::{headers, timeouts};
use crate::http::text;

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/protobuf";
const LEASE_BYTES_MAX: usize = 64 << 10;
const HASH_BYTES_MAX: usize = 64 << 10;

/// detcd extension: a member that serves this path clears a lease's checkpoint on renewal. etcd does not serve it.
pub(super) const CHECKPOINTS_PATH: &str = "/leases/checkpoints";

/// detcd extension: renews a batch of leases.
pub(super) const RENEW_BATCH_PATH: &str = "/leases/batch";

#[derive(prost::Message)]
pub(super) struct RenewBatchRequest {
    #[prost(sfixed64, repeated, tag = "1")]
    pub(super) ids: Vec<i64>,
    #[prost(bool, tag = "2")]
    pub(super) waits_for_apply: bool,
}

#[derive(prost::Message)]
pub(super) struct RenewBatchResponse {
    /// In the order of the request. Zero if the lease does not exist, and negative if it needs another attempt.
    #[prost(sint64, repeated, tag = "1")]
    pub(super) ttls: Vec<i64>,
}

const _: () = assert!(renewals::BATCH_MAX * size_of::<i64>() < LEASE_BYTES_MAX);

/// Serves the hash of the key-value store.
pub(super) const HASH_KV_PATH: &str = "/members/hashkv";

/// detcd extension: followed by `/<after>/<last>`, serves the digest of these revisions.
pub(super) const DIGEST_PATH: &str = "/members/digest";
pub(super) const METADATA_DIGEST_PATH: &str = "/members/metadata-digest";

/// detcd extension: whether this member has announced or is running a defragmentation.
pub(super) const DEFRAGMENTING_PATH: &str = "/members/defragmenting";

/// detcd extension: this member's `--max-learners`.
pub(super) const LEARNER_LIMIT_PATH: &str = "/members/max-learners";

/// detcd extension: whether this member can serve, and the latency of its disk.
pub(super) const HEALTH_PATH: &str = "/members/health";

/// detcd extension: the backup timeline and its progress.
pub(super) const BACKUP_PATH: &str = "/members/backup";
/// Requests the longer response, which releases of archive format 1 cannot read.
pub(super) const BACKUP_QUERY: &str = "format=2";

struct MembersApi<B>(ServerContext<B>);

impl<B> Clone for MembersApi<B> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// All peer routes except those of the Raft transport.
pub(crate) fn router<B: Backend>(member: ServerContext<B>) -> Router {
    Router::new()
        .route("/members", any(members::<B>))
        .route(HASH_KV_PATH, any(hash::<B>))
        .route(&format!("{DIGEST_PATH}/{{after}}/{{last}}"), get(digest::<B>))
        .route(&format!("{METADATA_DIGEST_PATH}/{{index}}"), get(metadata_digest::<B>))
        .route("/members/promote/", any(promote::<B>))
        .route("/members/promote/{*id}", any(promote::<B>))
        .route("/downgrade/enabled", any(downgrade_enabled::<B>))
        .route("/leases", any(renew::<B>))
        .route("/leases/internal", any(lease_time_to_live::<B>))
        .route(RENEW_BATCH_PATH, any(renew_batch::<B>))
        .route(CHECKPOINTS_PATH, any(checkpoints))
        .route(DEFRAGMENTING_PATH, get(defragmenting::<B>))
        .route(LEARNER_LIMIT_PATH, get(learner_limit::<B>))
        .route(HEALTH_PATH, get(health_report::<B>))
        .route(BACKUP_PATH, get(backup_status::<B>))
        .with_state(MembersApi(member))
}

fn with_cluster_id<B: Backend>(member: &ServerContext<B>, mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(headers::CLUSTER, headers::id_value(member.identity().cluster));
    response
}

fn ok_response(content_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Encodes members as etcd's JSON.
fn members_json<'a>(members: impl Iterator<Item = &'a membership::Member>) -> String {
    let members: Vec<String> = members.map(|member| String::from_utf8_lossy(&encode(member)).into_owned()).collect();
    format!("[{}]\n", members.join(","))
}

async fn members<B: Backend>(State(MembersApi(member)): State<MembersApi<B>>, method: Method) -> Response<Body> {
    if let Some(response) = require_method(&method, &Method::GET) {
        return response;
    }
    with_cluster_id(&member, ok_response(JSON, members_json(member.store().membership().iter())))
}

async fn defragmenting<B: Backend>(State(MembersApi(member)): State<MembersApi<B>>) -> Response<Body> {
    ok_response(JSON, member.maintenance().is_defragmenting().to_string())
}

async fn learner_limit<B: Backend>(State(MembersApi(member)): State<MembersApi<B>>) -> Response<Body> {
    ok_response(JSON, member.store().membership().learners_max().to_string())
}

async fn health_report<B: Backend>(State(MembersApi(member)): State<MembersApi<B>>) -> Response<Body> {
    ok_response(JSON, detcd_io::codec::health::encode(health::report(&member).await))
}

async fn backup_status<B: Backend>(State(MembersApi(member)): State<MembersApi<B>>, uri: Uri) -> Response<Body> {
    let status = member.backup_status().borrow();
    let numbers: serde_json::Value = match uri.query() {
        Some(BACKUP_QUERY) => PeerReport::encode(status.as_ref(), wall_millis()).into(),
        _ => status.as_ref().and_then(BackupStatus::to_shared).map(SharedStatus::to_wire).into(),
    };
    ok_response(JSON, numbers.to_string())
}

async fn promote<B: Backend>(
    State(MembersApi(member)): State<MembersApi<B>>,
    method: Method,
    id: Option<Path<String>>,
    headers: HeaderMap,
) -> Response<Body> {
    let id = id.map_or_else(String::new, |Path(id)| id);
    if let Some(response) = require_method(&method, &Method::POST) {
        return response;
    }
    let is_decimal = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_digit());
    let parsed = if is_decimal { id.parse().ok() } else { None };
    let Some(id) = parsed.map(MemberId) else {
        return with_cluster_id(&member, text(StatusCode::NOT_FOUND, format!("member {id} not found in cluster\n")));
    };
    let caller = Caller::with_token::<pb::MemberPromoteRequest>(headers.get(AUTHORIZATION).map(HeaderValue::as_bytes));
    let result = match Authorizer::new(&member).precheck_admin(caller).await {
        Ok(administrator) => Members::new(&member).promote_member(&administrator, id).await,
        Err(response) => Err(PromoteError::Other(response)),
    };
    let response = match &result {
        Ok(members) => ok_response(JSON, members_json(members.iter())),
        Err(error) => promote_error_response(error),
    };
    with_cluster_id(&member, response)
}

fn promote_error_response(error: &PromoteError) -> Response<Body> {
    match error {
        PromoteError::Learner(NotPromotable::NotFound) => {
            text(StatusCode::NOT_FOUND, "membership: ID not found\n".to_owned())
        }
        PromoteError::Learner(NotPromotable::NotLearner) => {
            text(StatusCode::PRECONDITION_FAILED, "membership: can only promote a learner member\n".to_owned())
        }
        PromoteError::Learner(NotPromotable::NotReady) => {
            text(StatusCode::PRECONDITION_FAILED, format!("{}\n", status::refused(Refused::LearnerNotReady).1))
        }
        PromoteError::NotLeader | PromoteError::NotEnoughStarted | PromoteError::Other(_) => {
            let mut response = ok_response(JSON, "{\"message\":\"Internal Server Error\"}");
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        }
    }
}

async fn downgrade_enabled<B: Backend>(
    State(MembersApi(member)): State<MembersApi<B>>,
    method: Method,
) -> Response<Body> {
    if let Some(response) = require_method(&method, &Method::GET) {
        return response;
    }
    let response = match read_barrier(&member, &Caller::MEMBER).await {
        Ok(()) => ok_response("text/plain", member.store().membership().downgrade().enabled.to_string()),
        Err(status) => {
            let message = format!("failed linearized read: {}\n", status.message());
            text(StatusCode::INTERNAL_SERVER_ERROR, message)
        }
    };
    with_cluster_id(&member, response)
}

async fn hash<B: Backend>(State(MembersApi(member)): State<MembersApi<B>>, request: Request<Body>) -> Response<Body> {
    if let Some(response) = require_method(request.method(), &Method::GET) {
        return response;
    }
    let (head, body) = request.into_parts();
    if is_cluster_id_mismatch(&member, &head.headers) {
        return text(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch\n".to_owned());
    }
    let bad_request = |message: &str| text(StatusCode::BAD_REQUEST, format!("{message}\n"));
    let Ok(bytes) = read_limited(body, HASH_BYTES_MAX).await else { return bad_request("error reading body") };
    let Some(revision) = parse_revision(&bytes) else { return bad_request("error unmarshalling request") };
    let service = MaintenanceService::new(member.clone());
    match service.kv_hash(&Administrator::MEMBER, revision).await {
        Ok(hash_response) => with_cluster_id(&member, ok_response(JSON, hash_json(&hash_response))),
        Err(status) => bad_request(status.message().trim_start_matches("etcdserver: ")),
    }
}

async fn digest<B: Backend>(
    State(MembersApi(member)): State<MembersApi<B>>,
    Path((after, last)): Path<(i64, i64)>,
    headers: HeaderMap,
) -> Response<Body> {
    if is_cluster_id_mismatch(&member, &headers) {
        return text(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch\n".to_owned());
    }
    match history_digest(&member, after, last).await {
        Some(digest) => ok_response("text/plain", format!("{digest:x}")),
        None => text(StatusCode::BAD_REQUEST, "these revisions are compacted or in the future\n".to_owned()),
    }
}

async fn metadata_digest<B: Backend>(
    State(MembersApi(member)): State<MembersApi<B>>,
    Path(index): Path<u64>,
    headers: HeaderMap,
) -> Response<Body> {
    if is_cluster_id_mismatch(&member, &headers) {
        return text(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch\n".to_owned());
    }
    let applied = member.store().applied().index;
    let digest = member.store().metadata_digest_at(Index(index));
    if digest.is_none() && index <= applied.0 {
        // After a restart or a snapshot, the leader would wait in vain.
        return text(StatusCode::NOT_FOUND, "no digest was recorded\n".to_owned());
    }
    ok_response("application/json", serde_json::json!(digest).to_string())
}

fn is_cluster_id_mismatch<B: Backend>(member: &ServerContext<B>, headers: &HeaderMap) -> bool {
    let cluster_id = headers.get(headers::CLUSTER).filter(|value| !value.is_empty());
    cluster_id.is_some_and(|value| *value != headers::id_value(member.identity().cluster))
}

/// Parses the revision as Go's JSON decoder does: a missing field means zero, and other fields are ignored.
fn parse_revision(bytes: &[u8]) -> Option<i64> {
    match serde_json::from_slice(bytes).ok()? {
        serde_json::Value::Null => Some(0),
        serde_json::Value::Object(fields) => {
            let matching =
                fields.into_iter().filter(|(name, value)| name.eq_ignore_ascii_case("revision") && !value.is_null());
            matching.map(|(_, value)| value.as_i64()).next_back().unwrap_or(Some(0))
        }
        _ => None,
    }
}

/// Encodes a hash response as Go encodes the struct: integers as numbers, and zero values omitted.
fn hash_json(hash_response: &pb::HashKvResponse) -> String {
    let revision = hash_response.header.as_ref().map_or(0, |header| header.revision);
    let numbers = [
        ("hash", i64::from(hash_response.hash)),
        ("compact_revision", hash_response.compact_revision),
        ("hash_revision", hash_response.hash_revision),
    ];
    let header = if revision == 0 { String::new() } else { format!("\"revision\":{revision}") };
    let rest = numbers.into_iter().filter(|(_, number)| *number != 0);
    let rest: String = rest.map(|(name, number)| format!(",\"{name}\":{number}")).collect();
    format!("{{\"header\":{{{header}}}{rest}}}")
}

/// Decodes a lease request, or returns the error response.
async fn decode_lease_request<T: prost::Message + Default>(request: Request<Body>) -> Result<T, Response<Body>> {
    if request.method() != Method::POST {
        return Err(text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned()));
    }
    let body = match read_limited(request.into_body(), LEASE_BYTES_MAX).await {
        Ok(body) => body,
        Err(BodyError::TooLong) => {
            let mut response = text(StatusCode::PAYLOAD_TOO_LARGE, "request body too large\n".to_owned());
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            return Err(response);
        }
        Err(BodyError::ReadFailed) => return Err(text(StatusCode::BAD_REQUEST, "error reading body\n".to_owned())),
    };
    T::decode(body).map_err(|_| text(StatusCode::BAD_REQUEST, "error unmarshalling request\n".to_owned()))
}

const NOT_PRIMARY: &str = "not a primary lessor\n";
const LEASE_NOT_FOUND: &str = "lease not found\n";
const LEASE_TIMEOUT: &str = "waiting for node to catch up its applied index has timed out\n";

async fn renew<B: Backend>(State(MembersApi(member)): State<MembersApi<B>>, request: Request<Body>) -> Response<Body> {
    // The request names no member. Earlier detcd peers send no user agent, and may have fast failover on.
    let is_from_etcd = headers::is_from_etcd(request.headers());
    let keep_alive: pb::LeaseKeepAliveRequest = match decode_lease_request(request).await {
        Ok(keep_alive) => keep_alive,
        Err(response) => return response,
    };
    Failpoint::BeforeServeHTTPLeaseRenew.hit_async().await;
    let (leases, id) = (Leases::new(&member), LeaseId(keep_alive.id));
    let ttl = if is_from_etcd {
        leases.renew_lease_for_etcd(id).await
    } else {
        leases.renew_lease_for_earlier_detcd(id).await
    };
    match ttl {
        Ok(0) => text(StatusCode::NOT_FOUND, LEASE_NOT_FOUND.to_owned()),
        Ok(ttl) => {
            let response = pb::LeaseKeepAliveResponse { header: None, id: keep_alive.id, ttl };
            ok_response(PROTOBUF, response.encode_to_vec())
        }
        Err(_) => text(StatusCode::BAD_REQUEST, NOT_PRIMARY.to_owned()),
    }
}

async fn renew_batch<B: Backend>(
    State(MembersApi(member)): State<MembersApi<B>>,
    request: Request<Body>,
) -> Response<Body> {
    let batch: RenewBatchRequest = match decode_lease_request(request).await {
        Ok(batch) => batch,
        Err(response) => return response,
    };
    let ids: Vec<LeaseId> = batch.ids.into_iter().map(LeaseId).collect();
    let lane = if batch.waits_for_apply { Lane::Apply } else { Lane::Confirm };
    match Leases::new(&member).renew_batch_locally(&ids, lane).await {
        Ok(ttls) => {
            let response = RenewBatchResponse { ttls: ttls.into_iter().map(|ttl| ttl.unwrap_or(-1)).collect() };
            ok_response(PROTOBUF, response.encode_to_vec())
        }
        Err(_) => text(StatusCode::BAD_REQUEST, NOT_PRIMARY.to_owned()),
    }
}

async fn lease_time_to_live<B: Backend>(
    State(MembersApi(member)): State<MembersApi<B>>,
    request: Request<Body>,
) -> Response<Body> {
    let internal: leasepb::LeaseInternalRequest = match decode_lease_request(request).await {
        Ok(internal) => internal,
        Err(response) => return response,
    };
    let Some(time_to_live) = internal.lease_time_to_live_request else { return abort_connection() };
    let leases = Leases::new(&member);
    let query = leases.lease_time_to_live_locally(LeaseId(time_to_live.id), time_to_live.keys);
    let info = match timeout(timeouts::LEASE, query).await {
        Ok(Ok(Some(info))) => info,
        Ok(Ok(None)) => return text(StatusCode::NOT_FOUND, LEASE_NOT_FOUND.to_owned()),
        Ok(Err(_)) => return text(StatusCode::INTERNAL_SERVER_ERROR, NOT_PRIMARY.to_owned()),
        Err(_) => return text(StatusCode::REQUEST_TIMEOUT, LEASE_TIMEOUT.to_owned()),
    };
    let response = leasepb::LeaseInternalResponse {
        lease_time_to_live_response: Some(pb::LeaseTimeToLiveResponse {
            header: Some(pb::ResponseHeader::default()),
            id: time_to_live.id,
            ttl: info.remaining_ttl,
            granted_ttl: info.ttl,
            keys: info.keys,
        }),
    };
    ok_response(PROTOBUF, response.encode_to_vec())
}

async fn checkpoints(method: Method) -> Response<Body> {
    require_method(&method, &Method::GET).unwrap_or_else(|| empty(StatusCode::NO_CONTENT))
}

enum BodyError {
    TooLong,
    ReadFailed,
}

/// Reads a small body within the read timeout.
async fn read_limited(body: Body, bytes_max: usize) -> Result<Bytes, BodyError> {
    match timeout(timeouts::read(), to_bytes(body, bytes_max)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(error)) if is_too_long(&error) => Err(BodyError::TooLong),
        Ok(Err(_)) | Err(_) => Err(BodyError::ReadFailed),
    }
}

fn is_too_long(error: &axum::Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<http_body_util::LengthLimitError>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_is_parsed_like_go_json_decoder() {
        let cases: [(&[u8], Option<i64>); 10] = [
            (b"{}", Some(0)),
            (b"null", Some(0)),
            (b" {\"revision\":7}\n", Some(7)),
            (b"{\"Revision\":-1,\"other\":[]}", Some(-1)),
            (b"{\"revision\":null}", Some(0)),
            (b"{\"revision\":\"7\"}", None),
            (b"{\"revision\":1.5}", None),
            (b"[]", None),
            (b"", None),
            (b"{\"revision\":7}x", None),
        ];
        for (bytes, revision) in cases {
            assert_eq!(parse_revision(bytes), revision, "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn hash_response_matches_go_json() {
        let header = Some(pb::ResponseHeader { revision: 9, ..Default::default() });
        let hash_response = pb::HashKvResponse { header, hash: 5, compact_revision: -1, hash_revision: 9 };
        let text = "{\"header\":{\"revision\":9},\"hash\":5,\"compact_revision\":-1,\"hash_revision\":9}";
        assert_eq!(hash_json(&hash_response), text);
        assert_eq!(hash_json(&pb::HashKvResponse::default()), "{\"header\":{}}");
    }

    #[test]
    fn promotion_errors_use_etcd_status_codes() {
        let status_of = |error| promote_error_response(&error).status().as_u16();
        assert_eq!(status_of(PromoteError::Learner(NotPromotable::NotFound)), 404);
        assert_eq!(status_of(PromoteError::Learner(NotPromotable::NotLearner)), 412);
        assert_eq!(status_of(PromoteError::Learner(NotPromotable::NotReady)), 412);
        assert_eq!(status_of(PromoteError::NotEnoughStarted), 500);
    }
}
