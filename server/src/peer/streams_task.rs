//! The single task that runs all peer streams.
//!
//! A leader sends the same message to all followers at once, and they respond at once. With a task per stream, tokio
//! would wake a second worker every time, which costs more than handling the messages.

use std::future::poll_fn;
use std::task::Poll;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};

use crate::process::one_worker::on_one_worker;

/// A handle to the task. The task exits once all handles are dropped and all its futures have finished.
#[derive(Clone, Debug)]
pub(super) struct StreamsTask(mpsc::Sender<BoxFuture<'static, ()>>);

impl StreamsTask {
    pub(super) fn start() -> Self {
        let (sender, mut arriving) = mpsc::channel(1);
        let mut parts = FuturesUnordered::new();
        let running = poll_fn(move |context| {
            let is_closed = loop {
                match arriving.poll_recv(context) {
                    Poll::Ready(Some(part)) => parts.push(part),
                    waited => break waited.is_ready(),
                }
            };
            while parts.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            if is_closed && parts.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::spawn(on_one_worker(running, None));
        Self(sender)
    }

    /// Runs `future` on the task until it completes or the returned future is dropped.
    pub(super) async fn run(self, part: impl Future<Output = ()> + Send + 'static) {
        let (mut running, ended) = oneshot::channel::<()>();
        let part = async move {
            tokio::select! {
                biased;
                () = running.closed() => {}
                () = part => {}
            }
        };
        // Fails only when the runtime is shutting down.
        let _ = self.0.send(Box::pin(part)).await;
        let _ = ended.await;
    }

    /// Runs `future` to completion on the task.
    pub(super) fn spawn(&self, part: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.clone().run(part));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn parts_share_a_task_and_one_that_is_given_up_ends() {
        let (task, (tell, mut told)) = (StreamsTask::start(), mpsc::channel(2));
        let part = |tell: mpsc::Sender<_>| async move {
            tell.send(tokio::task::id()).await.unwrap();
            std::future::pending().await
        };
        let callers = [tell.clone(), tell].map(|tell| tokio::spawn(task.clone().run(part(tell))));
        assert_eq!(told.recv().await.unwrap(), told.recv().await.unwrap());
        callers.iter().for_each(tokio::task::JoinHandle::abort);
        assert_eq!(tokio::time::timeout(Duration::from_secs(20), told.recv()).await, Ok(None));
    }
}
