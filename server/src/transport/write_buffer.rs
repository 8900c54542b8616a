//! Coalesces everything that a connection writes during one poll into a single write.
//!
//! h2 writes every frame over 256 bytes separately, and flushes before the next one. Here frames are buffered until the
//! connection's poll ends or the buffer is full. Once HTTP has finished, no such poll drives the socket any more, so a
//! flush sends immediately.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::transport::pings::Pings;
use crate::transport::sockets::Connection;

const GATHERED_MAX: usize = 64 * 1024;

/// How long to wait for a client to disconnect after a GOAWAY.
const FAREWELL: Duration = Duration::from_secs(1);

/// A socket whose writes are buffered until [`BufferedSocket::poll_send`].
#[derive(Clone)]
pub(crate) struct BufferedSocket {
    shared: Arc<Mutex<Shared>>,
    /// The number of open streams.
    streams: Arc<AtomicUsize>,
}

struct Shared {
    socket: Connection,
    waiting: BytesMut,
    pings: Pings,
    /// Whether the client was sent a GOAWAY for pinging too often.
    is_leaving: bool,
    /// Whether a flush sends the buffer. Otherwise it is a no-op.
    flushes: bool,
}

impl BufferedSocket {
    /// `least` is the minimum ping interval for a client with open streams.
    pub(crate) fn new(socket: Connection, least: Duration) -> Self {
        let pings = Pings::new(least);
        let shared = Shared { socket, waiting: BytesMut::new(), pings, is_leaving: false, flushes: false };
        Self { shared: Arc::new(Mutex::new(shared)), streams: Arc::default() }
    }

    /// Sets the number of open streams.
    pub(crate) fn set_streams(&self, streams: usize) {
        self.streams.store(streams, Ordering::Relaxed);
    }

    /// Counts one more open stream until the next recount. Returns the previous count.
    pub(crate) fn add_stream(&self) -> usize {
        self.streams.fetch_add(1, Ordering::Relaxed)
    }

    /// After a GOAWAY, drains the input so that the client can read the reason. Closing a socket with unread input
    /// resets the connection, which discards the last data sent.
    pub(crate) async fn see_off(self) {
        if !self.lock().is_leaving {
            return;
        }
        let mut bytes = [0; 1024];
        let mut is_there = |context: &mut Context<'_>| {
            let mut into = ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut self.lock().socket).poll_read(context, &mut into));
            Poll::Ready(read.is_ok() && !into.filled().is_empty())
        };
        let _ = tokio::time::timeout(FAREWELL, async { while poll_fn(&mut is_there).await {} }).await;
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
    pub(crate) async fn let_flush(&self) -> io::Result<()> {
        self.lock().flushes = true;
        poll_fn(|context| self.poll_send(context)).await
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.waiting.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.waiting)) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(sent) => self.waiting.advance(sent),
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        // An idle connection holds no buffer.
        self.waiting = BytesMut::new();
        // With TLS, the last records may still be buffered.
        Pin::new(&mut self.socket).poll_flush(context)
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.lock();
        if !shared.is_leaving {
            let before = into.filled().len();
            ready!(Pin::new(&mut shared.socket).poll_read(context, into))?;
            let streams = self.streams.load(Ordering::Relaxed);
            let Some(farewell) = shared.pings.on_received(&into.filled()[before..], streams) else {
                return Poll::Ready(Ok(()));
            };
            into.set_filled(before);
            shared.waiting.extend_from_slice(&farewell);
            shared.is_leaving = true;
        }
        ready!(shared.poll_send(context))?;
        Poll::Ready(Err(io::Error::other("the client pings too often")))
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
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if GATHERED_MAX < shared.waiting.len() + bytes {
            ready!(shared.poll_send(context))?;
        }
        if GATHERED_MAX < bytes {
            let written = ready!(Pin::new(&mut shared.socket).poll_write_vectored(context, slices))?;
            let mut left = written;
            for slice in slices {
                let part = left.min(slice.len());
                shared.pings.on_sent(&slice[..part]);
                left -= part;
            }
            return Poll::Ready(Ok(written));
        }
        for slice in slices {
            shared.pings.on_sent(slice);
            shared.waiting.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// A no-op while HTTP is running: the buffer is sent at the end of the connection's poll.
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.lock();
        if shared.flushes { shared.poll_send(context) } else { Poll::Ready(Ok(())) }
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
        let far = TcpStream::connect(listener.local_addr().unwrap());
        let (near, far) = tokio::join!(listener.accept(), far);
        (BufferedSocket::new(near.unwrap().0.into(), Duration::ZERO), far.unwrap())
    }

    async fn send(gathered: &BufferedSocket) {
        poll_fn(|context| gathered.poll_send(context)).await.unwrap();
    }

    #[tokio::test]
    async fn what_is_written_waits_until_it_is_sent_and_then_goes_at_once() {
        let (mut near, far) = pair().await;
        let mut far = far.into_std().unwrap();
        near.write_all(b"one, ").await.unwrap();
        near.flush().await.unwrap();
        assert_eq!(near.write_vectored(&[IoSlice::new(b"two"), IoSlice::new(b"!")]).await.unwrap(), 4);
        let mut buffer = [0; 64];
        assert_eq!(far.read(&mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        send(&near).await;
        assert_eq!(near.lock().waiting.capacity(), 0, "an idle connection holds no buffer");
        far.set_nonblocking(false).unwrap();
        assert_eq!(far.read(&mut buffer).unwrap(), 9);
        assert_eq!(&buffer[..9], b"one, two!");
        near.write_all(b"the last, ").await.unwrap();
        near.let_flush().await.unwrap();
        near.write_all(b"and more").await.unwrap();
        near.flush().await.unwrap();
        far.read_exact(&mut buffer[..18]).unwrap();
        assert_eq!(&buffer[..18], b"the last, and more");
    }

    #[tokio::test]
    async fn nothing_is_lost_or_turned_round_however_large_the_writes_are() {
        let (mut near, mut far) = pair().await;
        let sizes = [1, 300, GATHERED_MAX, 20_000, GATHERED_MAX + 1, 5, 1 << 20, 40_000, 40_000];
        let sent: Vec<u8> = (0..sizes.iter().sum()).map(|at: usize| (at % 251) as u8).collect();
        let expected = sent.clone();
        let writing = async move {
            let mut rest = &sent[..];
            for size in sizes {
                let (part, others) = rest.split_at(size);
                near.write_all(part).await.unwrap();
                assert!(near.lock().waiting.len() <= GATHERED_MAX);
                rest = others;
            }
            near.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (read, ()) = tokio::join!(far.read_to_end(&mut received), writing);
        read.unwrap();
        assert!(received == expected, "{} bytes of {}", received.len(), expected.len());
    }

    #[tokio::test]
    async fn a_reader_that_stands_still_holds_the_writer_up() {
        let (near, far) = pair().await;
        let part = vec![7; GATHERED_MAX];
        let mut written = 0;
        poll_fn(|context| {
            while Pin::new(&mut near.clone()).poll_write(context, &part).is_ready() {
                written += part.len();
                assert!(written < 1 << 30, "somebody takes everything");
            }
            Poll::Ready(())
        })
        .await;
        assert!(near.lock().waiting.len() <= GATHERED_MAX);
        drop(far);
        assert!(poll_fn(|context| near.poll_send(context)).await.is_err(), "the other side is gone");
    }
}
