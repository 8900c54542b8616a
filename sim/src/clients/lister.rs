//! Lists a range before watching it, as Kubernetes clients do: page by page, at the revision of the first page. The
//! watcher receives later changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;

use super::context::ClientContext;
use super::link::Link;
use super::{NO_RESPONSE, REQUEST_TIMEOUT, error_outcome};
use crate::record::timeline::TraceEvent;
use crate::record::{KvRequest, KvResponse, Outcome};

/// The first lister's client ID in the KV history.
const FIRST_ID: u64 = 300;
/// More pages than any list has. Reaching this limit means that a page repeats forever.
const PAGES_MAX: usize = 10_000;
/// The delay before a failed list is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs paginated lists for one watch client.
pub struct Lister {
    id: u64,
    /// Keys per page.
    page_size: i64,
    context: Arc<ClientContext>,
}

impl Lister {
    #[must_use]
    pub fn new(watcher: u64, page_size: i64, context: &Arc<ClientContext>) -> Self {
        Self { id: FIRST_ID + watcher, page_size, context: Arc::clone(context) }
    }

    /// Lists a whole range and returns its revision. On any failure, such as an unreachable member or a compacted
    /// revision, it waits briefly and returns `None`.
    pub async fn list(&self, link: &Link, key: Bytes, range_end: Bytes) -> Option<i64> {
        let mut request = pb::RangeRequest { key, range_end, limit: self.page_size, ..pb::RangeRequest::default() };
        for _ in 0..PAGES_MAX {
            let Some(response) = self.fetch_page(link, &request).await else {
                tokio::time::sleep(RETRY_DELAY).await;
                return None;
            };
            if request.revision == 0 {
                request.revision = response.header.map_or(0, |header| header.revision);
            }
            let Some(last) = response.kvs.last().filter(|_| response.more) else { return Some(request.revision) };
            request.key = [&last.key, &b"\0"[..]].concat().into();
        }
        unreachable!("the list did not end after {PAGES_MAX} pages")
    }

    /// Fetches one page and records it in the KV history.
    async fn fetch_page(&self, link: &Link, request: &pb::RangeRequest) -> Option<pb::RangeResponse> {
        let op = KvRequest::Range(request.clone());
        let invoked = self.context.recorder.begin();
        let client = self.id;
        self.context
            .trace
            .log_values(&[client, invoked, op.digest()], || format!("lister {client} asks {invoked}: {op:?}"));
        self.context.trace.record_event(|| TraceEvent::Invoked { client, invoked, text: op.summary() });
        let (outcome, response) = match tokio::time::timeout(REQUEST_TIMEOUT, link.range(request)).await {
            Ok(Ok(response)) => (Outcome::Success(KvResponse::Range(response.clone())), Some(response)),
            Ok(Err(status)) => (error_outcome(&status), None),
            Err(_) => (Outcome::Uncertain(NO_RESPONSE.to_owned()), None),
        };
        self.context
            .trace
            .log_values(&[client, invoked, outcome.digest()], || format!("lister {client} got {invoked}: {outcome:?}"));
        self.context.trace.record_event(|| TraceEvent::Completed { invoked, text: outcome.summary() });
        self.context.recorder.end(client, link.member(), op, invoked, outcome);
        response
    }
}
