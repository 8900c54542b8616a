//! Keeps one runtime worker free while store reads wait for the disk.
//!
//! A read of the memory map usually takes a microsecond, so it runs on its worker. But any of them can block in a page
//! fault. The last free worker therefore passes its tasks to another thread before it reads.
//!
//! The task that a worker has woken last waits in its LIFO slot, from which no other worker can steal. If that may be
//! the driver or a connection, a read first displaces it.
//!
//! The requests of a connection share one task, so they read through [`offload`].

use std::cell::{Cell, OnceCell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

/// Reads on extra threads, beyond which client requests wait without a thread.
const DETACHED_MAX: usize = 32;
/// Waiting for the end of another read is cheaper than waking a thread, up to about this many attempts.
const SPINS_MAX: usize = 1_000;
/// The other reader has more often been preempted than blocked. A short sleep gives it this CPU.
const SLEEPS_MAX: usize = 2;
const SLEEP: Duration = Duration::from_micros(50);
/// Results are charged to the memory budget only once their batch has ended.
const BATCH_JOBS_MAX: usize = 16;
const CAPACITY_POLL: Duration = Duration::from_millis(10);

/// Reads, and returns the step that delivers its result.
type Job = Box<dyn FnOnce() -> Box<dyn FnOnce()> + Send>;
/// `None` once its task has started.
type Batch = Mutex<Option<Vec<Job>>>;

thread_local! {
    static OPEN_BATCH: RefCell<Weak<Batch>> = const { RefCell::new(Weak::new()) };
    static READERS: OnceCell<Arc<Readers>> = const { OnceCell::new() };
    static HOLDS_URGENT_TASK: Cell<bool> = const { Cell::new(false) };
}

/// Called after waking a task that must not wait for a read of the calling task.
pub fn on_urgent_task_woken() {
    HOLDS_URGENT_TASK.set(true);
}

/// Called when such a task is polled. A worker empties its LIFO slot before it runs any other task.
pub fn on_urgent_task_polled() {
    HOLDS_URGENT_TASK.set(false);
    // A batch waits for its slowest read, so connections do not share one.
    OPEN_BATCH.take();
}

/// The reads in progress on one runtime.
#[derive(Debug)]
pub struct Readers {
    /// How many more workers may read.
    permits: AtomicUsize,
    detached: AtomicUsize,
    /// Sleeping has not helped, and no worker has finished a read since.
    is_blocked: AtomicBool,
}

impl Readers {
    #[must_use]
    pub fn new(workers: usize) -> Arc<Self> {
        Arc::new(Self {
            permits: AtomicUsize::new(workers - 1),
            detached: AtomicUsize::new(0),
            is_blocked: false.into(),
        })
    }

    /// Called by each thread of the runtime when it starts.
    pub fn register_thread(self: &Arc<Self>) {
        READERS.with(|readers| drop(readers.set(Arc::clone(self))));
    }

    fn try_acquire(&self) -> bool {
        for _ in 0..SPINS_MAX {
            if self.permits.try_update(Relaxed, Relaxed, |permits| permits.checked_sub(1)).is_ok() {
                return true;
            }
            std::hint::spin_loop();
        }
        false
    }

    /// Each detached read starts a thread unless one is idle, so short ones on a busy CPU would start hundreds.
    fn acquire_after_sleep(&self) -> bool {
        let retry = |_| {
            std::thread::sleep(SLEEP);
            self.try_acquire()
        };
        let is_acquired = !self.is_blocked.load(Relaxed) && (0..SLEEPS_MAX).any(retry);
        self.is_blocked.store(!is_acquired, Relaxed);
        is_acquired
    }

    fn run(&self, work: &mut dyn FnMut()) {
        if self.try_acquire() || self.acquire_after_sleep() {
            if HOLDS_URGENT_TASK.take() {
                drop(tokio::spawn(async {}));
            }
            work();
            self.is_blocked.store(false, Relaxed);
            self.permits.fetch_add(1, Relaxed);
        } else {
            self.detached.fetch_add(1, Relaxed);
            #[cfg(not(madsim))]
            tokio::task::block_in_place(|| {
                // Otherwise a short read ends before that thread takes over, and the next read starts another.
                std::thread::yield_now();
                work();
            });
            self.detached.fetch_sub(1, Relaxed);
        }
    }
}

/// Runs a read that may wait for the disk.
pub(crate) fn read<T>(work: impl FnOnce() -> T) -> T {
    let (mut work, mut result) = (Some(work), None);
    let mut work = || result = work.take().map(|work| work());
    READERS.with(|readers| match readers.get() {
        Some(readers) => readers.run(&mut work),
        None => work(),
    });
    result.expect("the simulator registers no threads")
}

/// Runs the reads of `work` in another task. A page fault then stops no other stream of the caller's connection.
pub fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
    let (sender, receiver) = oneshot::channel();
    submit(Box::new(move || {
        let result = catch_unwind(AssertUnwindSafe(work));
        Box::new(move || drop(sender.send(result)))
    }));
    async {
        match receiver.await {
            Ok(result) => result.unwrap_or_else(|payload| resume_unwind(payload)),
            // The runtime is shutting down, and cancels the caller too.
            Err(_) => std::future::pending().await,
        }
    }
}

/// The jobs of one poll share a task, which runs next on the same worker. Their responses then still share one write.
fn submit(job: Job) {
    if READERS.with(|readers| readers.get().is_none()) {
        return job()();
    }
    if let Some(batch) = OPEN_BATCH.with_borrow(Weak::upgrade)
        && let Some(jobs) = batch.lock().expect("lock poisoned").as_mut()
        && jobs.len() < BATCH_JOBS_MAX
    {
        return jobs.push(job);
    }
    let batch = Arc::new(Mutex::new(Some(vec![job])));
    OPEN_BATCH.set(Arc::downgrade(&batch));
    drop(tokio::spawn(async move {
        HOLDS_URGENT_TASK.set(false);
        let jobs = batch.lock().expect("lock poisoned").take();
        let deliveries: Vec<_> = jobs.into_iter().flatten().map(|job| job()).collect();
        for deliver in deliveries {
            deliver();
        }
    }));
}

/// Precedes the reads of a client request, and so bounds the number of threads.
pub async fn wait_for_capacity() {
    while READERS.with(|readers| readers.get().is_some_and(|readers| DETACHED_MAX <= readers.detached.load(Relaxed))) {
        // Boxed, so that the timer does not enlarge every request's future.
        Box::pin(tokio::time::sleep(CAPACITY_POLL)).await;
    }
}

#[cfg(not(madsim))]
#[cfg(test)]
mod tests {
    use std::sync::{RwLock, mpsc};

    use super::*;

    #[test]
    fn tasks_run_while_more_reads_block_than_the_runtime_has_threads() {
        let readers = Readers::new(2);
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2).max_blocking_threads(2 * DETACHED_MAX).enable_time();
        let runtime = builder.on_thread_start(move || readers.register_thread()).build().unwrap();
        let (disk, (sender, started)) = (Arc::new(RwLock::new(7)), mpsc::channel());
        let hang = disk.write().unwrap();
        let start = |_| {
            let (disk, sender) = (Arc::clone(&disk), sender.clone());
            let task = runtime.spawn(async move {
                sender.send(()).unwrap();
                wait_for_capacity().await;
                read(|| *disk.read().unwrap())
            });
            started.recv_timeout(Duration::from_secs(30)).expect("all workers are blocked");
            task
        };
        let tasks: Vec<_> = (0..4 * DETACHED_MAX).map(start).collect();
        drop(hang);
        assert!(tasks.into_iter().all(|task| runtime.block_on(task).unwrap() == 7));
    }

    #[test]
    fn task_that_a_reader_has_woken_runs_during_the_read() {
        let readers = Readers::new(2);
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).on_thread_start(move || readers.register_thread()).build().unwrap();
        let reader = runtime.spawn(async {
            let (sender, receiver) = mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            on_urgent_task_woken();
            read(|| receiver.recv_timeout(Duration::from_secs(30)))
        });
        assert_eq!(runtime.block_on(reader).unwrap(), Ok(()));
    }
}
