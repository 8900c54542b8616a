//! Runs a task without waking other tokio workers.
//!
//! tokio wakes a second worker whenever a task wakes itself, or a thread outside the runtime wakes a task. Under light
//! load that costs more than the work itself. Here, a task that is woken while it is being polled is polled again
//! immediately. While all workers are parked, an outside thread signals an eventfd instead, which wakes only the worker
//! that is polling I/O.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use nix::sys::eventfd::{EfdFlags, EventFd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::worker_threads::{Activity, is_worker};

/// Maximum number of consecutive polls before yielding to other tasks.
const ROUNDS_MAX: usize = 4;

/// An eventfd through which outside threads wake a task while all workers are parked.
pub(crate) struct Bell {
    event: AsyncFd<EventFd>,
    workers: Arc<Activity>,
}

impl Bell {
    /// Registers with the current runtime, whose workers `workers` tracks.
    #[expect(unsafe_code, reason = "tokio has no other way to listen to a descriptor")]
    pub(crate) fn new(workers: Arc<Activity>) -> io::Result<Self> {
        let event = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        // SAFETY: `EventFd` owns its descriptor, and keeps it open until it is dropped.
        let event = unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) }?;
        Ok(Self { event, workers })
    }

    /// Returns whether the eventfd was signalled. It is not used while a worker is busy, since that worker would notice
    /// it late.
    fn ring(&self) -> bool {
        !is_worker() && !self.workers.is_any_at_work() && self.event.get_ref().write(1).is_ok()
    }

    /// Registers the task for the next signal. Each write is a separate readiness event, so the counter is never read.
    fn listen(&self, context: &mut Context<'_>) {
        while let Poll::Ready(Ok(mut rung)) = self.event.poll_read_ready(context) {
            rung.clear_ready();
        }
    }
}

#[derive(Default)]
struct Task {
    waker: AtomicWaker,
    is_polled: AtomicBool,
    is_woken: AtomicBool,
    bell: Option<Bell>,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // The poller rechecks `is_woken` after it clears `is_polled`, so no wakeup is lost.
        let is_seen = self.is_woken.swap(true, SeqCst) || self.is_polled.load(SeqCst);
        if !is_seen && !self.bell.as_ref().is_some_and(Bell::ring) {
            self.waker.wake();
        }
    }
}

/// Runs `work` as described in the module documentation. Pass `bell` if threads outside the runtime wake it.
pub(crate) async fn on_one_worker<T>(work: impl Future<Output = T>, bell: Option<Bell>) -> T {
    let task = Arc::new(Task { bell, ..Task::default() });
    let (waker, mut work) = (Waker::from(Arc::clone(&task)), pin!(work));
    poll_fn(|context| {
        task.waker.register(context.waker());
        if let Some(bell) = &task.bell {
            bell.listen(context);
        }
        for _ in 0..ROUNDS_MAX {
            task.is_polled.store(true, SeqCst);
            task.is_woken.store(false, SeqCst);
            let polled = work.as_mut().poll(&mut Context::from_waker(&waker));
            task.is_polled.store(false, SeqCst);
            if polled.is_ready() || !task.is_woken.load(SeqCst) {
                return polled;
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
    use crate::process::worker_threads::Workers;

    #[test]
    fn no_wake_from_outside_is_lost_whether_workers_rest_or_not() {
        let workers = Workers::start().unwrap();
        let bell = workers.block_on(async { Bell::new(workers.activity()) }).unwrap();
        let ((ask, mut asked), (answer, answered)) = (mpsc::channel(1), std::sync::mpsc::channel());
        let echo = async move {
            while let Some(number) = asked.recv().await {
                answer.send(number).unwrap();
            }
        };
        workers.spawn(on_one_worker(echo, Some(bell)));
        for number in 0..5_000_u64 {
            if number % 50 == 0 {
                std::thread::sleep(Duration::from_millis(1));
            }
            ask.blocking_send(number).unwrap();
            assert_eq!(answered.recv_timeout(Duration::from_secs(20)), Ok(number));
        }
    }

    #[test]
    fn work_that_wakes_itself_goes_on_at_once_but_not_for_ever() {
        let mut polls = 0;
        let restless = poll_fn(|context| {
            polls += 1;
            context.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        assert!(pin!(on_one_worker(restless, None)).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(polls, ROUNDS_MAX);
    }
}
