//! Runs background work on a dedicated thread and runtime until it is stopped.

use std::future::Future;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use tokio::runtime::Builder;
use tokio::sync::{Notify, oneshot};

use super::run::LoadError;

/// Handle to the background thread. Dropping it signals the thread to stop, without joining it.
#[derive(Debug)]
pub struct BackgroundWork {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<Result<(), LoadError>>>,
}

/// Lets the work signal that its setup is complete and the run may start.
#[derive(Clone, Debug, Default)]
pub struct Ready(Arc<Notify>);

impl Ready {
    pub fn tell(&self) {
        self.0.notify_one();
    }
}

impl BackgroundWork {
    /// Starts the work and waits until it is ready. Returns an error if the work exits first.
    pub async fn start<W, F>(work: W) -> Result<Self, LoadError>
    where
        W: FnOnce(Ready) -> F + Send + 'static,
        F: Future<Output = Result<(), LoadError>>,
    {
        let ready = Ready::default();
        let (stop, stopped) = oneshot::channel::<()>();
        let (ended, has_ended) = oneshot::channel::<()>();
        let telling = ready.clone();
        let thread = thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().map_err(LoadError::Thread)?;
            let result = runtime.block_on(async {
                tokio::select! {
                    biased;
                    result = work(telling) => result,
                    _ = stopped => Ok(()),
                }
            });
            drop(ended);
            result
        });
        let mut apart = Self { stop: Some(stop), thread: Some(thread) };
        tokio::select! {
            biased;
            () = ready.0.notified() => Ok(apart),
            _ = has_ended => Err(apart.end().err().unwrap_or(LoadError::NothingDone)),
        }
    }

    /// Whether the thread has already exited.
    pub fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Stops the work and returns its result.
    pub fn stop(mut self) -> Result<(), LoadError> {
        self.end()
    }

    fn end(&mut self) -> Result<(), LoadError> {
        // Dropping the sender is the stop signal. It has no effect if the thread has already exited.
        drop(self.stop.take());
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_goes_on_until_it_is_stopped() {
        let apart = BackgroundWork::start(|ready| async move {
            ready.tell();
            std::future::pending().await
        });
        assert!(apart.await.expect("it is ready").stop().is_ok());
    }

    #[tokio::test]
    async fn work_that_fails_before_it_is_ready_is_told() {
        let apart = BackgroundWork::start(|_| async { Err(LoadError::Stalled) }).await;
        assert!(matches!(apart, Err(LoadError::Stalled)), "{apart:?}");
    }

    #[tokio::test]
    async fn work_that_fails_later_is_told_when_it_is_stopped() {
        let apart = BackgroundWork::start(|ready| async move {
            ready.tell();
            Err(LoadError::Stalled)
        });
        let stopped = apart.await.expect("it was ready").stop();
        assert!(matches!(stopped, Err(LoadError::Stalled)), "{stopped:?}");
    }
}
