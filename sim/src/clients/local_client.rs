//! Calls a member's services in-process, without a network.
//!
//! An *engine run* tests the layers below gRPC. Its clients pass requests directly to the handlers, with no channel and
//! no encoding. Each request is a task on the member's node, so it dies with the member, is suspended while the member
//! is paused, and is canceled when its client gives up.

use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use madsim::runtime::NodeHandle;
use madsim::task::JoinHandle;
use pb::watch_server::Watch as _;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::machine::store::SimBackend;

/// Interval between checks for in-flight requests while draining.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A member's gRPC services. Every in-flight request holds a reference to them.
pub type Services = detcd_member::services::Services<SimBackend>;

/// A handle to the currently serving incarnation, if any. Clones share state.
#[derive(Clone, Default)]
pub struct LocalClient {
    target: Arc<Mutex<Option<ServingMember>>>,
    /// The proxy in front of the member, if the run has one.
    pub(super) proxy: Option<Arc<detcd_proxy::service::Proxy>>,
}

#[derive(Clone)]
struct ServingMember {
    services: Arc<Services>,
    node: NodeHandle,
}

/// A task on the member's node that is aborted when its caller drops it.
struct AbortOnDrop<T>(JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A response stream and the task that feeds it.
pub struct LocalStream<T> {
    pub responses: Streaming<T>,
    _task: AbortOnDrop<()>,
}

impl LocalClient {
    /// Starts routing requests to the member on `node`.
    pub fn open(&self, services: Services, node: NodeHandle) {
        *self.lock() = Some(ServingMember { services: Arc::new(services), node });
    }

    /// Whether a member is serving.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.lock().is_some()
    }

    /// Stops routing requests to the member.
    pub fn close(&self) {
        *self.lock() = None;
    }

    /// Rejects new requests and waits for those in flight.
    pub async fn drain(&self) {
        let Some(ServingMember { services, .. }) = self.lock().take() else { return };
        let weak_services = Arc::downgrade(&services);
        drop(services);
        while weak_services.strong_count() > 0 {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// The serving member, or "connection refused" if there is none.
    fn connect(&self) -> Result<ServingMember, Status> {
        self.lock().clone().ok_or_else(|| Status::unavailable("connection refused"))
    }

    /// Sends a unary request to the member.
    ///
    /// # Errors
    /// The member returned an error, is not serving, or exited during the request.
    pub async fn call<T, F>(&self, call: impl FnOnce(Arc<Services>) -> F) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let ServingMember { services, node } = self.connect()?;
        let mut task = AbortOnDrop(node.spawn(call(services)));
        let result = (&mut task.0).await;
        Ok(result.map_err(|_| Status::unavailable("the member is gone"))??.into_inner())
    }

    /// Opens a watch stream that buffers up to `capacity` messages for the client.
    ///
    /// # Errors
    /// No member is serving.
    pub fn watch(
        &self,
        requests: Request<mpsc::Receiver<pb::WatchRequest>>,
        capacity: u64,
    ) -> Result<LocalStream<pb::WatchResponse>, Status> {
        let ServingMember { services, node } = self.connect()?;
        let requests = requests.map(|requests| Streaming::from_stream(Box::pin(ReceiverStream::new(requests).map(Ok))));
        let (sender, responses) = mpsc::channel(usize::try_from(capacity).unwrap_or(usize::MAX));
        let task = node.spawn(async move {
            let mut responses = match services.watch.watch(requests).await {
                Ok(responses) => responses.into_inner(),
                Err(status) => return drop(sender.send(Err(status)).await),
            };
            // Emulates flow control: poll for the next message only when the buffer has capacity.
            while let Ok(permit) = sender.reserve().await {
                let Some(response) = responses.next().await else { return };
                permit.send(response);
            }
        });
        let responses = Streaming::from_stream(Box::pin(ReceiverStream::new(responses)));
        Ok(LocalStream { responses, _task: AbortOnDrop(task) })
    }

    fn lock(&self) -> MutexGuard<'_, Option<ServingMember>> {
        self.target.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
