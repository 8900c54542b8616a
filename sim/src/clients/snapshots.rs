//! A maintenance client that defragments random members and downloads their snapshots while the workload runs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;

use super::context::ClientContext;
use super::link::Link;
use crate::options::{chance, dice_of};
use crate::record::Operation;

/// The timeout of a defragmentation or snapshot, long enough for a slow disk.
const PATIENCE: Duration = Duration::from_secs(20);
/// Maximum pause between reading two snapshot chunks, in milliseconds.
const LINGERS_MILLIS_MAX: u64 = 30;

/// Size of the hash that follows the snapshot file.
const HASH_BYTES: usize = 32;

/// A completely downloaded snapshot.
#[derive(Clone, Debug)]
pub struct Taken {
    /// The newest revision known to exist when the snapshot was requested.
    pub known: i64,
    /// The last chunk is the hash.
    pub pieces: Vec<pb::SnapshotResponse>,
}

/// All snapshots downloaded in a run. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct TakenSnapshots {
    taken: Arc<Mutex<Vec<Taken>>>,
}

impl TakenSnapshots {
    pub fn taken(&self) -> MutexGuard<'_, Vec<Taken>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Defragments members and downloads snapshots.
pub struct SnapshotClient {
    link: Link,
    dice: Entropy,
    context: Arc<ClientContext>,
}

impl SnapshotClient {
    #[must_use]
    pub fn new(context: &Arc<ClientContext>) -> Self {
        let dice = dice_of(context.options.seed, "archiv");
        Self { link: context.link(), dice, context: Arc::clone(context) }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        let millis = self.context.options.load.upkeep_millis;
        while !self.context.finish.is_near() {
            tokio::time::sleep(Duration::from_millis(self.dice.draw(1, 2 * millis))).await;
            let places = self.link.places() as u64;
            if places > 1 {
                let place = self.dice.draw(0, places - 1);
                self.link.go_to(usize::try_from(place).expect("a cluster is small"));
            }
            if chance(&mut self.dice, 500) { self.defragment().await } else { self.snapshot().await }
        }
    }

    /// Defragments once and downloads one snapshot.
    pub async fn run_once(mut self) {
        self.defragment().await;
        self.snapshot().await;
    }

    async fn defragment(&self) {
        let answered = tokio::time::timeout(PATIENCE, self.link.defragment(&pb::DefragmentRequest {})).await;
        self.context.trace.line(|| format!("archivist: defragment {answered:?}"));
    }

    async fn snapshot(&mut self) {
        let asked = self.context.recorder.history().events();
        let taken = tokio::time::timeout(PATIENCE, self.take()).await;
        self.context
            .trace
            .line(|| format!("archivist: snapshot {:?}", taken.as_ref().map(|t| t.as_ref().map(Vec::len))));
        if let Ok(Ok(pieces)) = taken {
            self.context.snapshots.taken().push(Taken { known: self.known(asked), pieces });
        }
    }

    /// The newest revision that the member had returned to any client before event `asked`. In a cluster only responses
    /// since its last restart count, because it may have lost state that other members still have.
    fn known(&self, asked: u64) -> i64 {
        let (history, place) = (self.context.recorder.history(), self.link.place());
        let is_alone = self.link.places() == 1;
        let begin = if is_alone { 0 } else { history.begin_of_life(place) };
        let counts = |told: &&Operation| told.place == place && begin < told.invoked && told.completed <= asked;
        history.operations.iter().filter(counts).map(Operation::revision).max().unwrap_or(1)
    }

    async fn take(&mut self) -> Result<Vec<pb::SnapshotResponse>, tonic::Status> {
        let mut stream = self.link.snapshot(&pb::SnapshotRequest {}).await?;
        let mut pieces = Vec::new();
        while let Some(piece) = stream.message().await? {
            pieces.push(piece);
            if chance(&mut self.dice, 200) {
                tokio::time::sleep(Duration::from_millis(self.dice.draw(0, LINGERS_MILLIS_MAX))).await;
            }
        }
        // An in-process stream ends without an error when the member exits, whereas a connection would break.
        let is_cut = pieces.last().is_none_or(|last| last.blob.len() != HASH_BYTES || last.remaining_bytes > 0);
        if is_cut && matches!(self.link, Link::Doors(_)) {
            return Err(tonic::Status::unavailable("the member is gone"));
        }
        Ok(pieces)
    }
}
