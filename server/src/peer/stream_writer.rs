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
use detcd_io::memory::MemoryBudget;
use detcd_io::peer::limits::{self, ByteLimits};
use detcd_io::peer::outbox::{Full, Outbox};
use detcd_io::peer::stream::{BUFFER_BYTES_KEPT, Encoder, Kind};
use detcd_io::stats::add;
use detcd_io::turn;
use http_body::{Body, Frame};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};

use super::counters::PeerTraffic;
use super::remote::Remote;
use super::times;

/// Bytes passed to the connection at once, unless a single message is larger.
const PART_BYTES: usize = 128 << 10;

/// The writing side of a stream, connected or not.
#[derive(Debug)]
pub(super) struct StreamWriter {
    kind: Kind,
    outbox: Outbox,
    /// The ID of the current connection, or zero if there is none.
    present: AtomicU64,
    /// Dropping this sender ends the connection that it belongs to.
    replaced: Mutex<Option<oneshot::Sender<()>>>,
    connections: AtomicU64,
}

/// One connection attached to a [`StreamWriter`].
#[derive(Debug)]
pub(super) struct Opened {
    number: u64,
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
        self.0.poll_recv(context).map(|part| part.map(|bytes| Ok(Frame::data(bytes))))
    }
}

impl StreamWriter {
    pub(super) fn new(kind: Kind, memory: &MemoryBudget) -> Self {
        let ByteLimits { append_outbox, outbox, .. } = ByteLimits::of(memory);
        let bytes_max = if kind == Kind::Appends { append_outbox } else { outbox };
        Self {
            kind,
            outbox: Outbox::new(limits::STREAM_MESSAGES_MAX, bytes_max, memory),
            present: AtomicU64::new(0),
            replaced: Mutex::new(None),
            connections: AtomicU64::new(0),
        }
    }

    /// Whether there is a connection.
    pub(super) fn is_open(&self) -> bool {
        self.present.load(Ordering::Acquire) != 0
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
    pub(super) fn open(&self) -> (Opened, StreamBody) {
        let (tell, replaced) = oneshot::channel();
        let (sink, spoken) = mpsc::channel(1);
        let mut present = self.replaced.lock().unwrap_or_else(PoisonError::into_inner);
        let number = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        *present = Some(tell);
        self.present.store(number, Ordering::Release);
        (Opened { number, replaced, sink }, StreamBody(spoken))
    }

    /// Detaches the connection if it is still the current one, and returns the messages that will not be sent.
    fn close(&self, number: u64) -> VecDeque<Message> {
        let present = self.replaced.lock().unwrap_or_else(PoisonError::into_inner);
        if self.present.load(Ordering::Acquire) != number {
            return VecDeque::new();
        }
        self.present.store(0, Ordering::Release);
        drop(present);
        self.outbox.take().0
    }
}

/// Why writing to a connection stopped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum End {
    /// The peer closed the connection or stopped reading.
    Lost,
    /// A newer connection replaced it.
    Replaced,
    /// The peer was stopped.
    Stopped,
}

/// Writes to a connection until it ends.
pub(super) async fn write(remote: Arc<Remote>, kind: Kind, opened: Opened, mut stop: watch::Receiver<bool>) {
    let link = remote.link(kind);
    let Opened { number, mut replaced, sink } = opened;
    let mut encoder = Encoder::new(link.kind, remote.local(), remote.id());
    let mut ticks = heartbeats();
    let mut out = BytesMut::new();
    let end = loop {
        let mut is_last = false;
        tokio::select! {
            biased;
            _ = &mut replaced => break End::Replaced,
            () = sink.closed() => break End::Lost,
            _ = stop.wait_for(|stop| *stop) => is_last = true,
            () = link.outbox.filled() => {}
            _ = ticks.tick() => encoder.heartbeat(&mut out),
        }
        let patience = if is_last { times::LAST_FLUSH } else { times::write() };
        let (messages, _charge) = link.outbox.take();
        let said = say(messages, &mut encoder, &mut out, (&sink, &remote.talk));
        match timeout(patience, said).await {
            Ok(true) if is_last => break End::Stopped,
            Ok(true) => {}
            Ok(false) | Err(_) => {
                // The batch was either dropped or written to a connection in an unknown state.
                remote.report_lost();
                break End::Lost;
            }
        }
    };
    if !link.close(number).is_empty() {
        remote.report_lost();
    }
    tracing::info!("remote-peer-id" = %remote.id(), stream = kind.path(), ?end, "lost TCP streaming connection with remote peer");
}

/// The stream heartbeat timer. All streams tick at the same instants, so that one wakeup serves them all.
fn heartbeats() -> Interval {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    let gone = u32::try_from(FIRST.elapsed().as_nanos() / times::HEARTBEAT.as_nanos()).unwrap_or(0);
    let mut ticks = interval_at(*FIRST + times::HEARTBEAT * gone.saturating_add(1), times::HEARTBEAT);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Passes the buffer to the connection, and returns whether it was accepted.
async fn part(out: &mut BytesMut, sink: &mpsc::Sender<Bytes>, talk: &PeerTraffic) -> bool {
    let bytes = out.split().freeze();
    let length = bytes.len() as u64;
    if BUFFER_BYTES_KEPT < bytes.len() {
        *out = BytesMut::new();
    }
    let is_taken = sink.send(bytes).await.is_ok();
    if is_taken {
        add(&talk.sent_bytes, length);
    }
    is_taken
}

/// Encodes the messages and passes them to the connection in chunks. Returns whether all were accepted.
async fn say(
    messages: VecDeque<Message>,
    encoder: &mut Encoder,
    out: &mut BytesMut,
    (sink, talk): (&mpsc::Sender<Bytes>, &PeerTraffic),
) -> bool {
    for message in messages {
        if PART_BYTES <= out.len() {
            if !part(out, sink, talk).await {
                return false;
            }
            // A follower that is catching up gets megabytes at once. Yield, so that the driver and the other streams
            // need not wait for all of it.
            turn::end().await;
        }
        encoder.put(&message, out);
    }
    out.is_empty() || part(out, sink, talk).await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use detcd_core::ids::{MemberId, Term};
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn others_have_their_turn_between_two_parts() {
        let message = Message::HeartbeatAnswered { term: Term(1), context: vec![1; PART_BYTES].into() };
        let (mut encoder, mut out) = (Encoder::new(Kind::Messages, MemberId(1), MemberId(2)), BytesMut::new());
        let ((sink, parts), talk) = (mpsc::channel(9), PeerTraffic::default());
        let mut saying = pin!(say(vec![message; 3].into(), &mut encoder, &mut out, (&sink, &talk)));
        let turns = [(); 3].map(|()| (saying.as_mut().now_or_never(), parts.len()));
        assert_eq!(turns, [(None, 1), (None, 2), (Some(true), 3)]);
    }
}
