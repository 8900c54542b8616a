//! The requests that wait for their share of the memory budget.
//!
//! A request waits for as long as its queue moves. What the waiting requests hold, including what HTTP/2 may buffer for
//! them, is limited to half of the share. Only the first one in a queue is woken by a release, so a long queue is
//! cheap.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use detcd_io::clock::timeout_unless_moving;
use detcd_io::memory::{Charge, Consumer, Priority};
use tokio::sync::Mutex;

/// How long a request waits while no other in its queue gets memory.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// One queue for each consumer and priority, so that small requests do not wait behind large ones.
#[derive(Debug, Default)]
pub(super) struct MemoryQueues {
    queues: [[Queue; 2]; Consumer::ALL.len()],
    held_bytes: [AtomicUsize; Consumer::ALL.len()],
}

#[derive(Debug, Default)]
struct Queue {
    /// Tokio's mutex is fair.
    head: Mutex<()>,
    grants: AtomicU64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    pub(super) consumer: Consumer,
    pub(super) priority: Priority,
    pub(super) additional_bytes: usize,
    /// The uncharged memory of the request while it waits.
    pub(super) held_bytes: usize,
}

struct Held<'a> {
    total: &'a AtomicUsize,
    bytes: usize,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl MemoryQueues {
    /// Returns whether `charge` has grown.
    pub(super) async fn grow(&self, charge: &mut Charge, demand: Demand) -> bool {
        let Demand { consumer, priority, additional_bytes, held_bytes } = demand;
        let total = &self.held_bytes[consumer as usize];
        let held_by_others = total.fetch_add(held_bytes, Ordering::Relaxed);
        let _held = Held { total, bytes: held_bytes };
        if charge.limit(Priority::High) / 2 < held_by_others + held_bytes {
            return false;
        }
        let queue = &self.queues[consumer as usize][priority as usize];
        // A request that already holds memory does not queue, because the first one may be waiting for that memory.
        let must_queue = charge.bytes() == 0;
        let grow = async {
            let _head = if must_queue { Some(queue.head.lock().await) } else { None };
            charge.grow(additional_bytes, priority).await;
            queue.grants.fetch_add(1, Ordering::Relaxed);
        };
        timeout_unless_moving(STALL_TIMEOUT, &queue.grants, grow).await.is_some()
    }
}

#[cfg(test)]
mod tests {
    use detcd_io::memory::{MemoryBudget, Shares};
    use futures_util::future::join_all;

    use super::*;

    /// Returns how many of 150 requests were served. Each needs the whole share, and keeps it for `service_time`.
    async fn served(held_bytes: usize, service_time: Duration) -> usize {
        let memory = MemoryBudget::new(Shares::default().with(Consumer::Requests, 1_000));
        let queues = MemoryQueues::default();
        let demand =
            Demand { consumer: Consumer::Requests, priority: Priority::High, additional_bytes: 1_000, held_bytes };
        let request = async || {
            let mut charge = memory.open(Consumer::Requests);
            let is_served = queues.grow(&mut charge, demand).await;
            if is_served {
                tokio::time::sleep(service_time).await;
            }
            usize::from(is_served)
        };
        join_all((0..150).map(|_| request())).await.into_iter().sum()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_while_the_queue_moves_and_its_bytes_fit() {
        assert_eq!(served(1, Duration::from_secs(1)).await, 150);
        assert_eq!(served(10, Duration::from_secs(1)).await, 51);
        assert_eq!(served(1, Duration::from_secs(60)).await, 1);
    }
}
