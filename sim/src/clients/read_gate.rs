//! Credit-based flow control for simulated watch streams.
//!
//! madsim passes messages through unbounded queues, so a server would never notice that a client has stopped reading.
//! Here each watch response needs a credit, which the client returns after reading the message. A stream without
//! credits is not polled, exactly as under real flow control.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::watch_server::Watch;
use detcd_services::grpc::watch::{Responses, WatchService};
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use crate::machine::store::SimBackend;

/// The request metadata key that holds a stream's gate ID.
pub const GATE_METADATA_KEY: &str = "sim-gate";

/// The gates of all streams in a run. Clones share the same gates.
#[derive(Clone, Default)]
pub struct ReadGates {
    gates: Arc<Mutex<BTreeMap<u64, Gate>>>,
}

#[derive(Default)]
struct Gate {
    credits: u64,
    waker: Option<Waker>,
}

impl ReadGates {
    /// Creates a gate with the given credits and returns its ID.
    #[must_use]
    pub fn open(&self, credits: u64) -> u64 {
        let mut gates = self.lock();
        let gate_id = gates.keys().next_back().map_or(1, |last| last + 1);
        gates.insert(gate_id, Gate { credits, waker: None });
        gate_id
    }

    /// Returns a credit after the client has read a message.
    pub fn return_credit(&self, gate_id: u64) {
        let waker = self.lock().get_mut(&gate_id).and_then(|gate| {
            gate.credits += 1;
            gate.waker.take()
        });
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn poll_credit(&self, gate_id: u64, context: &Context<'_>) -> Poll<()> {
        let mut gates = self.lock();
        let Some(gate) = gates.get_mut(&gate_id) else { return Poll::Ready(()) };
        if gate.credits == 0 {
            gate.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    fn consume_credit(&self, gate_id: u64) {
        if let Some(gate) = self.lock().get_mut(&gate_id) {
            gate.credits -= 1;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Gate>> {
        self.gates.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The Watch service with flow control on its response streams.
pub struct GatedWatch {
    inner: Arc<WatchService<SimBackend>>,
    gates: ReadGates,
}

impl GatedWatch {
    #[must_use]
    pub const fn new(inner: Arc<WatchService<SimBackend>>, gates: ReadGates) -> Self {
        Self { inner, gates }
    }
}

#[tonic::async_trait]
impl Watch for GatedWatch {
    type WatchStream = GatedResponses;

    async fn watch(&self, request: Request<Streaming<pb::WatchRequest>>) -> Result<Response<GatedResponses>, Status> {
        let gate_id = request
            .metadata()
            .get(GATE_METADATA_KEY)
            .and_then(|gate_id| gate_id.to_str().ok()?.parse().ok())
            .unwrap_or(0);
        let gates = self.gates.clone();
        let response = self.inner.watch(request).await?;
        let service = Arc::clone(&self.inner);
        Ok(response.map(|inner| GatedResponses { inner, gates, gate_id, _service: service }))
    }
}

/// A response stream that needs a credit for each message.
pub struct GatedResponses {
    inner: Responses<SimBackend>,
    gates: ReadGates,
    gate_id: u64,
    /// Keeps the service alive for the lifetime of the stream.
    _service: Arc<WatchService<SimBackend>>,
}

impl Stream for GatedResponses {
    type Item = Result<pb::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        std::task::ready!(self.gates.poll_credit(self.gate_id, context));
        let next = std::task::ready!(Pin::new(&mut self.inner).poll_next(context));
        self.gates.consume_credit(self.gate_id);
        Poll::Ready(next)
    }
}
