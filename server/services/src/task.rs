//! Spawns a member's tasks so that none of them can panic unnoticed.
//!
//! The binary aborts on a panic. In another program panics may unwind, and tokio would end only the one task. The
//! member would then keep serving with a part missing.

use std::any::Any;
use std::cell::OnceCell;
use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

type PanicHandler = Box<dyn Fn(&(dyn Any + Send))>;

thread_local! {
    static PANIC_HANDLER: OnceCell<PanicHandler> = const { OnceCell::new() };
}

/// Sets the handler for tasks that panic on this thread. A thread belongs to one member, so only the first call counts.
pub fn set_panic_handler(handler: PanicHandler) {
    let _ = PANIC_HANDLER.with(|cell| cell.set(handler));
}

/// Reports a panic of `future` to the thread's handler, and then continues to unwind.
///
/// The box lets all tasks share one copy of tokio's generic code, which shortens the build.
pub fn supervised<'a, F: Future + Send + 'a>(future: F) -> BoxFuture<'a, F::Output> {
    Box::pin(AssertUnwindSafe(future).catch_unwind().map(|result| result.unwrap_or_else(|payload| report(payload))))
}

/// Spawns a [`supervised`] task.
pub fn spawn<F: Future<Output: Send> + Send + 'static>(future: F) -> JoinHandle<F::Output> {
    tokio::spawn(supervised(future))
}

/// Waits for a task that is never aborted by itself. If it panics or is cancelled, the whole member is stopping, and
/// the caller is cancelled too.
pub(crate) async fn join<T>(task: JoinHandle<T>) -> T {
    if let Ok(output) = task.await {
        return output;
    }
    std::future::pending().await
}

fn report(payload: Box<dyn Any + Send>) -> ! {
    PANIC_HANDLER.with(|cell| cell.get().map(|handler| handler(&*payload)));
    resume_unwind(payload)
}
