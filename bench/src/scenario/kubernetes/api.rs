//! An apiserver's requests, other than writes and watches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use detcd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, LeaseGrantRequest, LeaseGrantResponse, RangeRequest, RangeResponse,
    RangeStreamResponse, ResponseHeader,
};
use prost::Message;
use tokio::time::{Instant, sleep, timeout_at};

use super::objects::Resource;
use crate::cluster::Cluster;
use crate::load::LoadError;
use crate::load::background_load::{COMPACT, RANGE, into_message, refusal_to_error};
use crate::load::client::{Caller, Response};
use crate::load::framing::Refusal;
use crate::load::leases::GRANT;
use crate::load::requests::WrongReply;
use crate::load::stream::StreamItem;

pub(super) const APISERVERS: usize = 3;
/// Limits a request with all its retries, and any wait for a watch.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const PAGE_KEYS: i64 = 500;
/// gRPC status codes.
const DEADLINE_EXCEEDED: u32 = 4;
const UNAVAILABLE: u32 = 14;

/// One connection of an apiserver. Clones share it.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) caller: Caller,
    retries: Arc<AtomicU64>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ListMode {
    Paged,
    Streamed,
}

impl Client {
    pub(super) fn new(caller: Caller) -> Self {
        Self { caller, retries: Arc::default() }
    }

    pub(super) async fn connect(cluster: &Cluster, apiserver: usize) -> Result<Self, LoadError> {
        Ok(Self::new(Caller::connect_as(cluster.addresses()[apiserver], cluster.access()).await?))
    }

    pub(super) fn retries(&self) -> u64 {
        self.retries.load(Ordering::Relaxed)
    }

    /// Makes a unary call, and retries while the server is overloaded or has no leader.
    pub(super) async fn call<R: Message + Default>(&self, path: &str, request: &impl Message) -> Result<R, LoadError> {
        let mut caller = self.caller.clone();
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            match timeout_at(deadline, caller.unary(path, request)).await.map_err(|_| timed_out(path))?? {
                Response::Refused(refusal) if is_transient(&refusal) => self.retries.fetch_add(1, Ordering::Relaxed),
                response => return Ok(R::decode(into_message(response)?).map_err(WrongReply::from)?),
            };
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Reads the current revision with a linearizable range that matches no key.
    pub(super) async fn revision(&self) -> Result<i64, LoadError> {
        let request = RangeRequest { key: Resource::Pods.range().0, limit: 1, ..RangeRequest::default() };
        revision_of(self.call::<RangeResponse>(RANGE, &request).await?.header.as_ref())
    }

    pub(super) async fn count(&self, resource: Resource) -> Result<u64, LoadError> {
        let (key, range_end) = resource.range();
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        Ok(self.call::<RangeResponse>(RANGE, &request).await?.count as u64)
    }

    pub(super) async fn compact(&self, revision: i64, physical: bool) -> Result<(), LoadError> {
        match self.call::<CompactionResponse>(COMPACT, &CompactionRequest { revision, physical }).await {
            // An attempt that timed out may have been applied.
            Err(error) if is_compacted(&error) && 0 < self.retries() => Ok(()),
            result => result.map(drop),
        }
    }

    pub(super) async fn grant(&self, ttl: Duration) -> Result<i64, LoadError> {
        let request = LeaseGrantRequest { id: 0, ttl: ttl.as_secs() as i64 };
        Ok(self.call::<LeaseGrantResponse>(GRANT, &request).await?.id)
    }

    /// Lists all pods at one revision, and returns the elapsed seconds. If that revision is compacted, the list resumes
    /// at the current one, as with Kubernetes' inconsistent continue token.
    pub(super) async fn list(&self, mode: ListMode, pods: u64) -> Result<f64, LoadError> {
        let started = Instant::now();
        let mut cursor = Cursor::new(mode);
        loop {
            let has_more = match mode {
                ListMode::Paged => self.call(RANGE, &cursor.request).await.and_then(|page| cursor.advance(&page)),
                ListMode::Streamed => self.stream(&mut cursor).await.map(|()| false),
            };
            match has_more {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) if is_compacted(&error) => cursor.request.revision = 0,
                Err(error) => return Err(error),
            }
        }
        expect_count("listed pods", cursor.listed, pods)?;
        Ok(started.elapsed().as_secs_f64())
    }

    async fn stream(&self, cursor: &mut Cursor) -> Result<(), LoadError> {
        let mut call = self.caller.clone().open(RANGE_STREAM).await?;
        call.send(&cursor.request)?;
        call.close()?;
        loop {
            let item = timeout_at(Instant::now() + REQUEST_TIMEOUT, call.next()).await;
            let chunk = match item.map_err(|_| timed_out(RANGE_STREAM))?? {
                StreamItem::Message(message) => RangeStreamResponse::decode(message).map_err(WrongReply::from)?,
                StreamItem::Ended(Some(refusal)) => return Err(refusal_to_error(refusal)),
                StreamItem::Ended(None) => return Ok(()),
            };
            cursor.advance(&chunk.range_response.unwrap_or_default())?;
        }
    }
}

/// The position of a list.
struct Cursor {
    /// Covers the keys that have not been listed yet.
    request: RangeRequest,
    listed: u64,
}

impl Cursor {
    fn new(mode: ListMode) -> Self {
        let (key, range_end) = Resource::Pods.range();
        let limit = if mode == ListMode::Paged { PAGE_KEYS } else { 0 };
        Self { request: RangeRequest { key, range_end, limit, ..RangeRequest::default() }, listed: 0 }
    }

    /// Moves past a page, and returns whether more keys follow.
    fn advance(&mut self, page: &RangeResponse) -> Result<bool, LoadError> {
        if page.kvs.first().map_or(page.more, |first| first.key < self.request.key) {
            return Err(LoadError::Aborted("a page did not advance the list".to_owned()));
        }
        if let Some(last) = page.kvs.last() {
            self.request.key = [&last.key[..], b"\0"].concat().into();
        }
        if self.request.revision == 0 {
            self.request.revision = page.header.as_ref().map_or(0, |header| header.revision);
        }
        self.listed += page.kvs.len() as u64;
        Ok(page.more)
    }
}

fn is_transient(refusal: &Refusal) -> bool {
    // "Too many requests" shares its code with NOSPACE, which must fail the run.
    matches!(refusal.code, UNAVAILABLE | DEADLINE_EXCEEDED)
        || ["too many requests", "deadline exceeded"]
            .iter()
            .any(|text| refusal.message.replace("%20", " ").contains(text))
}

fn is_compacted(error: &LoadError) -> bool {
    matches!(error, LoadError::Refused { refusal, .. } if refusal.message.ends_with("compacted"))
}

pub(super) fn timed_out(operation: &str) -> LoadError {
    LoadError::Aborted(format!("{operation} timed out after {} s", REQUEST_TIMEOUT.as_secs()))
}

pub(super) fn revision_of(header: Option<&ResponseHeader>) -> Result<i64, LoadError> {
    Ok(header.ok_or(WrongReply::NoHeader)?.revision)
}

pub(super) fn expect_count(name: &str, actual: u64, expected: u64) -> Result<(), LoadError> {
    if actual == expected { Ok(()) } else { Err(LoadError::Aborted(format!("{actual} {name}, expected {expected}"))) }
}

#[cfg(test)]
mod tests {
    use detcd_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn paged_list_keeps_its_first_revision_and_rejects_repeated_keys() {
        let page = |name, revision| RangeResponse {
            header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
            kvs: vec![KeyValue { key: format!("/registry/pods/{name}").into(), ..KeyValue::default() }],
            more: true,
            count: 9,
        };
        let mut cursor = Cursor::new(ListMode::Paged);
        assert!(cursor.advance(&page("a", 7)).unwrap());
        assert!(cursor.advance(&page("b", 8)).unwrap());
        assert_eq!((cursor.listed, cursor.request.revision), (2, 7));
        assert_eq!(cursor.request.key, "/registry/pods/b\0");
        assert!(cursor.advance(&page("b", 8)).is_err());
    }

    #[test]
    fn overload_is_retried_but_nospace_is_not() {
        let exhausted = |message: &str| Refusal { code: 8, message: message.to_owned() };
        assert!(is_transient(&exhausted("etcdserver: too many requests")));
        assert!(is_transient(&exhausted("etcdserver:%20too%20many%20requests")));
        assert!(!is_transient(&exhausted("etcdserver: mvcc: database space exceeded")));
    }
}
