//! Sends Raft messages to a peer on a stream that the peer has opened.
//!
//! There is one connection at a time, and a new one replaces the old. Nothing is queued while there is none. Queued
//! messages are sent as a batch, in chunks of bounded size. If the peer does not read them, the connection is closed
//! and the batch is reported as lost.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use detcd_core::ids::Index;
use detcd_core::raft::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Interval, sleep};

use super::limits::{self, ByteLimits};
use super::outbox::{Full, Outbox};
use super::stream::{Encoder, Kind, REUSED_BUFFER_BYTES_MAX};
use crate::coop;
use crate::marks::Mark;
use crate::memory::MemoryBudget;
use crate::stats::add;

/// Timeout for flushing the messages queued for a peer that is being stopped.
pub const FINAL_FLUSH: Duration = Duration::from_secs(1);
/// Bytes passed to the connection at once, unless a single message is larger.
const CHUNK_BYTES: usize = 128 << 10;

/// Both streams to one peer.
#[derive(Debug)]
pub struct StreamWriters {
    appends: StreamWriter,
    messages: StreamWriter,
    /// The index of the entry that was sent last, on any path.
    last_sent: AtomicU64,
}

impl StreamWriters {
    #[must_use]
    pub fn new(memory: &MemoryBudget) -> Self {
        Self {
            appends: StreamWriter::new(Kind::Appends, memory),
            messages: StreamWriter::new(Kind::Messages, memory),
            last_sent: AtomicU64::new(0),
        }
    }

    pub const fn get(&self, kind: Kind) -> &StreamWriter {
        match kind {
            Kind::Appends => &self.appends,
            Kind::Messages => &self.messages,
        }
    }

    /// Call before sending any message. If it resends the entries after some index, this discards the queued appends
    /// from there on, and returns the index for the host's own queue.
    ///
    /// After a loss or a rejection, Raft resends its whole in-flight window. On a slow link, the copies would overflow
    /// the queue, which is another loss.
    pub fn discard_superseded(&self, message: &Message) -> Option<Index> {
        let Message::Append { previous, entries, .. } = message else { return None };
        if self.last_sent.swap(entries.last()?.index.0, Ordering::Relaxed) <= previous.index.0 {
            return None;
        }
        for kind in Kind::ALL {
            self.get(kind).outbox.discard_appends_after(previous.index);
        }
        Some(previous.index)
    }

    /// The first open stream that can carry the message. Without one, the host posts it.
    pub fn route(&self, message: &Message) -> Option<Kind> {
        if self.appends.is_open() && matches!(message, Message::Append { .. }) {
            return Some(Kind::Appends);
        }
        self.messages.is_open().then_some(Kind::Messages)
    }
}

/// The writing side of a stream, connected or not.
#[derive(Debug)]
pub struct StreamWriter {
    outbox: Outbox,
    /// The ID of the current connection, or zero if there is none.
    current: AtomicU64,
    /// Dropping this sender ends the connection that it belongs to.
    replaced: Mutex<Option<oneshot::Sender<()>>>,
    connections: AtomicU64,
}

/// One connection attached to a [`StreamWriter`].
#[derive(Debug)]
pub struct Attachment {
    id: u64,
    replaced: oneshot::Receiver<()>,
    sink: mpsc::Sender<Bytes>,
}

impl StreamWriter {
    fn new(kind: Kind, memory: &MemoryBudget) -> Self {
        let outbox = match kind {
            Kind::Appends => Outbox::for_appends(memory),
            Kind::Messages => Outbox::new(limits::STREAM_MESSAGES_MAX, ByteLimits::of(memory).outbox, memory),
        };
        Self { outbox, current: AtomicU64::new(0), replaced: Mutex::new(None), connections: AtomicU64::new(0) }
    }

    /// Whether there is a connection.
    pub fn is_open(&self) -> bool {
        self.current.load(Ordering::Acquire) != 0
    }

    /// The number of connections attached so far.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Queues a message.
    pub fn push(&self, message: Message) -> Result<(), Full> {
        self.outbox.push(message)
    }

    /// Attaches a new connection, replacing the current one. The host writes the receiver's chunks to it.
    pub fn open(&self) -> (Attachment, mpsc::Receiver<Bytes>) {
        let (replace_sender, replaced) = oneshot::channel();
        let (sink, receiver) = mpsc::channel(1);
        let mut guard = self.replaced.lock().unwrap_or_else(PoisonError::into_inner);
        let id = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        *guard = Some(replace_sender);
        self.current.store(id, Ordering::Release);
        (Attachment { id, replaced, sink }, receiver)
    }

    /// Writes to a connection until it ends, or until `stop` completes and the queue is flushed.
    pub async fn write(
        &self,
        attachment: Attachment,
        mut encoder: Encoder,
        mut heartbeats: Interval,
        sent_bytes: &AtomicU64,
        stop: impl Future,
    ) -> Closed {
        let Attachment { id, mut replaced, sink } = attachment;
        let mut stop = pin!(stop);
        let mut is_stopping = false;
        let mut is_batch_lost = false;
        let mut out = BytesMut::new();
        let reason = loop {
            tokio::select! {
                biased;
                _ = &mut replaced => break CloseReason::Replaced,
                () = sink.closed() => break CloseReason::Lost,
                () = await_once(&mut stop, &mut is_stopping) => {}
                () = self.outbox.wait_non_empty() => {}
                _ = heartbeats.tick() => encoder.heartbeat(&mut out),
            }
            let is_last = is_stopping;
            let (messages, charge) = if is_last { self.outbox.take() } else { self.outbox.take_batch() };
            let send = send_batch(messages, &mut encoder, &mut out, &sink, sent_bytes);
            let flush_expired = async {
                await_once(&mut stop, &mut is_stopping).await;
                sleep(FINAL_FLUSH).await;
            };
            // A batch has no deadline. If the peer stops reading, the socket's write timeout closes the sink.
            let failure = tokio::select! {
                biased;
                is_sent = send => (!is_sent).then_some(CloseReason::Lost),
                _ = &mut replaced => Some(CloseReason::Replaced),
                () = flush_expired => Some(CloseReason::Stopped),
            };
            if let Some(reason) = failure {
                // The batch was either dropped or written to a connection in an unknown state.
                Mark::StreamBatchLost.hit();
                is_batch_lost = true;
                break reason;
            }
            if is_last {
                break CloseReason::Stopped;
            }
            // As between the chunks of one batch.
            if CHUNK_BYTES <= charge.bytes() {
                coop::yield_now().await;
            }
        };
        let unsent = self.close(id);
        Closed { reason, has_lost_messages: is_batch_lost || !unsent.is_empty() }
    }

    /// Detaches the connection if it is still the current one, and returns the messages that will not be sent.
    fn close(&self, id: u64) -> VecDeque<Message> {
        let guard = self.replaced.lock().unwrap_or_else(PoisonError::into_inner);
        if self.current.load(Ordering::Acquire) != id {
            return VecDeque::new();
        }
        self.current.store(0, Ordering::Release);
        drop(guard);
        self.outbox.take().0
    }
}

/// Why writing to a connection stopped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CloseReason {
    /// The peer closed the connection or stopped reading.
    Lost,
    /// A newer connection replaced it.
    Replaced,
    /// The peer was stopped.
    Stopped,
}

#[derive(Clone, Copy, Debug)]
pub struct Closed {
    pub reason: CloseReason,
    /// If so, the host reports the peer as unreachable.
    pub has_lost_messages: bool,
}

/// A future must not be polled after it has completed.
async fn await_once(future: impl Future, has_completed: &mut bool) {
    if !*has_completed {
        future.await;
        *has_completed = true;
    }
}

/// Passes the buffer to the connection, and returns whether it was accepted.
async fn send_chunk(out: &mut BytesMut, sink: &mpsc::Sender<Bytes>, sent_bytes: &AtomicU64) -> bool {
    let bytes = out.split().freeze();
    let length = bytes.len() as u64;
    if REUSED_BUFFER_BYTES_MAX < bytes.len() {
        *out = BytesMut::new();
    }
    let is_accepted = sink.send(bytes).await.is_ok();
    if is_accepted {
        add(sent_bytes, length);
    }
    is_accepted
}

/// Encodes the messages and passes them to the connection in chunks. Returns whether all were accepted.
async fn send_batch(
    messages: VecDeque<Message>,
    encoder: &mut Encoder,
    out: &mut BytesMut,
    sink: &mpsc::Sender<Bytes>,
    sent_bytes: &AtomicU64,
) -> bool {
    for message in messages {
        if CHUNK_BYTES <= out.len() {
            if !send_chunk(out, sink, sent_bytes).await {
                return false;
            }
            // A follower that is catching up gets megabytes at once. Yield, so that the driver and the other streams
            // need not wait for all of it.
            coop::yield_now().await;
        }
        encoder.encode(&message, out);
    }
    out.is_empty() || send_chunk(out, sink, sent_bytes).await
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use detcd_core::ids::{MemberId, Term};

    use super::*;

    #[tokio::test]
    async fn writer_yields_between_chunks() {
        let message = Message::HeartbeatAnswered { term: Term(1), context: vec![1; CHUNK_BYTES].into() };
        let (mut encoder, mut out) = (Encoder::new(Kind::Messages, MemberId(1), MemberId(2)), BytesMut::new());
        let (sink, chunks) = mpsc::channel(9);
        let sent_bytes = AtomicU64::new(0);
        let mut send = pin!(send_batch(vec![message; 3].into(), &mut encoder, &mut out, &sink, &sent_bytes));
        let polls = [(); 3].map(|()| (send.as_mut().poll(&mut Context::from_waker(Waker::noop())), chunks.len()));
        assert_eq!(polls, [(Poll::Pending, 1), (Poll::Pending, 2), (Poll::Ready(true), 3)]);
    }
}
