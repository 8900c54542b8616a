//! Limits connections so that file descriptors remain for the WAL, snapshots and peers.
//!
//! As in etcd, connections over the limit wait. One is accepted and waits here, so that the condition can be logged;
//! the rest wait in the kernel's listen backlog.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use detcd_io::stats::add;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use crate::transport::sockets::{Accepted, Acceptor};
use crate::transport::tls::PortTls;

/// The minimum time between two warnings for one port.
const COMPLAINT: Duration = Duration::from_secs(30);
/// The delay after a failed accept, which is usually caused by running out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The slot of one connection. Released on drop.
pub(crate) type Place = OwnedSemaphorePermit;

/// State shared by the listeners of one port: connection slots and TLS.
#[derive(Debug)]
pub(crate) struct Places {
    /// The port's role: `client`, `peer` or `metrics`.
    pub(crate) port: &'static str,
    /// Used for those of the port's URLs that serve TLS.
    pub(crate) tls: Arc<PortTls>,
    free: Arc<Semaphore>,
    all: usize,
    delayed: AtomicU64,
    complained: Mutex<Option<Instant>>,
}

impl Places {
    pub(crate) fn new(port: &'static str, all: u64, tls: Arc<PortTls>) -> Arc<Self> {
        let all = usize::try_from(all).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        let free = Arc::new(Semaphore::new(all));
        Arc::new(Self { port, tls, free, all, delayed: AtomicU64::new(0), complained: Mutex::default() })
    }

    /// The number of connections that had to wait for a slot.
    pub(crate) fn delayed(&self) -> u64 {
        self.delayed.load(Ordering::Relaxed)
    }

    async fn take(&self) -> Place {
        let free = || Arc::clone(&self.free);
        if let Ok(place) = free().try_acquire_owned() {
            return place;
        }
        add(&self.delayed, 1);
        if self.may_complain() {
            let hint = "raise the limit of open files (ulimit -n, LimitNOFILE=)";
            tracing::warn!(port = self.port, open = self.all, hint, "too many connections: others have to wait");
        }
        free().acquire_owned().await.expect("it is never closed")
    }

    fn may_complain(&self) -> bool {
        let mut last = self.complained.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| COMPLAINT <= last.elapsed());
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// A listening socket whose connections each need a slot.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) socket: Acceptor,
    pub(crate) places: Arc<Places>,
}

impl Listener {
    /// Spawns `one` for each connection until `closing` completes. Then stops listening, and returns the connections
    /// that are still open.
    pub(crate) async fn serve<F>(
        self,
        closing: impl Future<Output = ()>,
        one: impl Fn(Accepted, Place) -> F,
    ) -> JoinSet<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut connections = JoinSet::new();
        let mut closing = pin!(closing);
        // Kept across iterations, because it may hold a connection that is waiting for a slot.
        let mut next = pin!(self.next());
        loop {
            tokio::select! {
                biased;
                () = &mut closing => return connections,
                Some(_) = connections.join_next() => {}
                (socket, place) = &mut next => {
                    connections.spawn(one(socket, place));
                    next.set(self.next());
                }
            }
        }
    }

    /// Accepts the next connection and waits, without a timeout, for a free slot.
    async fn next(&self) -> (Accepted, Place) {
        let socket = loop {
            match self.socket.accept().await {
                Ok(socket) => break socket,
                // The client has already disconnected.
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if self.places.may_complain() {
                        tracing::warn!(port = self.places.port, %error, "cannot take a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        };
        (socket, self.places.take().await)
    }
}

#[cfg(test)]
impl Places {
    /// Without TLS.
    fn of(all: u64) -> Arc<Self> {
        Self::new("tests", all, PortTls::new("tests", &Default::default(), &Default::default(), &[]).unwrap())
    }
}

#[cfg(test)]
impl Listener {
    /// Has more slots than any test needs.
    pub(crate) fn of(socket: tokio::net::TcpListener) -> Self {
        Self { socket: socket.into(), places: Places::of(1 << 20) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn who_finds_no_place_waits_until_another_one_leaves() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let places = Places::of(2);
        let listener = Listener { socket: socket.into(), places: Arc::clone(&places) };
        let (close, closing) = oneshot::channel::<()>();
        let echo = |accepted: Accepted, place: Place| async move {
            let mut socket = accepted.open().await.unwrap();
            let mut byte = [0];
            while socket.read_exact(&mut byte).await.is_ok() {
                socket.write_all(&byte).await.unwrap();
            }
            drop(place);
        };
        let serving = tokio::spawn(listener.serve(async { drop(closing.await) }, echo));
        let answered = async |socket: &mut TcpStream| {
            let mut byte = [7];
            socket.write_all(&byte).await.unwrap();
            socket.read_exact(&mut byte).await.unwrap();
        };
        let mut open = Vec::new();
        for _ in 0..4 {
            open.push(TcpStream::connect(address).await.unwrap());
        }
        answered(&mut open[0]).await;
        answered(&mut open[1]).await;
        while places.delayed() == 0 {
            tokio::task::yield_now().await;
        }
        // Each closed connection frees a slot for the next one in the queue.
        open.remove(0);
        answered(&mut open[1]).await;
        open.remove(0);
        answered(&mut open[1]).await;
        assert_eq!(places.delayed(), 2, "those who had a place at once are not counted");
        close.send(()).unwrap();
        let mut left = serving.await.unwrap();
        assert!(TcpStream::connect(address).await.is_err(), "nobody listens");
        drop(open);
        while left.join_next().await.is_some() {}
    }
}
