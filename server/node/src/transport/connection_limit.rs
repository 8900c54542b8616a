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

use crate::transport::connection_set::ConnectionSet;
use crate::transport::sockets::{Accepted, Acceptor};
use crate::transport::tls::PortTls;

/// The minimum time between two warnings for one port.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after a failed accept, which is usually caused by running out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The slot of one connection. Released on drop.
pub(crate) type ConnectionSlot = OwnedSemaphorePermit;

/// State shared by the listeners of one port: connection slots and TLS.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    /// The port's role: `client`, `peer` or `metrics`.
    pub(crate) port: &'static str,
    /// Used for those of the port's URLs that serve TLS.
    pub(crate) tls: Arc<PortTls>,
    free: Arc<Semaphore>,
    limit: usize,
    delayed: AtomicU64,
    last_warning: Mutex<Option<Instant>>,
}

impl ConnectionSlots {
    pub(crate) fn new(port: &'static str, limit: u64, tls: Arc<PortTls>) -> Arc<Self> {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        let free = Arc::new(Semaphore::new(limit));
        Arc::new(Self { port, tls, free, limit, delayed: AtomicU64::new(0), last_warning: Mutex::default() })
    }

    /// The number of connections that had to wait for a slot.
    pub(crate) fn delayed(&self) -> u64 {
        self.delayed.load(Ordering::Relaxed)
    }

    async fn acquire(&self) -> ConnectionSlot {
        let free = || Arc::clone(&self.free);
        if let Ok(slot) = free().try_acquire_owned() {
            return slot;
        }
        add(&self.delayed, 1);
        if self.should_warn() {
            let hint = "raise the open file limit (ulimit -n, LimitNOFILE=)";
            tracing::warn!(port = self.port, open = self.limit, hint, "too many connections; delaying new ones");
        }
        free().acquire_owned().await.expect("the semaphore is never closed")
    }

    fn should_warn(&self) -> bool {
        let mut last = self.last_warning.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| WARNING_INTERVAL <= last.elapsed());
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
    pub(crate) slots: Arc<ConnectionSlots>,
}

impl Listener {
    /// Spawns `handler` for each connection until `shutdown` completes. Then stops listening, and returns the
    /// connections that are still open.
    pub(crate) async fn serve<F>(
        self,
        shutdown: impl Future<Output = ()>,
        handler: impl Fn(Accepted, ConnectionSlot) -> F,
    ) -> JoinSet<u64>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut connections = ConnectionSet::new();
        self.accept_into(&mut connections, shutdown, handler).await;
        connections.tasks
    }

    /// Serves until it is canceled. The socket then keeps listening, and the open connections run to their end.
    pub(crate) async fn serve_meanwhile<F: Future<Output = ()> + Send + 'static>(
        &self,
        handler: impl Fn(Accepted, ConnectionSlot) -> F,
    ) {
        struct DetachOnDrop(ConnectionSet);
        impl Drop for DetachOnDrop {
            fn drop(&mut self) {
                self.0.tasks.detach_all();
            }
        }
        self.accept_into(&mut DetachOnDrop(ConnectionSet::new()).0, std::future::pending(), handler).await;
    }

    async fn accept_into<F: Future<Output = ()> + Send + 'static>(
        &self,
        connections: &mut ConnectionSet,
        shutdown: impl Future<Output = ()>,
        handler: impl Fn(Accepted, ConnectionSlot) -> F,
    ) {
        let mut shutdown = pin!(shutdown);
        // Kept across iterations, because it may hold a connection that is waiting for a slot.
        let mut next = pin!(self.accept());
        loop {
            let has_closed = tokio::select! {
                biased;
                () = &mut shutdown => return,
                has_closed = connections.maintain() => has_closed,
                (socket, slot) = &mut next => {
                    next.set(self.accept());
                    connections.spawn(handler(socket, slot))
                }
            };
            if has_closed && self.slots.should_warn() {
                let hint = "close idle connections, or raise the memory limit";
                tracing::warn!(port = self.slots.port, hint, "closing connections for lack of memory");
            }
        }
    }

    /// Accepts the next connection and waits, without a timeout, for a free slot.
    pub(crate) async fn accept(&self) -> (Accepted, ConnectionSlot) {
        let socket = loop {
            match self.socket.accept().await {
                Ok(socket) => break socket,
                // The client has already disconnected.
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if self.slots.should_warn() {
                        tracing::warn!(port = self.slots.port, %error, "failed to accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        };
        (socket, self.slots.acquire().await)
    }
}

#[cfg(test)]
impl ConnectionSlots {
    /// Without TLS.
    fn for_test(limit: u64) -> Arc<Self> {
        Self::new("tests", limit, PortTls::new("tests", &Default::default(), &Default::default(), &[]).unwrap())
    }
}

#[cfg(test)]
impl Listener {
    /// Has more slots than any test needs.
    pub(crate) fn for_test(socket: tokio::net::TcpListener) -> Self {
        Self { socket: socket.into(), slots: ConnectionSlots::for_test(1 << 20) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn connection_over_the_limit_waits_for_a_free_slot() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let slots = ConnectionSlots::for_test(2);
        let listener = Listener { socket: socket.into(), slots: Arc::clone(&slots) };
        let (close, shutdown) = oneshot::channel::<()>();
        let echo = |accepted: Accepted, slot: ConnectionSlot| async move {
            let mut socket = accepted.open().await.unwrap();
            let mut byte = [0];
            while socket.read_exact(&mut byte).await.is_ok() {
                socket.write_all(&byte).await.unwrap();
            }
            drop(slot);
        };
        let server = tokio::spawn(listener.serve(async { drop(shutdown.await) }, echo));
        let round_trip = async |socket: &mut TcpStream| {
            let mut byte = [7];
            socket.write_all(&byte).await.unwrap();
            socket.read_exact(&mut byte).await.unwrap();
        };
        let mut open = Vec::new();
        for _ in 0..4 {
            open.push(TcpStream::connect(address).await.unwrap());
        }
        round_trip(&mut open[0]).await;
        round_trip(&mut open[1]).await;
        while slots.delayed() == 0 {
            tokio::task::yield_now().await;
        }
        // Each closed connection frees a slot for the next one in the queue.
        open.remove(0);
        round_trip(&mut open[1]).await;
        open.remove(0);
        round_trip(&mut open[1]).await;
        assert_eq!(slots.delayed(), 2, "connections that got a slot immediately are not counted");
        close.send(()).unwrap();
        let mut remaining = server.await.unwrap();
        assert!(TcpStream::connect(address).await.is_err(), "the listener is closed");
        drop(open);
        while remaining.join_next().await.is_some() {}
    }
}
