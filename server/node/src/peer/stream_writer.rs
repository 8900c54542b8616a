//! Sends Raft messages to a peer on a stream that the peer has opened.
//!
//! There is one connection at a time, and a new one replaces the old. Nothing is queued while there is none. Queued
//! messages are sent as a batch, in chunks of bounded size. If the peer does not read them, the connection is closed
//! and the batch is reported as lost.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use detcd_core::raft::Message;
use detcd_io::coop;
use detcd_io::memory::MemoryBudget;
use detcd_io::peer::limits::{self, ByteLimits};
use detcd_io::peer::outbox::{Full, Outbox};
use detcd_io::peer::stream::{Encoder, Kind, REUSED_BUFFER_BYTES_MAX};
use detcd_io::stats::add;
use http_body::{Body, Frame};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep};

use super::remote::Remote;
use super::timeouts;
use crate::telemetry::peer_counters::PeerTraffic;

/// Bytes passed to the connection at once, unless a single message is larger.
const CHUNK_BYTES: usize = 128 << 10;

/// The writing side of a stream, connected or not.
#[derive(Debug)]
pub(super) struct StreamWriter {
    kind: Kind,
    outbox: Outbox,
    /// The ID of the current connection, or zero if there is none.
    current: AtomicU64,
    /// Dropping this sender ends the connection that it belongs to.
    replaced: Mutex<Option<oneshot::Sender<()>>>,
    connections: AtomicU64,
}

/// One connection attached to a [`StreamWriter`].
#[derive(Debug)]
pub(super) struct Attachment {
    id: u64,
    replaced: oneshot::Receiver<()>,
    sink: mpsc::Sender<Bytes>,
}

/// The body of the response that carries a stream.
#[derive(Debug)]
pub(super) struct StreamBody(mpsc::Receiver<Bytes>);

impl Body for StreamBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|bytes| Ok(Frame::data(bytes))))
    }
}

impl StreamWriter {
    pub(super) fn new(kind: Kind, memory: &MemoryBudget) -> Self {
        let ByteLimits { append_outbox, outbox, .. } = ByteLimits::of(memory);
        let bytes_max = if kind == Kind::Appends { append_outbox } else { outbox };
        Self {
            kind,
            outbox: Outbox::new(limits::STREAM_MESSAGES_MAX, bytes_max, memory),
            current: AtomicU64::new(0),
            replaced: Mutex::new(None),
            connections: AtomicU64::new(0),
        }
    }

    /// Whether there is a connection.
    pub(super) fn is_open(&self) -> bool {
        self.current.load(Ordering::Acquire) != 0
    }

    /// The number of connections attached so far.
    #[cfg(test)]
    pub(super) fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Queues a message.
    pub(super) fn push(&self, message: Message) -> Result<(), Full> {
        self.outbox.push(message)
    }

    /// Attaches a new connection, replacing the current one.
    pub(super) fn open(&self) -> (Attachment, StreamBody) {
        let (replace_sender, replaced) = oneshot::channel();
        let (sink, receiver) = mpsc::channel(1);
        let mut guard = self.replaced.lock().unwrap_or_else(PoisonError::into_inner);
        let id = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        *guard = Some(replace_sender);
        self.current.store(id, Ordering::Release);
        (Attachment { id, replaced, sink }, StreamBody(receiver))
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
enum CloseReason {
    /// The peer closed the connection or stopped reading.
    Lost,
    /// A newer connection replaced it.
    Replaced,
    /// The peer was stopped.
    Stopped,
}

/// Writes to a connection until it ends.
pub(super) async fn write(remote: Arc<Remote>, kind: Kind, attachment: Attachment, mut stop: watch::Receiver<bool>) {
    let writer = remote.writer(kind);
    let Attachment { id, mut replaced, sink } = attachment;
    let mut encoder = Encoder::new(writer.kind, remote.local(), remote.id());
    let mut ticks = heartbeats();
    let mut out = BytesMut::new();
    let reason = loop {
        let mut is_last = false;
        tokio::select! {
            biased;
            _ = &mut replaced => break CloseReason::Replaced,
            () = sink.closed() => break CloseReason::Lost,
            _ = stop.wait_for(|stop| *stop) => is_last = true,
            () = writer.outbox.wait_non_empty() => {}
            _ = ticks.tick() => encoder.heartbeat(&mut out),
        }
        let (messages, _charge) = writer.outbox.take();
        let send = send_batch(messages, &mut encoder, &mut out, &sink, &remote.traffic);
        let flush_expired = async {
            let _ = stop.wait_for(|stop| *stop).await;
            sleep(timeouts::FINAL_FLUSH).await;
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
            remote.report_lost();
            break reason;
        }
        if is_last {
            break CloseReason::Stopped;
        }
    };
    if !writer.close(id).is_empty() {
        remote.report_lost();
    }
    tracing::info!("remote-peer-id" = %remote.id(), stream = kind.path(), ?reason, "lost TCP streaming connection with remote peer");
}

/// The stream heartbeat timer. All streams tick at the same instants, so that one wakeup serves them all.
fn heartbeats() -> Interval {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    let elapsed_ticks = u32::try_from(EPOCH.elapsed().as_nanos() / timeouts::HEARTBEAT.as_nanos()).unwrap_or(0);
    let mut ticks = interval_at(*EPOCH + timeouts::HEARTBEAT * elapsed_ticks.saturating_add(1), timeouts::HEARTBEAT);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Passes the buffer to the connection, and returns whether it was accepted.
async fn send_chunk(out: &mut BytesMut, sink: &mpsc::Sender<Bytes>, traffic: &PeerTraffic) -> bool {
    let bytes = out.split().freeze();
    let length = bytes.len() as u64;
    if REUSED_BUFFER_BYTES_MAX < bytes.len() {
        *out = BytesMut::new();
    }
    let is_accepted = sink.send(bytes).await.is_ok();
    if is_accepted {
        add(&traffic.sent_bytes, length);
    }
    is_accepted
}

/// Encodes the messages and passes them to the connection in chunks. Returns whether all were accepted.
async fn send_batch(
    messages: VecDeque<Message>,
    encoder: &mut Encoder,
    out: &mut BytesMut,
    sink: &mpsc::Sender<Bytes>,
    traffic: &PeerTraffic,
) -> bool {
    for message in messages {
        if CHUNK_BYTES <= out.len() {
            if !send_chunk(out, sink, traffic).await {
                return false;
            }
            // A follower that is catching up gets megabytes at once. Yield, so that the driver and the other streams
            // need not wait for all of it.
            coop::yield_now().await;
        }
        encoder.encode(&message, out);
    }
    out.is_empty() || send_chunk(out, sink, traffic).await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use detcd_core::ids::{MemberId, Term};
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn writer_yields_between_chunks() {
        let message = Message::HeartbeatAnswered { term: Term(1), context: vec![1; CHUNK_BYTES].into() };
        let (mut encoder, mut out) = (Encoder::new(Kind::Messages, MemberId(1), MemberId(2)), BytesMut::new());
        let ((sink, chunks), traffic) = (mpsc::channel(9), PeerTraffic::default());
        let mut send = pin!(send_batch(vec![message; 3].into(), &mut encoder, &mut out, &sink, &traffic));
        let polls = [(); 3].map(|()| (send.as_mut().now_or_never(), chunks.len()));
        assert_eq!(polls, [(None, 1), (None, 2), (Some(true), 3)]);
    }
}
