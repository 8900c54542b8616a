//! Fetches the member IDs that the sender of a Raft message knows. A forced member uses them to tell a new leader of
//! its own cluster from a member of the old one.

use std::io;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use axum::extract::State;
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use detcd_core::integrity::SenderMembers;
use detcd_io::clock::Instant;
use detcd_io::codec::member;
use detcd_io::repair::MemberIds;
use detcd_services::task;

use super::client::{Connection, full_body, status_error};
use super::remote::Remote;
use super::{Network, timeouts};

/// detcd extension: the IDs of the current and the removed members.
pub(super) const PATH: &str = "/raft/member-ids";

/// The pause between requests. They are repeated, because the sender may still be replaying its WAL.
const INTERVAL: Duration = Duration::from_secs(1);

/// One sender's last response.
#[derive(Debug, Default)]
pub(super) struct Cache {
    members: Option<SenderMembers>,
    is_fetching: bool,
    fetched_at: Option<Instant>,
}

pub(super) async fn serve(State(network): State<Network>) -> String {
    serde_json::to_string(&MemberIds::of(&(network.shared.membership)())).expect("lists of numbers are valid JSON")
}

/// Returns the sender's last response, and starts another request if one is due.
pub(super) fn latest(remote: &Arc<Remote>) -> Option<SenderMembers> {
    let mut cache = remote.members.lock().unwrap_or_else(PoisonError::into_inner);
    if !cache.is_fetching && cache.fetched_at.is_none_or(|time| INTERVAL <= time.elapsed()) {
        cache.is_fetching = true;
        task::spawn(refresh(Arc::clone(remote)));
    }
    cache.members.clone()
}

async fn refresh(remote: Arc<Remote>) {
    let result = fetch(&remote).await;
    let mut cache = remote.members.lock().unwrap_or_else(PoisonError::into_inner);
    match result {
        Ok(members) => cache.members = Some(members),
        Err(error) if cache.fetched_at.is_none() => {
            let hint = "a forced member ignores an unknown sender until it can reach that sender's peer URL";
            tracing::warn!(from = %remote.id(), %error, hint, "failed to fetch the membership of an unknown sender");
        }
        Err(_) => {}
    }
    cache.is_fetching = false;
    cache.fetched_at = Some(Instant::now());
}

async fn fetch(remote: &Remote) -> io::Result<SenderMembers> {
    if let Some(body) = get(remote, PATH).await? {
        let ids: MemberIds = serde_json::from_slice(&body)?;
        return Ok(SenderMembers::Complete(ids.to_known()));
    }
    let body = get(remote, "/members").await?.ok_or(io::ErrorKind::NotFound)?;
    Ok(SenderMembers::CurrentOnly(member::decode_list(&body)?.iter().map(|member| member.id).collect()))
}

/// The response body, or `None` if the sender does not serve this path.
async fn get(remote: &Remote, path: &str) -> io::Result<Option<Bytes>> {
    let url = remote.url().ok_or(io::ErrorKind::AddrNotAvailable)?;
    let opened = Connection::open(&remote.dialer, &url).await;
    let mut connection = opened.inspect_err(|error| remote.on_failure(&url, error))?;
    let request = Request::get(path).body(full_body(Bytes::new())).map_err(io::Error::other)?;
    match connection.send_and_read(request, timeouts::RESPONSE).await? {
        (StatusCode::OK, body) => Ok(Some(body)),
        (StatusCode::NOT_FOUND, _) => Ok(None),
        (status, _) => Err(status_error(status, "")),
    }
}
