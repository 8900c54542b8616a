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
use detcd_core::ids::LeaseId;
use detcd_core::membership::{self, Version};
use detcd_io::boot::url::Url;
use detcd_io::codec::member;
use detcd_proto::{etcdserverpb as pb, leasepb};
use detcd_server::cluster::forward::{Asking, ForwardError, HashTold, MemberClient, Versions};
use detcd_server::cluster::promotions::NotPromotable;
use detcd_server::lease::LeaseSeen;
use detcd_server::status::{self, Refused};
use prost::Message as _;

use super::client::{Connection, Says, says};
use super::members_api::{CHECKPOINTS, HASHES};
use super::{headers, times};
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
}

/// A request that can be sent more than once.
#[derive(Clone)]
struct Question {
    path: String,
    says: Words,
    /// The caller's auth token, if the peer has to verify it.
    token: Option<String>,
    /// How long to wait for the response.
    patience: Duration,
}

/// A request's method and body.
#[derive(Clone)]
enum Words {
    /// A GET without a body.
    Nothing,
    /// A POST with a protobuf body.
    Protobuf(Bytes),
    /// A GET with a JSON body and the cluster ID header.
    Json(Bytes, HeaderValue),
}

impl Question {
    fn new(path: impl Into<String>, says: Words) -> Self {
        Self { path: path.into(), says, token: None, patience: times::ANSWER }
    }

    fn request(&self) -> io::Result<Request<Says>> {
        let (request, body) = match &self.says {
            Words::Nothing => (Request::get(&self.path), Bytes::new()),
            Words::Protobuf(body) if body.is_empty() => (Request::post(&self.path), Bytes::new()),
            Words::Protobuf(body) => {
                (Request::post(&self.path).header(CONTENT_TYPE, "application/protobuf"), body.clone())
            }
            Words::Json(body, cluster) => {
                let request = Request::get(&self.path).header(CONTENT_TYPE, "application/json");
                (request.header(headers::CLUSTER, cluster), body.clone())
            }
        };
        let request = match &self.token {
            Some(token) => request.header(AUTHORIZATION, token),
            None => request,
        };
        request.body(says(body)).map_err(io::Error::other)
    }
}

impl HttpMemberClient {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self { idle: Arc::default(), dialer }
    }

    /// Tries the URLs in order, and returns the first response.
    async fn ask(&self, urls: &[String], question: &Question) -> Result<(StatusCode, Bytes), ForwardError> {
        for url in urls.iter().filter_map(|url| Url::parse(url).ok()) {
            match self.ask_one(&url, question).await {
                Ok(answer) => return Ok(answer),
                Err(error) => tracing::debug!(url = url.as_str(), path = question.path, %error, "no answer"),
            }
        }
        Err(ForwardError::Again)
    }

    async fn ask_one(&self, url: &Url, question: &Question) -> io::Result<(StatusCode, Bytes)> {
        let mut connection = match self.take(url) {
            Some(connection) => connection,
            None => Connection::open(&self.dialer, url).await?,
        };
        let answer = connection.ask_all(question.request()?, question.patience).await?;
        self.keep(url, connection);
        Ok(answer)
    }

    fn take(&self, url: &Url) -> Option<Connection> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let connections = idle.get_mut(url.as_str())?;
        connections.retain(Connection::is_open);
        connections.pop()
    }

    fn keep(&self, url: &Url, connection: Connection) {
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

fn text(body: &[u8]) -> String {
    String::from_utf8_lossy(body).trim_end().to_owned()
}

fn lease_keep_alive(id: LeaseId, status: StatusCode, body: Bytes) -> Result<Option<i64>, ForwardError> {
    match status {
        StatusCode::OK => {
            let answer = pb::LeaseKeepAliveResponse::decode(body).ok().filter(|answer| answer.id == id.0);
            answer.map(|answer| Some(answer.ttl)).ok_or(ForwardError::Again)
        }
        StatusCode::NOT_FOUND => Ok(None),
        // The peer is not the leader, or is lagging.
        _ => Err(ForwardError::Again),
    }
}

fn lease_seen(id: LeaseId, status: StatusCode, body: Bytes) -> Result<Option<LeaseSeen>, ForwardError> {
    match status {
        StatusCode::OK => {
            let answer = leasepb::LeaseInternalResponse::decode(body).ok();
            let answer = answer.and_then(|answer| answer.lease_time_to_live_response);
            let answer = answer.filter(|answer| answer.id == id.0).ok_or(ForwardError::Again)?;
            Ok(Some(LeaseSeen { left: answer.ttl, ttl: answer.granted_ttl, keys: answer.keys }))
        }
        StatusCode::NOT_FOUND => Ok(None),
        _ => Err(ForwardError::Again),
    }
}

fn promoted(status: StatusCode, body: &[u8]) -> Result<Vec<membership::Member>, ForwardError> {
    match status {
        StatusCode::OK => {
            let rows: Vec<serde_json::Value> = serde_json::from_slice(body).map_err(|_| ForwardError::Again)?;
            let members = rows.iter().map(|row| member::decode(row.to_string().as_bytes()));
            members.collect::<Result<_, _>>().map_err(|_| ForwardError::Again)
        }
        StatusCode::NOT_FOUND => Err(ForwardError::NotPromoted(NotPromotable::NotFound)),
        StatusCode::PRECONDITION_FAILED => {
            let is_behind = text(body).contains(status::refused(Refused::LearnerNotReady).1);
            let why = if is_behind { NotPromotable::NotReady } else { NotPromotable::NotLearner };
            Err(ForwardError::NotPromoted(why))
        }
        _ => Err(ForwardError::Again),
    }
}

fn versions(status: StatusCode, body: &[u8]) -> Result<Versions, ForwardError> {
    let json: serde_json::Value = serde_json::from_slice(body).map_err(|_| ForwardError::Again)?;
    let server = json.get("etcdserver").and_then(serde_json::Value::as_str).filter(|_| status == StatusCode::OK);
    // Prerelease and build suffixes are ignored in comparisons.
    let numbers = server.and_then(|server| server.split(['-', '+']).next());
    let server = numbers.and_then(Version::parse).ok_or(ForwardError::Again)?;
    Ok(Versions { server })
}

fn hash(status: StatusCode, body: &[u8]) -> Result<HashTold, ForwardError> {
    if status != StatusCode::OK {
        let said = text(body);
        let known = NOT_HASHED.iter().find(|(words, _)| said.contains(words));
        return Err(known.map_or(ForwardError::Again, |&(_, cause)| ForwardError::NotHashed(cause)));
    }
    let json: serde_json::Value = serde_json::from_slice(body).map_err(|_| ForwardError::Again)?;
    // Go omits zero values.
    let number = |at: &str| json.pointer(at).map_or(Some(0), serde_json::Value::as_i64).ok_or(ForwardError::Again);
    let hash = u32::try_from(number("/hash")?).map_err(|_| ForwardError::Again)?;
    Ok(HashTold { hash, compacted: number("/compact_revision")?, current: number("/header/revision")? })
}

/// Maps a peer's error text to the cause that is reported locally.
const NOT_HASHED: [(&str, &str); 3] = [
    ("required revision has been compacted", "it has compacted that revision"),
    ("required revision is a future revision", "it has not come that far"),
    ("cluster ID mismatch", "it belongs to another cluster"),
];

impl MemberClient for HttpMemberClient {
    fn renew_lease(&self, urls: Vec<String>, id: LeaseId) -> Asking<Option<i64>> {
        let (http, request) = (self.clone(), pb::LeaseKeepAliveRequest { id: id.0 });
        Box::pin(async move {
            let question = Question::new("/leases", Words::Protobuf(request.encode_to_vec().into()));
            let (status, body) = http.ask(&urls, &question).await?;
            lease_keep_alive(id, status, body)
        })
    }

    fn look_at_lease(&self, urls: Vec<String>, id: LeaseId, wants_keys: bool) -> Asking<Option<LeaseSeen>> {
        let http = self.clone();
        let look = pb::LeaseTimeToLiveRequest { id: id.0, keys: wants_keys };
        let request = leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(look) };
        Box::pin(async move {
            let question = Question::new("/leases/internal", Words::Protobuf(request.encode_to_vec().into()));
            let (status, body) = http.ask(&urls, &question).await?;
            lease_seen(id, status, body)
        })
    }

    fn clears_checkpoints(&self, urls: Vec<String>) -> Asking<bool> {
        let http = self.clone();
        Box::pin(async move {
            let (status, _) = http.ask(&urls, &Question::new(CHECKPOINTS, Words::Nothing)).await?;
            Ok(status == StatusCode::NO_CONTENT)
        })
    }

    fn promote(&self, urls: Vec<String>, id: u64, token: Option<String>) -> Asking<Vec<membership::Member>> {
        let http = self.clone();
        Box::pin(async move {
            let asked = Question::new(format!("/members/promote/{id}"), Words::Protobuf(Bytes::new()));
            let question = Question { token, ..asked };
            let (status, body) = http.ask(&urls, &question).await?;
            promoted(status, &body)
        })
    }

    fn versions(&self, urls: Vec<String>) -> Asking<Versions> {
        let http = self.clone();
        Box::pin(async move {
            let (status, body) = http.ask(&urls, &Question::new("/version", Words::Nothing)).await?;
            versions(status, &body)
        })
    }

    fn hash_keys(&self, urls: Vec<String>, cluster: u64, revision: i64) -> Asking<HashTold> {
        let http = self.clone();
        Box::pin(async move {
            let asked = format!("{{\"revision\":{revision}}}");
            let asked = Question::new(HASHES, Words::Json(asked.into(), headers::id_value(cluster)));
            let (status, body) = http.ask(&urls, &Question { patience: times::HASH, ..asked }).await?;
            hash(status, &body)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_believed_only_if_they_are_to_the_question() {
        let id = LeaseId(7);
        let renewed = |of: i64| pb::LeaseKeepAliveResponse { header: None, id: of, ttl: 9 }.encode_to_vec().into();
        assert_eq!(lease_keep_alive(id, StatusCode::OK, renewed(7)), Ok(Some(9)));
        assert_eq!(lease_keep_alive(id, StatusCode::OK, renewed(8)), Err(ForwardError::Again));
        assert_eq!(lease_keep_alive(id, StatusCode::NOT_FOUND, Bytes::new()), Ok(None));
        assert_eq!(lease_keep_alive(id, StatusCode::BAD_REQUEST, Bytes::new()), Err(ForwardError::Again));
        assert_eq!(lease_seen(id, StatusCode::OK, Bytes::new()), Err(ForwardError::Again));
        assert_eq!(lease_seen(id, StatusCode::NOT_FOUND, Bytes::new()), Ok(None));
    }

    #[test]
    fn hashes_are_read_as_go_writes_them() {
        let told = |text: &str| hash(StatusCode::OK, text.as_bytes());
        let expected = HashTold { hash: u32::MAX, compacted: -1, current: 9 };
        let text = "{\"header\":{\"revision\":9},\"hash\":4294967295,\"compact_revision\":-1,\"hash_revision\":9}";
        assert_eq!(told(text), Ok(expected));
        assert_eq!(told("{\"header\":{}}"), Ok(HashTold { hash: 0, compacted: 0, current: 0 }));
        assert_eq!(
            [told("{\"hash\":-1}"), told("{\"hash\":\"1\"}"), told("")],
            [const { Err(ForwardError::Again) }; 3]
        );
        let refused = |status, said: &str| hash(status, said.as_bytes()).unwrap_err();
        assert_eq!(
            refused(StatusCode::BAD_REQUEST, "mvcc: required revision is a future revision\n"),
            ForwardError::NotHashed("it has not come that far")
        );
        assert_eq!(refused(StatusCode::NOT_FOUND, "404 page not found\n"), ForwardError::Again);
    }

    #[test]
    fn versions_and_refusals_are_read_in_etcds_words() {
        let version = |text: &str| versions(StatusCode::OK, text.as_bytes()).map(|versions| versions.server);
        let json = "{\"etcdserver\":\"3.6.1-rc.0\",\"etcdcluster\":\"not_decided\"}";
        assert_eq!(version(json), Ok(Version::new(3, 6, 1)));
        assert_eq!(version("{}"), Err(ForwardError::Again));
        assert_eq!(version("<html>"), Err(ForwardError::Again));
        let refused = |status, body: &str| promoted(status, body.as_bytes()).unwrap_err();
        let not_ready = status::refused(Refused::LearnerNotReady).1;
        let said = format!("{not_ready}\n");
        assert_eq!(refused(StatusCode::PRECONDITION_FAILED, &said), ForwardError::NotPromoted(NotPromotable::NotReady));
        let said = "membership: can only promote a learner member\n";
        assert_eq!(
            refused(StatusCode::PRECONDITION_FAILED, said),
            ForwardError::NotPromoted(NotPromotable::NotLearner)
        );
        assert_eq!(refused(StatusCode::INTERNAL_SERVER_ERROR, ""), ForwardError::Again);
        let members = "[{\"id\":18446744073709551615,\"peerURLs\":[\"http://h:1\"],\"name\":\"n\"}]";
        let members = promoted(StatusCode::OK, members.as_bytes()).unwrap();
        assert_eq!((members.len(), members[0].id.0, members[0].name.as_str()), (1, u64::MAX, "n"));
    }
}
