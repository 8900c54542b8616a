//! The threads that answer requests, and one that sees to it that a request which holds its thread up, waiting for the disk, holds up no other.
//!
//! tokio's workers look for news of sockets and timers in turn. The one that finds something works on it, and if that takes long, nobody looks meanwhile: the others sleep until there is work for them. So
//! they are woken then, by work that is none. The runtime of Go has such a thread, too.

use std::cell::Cell;
use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle, available_parallelism};

use tokio::runtime::{Builder, Handle, Runtime};

use super::look_timer::LookTimer;

thread_local! {
    static IS_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// Whether the calling thread is one of the runtime's.
pub(crate) fn is_worker() -> bool {
    IS_WORKER.get()
}

/// The runtime with its workers. Dropped, it has ended.
pub(crate) struct Workers {
    runtime: Runtime,
    seen: Arc<Activity>,
}

/// What is seen of the workers.
#[derive(Debug)]
pub(crate) struct Activity {
    timer: LookTimer,
    count: u64,
    /// How often one had nothing to do and went to look for news, or to sleep.
    rests: AtomicU64,
    /// How often one went back to work.
    returns: AtomicU64,
    is_over: AtomicBool,
}

impl Activity {
    /// Whether one works on something.
    pub(crate) fn is_any_at_work(&self) -> bool {
        self.rests.load(SeqCst) < self.count + self.returns.load(SeqCst)
    }

    fn on_rest(&self) {
        self.rests.fetch_add(1, SeqCst);
        self.timer.clear_unless(|| self.is_any_at_work());
    }

    fn on_return(&self) {
        self.returns.fetch_add(1, SeqCst);
        self.timer.set();
    }
}

impl Deref for Workers {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        &self.runtime
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.seen.is_over.store(true, SeqCst);
        self.seen.timer.keep();
    }
}

impl Workers {
    /// One for each processor, and a second one where a container has less than two.
    pub(crate) fn start() -> io::Result<Self> {
        let count = available_parallelism().map_or(1, usize::from).max(2);
        let (rests, returns, is_over) = Default::default();
        let seen = Arc::new(Activity { timer: LookTimer::new()?, count: count as u64, rests, returns, is_over });
        let (resting, returning, watched) = (Arc::clone(&seen), Arc::clone(&seen), Arc::clone(&seen));
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .on_thread_start(|| IS_WORKER.set(true))
            .on_thread_park(move || resting.on_rest())
            .on_thread_unpark(move || returning.on_return())
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        thread::Builder::new().name("detcd-look".to_owned()).spawn(move || watch(&handle, &watched))?;
        Ok(Self { runtime, seen })
    }

    /// What tells whether they rest.
    pub(crate) fn activity(&self) -> Arc<Activity> {
        Arc::clone(&self.seen)
    }
}

/// Runs a part on a thread of its own, which has a small runtime for the part's queues and pauses.
pub(crate) fn run_alone(name: &str, part: impl Future<Output = ()> + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(|| {
        let runtime = Builder::new_current_thread().enable_time().build();
        runtime.expect("without sockets it needs nothing of the system").block_on(part);
    })
}

/// The same for a part that only waits for queues: it sleeps and wakes for less.
pub(crate) fn run_without_timers(
    name: &str,
    part: impl Future<Output = ()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(|| futures_executor::block_on(part))
}

/// Wakes a worker whenever one has worked on for a while and no other has looked for news.
fn watch(workers: &Handle, seen: &Activity) {
    let mut rests = 0;
    while !seen.is_over.load(SeqCst) {
        seen.timer.wait();
        let before = std::mem::replace(&mut rests, seen.rests.load(SeqCst));
        if seen.is_any_at_work() {
            seen.timer.keep();
            if before == rests {
                drop(workers.spawn(async {}));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_task_that_blocks_its_thread_does_not_hide_the_news() {
        let workers = Workers::start().unwrap();
        let (tell, told) = mpsc::channel();
        // Whoever sees the first timer end runs this, and does not look for the second one.
        let blocking = workers.spawn(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            told.recv_timeout(Duration::from_secs(20))
        });
        workers.spawn(async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            tell.send(())
        });
        assert_eq!(workers.block_on(blocking).unwrap(), Ok(()));
    }
}
