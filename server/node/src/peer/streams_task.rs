//! The single task that runs all peer streams.
//!
//! A leader sends the same message to all followers at once, and they respond at once. With a task per stream, tokio
//! would wake a second worker every time, which costs more than handling the messages.
//!
//! Gain: 13% less CPU in `cluster put one`. See "Fast paths" in `docs/performance.md`.

use std::future::poll_fn;
use std::task::Poll;

use detcd_services::task;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};

use crate::platform::one_worker::on_one_worker;

/// A handle to the task. The task exits once all handles are dropped and all its futures have finished.
#[derive(Clone, Debug)]
pub(super) struct StreamsTask(mpsc::Sender<BoxFuture<'static, ()>>);

impl StreamsTask {
    pub(super) fn start() -> Self {
        let (sender, mut receiver) = mpsc::channel(1);
        let mut futures = FuturesUnordered::new();
        let task = poll_fn(move |context| {
            let is_closed = loop {
                match receiver.poll_recv(context) {
                    Poll::Ready(Some(future)) => futures.push(future),
                    poll => break poll.is_ready(),
                }
            };
            while futures.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            if is_closed && futures.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        task::spawn(on_one_worker(task, None));
        Self(sender)
    }

    /// Runs `future` on the task until it completes or the returned future is dropped.
    pub(super) async fn run(self, future: impl Future<Output = ()> + Send + 'static) {
        let (mut done_sender, done_receiver) = oneshot::channel::<()>();
        let future = async move {
            tokio::select! {
                biased;
                () = done_sender.closed() => {}
                () = future => {}
            }
        };
        // Fails only when the runtime is shutting down.
        let _ = self.0.send(Box::pin(future)).await;
        let _ = done_receiver.await;
    }

    /// Runs `future` to completion on the task.
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        task::spawn(self.clone().run(future));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn futures_share_one_task_and_are_cancelled_with_their_caller() {
        let (task, (sender, mut receiver)) = (StreamsTask::start(), mpsc::channel(2));
        let make_future = |sender: mpsc::Sender<_>| async move {
            sender.send(tokio::task::id()).await.unwrap();
            std::future::pending().await
        };
        let callers = [sender.clone(), sender].map(|sender| tokio::spawn(task.clone().run(make_future(sender))));
        assert_eq!(receiver.recv().await.unwrap(), receiver.recv().await.unwrap());
        callers.iter().for_each(tokio::task::JoinHandle::abort);
        assert_eq!(tokio::time::timeout(Duration::from_secs(20), receiver.recv()).await, Ok(None));
    }
}
