//! The tokio worker threads, and a monitor thread that keeps one request blocked on the disk from stalling the others.
//!
//! tokio's workers take turns polling I/O and timers. The worker that finds an event handles it. If that takes long,
//! nothing is polled meanwhile, because the other workers stay parked until they get work. The monitor then spawns a
//! no-op task to wake one of them. The Go runtime has a similar thread.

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

/// Whether the calling thread belongs to the runtime.
pub(crate) fn is_worker() -> bool {
    IS_WORKER.get()
}

/// The runtime and its workers. Dropping it shuts them down.
pub(crate) struct Workers {
    runtime: Runtime,
    seen: Arc<Activity>,
}

/// Tracks whether the workers are parked.
#[derive(Debug)]
pub(crate) struct Activity {
    timer: LookTimer,
    count: u64,
    /// How often a worker has parked, to poll I/O or to sleep.
    rests: AtomicU64,
    /// How often a worker has unparked.
    returns: AtomicU64,
    is_over: AtomicBool,
}

impl Activity {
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
    /// Starts one worker per CPU, but at least two, even in a container with fewer CPUs.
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

    pub(crate) fn activity(&self) -> Arc<Activity> {
        Arc::clone(&self.seen)
    }
}

/// Runs a worker on a dedicated thread, with a single-threaded runtime for its channels and timers.
pub(crate) fn run_alone(name: &str, part: impl Future<Output = ()> + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(|| {
        let runtime = Builder::new_current_thread().enable_time().build();
        runtime.expect("without sockets it needs nothing of the system").block_on(part);
    })
}

/// Runs a worker that only waits on channels on a dedicated thread. Without a runtime, sleeping and waking are cheaper.
pub(crate) fn run_without_timers(
    name: &str,
    part: impl Future<Output = ()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(|| futures_executor::block_on(part))
}

/// Wakes a worker whenever one has been busy for a while and no other has polled I/O.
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
        // The worker that sees the first timer fire runs this task, and cannot poll for the second timer.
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
