//! Serves a member that repairs itself: both ends of `/members/store`, `/members/row` and `/members/raft-state`.
//!
//! A snapshot goes only to a member's registered peer URL, but this response goes to any caller. So the sender first
//! calls that URL to confirm a random token, and reaching a peer port without mTLS is not enough to read the store.

use std::io;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::HeaderName;
use axum::http::request::{Builder, Parts};
use axum::http::{HeaderMap, Method, Request, Response, StatusCode};
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use detcd_core::ids::{Index, Term};
use detcd_io::boot::url::Url;
use detcd_io::copier::StoreCopy;
use detcd_io::repair::{FetchError, FetchRequest, PeerState, StateRequest};
use detcd_io::store::backend::Backend;
use detcd_io::store::row_stream::FRAME_BYTES_MAX;
use detcd_io::wal::Metadata;
use detcd_services::context::ServerContext;
use detcd_services::corruption::repair_source;
use detcd_services::task;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::client::{BUFFER_BYTES, Connection, full_body, read_body};
use super::repair_tokens::{CONFIRM_PATH, RECEIVED, RECEIVER, RepairTokens};
use super::{headers, timeouts};
use crate::http::text;
use crate::transport::dialer::Dialer;

const STORE_PATH: &str = "/members/store";
/// The query is the row's key in base64url. The response is empty if there is no such row.
const ROW_PATH: &str = "/members/row";
/// A POST commits a barrier first.
const STATE_PATH: &str = "/members/raft-state";
const TOKEN: HeaderName = HeaderName::from_static("x-detcd-repair-token");
const APPLIED_MIN: HeaderName = HeaderName::from_static("x-detcd-applied-min");
/// Optional: an earlier detcd neither sends nor reads it.
const APPLIED_TERM: HeaderName = HeaderName::from_static("x-detcd-applied-term");
/// The sender confirms the token, commits its store and may wait for other copies before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Chunks buffered between the network and the store.
const CHUNKS_MAX: usize = 16;

/// Requests the store of the member at `url`.
pub(crate) async fn fetch(
    dialer: &Dialer,
    tokens: &RepairTokens,
    url: &str,
    request: FetchRequest,
) -> Result<mpsc::Receiver<Bytes>, FetchError> {
    let (response, connection) = send(dialer, tokens, url, Method::GET, STORE_PATH, request).await?;
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    task::spawn(forward_body(connection, response.into_body(), sender));
    Ok(chunks)
}

/// Requests the Raft state of the member at `url`.
pub(crate) async fn state(
    dialer: &Dialer,
    tokens: &RepairTokens,
    url: &str,
    requester: Metadata,
    request: StateRequest,
) -> Result<PeerState, FetchError> {
    let method = if request == StateRequest::AfterBarrier { Method::POST } else { Method::GET };
    let request = FetchRequest::new(requester);
    let (response, _connection) = send(dialer, tokens, url, method, STATE_PATH, request).await?;
    serde_json::from_slice(&read_body(response).await.map_err(unavailable)?).map_err(unavailable)
}

/// Requests one row of table `key`. `None` if the member at `url` lacks it or can send only whole stores.
pub(super) async fn row(
    dialer: &Dialer,
    tokens: &RepairTokens,
    url: &str,
    requester: Metadata,
    key: &[u8],
) -> Result<Option<Bytes>, FetchError> {
    let path = format!("{ROW_PATH}?{}", URL_SAFE_NO_PAD.encode(key));
    let request = FetchRequest::new(requester);
    let (response, _connection) = match send(dialer, tokens, url, Method::GET, &path, request).await {
        Err(FetchError::Unsupported) if serves_stores(dialer, url).await == Some(true) => return Ok(None),
        result => result?,
    };
    let body = timeout(RESPONSE_TIMEOUT, Limited::new(response.into_body(), FRAME_BYTES_MAX).collect()).await;
    Ok(Some(body.map_err(unavailable)?.map_err(unavailable)?.to_bytes()).filter(|row| !row.is_empty()))
}

/// An earlier detcd rejects a request without headers as invalid, whereas etcd does not know the path.
async fn serves_stores(dialer: &Dialer, url: &str) -> Option<bool> {
    let mut connection = Connection::open(dialer, &Url::parse(url).ok()?).await.ok()?;
    let request = Request::get(STORE_PATH).body(full_body(Bytes::new())).ok()?;
    Some(connection.send(request, timeouts::RESPONSE).await.ok()?.status() == StatusCode::BAD_REQUEST)
}

/// Returns a successful response, whose body can be read for as long as the connection exists.
async fn send(
    dialer: &Dialer,
    tokens: &RepairTokens,
    url: &str,
    method: Method,
    path: &str,
    FetchRequest { requester, applied_min, applied_term }: FetchRequest,
) -> Result<(Response<Incoming>, Connection), FetchError> {
    let url = Url::parse(url).map_err(unavailable)?;
    let mut connection = Connection::open(dialer, &url).await.map_err(unavailable)?;
    let token = tokens.issue(url, format!("{method} {path}")).map_err(unavailable)?;
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(headers::CLUSTER, headers::id_value(requester.cluster))
        .header(headers::FROM, headers::id_value(requester.member.0))
        .header(APPLIED_MIN, applied_min.0)
        .header(TOKEN, &token.text);
    if let Some(term) = applied_term {
        request = request.header(APPLIED_TERM, term.0);
    }
    let request = request.body(full_body(Bytes::new())).map_err(unavailable)?;
    let response = connection.send(request, RESPONSE_TIMEOUT).await.map_err(unavailable)?;
    match response.status() {
        StatusCode::OK => Ok((response, connection)),
        StatusCode::GONE => {
            let body = read_body(response).await.map_err(unavailable)?;
            Err(FetchError::Removed(serde_json::from_slice(&body).ok()))
        }
        StatusCode::NOT_FOUND => Err(FetchError::Unsupported),
        _ => Err(unavailable(String::from_utf8_lossy(read_body(response).await.unwrap_or_default().trim_ascii()))),
    }
}

fn unavailable(cause: impl std::fmt::Display) -> FetchError {
    FetchError::Unavailable(cause.to_string())
}

/// An error or a stall closes the channel, which the receiver sees as a truncated stream.
async fn forward_body(_connection: Connection, mut body: Incoming, chunks: mpsc::Sender<Bytes>) {
    while let Ok(Some(Ok(frame))) = timeout(timeouts::read(), body.frame()).await {
        if let Ok(chunk) = frame.into_data()
            && chunks.send(chunk).await.is_err()
        {
            return;
        }
    }
}

pub(crate) fn router<B: Backend>(member: ServerContext<B>, dialer: Dialer, tokens: &RepairTokens) -> Router {
    let tokens = tokens.clone();
    let confirm = move |head: Parts| {
        let is_valid = tokens.confirms(head.uri.path(), &head.headers);
        std::future::ready(if is_valid { StatusCode::NO_CONTENT } else { StatusCode::NOT_FOUND })
    };
    Router::new()
        .route(&format!("{CONFIRM_PATH}{{token}}"), get(confirm))
        .route(ROW_PATH, get(send_row::<B>))
        .route(STORE_PATH, get(send_store::<B>))
        .route(STATE_PATH, get(send_state::<B>).post(send_state::<B>))
        .with_state((member, dialer))
}

async fn send_store<B: Backend>(
    State((member, dialer)): State<(ServerContext<B>, Dialer)>,
    head: Parts,
) -> Response<Body> {
    let open = async |request| {
        let copy = repair_source::open(&member, request).await?;
        Ok(Body::from_stream(futures_util::stream::try_unfold(copy, next_chunk)))
    };
    respond_if_confirmed(&member, &dialer, &head, open).await
}

async fn send_state<B: Backend>(
    State((member, dialer)): State<(ServerContext<B>, Dialer)>,
    head: Parts,
) -> Response<Body> {
    let request = if head.method == Method::POST { StateRequest::AfterBarrier } else { StateRequest::Current };
    let read = async |_| {
        let state = repair_source::state(&member, request).await?;
        serde_json::to_vec(&state).map(Body::from).map_err(unavailable)
    };
    respond_if_confirmed(&member, &dialer, &head, read).await
}

async fn send_row<B: Backend>(
    State((member, dialer)): State<(ServerContext<B>, Dialer)>,
    head: Parts,
) -> Response<Body> {
    let read = async |_| {
        let key = URL_SAFE_NO_PAD.decode(head.uri.query().unwrap_or_default()).map_err(unavailable)?;
        Ok(Body::from(repair_source::row(&member, &key)?.unwrap_or_default()))
    };
    respond_if_confirmed(&member, &dialer, &head, read).await
}

async fn respond_if_confirmed<B: Backend, F: Future<Output = Result<Body, FetchError>>>(
    member: &ServerContext<B>,
    dialer: &Dialer,
    head: &Parts,
    respond: impl FnOnce(FetchRequest) -> F,
) -> Response<Body> {
    let Some((request, token)) = parse_request(&head.headers) else {
        return text(StatusCode::BAD_REQUEST, "invalid store request\n".to_owned());
    };
    let body = async {
        let membership = member.store().membership();
        let own_urls = membership.get(member.identity().member).map(|own| own.peer_urls.join(",")).unwrap_or_default();
        let confirmation = || {
            Request::get(format!("{CONFIRM_PATH}{token}"))
                .header(RECEIVED, format!("{} {}", head.method, head.uri).into_bytes())
                .header(RECEIVER, own_urls.as_bytes())
        };
        if !is_confirmed(dialer, &repair_source::requester_urls(member, request.requester)?, confirmation).await {
            let id = request.requester.member;
            return Err(FetchError::Unavailable(format!("member {id} does not confirm the request at its peer URLs")));
        }
        respond(request).await
    };
    match body.await {
        Ok(body) => Response::new(body),
        Err(FetchError::Unsupported) => text(StatusCode::NOT_FOUND, String::new()),
        Err(FetchError::Removed(ids)) => text(StatusCode::GONE, serde_json::to_string(&ids).unwrap_or_default()),
        Err(FetchError::Unavailable(cause)) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{cause}\n")),
    }
}

fn parse_request(map: &HeaderMap) -> Option<(FetchRequest, &str)> {
    let id = |name| headers::text(map, &name).and_then(headers::parse_id);
    let requester = Metadata { member: id(headers::FROM)?, cluster: id(headers::CLUSTER)?.0 };
    let applied_min = Index(headers::text(map, &APPLIED_MIN)?.parse().ok()?);
    let applied_term = headers::text(map, &APPLIED_TERM).and_then(|text| text.parse().ok()).map(Term);
    let token = headers::text(map, &TOKEN).filter(|token| token.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    Some((FetchRequest { requester, applied_min, applied_term }, token))
}

async fn is_confirmed(dialer: &Dialer, urls: &[String], confirmation: impl Fn() -> Builder) -> bool {
    for url in urls.iter().filter_map(|url| Url::parse(url).ok()) {
        let status = async {
            let request = confirmation().body(full_body(Bytes::new())).ok()?;
            let mut connection = Connection::open(dialer, &url).await.ok()?;
            Some(connection.send(request, timeouts::RESPONSE).await.ok()?.status())
        };
        if status.await == Some(StatusCode::NO_CONTENT) {
            return true;
        }
    }
    false
}

async fn next_chunk(copy: StoreCopy) -> io::Result<Option<(Bytes, StoreCopy)>> {
    let chunk = copy.read(BUFFER_BYTES).await.map_err(io::Error::other)?;
    Ok((!chunk.is_empty()).then_some((chunk, copy)))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn only_a_peer_that_can_send_its_store_counts_as_lacking_a_row() {
        for (store_status, expected) in [(400, Ok(None)), (404, Err(FetchError::Unsupported))] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            tokio::spawn(async move {
                for status in [404, store_status] {
                    let (mut socket, _) = listener.accept().await.unwrap();
                    assert!(0 < socket.read(&mut [0; 4096]).await.unwrap());
                    let response = format!("HTTP/1.1 {status} -\r\nContent-Length: 0\r\n\r\n");
                    socket.write_all(response.as_bytes()).await.unwrap();
                }
            });
            let requester = Metadata { member: detcd_core::ids::MemberId(1), cluster: 2 };
            assert_eq!(row(&Dialer::default(), &RepairTokens::default(), &url, requester, b"k").await, expected);
        }
    }
}
