//! The outgoing queue of one watch stream. It is bounded, and has one writer (the fan-out) and one reader (the response
//! stream).
//!
//! A full outbox rejects events instead of blocking the writer, and the watcher becomes unsynced. The fan-out is
//! notified once the reader has drained half of it.
//!
//! Responses to requests always fit, because a stream needs a credit to accept a request, and the credit is released
//! only when the response is dequeued.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Waker};

use detcd_common::status::rejected;
use detcd_config::watch::OutboxSize;
use detcd_core::mvcc::key_range::KeyRange;
use detcd_core::reply::Rejected;
use detcd_core::watch::{CreateError, Delivery, Filter, Payload, SendResult, StreamId, WatchOptions};
use detcd_io::memory::{Charge, Priority};
use tokio::sync::{Notify, OwnedSemaphorePermit, watch};
use tonic::Status;

use super::queued::{QueuedEvents, SharedCharges};
use crate::request::input_backlog::InputBacklog;

/// Queue slots that are covered by the stream's own charge.
const FREE_SLOTS: usize = 16;

/// A permit for one in-flight request of a stream.
pub(crate) type Credit = OwnedSemaphorePermit;

/// A message for the client.
#[derive(Debug)]
pub(crate) enum Message {
    /// A watcher was created.
    Created { id: i64, revision: i64, registration: Box<Registration> },
    /// A watcher was not created.
    Refused { reason: WatchRefusal, revision: i64 },
    /// A watcher was not created, because the memory budget has no space for it.
    OverBudget { revision: i64 },
    /// A watcher was cancelled by its client.
    Cancelled { id: i64, revision: i64 },
    /// All events up to `revision` were delivered. ID -1 applies to all watchers of the stream.
    Progress { id: i64, revision: i64 },
    /// The revision that a watcher needs next is compacted.
    Compacted { id: i64, compacted: i64 },
    /// Events for a watcher.
    Events { id: i64, revision: i64, events: QueuedEvents, interest: WatchOptions },
}

/// A stream's state for one of its watchers.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) span: KeyRange,
    pub(crate) filter: Filter,
    /// Also covers the watcher's state in the fan-out.
    pub(crate) _charge: Charge,
}

/// Why a watcher was not created.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WatchRefusal {
    /// The create request is invalid.
    Invalid(CreateError),
    /// The client is not authorized.
    Denied(Rejected),
}

/// State shared by the fan-out and all outboxes: notifications, wakers and metrics.
#[derive(Debug, Default)]
pub struct FanoutShared {
    notifications: Mutex<StreamNotifications>,
    notify: Notify,
    /// Readers that have new events and have not been woken yet.
    readers: Mutex<Vec<Waker>>,
    pub(crate) counts: WatchMetrics,
    /// Whether any stream falls behind for lack of its share of the member.
    pub(super) is_any_starved: watch::Sender<bool>,
}

/// Streams whose state has changed.
#[derive(Debug, Default)]
pub(crate) struct StreamNotifications {
    /// Streams that were full and have capacity again.
    pub(crate) drained: Vec<StreamId>,
    /// Streams whose reader is gone.
    pub(crate) closed: Vec<StreamId>,
}

/// Watch metrics.
#[derive(Debug, Default)]
pub struct WatchMetrics {
    /// Open streams.
    pub streams: AtomicU64,
    pub watchers: AtomicU64,
    /// Unsynced watchers.
    pub slow_watchers: AtomicU64,
    /// Events sent to clients since startup.
    pub events: AtomicU64,
    /// Events queued for clients.
    pub pending_events: AtomicU64,
    /// Peak event bytes in one outbox since startup, ignoring outboxes that held a single message.
    pub peak_bytes: AtomicU64,
    /// Peak messages in one outbox since startup, not counting responses to requests.
    pub peak_messages: AtomicU64,
    /// Streams that ended because their requests could not be read, since start.
    pub receive_failures: AtomicU64,
}

impl FanoutShared {
    /// Takes the pending stream notifications.
    pub(crate) fn take(&self) -> StreamNotifications {
        std::mem::take(&mut *self.notifications.lock().expect("a panic aborts the process"))
    }

    /// Waits for a stream notification.
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
    }

    /// Wakes the readers that have new events. Called after all offers of a step, so that a connection can send the
    /// events of all its streams in one write.
    pub(crate) fn wake_readers(&self) {
        let readers = std::mem::take(&mut *self.readers.lock().expect("a panic aborts the process"));
        readers.into_iter().for_each(Waker::wake);
    }

    fn wake_later(&self, reader: Option<Waker>) {
        if let Some(reader) = reader {
            self.readers.lock().expect("a panic aborts the process").push(reader);
        }
    }

    fn notify_fanout(&self, update: impl FnOnce(&mut StreamNotifications)) {
        update(&mut self.notifications.lock().expect("a panic aborts the process"));
        self.notify.notify_one();
    }
}

/// The queue of one stream.
#[derive(Debug)]
pub(crate) struct Outbox {
    id: StreamId,
    size: OutboxSize,
    shared: Arc<FanoutShared>,
    state: Mutex<State>,
    is_blocked: AtomicBool,
    has_sent: AtomicBool,
    input_backlog: OnceLock<InputBacklog>,
    _charge: Charge,
}

#[derive(Debug)]
struct State {
    queue: VecDeque<Queued>,
    bytes: usize,
    /// For the slots of `queue` beyond [`FREE_SLOTS`].
    slots: Charge,
    /// Queued messages, not counting responses to requests.
    messages: usize,
    /// An offer was rejected since the fan-out was last notified of free capacity.
    is_starved: bool,
    end: Option<Status>,
    /// The reader is gone.
    is_closed: bool,
    reader: Option<Waker>,
}

#[derive(Debug)]
struct Queued {
    message: Message,
    credit: Option<Credit>,
    /// The bytes and the number of its events.
    cost: (usize, u64),
}

impl Outbox {
    /// An empty outbox. `charge` covers the stream; `slots` is grown with its queue.
    pub(crate) fn new(
        id: StreamId,
        size: OutboxSize,
        shared: Arc<FanoutShared>,
        charge: Charge,
        slots: Charge,
    ) -> Self {
        let queue = VecDeque::new();
        let end = None;
        let reader = None;
        let (is_blocked, has_sent, input_backlog) = Default::default();
        let state = State { queue, bytes: 0, slots, messages: 0, is_starved: false, end, is_closed: false, reader };
        Self { id, size, shared, state: Mutex::new(state), is_blocked, has_sent, input_backlog, _charge: charge }
    }

    /// Offers events or a compaction notice. The reader is woken later by [`FanoutShared::wake_readers`].
    pub(crate) fn offer(&self, delivery: Delivery, charges: &mut SharedCharges<'_>) -> SendResult {
        let (bytes, events) = cost(&delivery);
        let mut state = self.lock();
        if state.is_closed {
            return SendResult::Accepted;
        }
        if 0 < state.messages && (self.size.bytes < state.bytes + bytes || !self.reserve_slot(&mut state)) {
            state.is_starved = true;
            return SendResult::Full;
        }
        self.shared.counts.pending_events.fetch_add(events, Ordering::Relaxed);
        state.bytes += bytes;
        if 0 < state.messages {
            self.shared.counts.peak_bytes.fetch_max(state.bytes as u64, Ordering::Relaxed);
        }
        let id = delivery.to.id;
        let message = match delivery.payload {
            Payload::Events { revision, events, options } => {
                Message::Events { id, revision, events: charges.queue(events), interest: options }
            }
            Payload::Stored { revision, events, options } => {
                Message::Events { id, revision, events: QueuedEvents::Stored(events), interest: options }
            }
            Payload::Compacted { compacted } => Message::Compacted { id, compacted },
        };
        self.queue(&mut state, Queued { message, credit: None, cost: (bytes, events) });
        self.shared.wake_later(state.reader.take());
        SendResult::Accepted
    }

    /// Whether the outbox's size and the memory budget allow another message.
    fn reserve_slot(&self, state: &mut State) -> bool {
        // A queue doubles when it grows.
        let target_bytes = 2 * (state.messages + 1).saturating_sub(FREE_SLOTS) * size_of::<Queued>();
        let additional = target_bytes.saturating_sub(state.slots.bytes());
        state.messages < self.size.messages && (additional == 0 || state.slots.try_grow(additional, Priority::Low))
    }

    /// Queues a progress notification if there is capacity. These are best-effort.
    pub(crate) fn offer_progress(&self, id: i64, revision: i64) -> SendResult {
        let mut state = self.lock();
        if !self.reserve_slot(&mut state) {
            return SendResult::Full;
        }
        self.push(state, Message::Progress { id, revision }, None);
        SendResult::Accepted
    }

    /// Queues the response to a request, regardless of capacity.
    pub(crate) fn respond(&self, message: Message, credit: Credit) {
        self.push(self.lock(), message, Some(credit));
    }

    /// Reports that a watcher that was just created starts below the compacted revision.
    pub(crate) fn add_compacted(&self, id: i64, compacted: i64) {
        self.push(self.lock(), Message::Compacted { id, compacted }, None);
    }

    /// Ends the stream with `status` after the queued messages.
    pub(crate) fn end(&self, status: Status) {
        let mut state = self.lock();
        state.end.get_or_insert(status);
        wake(state);
    }

    /// Returns the next message, or the stream's final status.
    pub(crate) fn poll_next(&self, context: &Context<'_>) -> Poll<Result<Message, Status>> {
        let mut state = self.lock();
        let Some(Queued { message, credit, cost: (bytes, events) }) = state.queue.pop_front() else {
            if 0 < state.slots.bytes() {
                state.queue = VecDeque::new();
                state.slots.shrink_to(0);
            }
            if let Some(status) = state.end.take() {
                return Poll::Ready(Err(status));
            }
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        if credit.is_none() {
            state.messages -= 1;
        }
        if 0 < events {
            state.bytes -= bytes;
            self.shared.counts.pending_events.fetch_sub(events, Ordering::Relaxed);
            self.shared.counts.events.fetch_add(events, Ordering::Relaxed);
        }
        let has_capacity = state.bytes <= self.size.bytes / 2 && state.messages <= self.size.messages / 2;
        if has_capacity && std::mem::take(&mut state.is_starved) {
            drop(state);
            self.shared.notify_fanout(|notifications| notifications.drained.push(self.id));
        }
        Poll::Ready(Ok(message))
    }

    /// Discards the queue and notifies the fan-out that the reader is gone.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        let queue = std::mem::take(&mut state.queue);
        state.slots.shrink_to(0);
        drop(state);
        self.shared.counts.pending_events.fetch_sub(queue.iter().map(|queued| queued.cost.1).sum(), Ordering::Relaxed);
        self.shared.notify_fanout(|notifications| notifications.closed.push(self.id));
    }

    /// The revision of the first queued event.
    pub(super) fn first_revision(&self) -> Option<i64> {
        self.lock().queue.iter().find_map(|queued| match &queued.message {
            Message::Events { events, .. } => Some(events.next_revision()),
            _ => None,
        })
    }

    pub(crate) fn follow_input(&self, backlog: &InputBacklog) {
        self.input_backlog.get_or_init(|| backlog.clone());
    }

    /// Whether the stream waits for its client. The connection has then taken a frame, and flow control or the socket
    /// keeps it from asking for the next one. That proves nothing while the member has yet to read the client's input.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed) && !self.input_backlog.get().is_some_and(InputBacklog::exists)
    }

    /// Whether the connection has taken a frame since the last call.
    pub(super) fn take_has_sent(&self) -> bool {
        self.has_sent.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn on_frame_requested(&self) {
        self.is_blocked.store(false, Ordering::Relaxed);
    }

    pub(crate) fn on_frame_taken(&self) {
        self.is_blocked.store(true, Ordering::Relaxed);
        self.has_sent.store(true, Ordering::Relaxed);
    }

    pub(crate) fn count_receive_failure(&self) {
        self.shared.counts.receive_failures.fetch_add(1, Ordering::Relaxed);
    }

    fn push(&self, mut state: MutexGuard<'_, State>, message: Message, credit: Option<Credit>) {
        self.queue(&mut state, Queued { message, credit, cost: (0, 0) });
        wake(state);
    }

    fn queue(&self, state: &mut State, queued: Queued) {
        if queued.credit.is_none() {
            state.messages += 1;
            self.shared.counts.peak_messages.fetch_max(state.messages as u64, Ordering::Relaxed);
        }
        state.queue.push_back(queued);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("a panic aborts the process")
    }
}

fn wake(mut state: MutexGuard<'_, State>) {
    let reader = state.reader.take();
    drop(state);
    if let Some(reader) = reader {
        reader.wake();
    }
}

/// The size in bytes and the number of a delivery's events.
fn cost(delivery: &Delivery) -> (usize, u64) {
    match &delivery.payload {
        Payload::Events { events, .. } => (events.cost_bytes(), events.len() as u64),
        Payload::Stored { events, .. } => (0, events.count as u64),
        Payload::Compacted { .. } => (0, 0),
    }
}

/// The `cancel_reason` for a watcher that was not created. It is sent in a watch response, not as a status.
#[must_use]
pub fn watch_cancel_reason(reason: WatchRefusal) -> String {
    match reason {
        WatchRefusal::Invalid(CreateError::NegativeStart) => rejected(Rejected::Compacted).1.to_owned(),
        WatchRefusal::Invalid(CreateError::EmptyRange) => "mvcc: watcher range is empty".to_owned(),
        WatchRefusal::Invalid(CreateError::DuplicateId) => {
            "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
        }
        WatchRefusal::Denied(reason) => {
            // Formatted as grpc-go formats a status. Like etcd, report any other error as permission denied.
            let (code, text) = match reason {
                Rejected::InvalidAuthToken | Rejected::AuthOldRevision | Rejected::UserEmpty => rejected(reason),
                _ => rejected(Rejected::PermissionDenied),
            };
            format!("rpc error: code = {code:?} desc = {text}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use detcd_core::apply::EventKind;
    use detcd_core::mvcc::KeyValue;
    use detcd_core::watch::{Change, PreviousValue, WatcherId};
    use detcd_io::memory::{Consumer, MemoryBudget, Shares};
    use tokio::sync::Semaphore;

    fn delivery(bytes: usize) -> Delivery {
        let kv = KeyValue { value: Bytes::from(vec![b'v'; bytes]), modified: 2, ..KeyValue::default() };
        let change = Change { kind: EventKind::Put, kv, previous: PreviousValue::Nothing };
        let events = Arc::new([change].into_iter().collect());
        let to = WatcherId { stream: StreamId(1), id: 0 };
        Delivery { to, payload: Payload::Events { revision: 2, events, options: WatchOptions::default() } }
    }

    fn outbox(bytes: usize, messages: usize) -> Outbox {
        let charge = || MemoryBudget::default().open(Consumer::WatchEvents);
        Outbox::new(StreamId(1), OutboxSize { bytes, messages }, Arc::default(), charge(), charge())
    }

    fn offer(outbox: &Outbox, bytes: usize) -> SendResult {
        outbox.offer(delivery(bytes), &mut SharedCharges::new(&MemoryBudget::default()))
    }

    #[test]
    fn stream_does_not_count_as_blocked_while_its_connection_has_unread_input() {
        let (outbox, backlog) = (outbox(1 << 20, 4), InputBacklog::default());
        outbox.follow_input(&backlog);
        outbox.on_frame_taken();
        assert!(outbox.is_blocked());
        backlog.set(true);
        assert!(!outbox.is_blocked());
    }

    #[test]
    fn shared_events_are_charged_once_and_stay_in_the_store_when_over_budget() {
        let budget = MemoryBudget::new(Shares::default().with(Consumer::WatchEvents, 8_000));
        let (outboxes, first) = ([outbox(1 << 20, 4), outbox(1 << 20, 4)], delivery(5_000));
        let mut charges = SharedCharges::new(&budget);
        for (outbox, delivery) in
            outboxes.iter().flat_map(|outbox| [(outbox, first.clone()), (outbox, delivery(5_000))])
        {
            assert_eq!(outbox.offer(delivery, &mut charges), SendResult::Accepted);
        }
        drop(charges);
        for outbox in &outboxes {
            assert_eq!(budget.used(Consumer::WatchEvents), cost(&first).0);
            assert!(matches!(pop(outbox), Some(Message::Events { events: QueuedEvents::InMemory(..), .. })));
            assert!(matches!(pop(outbox), Some(Message::Events { events: QueuedEvents::Stored(_), .. })));
        }
        assert_eq!(budget.used(Consumer::WatchEvents), 0);
    }

    fn pop(outbox: &Outbox) -> Option<Message> {
        match outbox.poll_next(&Context::from_waker(Waker::noop())) {
            Poll::Ready(next) => Some(next.unwrap()),
            Poll::Pending => None,
        }
    }

    fn pending(outbox: &Outbox) -> u64 {
        outbox.shared.counts.pending_events.load(Ordering::Relaxed)
    }

    fn peaks(outbox: &Outbox) -> (u64, u64) {
        let counts = &outbox.shared.counts;
        (counts.peak_bytes.load(Ordering::Relaxed), counts.peak_messages.load(Ordering::Relaxed))
    }

    #[test]
    fn full_outbox_rejects_offers_and_notifies_once_when_drained() {
        let outbox = outbox(1 << 20, 4);
        for _ in 0..4 {
            assert_eq!(offer(&outbox, 1), SendResult::Accepted);
        }
        assert_eq!((offer(&outbox, 1), pending(&outbox)), (SendResult::Full, 4));
        assert!(pop(&outbox).is_some());
        assert!(outbox.shared.take().drained.is_empty(), "the outbox is still more than half full");
        assert!(pop(&outbox).is_some());
        assert_eq!(outbox.shared.take().drained, [StreamId(1)]);
        assert!(pop(&outbox).is_some() && pop(&outbox).is_some() && pop(&outbox).is_none());
        assert!(outbox.shared.take().drained.is_empty(), "no offer was rejected since");
        assert_eq!(pending(&outbox), 0);
        assert_eq!(peaks(&outbox).1, 4);
    }

    #[test]
    fn single_message_may_exceed_the_byte_limit() {
        let outbox = outbox(100, 9);
        assert_eq!(offer(&outbox, 5_000), SendResult::Accepted);
        assert_eq!(offer(&outbox, 0), SendResult::Full);
        assert_eq!(peaks(&outbox), (0, 1), "a single message does not count towards peak bytes");
        assert!(pop(&outbox).is_some());
        assert_eq!(outbox.shared.take().drained, [StreamId(1)]);
        assert_eq!(offer(&outbox, 0), SendResult::Accepted);
    }

    #[test]
    fn responses_always_fit_and_release_their_credit_when_dequeued() {
        let (outbox, credits) = (outbox(0, 1), Arc::new(Semaphore::new(1)));
        assert_eq!(offer(&outbox, 1), SendResult::Accepted);
        outbox.offer_progress(-1, 2);
        let credit = Arc::clone(&credits).try_acquire_owned().unwrap();
        outbox.respond(Message::Cancelled { id: 0, revision: 2 }, credit);
        assert!(matches!(pop(&outbox), Some(Message::Events { .. })));
        assert_eq!(credits.available_permits(), 0);
        assert!(matches!(pop(&outbox), Some(Message::Cancelled { .. })), "the progress notification was dropped");
        assert_eq!(credits.available_permits(), 1);
    }

    #[test]
    fn closed_outbox_has_no_pending_events() {
        let outbox = outbox(1 << 20, 4);
        assert_eq!(offer(&outbox, 1), SendResult::Accepted);
        outbox.end(Status::unavailable("over"));
        outbox.close();
        assert_eq!((offer(&outbox, 1), pending(&outbox)), (SendResult::Accepted, 0));
        assert_eq!(outbox.shared.take().closed, [StreamId(1)]);
        let end = outbox.poll_next(&Context::from_waker(Waker::noop()));
        assert!(matches!(end, Poll::Ready(Err(status)) if status.message() == "over"));
    }
}
