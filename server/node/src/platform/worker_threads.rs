//! The tokio worker threads, and a monitor thread that keeps one request blocked on the disk from stalling the others.
//!
//! tokio's workers take turns polling I/O and timers. The worker that finds an event handles it. If that takes long,
//! nothing is polled meanwhile, because the other workers stay parked until they get work. The monitor then spawns a
//! no-op task to wake one of them. The Go runtime has a similar thread.
//!
//! A single worker would save a fifth of the CPU per put, but triple the p99 latency of reads under load.

use std::cell::Cell;
use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle, available_parallelism};
use std::time::Duration;

use detcd_io::blocking::Readers;
use futures_util::FutureExt as _;
use tokio::runtime::{Builder, Handle, Runtime};

use super::monitor_timer::MonitorTimer;
use super::scope::{self, Scope};

/// A [blocked read](detcd_io::blocking) moves its worker to another thread. The allocator keeps megabytes of freed
/// memory for each former worker until that thread exits, and no purge can reach them.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_millis(20);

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
    activity: Arc<Activity>,
}

/// Tracks whether the workers are parked.
#[derive(Debug)]
pub(crate) struct Activity {
    timer: MonitorTimer,
    count: u64,
    /// How often a worker has parked, to poll I/O or to sleep.
    parks: AtomicU64,
    /// How often a worker has unparked.
    unparks: AtomicU64,
    is_shut_down: AtomicBool,
}

impl Activity {
    pub(crate) fn is_any_busy(&self) -> bool {
        self.parks.load(SeqCst) < self.count + self.unparks.load(SeqCst)
    }

    fn on_park(&self) {
        self.parks.fetch_add(1, SeqCst);
        self.timer.disarm_unless(|| self.is_any_busy());
    }

    fn on_unpark(&self) {
        self.unparks.fetch_add(1, SeqCst);
        self.timer.arm();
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
        self.activity.is_shut_down.store(true, SeqCst);
        self.activity.timer.keep_armed();
    }
}

impl Workers {
    /// Starts one worker per CPU, but at least two, even in a container with fewer CPUs.
    pub(crate) fn start() -> io::Result<Self> {
        let count = available_parallelism().map_or(1, usize::from).max(2);
        let (parks, unparks, is_shut_down) = Default::default();
        let activity =
            Arc::new(Activity { timer: MonitorTimer::new()?, count: count as u64, parks, unparks, is_shut_down });
        let (for_park, for_unpark, for_monitor) = (Arc::clone(&activity), Arc::clone(&activity), Arc::clone(&activity));
        let (scope, readers) = (Scope::current(), Readers::new(count));
        let runtime = Builder::new_multi_thread()
            .worker_threads(count)
            .thread_keep_alive(IDLE_THREAD_TIMEOUT)
            .on_thread_start(move || {
                IS_WORKER.set(true);
                readers.register_thread();
                scope.iter().for_each(Scope::enter);
            })
            .on_thread_stop(Scope::exit_span)
            .on_thread_park(move || for_park.on_park())
            .on_thread_unpark(move || for_unpark.on_unpark())
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        spawn_thread("detcd-look", move || run_monitor(&handle, &for_monitor))?;
        Ok(Self { runtime, activity })
    }

    pub(crate) fn activity(&self) -> Arc<Activity> {
        Arc::clone(&self.activity)
    }
}

/// Starts a thread that belongs to the caller's member.
pub(crate) fn spawn_thread(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    // Boxed, like the workers below, so that the generic code behind this call is compiled only once.
    let body: Box<dyn FnOnce() + Send> = Box::new(body);
    thread::Builder::new().name(name.to_owned()).spawn(scope::inherit(body))
}

/// Runs a worker on a dedicated thread, with a single-threaded runtime for its channels and timers.
pub(crate) fn spawn_with_runtime(
    name: &str,
    worker: impl Future<Output = ()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let worker = scope::abortable(worker).map(drop).boxed();
    spawn_thread(name, || {
        let runtime = Builder::new_current_thread().enable_time().build();
        runtime.expect("a runtime without I/O needs no OS resources").block_on(worker);
    })
}

/// Like [`spawn_with_runtime`], for a worker that also uses sockets and a blocking pool. Calls that hang on a network
/// file system can neither grow that pool nor delay the thread's exit.
pub(crate) fn spawn_with_io_runtime(
    name: &str,
    worker: impl Future<Output = ()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(4).build()?;
    let worker = scope::abortable(worker).map(drop).boxed();
    spawn_thread(name, || {
        runtime.block_on(worker);
        runtime.shutdown_background();
    })
}

/// Runs a worker that only waits on channels on a dedicated thread. Without a runtime, sleeping and waking are cheaper.
pub(crate) fn spawn_without_runtime(
    name: &str,
    worker: impl Future<Output = ()> + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let worker = scope::abortable(worker).map(drop).boxed();
    spawn_thread(name, || futures_executor::block_on(worker))
}

/// Wakes a worker whenever one has been busy for a while and no other has polled I/O.
fn run_monitor(workers: &Handle, activity: &Activity) {
    let mut parks = 0;
    while !activity.is_shut_down.load(SeqCst) {
        activity.timer.wait();
        let previous_parks = std::mem::replace(&mut parks, activity.parks.load(SeqCst));
        if activity.is_any_busy() {
            activity.timer.keep_armed();
            if previous_parks == parks {
                drop(workers.spawn(async {}));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use super::*;

    #[test]
    fn blocking_task_does_not_stall_timers() {
        let workers = Workers::start().unwrap();
        let (sender, receiver) = mpsc::channel();
        // The worker that sees the first timer fire runs this task, and cannot poll for the second timer.
        let blocking = workers.spawn(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            receiver.recv_timeout(Duration::from_secs(20))
        });
        workers.spawn(async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            sender.send(())
        });
        assert_eq!(workers.block_on(blocking).unwrap(), Ok(()));
    }

    /// The pool wakes its idle threads in turn, so a long timeout would never expire.
    #[test]
    fn threads_of_a_burst_exit_although_occasional_reads_still_block() {
        const BURST: usize = 16;
        thread_local!(static UNTIL_EXIT: Cell<Option<Arc<Barrier>>> = const { Cell::new(None) });
        let (workers, burst) = (Workers::start().unwrap(), Arc::new(Barrier::new(BURST + 1)));
        for burst in std::iter::repeat_n(Arc::clone(&burst), BURST) {
            workers.spawn(async move {
                tokio::task::block_in_place(|| burst.wait());
                UNTIL_EXIT.set(Some(burst));
            });
        }
        burst.wait();
        assert!((0..300).any(|_| {
            thread::sleep(Duration::from_millis(100));
            workers.spawn(async { tokio::task::block_in_place(|| ()) });
            Arc::strong_count(&burst) <= BURST / 2
        }));
    }
}
