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
    patience: Duration,
    /// The deadline of the pending write.
    due: Pin<Box<Sleep>>,
    is_waiting: bool,
}

impl WriteTimeout {
    /// Wraps a socket whose writes may stall for at most `timeout`.
    pub(super) fn new(socket: Connection, patience: Duration) -> Self {
        Self { socket, patience, due: Box::pin(tokio::time::sleep(patience)), is_waiting: false }
    }

    /// Returns the result of a write, or a timeout error if it has been pending for too long.
    fn watch<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.is_waiting = false;
            return written;
        }
        if !self.is_waiting {
            self.is_waiting = true;
            self.due.as_mut().reset(Instant::now() + self.patience);
        }
        ready!(self.due.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the other side does not read")))
    }
}

impl AsyncRead for WriteTimeout {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, to)
    }
}

impl AsyncWrite for WriteTimeout {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.watch(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        self.watch(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.socket).poll_flush(context) {
            // A successful flush does not reset the deadline. Only a write that makes progress does.
            Poll::Ready(flushed) => Poll::Ready(flushed),
            Poll::Pending => self.watch(context, Poll::Pending),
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

    const PATIENCE: Duration = Duration::from_millis(300);

    async fn both() -> (WriteTimeout, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (WriteTimeout::new(socket.into(), PATIENCE), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn who_does_not_read_is_given_up() {
        let (mut paced, _silent) = both().await;
        let flood = async { while paced.write_all(&[0; 1 << 20]).await.is_ok() {} };
        timeout(PATIENCE * 20, flood).await.expect("it ends");
    }

    #[tokio::test]
    async fn who_reads_slowly_is_not() {
        let (mut paced, mut slow) = both().await;
        let reading = tokio::spawn(async move {
            let (mut buffer, mut read) = (vec![0; 4 << 20], 0);
            while read < 24 << 20 {
                read += slow.read(&mut buffer).await.unwrap();
                sleep(PATIENCE / 30).await;
            }
        });
        let began = Instant::now();
        paced.write_all(&vec![0; 24 << 20]).await.unwrap();
        reading.await.unwrap();
        // Idle time between writes does not count.
        sleep(PATIENCE * 2).await;
        paced.write_all(b"x").await.unwrap();
        assert!(PATIENCE < began.elapsed());
    }
}
