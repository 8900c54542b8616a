//! The tasks of a listener's connections, which [`Connections`] closes near the memory limit.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_core::memory::connections::Connections;
use detcd_io::memory::process::{self, Reservation};
use detcd_services::task::supervised;
use futures_util::FutureExt as _;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// Long enough for the last round's memory to be returned.
const SHED_INTERVAL: Duration = Duration::from_millis(250);
/// The kernel memory of an idle socket, which a cgroup counts.
const SOCKET_BYTES: usize = 4 << 10;

pub(super) struct ConnectionSet {
    /// Each returns its ID.
    pub(super) tasks: JoinSet<u64>,
    handles: BTreeMap<u64, AbortHandle>,
    policy: Connections,
    last_id: u64,
    started: Instant,
    shed_at: Instant,
}

impl ConnectionSet {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            tasks: JoinSet::new(),
            handles: BTreeMap::new(),
            policy: Connections::default(),
            last_id: 0,
            started: now,
            shed_at: now,
        }
    }

    /// Returns whether a connection was closed for lack of memory.
    pub(super) fn spawn(&mut self, connection: impl Future<Output = ()> + Send + 'static) -> bool {
        self.last_id += 1;
        let id = self.last_id;
        let closed = self.policy.on_accepted(id, process::usage(), self.started.elapsed());
        if closed != Some(id) {
            let kernel_memory = Reservation::new(SOCKET_BYTES);
            self.handles.insert(
                id,
                self.tasks.spawn(supervised(connection.map(move |()| {
                    drop(kernel_memory);
                    id
                }))),
            );
        }
        self.close(closed.as_slice())
    }

    /// Waits until a connection ends or shedding is due. Returns as [`Self::spawn`] does. Cancel safe.
    pub(super) async fn maintain(&mut self) -> bool {
        tokio::select! {
            biased;
            Some(result) = self.tasks.join_next() => {
                if let Ok(id) = result {
                    self.handles.remove(&id);
                    self.policy.on_closed(id);
                }
                false
            }
            () = tokio::time::sleep_until(self.shed_at), if self.policy.are_many(process::usage()) => {
                self.shed_at = Instant::now() + SHED_INTERVAL;
                let ids = self.policy.shed(process::usage());
                self.close(&ids)
            }
            else => std::future::pending().await,
        }
    }

    fn close(&mut self, ids: &[u64]) -> bool {
        ids.iter().filter_map(|id| self.handles.remove(id)).for_each(|handle| handle.abort());
        !ids.is_empty()
    }
}
