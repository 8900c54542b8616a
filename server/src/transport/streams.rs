//! Runs an HTTP/2 connection and its streams as a single future.
//!
//! hyper would spawn a task per stream. Here the streams are futures polled alongside their connection, so the output
//! of several streams goes out in one write, and a request, its handler and its response need no cross-task wakeup.
//! Each part has its own waker, so only the parts that were woken are polled.

use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::Stream as _;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use hyper::rt::Executor;
use tokio::task::coop;

use crate::transport::write_buffer::BufferedSocket;

/// The most rounds over the parts in one poll, before the task yields to the runtime.
const ROUNDS_MAX: usize = 8;

type Running = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A hyper executor that collects the streams which a connection starts.
#[derive(Clone, Default)]
pub(crate) struct StartedStreams(Arc<Mutex<Vec<Running>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StartedStreams {
    fn execute(&self, stream: F) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Box::pin(stream));
    }
}

/// The connection task's waker, and whether the task is currently polling its parts.
#[derive(Default)]
struct Task {
    waker: AtomicWaker,
    is_looking: AtomicBool,
}

/// Records that a part needs to be polled.
struct PartWaker {
    is_rung: AtomicBool,
    task: Arc<Task>,
}

impl PartWaker {
    /// Returns a flag that starts out woken, and the waker that sets it.
    fn rung(task: &Arc<Task>) -> (Arc<Self>, Waker) {
        let bell = Arc::new(Self { is_rung: AtomicBool::new(true), task: Arc::clone(task) });
        (Arc::clone(&bell), Waker::from(bell))
    }
}

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // No wakeup is lost: the task checks the flags once more after it clears `is_looking`.
        if !self.is_rung.swap(true, SeqCst) && !self.task.is_looking.load(SeqCst) {
            self.task.waker.wake();
        }
    }
}

/// A future with its own waker.
struct Part<T> {
    of: T,
    bell: Arc<PartWaker>,
    waker: Waker,
}

impl<T> Part<T> {
    fn new(of: T, task: &Arc<Task>) -> Self {
        let (bell, waker) = PartWaker::rung(task);
        Self { of, bell, waker }
    }

    fn is_rung(&self) -> bool {
        self.bell.is_rung.load(SeqCst)
    }

    /// If the part was woken, clears the flag and returns the part with the context to poll it in.
    fn answer(&mut self) -> Option<(&mut T, Context<'_>)> {
        self.bell.is_rung.swap(false, SeqCst).then(|| (&mut self.of, Context::from_waker(&self.waker)))
    }
}

/// A connection that supports graceful shutdown.
pub(crate) trait Graceful: Future {
    /// Stops accepting streams, and lets the running ones finish.
    fn close(self: Pin<&mut Self>);
}

/// A connection with its streams and its shutdown signal.
pub(crate) struct ConnectionTask<'a, C, U> {
    connection: Part<Pin<&'a mut C>>,
    closing: Part<Option<Pin<&'a mut U>>>,
    streams: Part<FuturesUnordered<Running>>,
    begun: StartedStreams,
    output: BufferedSocket,
    task: Arc<Task>,
}

impl<'a, C: Graceful, U: Future<Output = ()>> ConnectionTask<'a, C, U> {
    /// Runs `connection`, which spawns its streams into `begun` and writes to `output`. Shuts it down gracefully when
    /// `closing` completes.
    pub(crate) fn new(
        connection: Pin<&'a mut C>,
        (begun, output): (StartedStreams, BufferedSocket),
        closing: Pin<&'a mut U>,
    ) -> Self {
        let task = Arc::new(Task::default());
        Self {
            connection: Part::new(connection, &task),
            closing: Part::new(Some(closing), &task),
            streams: Part::new(FuturesUnordered::new(), &task),
            begun,
            output,
            task,
        }
    }

    /// Polls every part that was woken.
    fn round(&mut self) -> Poll<C::Output> {
        if let Some((streams, mut context)) = self.streams.answer() {
            while let Poll::Ready(Some(())) = Pin::new(&mut *streams).poll_next(&mut context) {}
        }
        if let Some((closing, mut context)) = self.closing.answer()
            && closing.as_mut().is_some_and(|closing| closing.as_mut().poll(&mut context).is_ready())
        {
            *closing = None;
            self.connection.of.as_mut().close();
            self.connection.waker.wake_by_ref();
        }
        if let Some((connection, mut context)) = self.connection.answer()
            && let Poll::Ready(ended) = connection.as_mut().poll(&mut context)
        {
            return Poll::Ready(ended);
        }
        let mut begun = self.begun.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !begun.is_empty() {
            self.streams.of.extend(begun.drain(..));
            self.streams.waker.wake_by_ref();
        }
        self.output.set_streams(self.streams.of.len());
        Poll::Pending
    }

    /// Sends the buffered output. If the socket is not writable, the connection is woken once it is. The connection
    /// also sees any write error.
    fn send(&self) {
        let _ = self.output.poll_send(&mut Context::from_waker(&self.connection.waker));
    }

    fn is_rung(&self) -> bool {
        self.connection.is_rung() || self.streams.is_rung() || self.closing.is_rung()
    }
}

impl<C, U> Drop for ConnectionTask<'_, C, U> {
    /// Drops the streams that started in the connection's last poll. Each holds a clone of `begun`, so they would leak,
    /// and with them the services, which a graceful shutdown waits for.
    fn drop(&mut self) {
        let streams = std::mem::take(&mut *self.begun.0.lock().unwrap_or_else(PoisonError::into_inner));
        drop(streams);
    }
}

impl<C: Graceful, U: Future<Output = ()>> Future for ConnectionTask<'_, C, U> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<C::Output> {
        self.task.waker.register(context.waker());
        for _ in 0..ROUNDS_MAX {
            self.task.is_looking.store(true, SeqCst);
            if let Poll::Ready(ended) = self.round() {
                return Poll::Ready(ended);
            }
            if !self.is_rung() {
                self.send();
                self.task.is_looking.store(false, SeqCst);
                if !self.is_rung() {
                    return Poll::Pending;
                }
            }
            if !coop::has_budget_remaining() {
                break;
            }
        }
        self.send();
        self.task.is_looking.store(false, SeqCst);
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::oneshot;

    use super::*;

    /// A mock that starts its streams on the first poll, and completes once it is closed.
    struct Connection {
        begun: StartedStreams,
        streams: Vec<Running>,
        polled: Arc<AtomicUsize>,
        is_closed: bool,
    }

    impl Future for Connection {
        type Output = &'static str;

        fn poll(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<&'static str> {
            self.polled.fetch_add(1, SeqCst);
            for stream in std::mem::take(&mut self.streams) {
                self.begun.execute(stream);
            }
            if self.is_closed { Poll::Ready("closed") } else { Poll::Pending }
        }
    }

    impl Graceful for Connection {
        fn close(mut self: Pin<&mut Self>) {
            self.is_closed = true;
        }
    }

    /// Runs the streams until `until` fires. Returns how often the connection was polled.
    async fn run(streams: Vec<Running>, until: oneshot::Receiver<()>) -> usize {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (begun, polled) = (StartedStreams::default(), Arc::new(AtomicUsize::new(0)));
        let (of, counted) = (begun.clone(), Arc::clone(&polled));
        let connection = pin!(Connection { begun: of, streams, polled: counted, is_closed: false });
        let closing = pin!(async move { until.await.unwrap() });
        let together =
            ConnectionTask::new(connection, (begun, BufferedSocket::new(socket.into(), Duration::ZERO)), closing);
        assert_eq!(together.await, "closed");
        polled.load(SeqCst)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn streams_hear_of_each_other_and_of_other_tasks() {
        let (done, until) = oneshot::channel();
        let (to_second, from_first) = oneshot::channel();
        let (to_task, from_second) = oneshot::channel();
        let (to_first, from_task) = oneshot::channel();
        tokio::spawn(async move { to_first.send(from_second.await.unwrap()).unwrap() });
        let first = Box::pin(async move {
            to_second.send("news").unwrap();
            assert_eq!(from_task.await, Ok("news"));
            done.send(()).unwrap();
        });
        let second = Box::pin(async move { to_task.send(from_first.await.unwrap()).unwrap() });
        assert!(run(vec![first, second], until).await <= 3, "the connection itself has nothing to do");
    }

    #[tokio::test]
    async fn a_stream_that_always_has_something_to_do_lets_others_have_their_turn() {
        let (done, until) = oneshot::channel();
        let restless = Box::pin(poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        }));
        let other = tokio::spawn(async move {
            tokio::task::yield_now().await;
            done.send(()).unwrap();
        });
        run(vec![restless], until).await;
        other.await.unwrap();
    }
}
