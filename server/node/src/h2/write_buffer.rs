//! Coalesces everything that a connection writes during one poll into a single write.
//!
//! h2 writes every frame over 256 bytes separately, and flushes before the next one. Here frames are buffered until the
//! connection's poll ends or the buffer is full. Once HTTP has finished, no such poll drives the socket any more, so a
//! flush sends immediately.
//!
//! Reads are limited per poll, so that a flood of requests delays other tasks by little.
//!
//! Gain: 31% less CPU in `range, linearizable 1000`. See "Fast paths" in `docs/performance.md`.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use detcd_core::overload::backlog::Unread;
use detcd_services::request::input_backlog::InputBacklog;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::h2::pings::PingEnforcer;
use crate::transport::sockets::Connection;

const BUFFER_BYTES_MAX: usize = 64 * 1024;
const INSERTED_BYTES_MAX: usize = 4 * BUFFER_BYTES_MAX;
/// The input of one poll, in which each request counts as [`REQUEST_BYTES`] more.
const READ_BYTES_MAX: u64 = 96 << 10;
/// At a tenth of a core, this cuts a light client's p99 from over 2 s to 0.5 s.
const STARVED_READ_BYTES_MAX: u64 = 8 << 10;
const REQUEST_BYTES: u64 = 1 << 10;

/// How long to wait for a client to disconnect after a GOAWAY.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A socket whose writes are buffered until [`BufferedSocket::poll_send`].
#[derive(Clone)]
pub(crate) struct BufferedSocket {
    shared: Arc<Mutex<Shared>>,
    /// The number of open streams.
    streams: Arc<AtomicUsize>,
}

/// Whether a read reports EOF, or stays pending.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Eof {
    Reported,
    Held,
    HeldUntilFlush,
}

struct Shared {
    socket: Connection,
    eof: Eof,
    buffer: BytesMut,
    /// Frames that are not from h2. They join `buffer` between two of h2's frames.
    inserted: Vec<u8>,
    pings: PingEnforcer,
    /// Whether the client was sent a GOAWAY for pinging too often.
    goaway_sent: bool,
    /// Whether a flush sends the buffer. Otherwise it is a no-op.
    flush_enabled: bool,
    /// In this poll, with a discount for shed requests.
    read_bytes: u64,
    read_bytes_max: u64,
    /// Since the socket was last drained, or the connection was reported as busy.
    busy_bytes: u64,
    input_backlog: InputBacklog,
}

impl BufferedSocket {
    /// `min_ping_interval` is the minimum ping interval for a client with open streams or, with `permits_idle_pings`,
    /// for any client.
    pub(crate) fn new(socket: Connection, min_ping_interval: Duration, permits_idle_pings: bool) -> Self {
        let pings = PingEnforcer::new(min_ping_interval, permits_idle_pings);
        let shared = Shared {
            socket,
            eof: Eof::Reported,
            buffer: BytesMut::new(),
            pings,
            goaway_sent: false,
            flush_enabled: false,
            read_bytes: 0,
            read_bytes_max: READ_BYTES_MAX,
            busy_bytes: 0,
            input_backlog: InputBacklog::default(),
            inserted: Vec::new(),
        };
        Self { shared: Arc::new(Mutex::new(shared)), streams: Arc::default() }
    }

    /// Sets the number of open streams.
    pub(crate) fn set_streams(&self, streams: usize) {
        self.streams.store(streams, Ordering::Relaxed);
    }

    /// How long the request that was just read has waited, if the connection has a backlog.
    pub(crate) fn unread(&self) -> Option<Unread> {
        self.lock().pings.unread()
    }

    pub(crate) fn input_backlog(&self) -> InputBacklog {
        self.lock().input_backlog.clone()
    }

    pub(crate) fn hold_eof(&self) {
        self.lock().eof = Eof::Held;
    }

    /// hyper flushes in each poll, once it has written all that it has of a response.
    pub(crate) fn release_eof_after_flush(&self) {
        self.lock().eof = Eof::HeldUntilFlush;
    }

    /// Queues whole frames. Reading pauses while the client does not take them.
    pub(crate) fn insert_frames(&self, frames: &[u8]) {
        self.lock().inserted.extend(frames);
    }

    /// Ends a poll. Returns whether reading had stopped and may continue. No wakeup is registered for that.
    pub(crate) fn resume_reading(&self) -> bool {
        let mut shared = self.lock();
        let has_input = std::mem::take(&mut shared.read_bytes) >= shared.read_bytes_max;
        // A full socket shows a slow client or link, whatever the unread input may say.
        shared.input_backlog.set(has_input && !shared.pings.backpressure.is_write_blocked());
        shared.read_bytes_max =
            if shared.pings.on_turn_ended(has_input) { STARVED_READ_BYTES_MAX } else { READ_BYTES_MAX };
        shared.pings.backpressure.on_turn_ended() || has_input
    }

    /// Shedding is cheap. At the pace of the connections that are served, this one would never clear its backlog.
    pub(crate) fn discount(&self, requests: u64, bytes: u64) {
        let mut shared = self.lock();
        shared.read_bytes = shared.read_bytes.saturating_sub((bytes + requests * REQUEST_BYTES) / 32 * 31);
    }

    /// After a GOAWAY, drains the input so that the client can read the reason. Closing a socket with unread input
    /// resets the connection, which discards the last data sent.
    pub(crate) async fn linger(self) {
        if !self.lock().goaway_sent {
            return;
        }
        let mut bytes = [0; 1024];
        let mut poll_open = |context: &mut Context<'_>| {
            let mut read_buf = ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut self.lock().socket).poll_read(context, &mut read_buf));
            Poll::Ready(read.is_ok() && !read_buf.filled().is_empty())
        };
        let _ = tokio::time::timeout(LINGER_TIMEOUT, async { while poll_fn(&mut poll_open).await {} }).await;
    }

    /// Sends the buffered bytes. Ready once the buffer is empty.
    ///
    /// # Errors
    /// The peer has disconnected.
    pub(crate) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.lock().poll_send(context)
    }

    /// Sends the buffered bytes, and makes later flushes take effect. After an upgrade request, even a rejected one,
    /// hyper leaves sending the last response to the socket's next owner.
    ///
    /// # Errors
    /// The peer has disconnected.
    pub(crate) async fn enable_flush(&self) -> io::Result<()> {
        self.lock().flush_enabled = true;
        poll_fn(|context| self.poll_send(context)).await
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    fn on_read(&mut self, bytes: u64) {
        (self.read_bytes, self.busy_bytes) = (self.read_bytes + bytes, self.busy_bytes + bytes);
        if READ_BYTES_MAX <= self.busy_bytes {
            self.busy_bytes = 0;
            self.inserted.extend(self.pings.on_busy().unwrap_or_default());
        }
    }

    fn poll_write(&mut self, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if BUFFER_BYTES_MAX < self.buffer.len() + bytes {
            ready!(self.poll_send(context))?;
        }
        if BUFFER_BYTES_MAX < bytes {
            let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(context, slices))?;
            let mut remaining = written;
            for slice in slices {
                let part = remaining.min(slice.len());
                self.pings.on_sent(&slice[..part]);
                remaining -= part;
            }
            return Poll::Ready(Ok(written));
        }
        // A large write is usually followed by more, and doubling would copy them all.
        let additional = if BUFFER_BYTES_MAX / 8 < bytes { BUFFER_BYTES_MAX - self.buffer.len() } else { bytes };
        self.buffer.reserve(additional);
        for slice in slices {
            self.pings.on_sent(slice);
            self.buffer.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.buffer.len() < BUFFER_BYTES_MAX && !self.goaway_sent && self.pings.is_between_sent_frames() {
                self.pings.on_sent(&self.inserted);
                self.buffer.extend_from_slice(&std::mem::take(&mut self.inserted));
            }
            if self.buffer.is_empty() {
                break;
            }
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.buffer)) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(sent) => self.buffer.advance(sent),
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        // An idle connection holds no buffer.
        self.buffer = BytesMut::new();
        // With TLS, the last records may still be buffered.
        Pin::new(&mut self.socket).poll_flush(context)
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, read_buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.lock();
        if !shared.goaway_sent {
            let is_paused = shared.read_bytes_max <= shared.read_bytes || shared.pings.backpressure.is_paused();
            if is_paused && !shared.flush_enabled {
                return Poll::Pending;
            }
            if BUFFER_BYTES_MAX < shared.inserted.len() {
                ready!(shared.poll_send(context))?;
                // One of h2's frames is incomplete, so nothing could be inserted.
                if INSERTED_BYTES_MAX < shared.inserted.len() {
                    return Poll::Ready(Err(io::Error::other("the client does not read its responses")));
                }
            }
            let (before, requests) = (read_buf.filled().len(), shared.pings.backlog.requests());
            if Pin::new(&mut shared.socket).poll_read(context, read_buf)?.is_pending() {
                if 0 < std::mem::take(&mut shared.busy_bytes) {
                    shared.pings.backlog.on_drained();
                }
                return Poll::Pending;
            }
            let bytes = &read_buf.filled()[before..];
            if bytes.is_empty() && shared.eof != Eof::Reported {
                return Poll::Pending;
            }
            let goaway = shared.pings.on_received(bytes, self.streams.load(Ordering::Relaxed));
            let requests = shared.pings.backlog.requests() - requests;
            shared.on_read(bytes.len() as u64 + requests * REQUEST_BYTES);
            let Some(goaway) = goaway else { return Poll::Ready(Ok(())) };
            read_buf.set_filled(before);
            shared.buffer.extend_from_slice(&goaway);
            shared.goaway_sent = true;
        }
        ready!(shared.poll_send(context))?;
        Poll::Ready(Err(io::Error::other("the client sent too many pings")))
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.lock();
        let result = shared.poll_write(context, slices);
        shared.pings.backpressure.set_write_blocked(result.is_pending());
        result
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// A no-op while HTTP is running: the buffer is sent at the end of the connection's poll.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.lock();
        if shared.eof == Eof::HeldUntilFlush {
            shared.eof = Eof::Reported;
            context.waker().wake_by_ref();
        }
        if shared.flush_enabled { shared.poll_send(context) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.lock();
        ready!(shared.poll_send(context))?;
        Pin::new(&mut shared.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn pair() -> (BufferedSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap());
        let (socket, peer) = tokio::join!(listener.accept(), peer);
        (BufferedSocket::new(socket.unwrap().0.into(), Duration::ZERO, false), peer.unwrap())
    }

    async fn send(socket: &BufferedSocket) {
        poll_fn(|context| socket.poll_send(context)).await.unwrap();
    }

    #[tokio::test]
    async fn writes_are_buffered_and_sent_together() {
        let (mut socket, peer) = pair().await;
        let mut peer = peer.into_std().unwrap();
        socket.write_all(b"one, ").await.unwrap();
        socket.flush().await.unwrap();
        assert_eq!(socket.write_vectored(&[IoSlice::new(b"two"), IoSlice::new(b"!")]).await.unwrap(), 4);
        let mut buffer = [0; 64];
        assert_eq!(peer.read(&mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        send(&socket).await;
        assert_eq!(socket.lock().buffer.capacity(), 0, "an idle connection holds no buffer");
        peer.set_nonblocking(false).unwrap();
        assert_eq!(peer.read(&mut buffer).unwrap(), 9);
        assert_eq!(&buffer[..9], b"one, two!");
        socket.write_all(b"the last, ").await.unwrap();
        socket.enable_flush().await.unwrap();
        socket.write_all(b"and more").await.unwrap();
        socket.flush().await.unwrap();
        peer.read_exact(&mut buffer[..18]).unwrap();
        assert_eq!(&buffer[..18], b"the last, and more");
    }

    #[tokio::test]
    async fn writes_of_any_size_arrive_complete_and_in_order() {
        let (mut socket, mut peer) = pair().await;
        let sizes = [1, 300, BUFFER_BYTES_MAX, 20_000, BUFFER_BYTES_MAX + 1, 5, 1 << 20, 40_000, 40_000];
        let sent: Vec<u8> = (0..sizes.iter().sum()).map(|index: usize| (index % 251) as u8).collect();
        let expected = sent.clone();
        let writing = async move {
            let mut rest = &sent[..];
            for size in sizes {
                let (part, tail) = rest.split_at(size);
                socket.write_all(part).await.unwrap();
                assert!(socket.lock().buffer.len() <= BUFFER_BYTES_MAX);
                rest = tail;
            }
            socket.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (read, ()) = tokio::join!(peer.read_to_end(&mut received), writing);
        read.unwrap();
        assert!(received == expected, "{} bytes of {}", received.len(), expected.len());
    }

    #[tokio::test]
    async fn stalled_reader_applies_backpressure() {
        let (socket, peer) = pair().await;
        let part = vec![7; BUFFER_BYTES_MAX];
        let mut written = 0;
        poll_fn(|context| {
            while Pin::new(&mut socket.clone()).poll_write(context, &part).is_ready() {
                written += part.len();
                assert!(written < 1 << 30, "writes never blocked");
            }
            Poll::Ready(())
        })
        .await;
        assert!(socket.lock().buffer.len() <= BUFFER_BYTES_MAX);
        drop(peer);
        assert!(poll_fn(|context| socket.poll_send(context)).await.is_err(), "the peer has disconnected");
    }

    #[tokio::test]
    async fn input_backlog_lasts_while_turns_end_at_the_read_limit_and_the_client_reads() {
        let (socket, _peer) = pair().await;
        let has_backlog_after = |read_bytes, is_write_blocked| {
            socket.lock().on_read(read_bytes);
            socket.lock().pings.backpressure.set_write_blocked(is_write_blocked);
            socket.resume_reading();
            socket.input_backlog().exists()
        };
        assert!(has_backlog_after(READ_BYTES_MAX, false));
        assert!(!has_backlog_after(100, false));
        assert!(!has_backlog_after(READ_BYTES_MAX, true));
    }

    #[tokio::test]
    async fn inserted_frames_are_limited_while_another_frame_is_incomplete() {
        let (mut socket, mut peer) = pair().await;
        socket.write_all(&[0, 0, 9]).await.unwrap();
        peer.write_all(b"PR").await.unwrap();
        for is_ok in [true, false] {
            socket.insert_frames(&vec![0; INSERTED_BYTES_MAX]);
            assert_eq!(socket.read_u8().await.is_ok(), is_ok);
        }
    }
}
