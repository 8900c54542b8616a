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
    pub fn notify(&self) {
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
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let (exit_sender, exit_receiver) = oneshot::channel::<()>();
        let thread_ready = ready.clone();
        let thread = thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().map_err(LoadError::Thread)?;
            let result = runtime.block_on(async {
                tokio::select! {
                    biased;
                    result = work(thread_ready) => result,
                    _ = stop_receiver => Ok(()),
                }
            });
            drop(exit_sender);
            result
        });
        let mut background = Self { stop: Some(stop_sender), thread: Some(thread) };
        tokio::select! {
            biased;
            () = ready.0.notified() => Ok(background),
            _ = exit_receiver => Err(background.stop_and_join().err().unwrap_or(LoadError::NoResponses)),
        }
    }

    /// Whether the thread has already exited.
    pub fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Stops the work and returns its result.
    pub fn stop(mut self) -> Result<(), LoadError> {
        self.stop_and_join()
    }

    fn stop_and_join(&mut self) -> Result<(), LoadError> {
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
    async fn work_runs_until_stopped() {
        let background = BackgroundWork::start(|ready| async move {
            ready.notify();
            std::future::pending().await
        });
        assert!(background.await.expect("work becomes ready").stop().is_ok());
    }

    #[tokio::test]
    async fn error_before_ready_is_returned_by_start() {
        let background = BackgroundWork::start(|_| async { Err(LoadError::Stalled) }).await;
        assert!(matches!(background, Err(LoadError::Stalled)), "{background:?}");
    }

    #[tokio::test]
    async fn error_after_ready_is_returned_by_stop() {
        let background = BackgroundWork::start(|ready| async move {
            ready.notify();
            Err(LoadError::Stalled)
        });
        let result = background.await.expect("work becomes ready").stop();
        assert!(matches!(result, Err(LoadError::Stalled)), "{result:?}");
    }
}
