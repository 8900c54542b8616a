//! The response side of a watch stream: turns its outbox into encoded gRPC frames as the client reads them.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use detcd_core::health::diversion::Retries;
use detcd_io::failpoints::{Delayed, Failpoint};
use detcd_io::memory::Consumer;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb::WatchResponse;
use tokio::task::JoinHandle;
use tokio_stream::Stream;
use tonic::Status;

use crate::context::ServerContext;
use crate::fanout::event_writer::{EventWriter, PreviousValues, WriteStatus, write_head};
use crate::fanout::outbox::{Message, Outbox, Registration, watch_cancel_reason};
use crate::fanout::queued::EventReader;

/// The ID in a response that concerns no single watcher.
const NO_ID: i64 = -1;

const OVER_BUDGET: &str =
    "etcdserver: too many watchers; close some, or raise the member's --memory-budget and memory limit";
const TOO_LARGE: &str = "etcdserver: a revision exceeds the 2 GiB limit of a watch response; watch with fragment=true";
const INTERRUPTED: &str = "etcdserver: a compaction interrupted a watch response; resume the watch";

/// The frames of one stream. Messages may span frames, and a frame may hold several messages.
pub(crate) struct Frames<B: Backend> {
    member: ServerContext<B>,
    outbox: Arc<Outbox>,
    /// The task that reads the stream's requests.
    request_task: JoinHandle<()>,
    retries: Retries,
    watchers: BTreeMap<i64, Watcher>,
    writer: Option<EventWriter>,
    /// Ends the stream after the frame that was being filled when the error occurred.
    failure: Option<Status>,
    /// Whether to yield before the next step of a large response.
    must_yield: bool,
    delayed: Delayed<Result<Bytes, Status>>,
}

struct Watcher {
    registration: Box<Registration>,
    /// The client was notified that the watcher is cancelled, so anything still queued for it is dropped.
    is_cancelled: bool,
}

impl<B: Backend> Frames<B> {
    pub(crate) const fn new(
        member: ServerContext<B>,
        outbox: Arc<Outbox>,
        request_task: JoinHandle<()>,
        retries: Retries,
    ) -> Self {
        Self {
            member,
            outbox,
            request_task,
            retries,
            watchers: BTreeMap::new(),
            writer: None,
            failure: None,
            must_yield: false,
            delayed: Delayed::EMPTY,
        }
    }

    /// Appends to `out` until the frame is full, a step is used up, or the outbox is empty.
    fn fill(&mut self, out: &mut Vec<u8>, context: &Context<'_>) -> Poll<Result<(), Status>> {
        let limits = *self.member.fanout().limits();
        while out.len() < limits.frame_bytes() {
            if self.writer.is_none() {
                let message = ready!(self.outbox.poll_next(context))?;
                if let Some(response) = self.handle_message(message) {
                    write_head(&response, 0, out);
                }
            }
            let Some(writer) = &mut self.writer else { continue };
            let id = writer.id();
            let Registration { span, filter, .. } = &*self.watchers[&id].registration;
            let reader = EventReader { store: self.member.store(), span, filter: *filter, step: limits.stream_step() };
            match writer.write(&reader, out, limits.frame_bytes()).map_err(|fault| self.member.fail(fault))? {
                WriteStatus::More => break,
                WriteStatus::Done => {}
                WriteStatus::Compacted => {
                    let compact_revision = self.member.store().compacted_for_watchers();
                    write_head(&WatchResponse { compact_revision, ..self.cancel(id, 0) }, 0, out);
                }
                WriteStatus::TooLarge => {
                    self.member.driver().memory().count_refusal(Consumer::WatchEvents);
                    let cancelled = self.cancel(id, self.member.store().current());
                    write_head(&WatchResponse { cancel_reason: TOO_LARGE.to_owned(), ..cancelled }, 0, out);
                }
                WriteStatus::Interrupted => return Poll::Ready(Err(Status::unavailable(INTERRUPTED))),
            }
            self.writer = None;
        }
        self.must_yield = true;
        Poll::Ready(Ok(()))
    }

    /// Returns the response for a message. `None` if it has none, or if its events were handed to the writer.
    fn handle_message(&mut self, message: Message) -> Option<WatchResponse> {
        match message {
            Message::Created { id, revision, registration } => {
                self.watchers.insert(id, Watcher { registration, is_cancelled: false });
                Some(WatchResponse { created: true, ..self.response(id, revision) })
            }
            Message::Refused { reason, revision } => Some(self.rejection(watch_cancel_reason(reason), revision)),
            Message::OverBudget { revision } => {
                self.member.driver().memory().count_refusal(Consumer::Watchers);
                // Ending the stream would interrupt its other watchers.
                if self.watchers.is_empty() && self.member.diverter().defers_watch(self.retries) {
                    self.outbox.end(Status::unavailable(OVER_BUDGET));
                    return None;
                }
                Some(self.rejection(OVER_BUDGET.to_owned(), revision))
            }
            Message::Cancelled { id, revision } => {
                self.watchers.remove(&id);
                Some(WatchResponse { canceled: true, ..self.response(id, revision) })
            }
            Message::Progress { id, .. } | Message::Compacted { id, .. } | Message::Events { id, .. }
                if self.watchers.get(&id).is_some_and(|watcher| watcher.is_cancelled) =>
            {
                None
            }
            Message::Progress { id, revision } => Some(self.response(id, revision)),
            Message::Compacted { id, compacted } => {
                Some(WatchResponse { canceled: true, compact_revision: compacted, ..self.response(id, 0) })
            }
            Message::Events { id, revision, events, interest } => {
                let charge = || self.member.driver().memory().open(Consumer::WatchEvents);
                let previous = interest.prev_kv.then(|| PreviousValues::new(charge()));
                let mut limit = self.member.limits().fragment_bytes;
                if mutated!(FragmentAtLimit) {
                    limit = limit.saturating_add(1);
                }
                let response = self.response(id, revision);
                self.writer = Some(EventWriter::new(response, events, previous, interest.fragment.then_some(limit)));
                None
            }
        }
    }

    fn rejection(&self, cancel_reason: String, revision: i64) -> WatchResponse {
        WatchResponse { created: true, canceled: true, cancel_reason, ..self.response(NO_ID, revision) }
    }

    /// Cancels a watcher that the fan-out still serves. As in etcd, it keeps its ID until its client cancels it.
    fn cancel(&mut self, id: i64, revision: i64) -> WatchResponse {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.is_cancelled = true;
        }
        WatchResponse { canceled: true, ..self.response(id, revision) }
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: Some(self.member.header(revision)), watch_id, ..WatchResponse::default() }
    }
}

impl<B: Backend> Stream for Frames<B> {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.outbox.on_frame_requested();
        if let Some(frame) = ready!(self.delayed.poll_held(context)) {
            return Poll::Ready(Some(frame));
        }
        let mut out = Vec::new();
        if self.failure.is_none()
            && !self.must_yield
            && let Poll::Ready(Err(status)) = self.fill(&mut out, context)
        {
            self.failure = Some(status);
        }
        if !out.is_empty() {
            self.outbox.on_frame_taken();
            return self.delayed.pass(Failpoint::BeforeSendWatchResponse, Ok(out.into()), context);
        }
        if let Some(status) = self.failure.take() {
            return Poll::Ready(Some(Err(status)));
        }
        if std::mem::take(&mut self.must_yield) {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl<B: Backend> Drop for Frames<B> {
    fn drop(&mut self) {
        self.request_task.abort();
        self.outbox.close();
    }
}
