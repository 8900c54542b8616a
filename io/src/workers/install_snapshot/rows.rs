//! Loads a leader's row stream into an empty store as it arrives.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::raft::snapshot::Snapshot;
use nix::errno::Errno;
use tokio::sync::mpsc;

use crate::clock::Instant;
use crate::coop;
use crate::fault::Fault;
use crate::memory::Charge;
use crate::memory::process::{self, Usage};
use crate::snapshots::SnapshotEvent;
use crate::store::Store;
use crate::store::backend::{Backend, CommitOutcome, RawRow};
use crate::store::leases::LeaseSettings;
use crate::store::row_stream::{Frame, RowDecoder, RowStreamError};

/// Assumed disk throughput. A transaction holds as many bytes as such a disk writes during the fastest transaction so
/// far. Where fsync is fast, transactions stay small and barely delay other users of the disk. Where it is slow, they
/// grow large enough to amortize it.
const BYTES_PER_SECOND: f64 = 512e6;

/// Fills `store` from the stream and returns it loaded. Gives up if `driver` is closed. The store's log position and
/// membership must match `snapshot`.
///
/// # Errors
/// The stream is truncated, corrupt or does not match `snapshot`, or a fatal local error occurred.
pub(super) async fn receive<B: Backend>(
    chunks: &mut mpsc::Receiver<Bytes>,
    driver: &mpsc::Sender<SnapshotEvent>,
    store: &B,
    lease_settings: LeaseSettings,
    snapshot: &Snapshot,
    charge: Charge,
) -> Result<Store<B>, Fault> {
    tokio::select! {
        biased;
        () = driver.closed() => return Err(receive_error("the member is stopping")),
        result = load_stream(chunks, store, charge) => result?,
    }
    let new_store = Store::load_yielding(store.clone(), lease_settings).await?;
    new_store.snapshot_mismatch(snapshot).map_or(Ok(new_store), |cause| Err(receive_error(cause)))
}

/// Writes a whole stream to `store`, durably.
///
/// # Errors
/// The stream is truncated or corrupt, or the store cannot be written.
pub(crate) async fn load_stream<B: Backend>(
    chunks: &mut mpsc::Receiver<Bytes>,
    store: &B,
    mut charge: Charge,
) -> Result<(), Fault> {
    let mut decoder = RowDecoder::default();
    let mut pending_rows = Vec::new();
    let mut bytes = 0;
    let mut fastest = None;
    loop {
        charge.set(bytes + decoder.buffered_bytes());
        match decoder.read().map_err(receive_error)? {
            None => decoder.feed(&chunks.recv().await.ok_or(RowStreamError::Truncated).map_err(receive_error)?),
            Some(Frame::End) => break,
            Some(Frame::Rows(rows)) => {
                bytes += rows.iter().map(row_bytes).sum::<usize>();
                pending_rows.extend(rows);
                if fastest.map_or(0, |fastest| transaction_bytes(fastest, process::usage())) <= bytes {
                    let elapsed = load(store, &pending_rows).await?;
                    (bytes, fastest) = (0, Some(fastest.map_or(elapsed, |fastest| elapsed.min(fastest))));
                    pending_rows.clear();
                }
            }
        }
    }
    load(store, &pending_rows).await.map(drop)
}

/// Memory used by a buffered row.
fn row_bytes(row: &RawRow) -> usize {
    size_of::<RawRow>() + row.key.len() + row.value.as_ref().map_or(0, Bytes::len)
}

/// The last frame may exceed it.
fn transaction_bytes(fastest: Duration, usage: Usage) -> usize {
    ((fastest.as_secs_f64() * BYTES_PER_SECOND) as usize).min(process::transaction_bytes_max(usage))
}

/// Writes `rows` in one transaction and returns its duration.
async fn load<B: Backend>(store: &B, rows: &[RawRow]) -> Result<Duration, Fault> {
    coop::yield_cpu();
    let started = Instant::now();
    match store.load(rows).await? {
        CommitOutcome::Done => Ok(started.elapsed()),
        CommitOutcome::NoSpace => Err(Fault::disk("write", Path::new("the received store"))(Errno::ENOSPC.into())),
    }
}

fn receive_error(cause: impl ToString) -> Fault {
    Fault::Store { action: "receive", cause: cause.to_string() }
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::{Index, MemberId, Term};
    use detcd_core::raft::{Configuration, LogPosition};

    use super::*;
    use crate::memory::{Consumer, MemoryBudget};
    use crate::store::memory::MemoryBackend;
    use crate::store::online_copy::ChunkLimits;
    use crate::store::row_stream::RowEncoder;

    /// Receives an empty store as `snapshot` and returns the error, if any. If `is_complete` is false, nothing is sent
    /// and the driver stops.
    async fn try_receive(snapshot: Snapshot, is_complete: bool) -> Option<String> {
        let ((sender, mut chunks), (driver, driver_receiver)) = (mpsc::channel(1), mpsc::channel(1));
        let mut encoder = RowEncoder::new(MemoryBackend::default().freeze().unwrap());
        if is_complete {
            sender.send(encoder.read(usize::MAX, ChunkLimits::DEFAULT).unwrap()).await.unwrap();
        }
        let _driver_receiver = is_complete.then_some(driver_receiver);
        let (store, lease_settings) = (MemoryBackend::default(), LeaseSettings::new(Duration::from_millis(100), 10));
        let charge = MemoryBudget::default().open(Consumer::Peers);
        let future = receive(&mut chunks, &driver, &store, lease_settings, &snapshot, charge);
        let result = tokio::time::timeout(Duration::from_secs(20), future);
        result.await.expect("receive timed out").err().map(|fault| fault.to_string())
    }

    #[tokio::test]
    async fn store_must_match_snapshot_metadata() {
        assert_eq!(try_receive(Snapshot::default(), true).await, None);
        let later = Snapshot { mark: LogPosition::new(Index(9), Term(1)), ..Snapshot::default() };
        assert!(try_receive(later, true).await.unwrap().contains("not at 9@1"));
        let other_members = Snapshot { configuration: Configuration::of_voters([MemberId(1)]), ..Snapshot::default() };
        assert!(try_receive(other_members, true).await.unwrap().contains("its members are"));
    }

    #[tokio::test]
    async fn receive_aborts_when_member_stops() {
        assert!(try_receive(Snapshot::default(), false).await.unwrap().contains("stopping"));
    }

    #[tokio::test]
    async fn partial_frame_is_charged_and_oversized_frame_is_rejected() {
        let (store, lease_settings) = (MemoryBackend::default(), LeaseSettings::new(Duration::from_millis(100), 10));
        for (frame_length, expected_error) in [(64_u32 << 20, "truncated"), (66 << 20, "corrupt")] {
            let ((sender, mut chunks), (driver, _driver_receiver)) = (mpsc::channel(1), mpsc::channel(1));
            sender.send([&frame_length.to_be_bytes()[..], &[0; 5_000]].concat().into()).await.unwrap();
            drop(sender);
            let memory = MemoryBudget::default();
            let charge = memory.open(Consumer::Peers);
            let result = receive(&mut chunks, &driver, &store, lease_settings, &Snapshot::default(), charge).await;
            assert!(result.err().unwrap().to_string().contains(expected_error), "{frame_length}");
            assert_eq!((memory.peak(Consumer::Peers), memory.used(Consumer::Peers)), (5_004, 0));
        }
    }

    #[test]
    fn transaction_size_grows_with_fsync_latency() {
        let bytes =
            [250, 4_000, 1_000_000].map(|micros| transaction_bytes(Duration::from_micros(micros), Usage::UNLIMITED));
        assert_eq!(bytes, [128_000, 2_048_000, 8 << 20]);
        assert_eq!(transaction_bytes(Duration::from_secs(1), Usage { used: 0, limit: 128 << 20 }), 512 << 10);
    }
}
