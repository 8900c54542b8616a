//! Simulates the requests of a member that repairs its store or WAL. The binary sends them over HTTP.

use std::time::Duration;

use bytes::Bytes;
use detcd_io::boot::execute::BootError;
use detcd_io::copier::StoreCopy;
use detcd_io::repair::{FetchError, FetchRequest, PeerState, StateRequest, StoreSource};
use detcd_io::wal::Metadata;
use detcd_services::context::ServerContext;
use detcd_services::corruption::repair_source;
use tokio::sync::mpsc;

use super::node_config::NodeConfig;
use crate::machine::Incarnation;
use crate::machine::store::SimBackend;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 16 << 10;
/// The transfer takes time, so that crashes and further corruption can hit it.
const CHUNK_LATENCY: Duration = Duration::from_millis(1);

pub(super) struct SimStoreSource {
    pub(super) incarnation: Incarnation,
    pub(super) node_config: Option<NodeConfig>,
}

impl SimStoreSource {
    /// `respond` runs on the peer's node, so it pauses or dies with that node.
    async fn call<T: Send + 'static, F: Future<Output = Result<T, FetchError>> + Send + 'static>(
        &self,
        url: &str,
        requester: Metadata,
        respond: impl FnOnce(ServerContext<SimBackend>) -> F + Send + 'static,
    ) -> Result<T, FetchError> {
        let round_trip = async {
            let NodeConfig { net, slot, .. } = self.node_config.as_ref()?;
            let to = net.slot_of(url)?;
            net.transmit(*slot, to).await?;
            let (member, node) = net.server_at(to)?;
            let handler = async move {
                repair_source::requester_urls(&member, requester)?;
                respond(member).await
            };
            let response = node.spawn(handler).await.ok()?;
            net.transmit(to, *slot).await.map(|()| response)
        };
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, round_trip).await.ok().flatten();
        response.unwrap_or_else(|| Err(FetchError::Unavailable("no response".to_owned())))
    }
}

impl StoreSource for SimStoreSource {
    /// A repair must not hide a bug that corrupts the store or the WAL, and a crash alone must never need one.
    fn on_repair_started(&self, cause: &BootError) {
        let machine = self.incarnation.lock_machine();
        let is_injected = if cause.needs_new_wal() {
            machine.image.corruption.is_some() || machine.is_replacing_wal()
        } else {
            machine.stores.was_corrupted
        };
        assert!(is_injected, "the member repairs files that had no injected fault: {cause}");
    }

    async fn fetch(&self, url: &str, request: FetchRequest) -> Result<mpsc::Receiver<Bytes>, FetchError> {
        let respond = async move |member| {
            let copy = repair_source::open(&member, request).await?;
            let (sender, chunks) = mpsc::channel(1);
            tokio::spawn(send(copy, sender));
            Ok(chunks)
        };
        self.call(url, request.requester, respond).await
    }

    async fn state(&self, url: &str, requester: Metadata, request: StateRequest) -> Result<PeerState, FetchError> {
        self.call(url, requester, async move |member| repair_source::state(&member, request).await).await
    }
}

async fn send(copy: StoreCopy, sender: mpsc::Sender<Bytes>) {
    while let Ok(chunk) = copy.read(CHUNK_BYTES).await {
        if chunk.is_empty() || sender.send(chunk).await.is_err() {
            return;
        }
        tokio::time::sleep(CHUNK_LATENCY).await;
    }
}
