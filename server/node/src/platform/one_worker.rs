//! Runs a task without waking other tokio workers.
//!
//! tokio wakes a second worker whenever a task wakes itself, or a thread outside the runtime wakes a task. Under light
//! load that costs more than the work itself. Here, a task that is woken while it is being polled is polled again
//! immediately. While all workers are parked, an outside thread signals an eventfd instead, which wakes only the worker
//! that is polling I/O.
//!
//! Gain: 8% less CPU in `cluster put one`. See "Fast paths" in `docs/performance.md`.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker};

use detcd_io::blocking;
use detcd_io::platform::Event;
use futures_util::task::AtomicWaker;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::worker_threads::{Activity, is_worker};

/// Maximum number of consecutive polls before yielding to other tasks. A peer stream needs one for each chunk, and must
/// keep up with the leader even if each turn waits for many busy client connections.
const POLLS_MAX: usize = 64;

/// An eventfd through which outside threads wake a task while all workers are parked.
pub(crate) struct EventFdWaker {
    event: AsyncFd<Event>,
    workers: Arc<Activity>,
}

impl EventFdWaker {
    /// Registers with the current runtime, whose workers `workers` tracks.
    #[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor")]
    pub(crate) fn new(workers: Arc<Activity>) -> io::Result<Self> {
        let event = Event::new()?;
        // SAFETY: `Event` owns its descriptor, and keeps it open until it is dropped.
        let event = unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) }?;
        Ok(Self { event, workers })
    }

    /// Returns whether the eventfd was signalled. It is not used while a worker is busy, since that worker would notice
    /// it late.
    fn try_wake(&self) -> bool {
        !is_worker() && !self.workers.is_any_busy() && self.event.get_ref().signal().is_ok()
    }

    /// Registers the task for the next signal.
    fn register(&self, context: &mut Context<'_>) {
        while let Poll::Ready(Ok(mut guard)) = self.event.poll_read_ready(context) {
            self.event.get_ref().reset();
            guard.clear_ready();
        }
    }
}

#[derive(Default)]
struct Task {
    waker: AtomicWaker,
    is_polled: AtomicBool,
    is_woken: AtomicBool,
    event_waker: Option<EventFdWaker>,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // The poller rechecks `is_woken` after it clears `is_polled`, so no wakeup is lost.
        let will_be_polled = self.is_woken.swap(true, SeqCst) || self.is_polled.load(SeqCst);
        if !will_be_polled && !self.event_waker.as_ref().is_some_and(EventFdWaker::try_wake) {
            self.waker.wake();
            blocking::on_urgent_task_woken();
        }
    }
}

/// Runs `future` as described in the module documentation. Pass `event_waker` if threads outside the runtime wake it.
pub(crate) async fn on_one_worker<T>(future: impl Future<Output = T>, event_waker: Option<EventFdWaker>) -> T {
    let task = Arc::new(Task { event_waker, ..Task::default() });
    let waker = Waker::from(Arc::clone(&task));
    let mut future = pin!(future);
    poll_fn(|context| {
        blocking::on_urgent_task_polled();
        task.waker.register(context.waker());
        if let Some(event_waker) = &task.event_waker {
            event_waker.register(context);
        }
        for _ in 0..POLLS_MAX {
            task.is_polled.store(true, SeqCst);
            task.is_woken.store(false, SeqCst);
            let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
            task.is_polled.store(false, SeqCst);
            if poll.is_ready() || !task.is_woken.load(SeqCst) {
                return poll;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::mpsc;

    use super::*;
    use crate::platform::worker_threads::Workers;

    #[test]
    fn external_wakeups_are_not_lost_with_parked_or_busy_workers() {
        let workers = Workers::start().unwrap();
        let event_waker = workers.block_on(async { EventFdWaker::new(workers.activity()) }).unwrap();
        let ((request_sender, mut requests), (response_sender, responses)) =
            (mpsc::channel(1), std::sync::mpsc::channel());
        let echo = async move {
            while let Some(number) = requests.recv().await {
                response_sender.send(number).unwrap();
            }
        };
        workers.spawn(on_one_worker(echo, Some(event_waker)));
        for number in 0..5_000_u64 {
            if number % 50 == 0 {
                std::thread::sleep(Duration::from_millis(1));
            }
            request_sender.blocking_send(number).unwrap();
            assert_eq!(responses.recv_timeout(Duration::from_secs(20)), Ok(number));
        }
    }

    #[test]
    fn self_waking_future_is_repolled_a_bounded_number_of_times() {
        let mut polls = 0;
        let self_waking = poll_fn(|context| {
            polls += 1;
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        assert!(pin!(on_one_worker(self_waking, None)).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(polls, POLLS_MAX);
    }
}
