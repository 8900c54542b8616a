//! A socket wrapper that fails a write which makes no progress. A peer that stops reading loses its connection and
//! blocks nothing else.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::transport::sockets::Connection;

pub(super) struct WriteTimeout {
    socket: Connection,
    timeout: Duration,
    /// The deadline of the pending write.
    deadline: Pin<Box<Sleep>>,
    is_waiting: bool,
}

impl WriteTimeout {
    /// Wraps a socket whose writes may stall for at most `timeout`.
    pub(super) fn new(socket: Connection, timeout: Duration) -> Self {
        socket.limit_unsent_bytes();
        Self { socket, timeout, deadline: Box::pin(tokio::time::sleep(timeout)), is_waiting: false }
    }

    /// Returns the result of a write, or a timeout error if it has been pending for too long.
    fn check_deadline<T>(&mut self, context: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.is_waiting = false;
            return poll;
        }
        if !self.is_waiting {
            self.is_waiting = true;
            self.deadline.as_mut().reset(Instant::now() + self.timeout);
        }
        ready!(self.deadline.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "write timed out: peer is not reading")))
    }
}

impl AsyncRead for WriteTimeout {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for WriteTimeout {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.check_deadline(context, poll)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.socket).poll_write_vectored(context, buffers);
        self.check_deadline(context, poll)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.socket).poll_flush(context) {
            // A successful flush does not reset the deadline. Only a write that makes progress does.
            Poll::Ready(flushed) => Poll::Ready(flushed),
            Poll::Pending => self.check_deadline(context, Poll::Pending),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::{sleep, timeout};

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(300);

    async fn socket_pair() -> (WriteTimeout, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (WriteTimeout::new(socket.into(), TIMEOUT), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn write_times_out_if_peer_does_not_read() {
        let (mut writer, _silent) = socket_pair().await;
        let flood = async { while writer.write_all(&[0; 1 << 20]).await.is_ok() {} };
        timeout(TIMEOUT * 20, flood).await.expect("the write fails");
    }

    #[tokio::test]
    async fn slow_reader_does_not_cause_a_timeout() {
        let (mut writer, mut slow) = socket_pair().await;
        let reader = tokio::spawn(async move {
            let (mut buffer, mut read) = (vec![0; 4 << 20], 0);
            while read < 24 << 20 {
                read += slow.read(&mut buffer).await.unwrap();
                sleep(TIMEOUT / 30).await;
            }
        });
        let started = Instant::now();
        writer.write_all(&vec![0; 24 << 20]).await.unwrap();
        reader.await.unwrap();
        // Idle time between writes does not count.
        sleep(TIMEOUT * 2).await;
        writer.write_all(b"x").await.unwrap();
        assert!(TIMEOUT < started.elapsed());
    }
}
