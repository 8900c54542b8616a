//! Lists a range before watching it, as Kubernetes clients do: page by page, at the revision of the first page. The
//! watcher receives later changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;

use super::context::ClientContext;
use super::link::Link;
use super::{NO_ANSWER, PATIENCE, failed};
use crate::record::{Answer, Ask, Outcome};
use crate::timeline::TraceEvent;

/// The first lister's client ID in the KV history.
const FIRST: u64 = 300;
/// More pages than any list has. Reaching this limit means that a page repeats forever.
const PAGES_MAX: usize = 10_000;
/// The delay before a failed list is retried.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs paginated lists for one watch client.
pub struct Lister {
    id: u64,
    /// Keys per page.
    page: i64,
    context: Arc<ClientContext>,
}

impl Lister {
    #[must_use]
    pub fn new(watcher: u64, page: i64, context: &Arc<ClientContext>) -> Self {
        Self { id: FIRST + watcher, page, context: Arc::clone(context) }
    }

    /// Lists a whole range and returns its revision. On any failure, such as an unreachable member or a compacted
    /// revision, it waits briefly and returns `None`.
    pub async fn list(&self, link: &Link, key: Bytes, range_end: Bytes) -> Option<i64> {
        let mut request = pb::RangeRequest { key, range_end, limit: self.page, ..pb::RangeRequest::default() };
        for _ in 0..PAGES_MAX {
            let Some(response) = self.ask(link, &request).await else {
                tokio::time::sleep(PAUSE).await;
                return None;
            };
            if request.revision == 0 {
                request.revision = response.header.map_or(0, |header| header.revision);
            }
            let Some(last) = response.kvs.last().filter(|_| response.more) else { return Some(request.revision) };
            request.key = [&last.key, &b"\0"[..]].concat().into();
        }
        unreachable!("a list of {PAGES_MAX} pages")
    }

    /// Fetches one page and records it in the KV history.
    async fn ask(&self, link: &Link, request: &pb::RangeRequest) -> Option<pb::RangeResponse> {
        let (ask, invoked, client) = (Ask::Range(request.clone()), self.context.recorder.begin(), self.id);
        self.context
            .trace
            .note(&[client, invoked, ask.digest()], || format!("lister {client} asks {invoked}: {ask:?}"));
        self.context.trace.show(|| TraceEvent::Asked { client, invoked, text: ask.sketch() });
        let (outcome, response) = match tokio::time::timeout(PATIENCE, link.range(request)).await {
            Ok(Ok(response)) => (Outcome::Answered(Answer::Range(response.clone())), Some(response)),
            Ok(Err(status)) => (failed(&status), None),
            Err(_) => (Outcome::Uncertain(NO_ANSWER.to_owned()), None),
        };
        self.context
            .trace
            .note(&[client, invoked, outcome.digest()], || format!("lister {client} got {invoked}: {outcome:?}"));
        self.context.trace.show(|| TraceEvent::Answered { invoked, text: outcome.sketch() });
        self.context.recorder.end((client, link.place()), ask, invoked, outcome);
        response
    }
}
