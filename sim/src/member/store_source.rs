//! Simulates the transfer of a store to a member that repairs its own. The binary does this over HTTP.

use std::time::Duration;

use bytes::Bytes;
use detcd_io::copier::StoreCopy;
use detcd_io::repair::{FetchError, FetchRequest, StoreSource};
use detcd_services::corruption::repair_source;
use tokio::sync::mpsc;

use super::node_config::NodeConfig;
use crate::machine::Incarnation;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 16 << 10;
/// The transfer takes time, so that crashes and further corruption can hit it.
const CHUNK_LATENCY: Duration = Duration::from_millis(1);

pub(super) struct SimStoreSource {
    pub(super) incarnation: Incarnation,
    pub(super) node_config: Option<NodeConfig>,
}

impl StoreSource for SimStoreSource {
    /// A repair must not hide a bug that corrupts the store.
    fn on_repair_started(&self) {
        let was_corrupted = self.incarnation.lock_machine().stores.was_corrupted;
        assert!(was_corrupted, "the member repairs a store that had no injected fault");
    }

    async fn fetch(&self, url: &str, request: FetchRequest) -> Result<mpsc::Receiver<Bytes>, FetchError> {
        let round_trip = async {
            let NodeConfig { net, slot, .. } = self.node_config.as_ref()?;
            let to = net.slot_of(url)?;
            net.transmit(*slot, to).await?;
            let (member, node) = net.server_at(to)?;
            // The sender runs on the peer's node, so it pauses or dies with that node.
            let respond = async move {
                repair_source::requester_urls(&member, request)?;
                let (copy, (sender, chunks)) = (repair_source::open(&member, request).await?, mpsc::channel(1));
                tokio::spawn(send(copy, sender));
                Ok(chunks)
            };
            let response = node.spawn(respond).await.ok()?;
            net.transmit(to, *slot).await.map(|()| response)
        };
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, round_trip).await.ok().flatten();
        response.unwrap_or_else(|| Err(FetchError::Unavailable("no response".to_owned())))
    }
}

async fn send(copy: StoreCopy, sender: mpsc::Sender<Bytes>) {
    while let Ok(chunk) = copy.read(0, CHUNK_BYTES).await {
        if chunk.is_empty() || sender.send(chunk).await.is_err() {
            return;
        }
        tokio::time::sleep(CHUNK_LATENCY).await;
    }
}
