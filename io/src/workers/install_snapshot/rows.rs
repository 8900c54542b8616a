//! Loads a leader's row stream into an empty store as it arrives.

use std::time::Duration;

use bytes::Bytes;
use detcd_core::raft::snapshot::Snapshot;
use tokio::sync::mpsc;

use crate::clock::Instant;
use crate::fault::Fault;
use crate::memory::Charge;
use crate::snapshots::SnapshotEvent;
use crate::store::Store;
use crate::store::backend::{Backend, Committed, RawRow};
use crate::store::leases::LeaseSettings;
use crate::store::row_stream::{BadRows, Frame, RowDecoder};
use crate::turn;

/// Assumed disk throughput. A transaction holds as many bytes as such a disk writes during the fastest transaction so
/// far. Where fsync is fast, transactions stay small and barely delay other users of the disk. Where it is slow, they
/// grow large enough to amortize it.
const BYTES_PER_SECOND: f64 = 512e6;
/// Maximum transaction size. The last frame may exceed it.
const TRANSACTION_BYTES_MAX: usize = 8 << 20;

/// Fills `store` from the stream and returns it loaded. Gives up if `driver` is closed. The store's log position and
/// membership must match `snapshot`.
///
/// # Errors
/// The stream is truncated, corrupt or does not match `snapshot`, or a fatal local error occurred.
pub(super) async fn receive<B: Backend>(
    (parts, driver): (&mut mpsc::Receiver<Bytes>, &mpsc::Sender<SnapshotEvent>),
    store: &B,
    rules: LeaseSettings,
    snapshot: &Snapshot,
    mut charge: Charge,
) -> Result<Store<B>, Fault> {
    let mut decoder = RowDecoder::default();
    let (mut waiting, mut bytes, mut fastest) = (Vec::new(), 0, None);
    loop {
        charge.set(bytes + decoder.buffered_bytes());
        match decoder.read().map_err(refused)? {
            None => tokio::select! {
                biased;
                () = driver.closed() => return Err(refused("the member is stopping")),
                part = parts.recv() => decoder.feed(&part.ok_or(BadRows::CutOff).map_err(refused)?),
            },
            Some(Frame::End) => break,
            Some(Frame::Rows(rows)) => {
                bytes += rows.iter().map(row_bytes).sum::<usize>();
                waiting.extend(rows);
                if fastest.map_or(0, transaction_bytes) <= bytes {
                    let took = load(store, &waiting).await?;
                    (bytes, fastest) = (0, Some(fastest.map_or(took, |fastest| took.min(fastest))));
                    waiting.clear();
                }
            }
        }
    }
    load(store, &waiting).await?;
    drop((decoder, waiting, charge));
    let loaded = Store::load_in_turns(store.clone(), rules).await?;
    loaded.differs_from(snapshot).map_or(Ok(loaded), |cause| Err(refused(cause)))
}

/// Memory used by a buffered row.
fn row_bytes(row: &RawRow) -> usize {
    size_of::<RawRow>() + row.key.len() + row.value.as_ref().map_or(0, Bytes::len)
}

fn transaction_bytes(fastest: Duration) -> usize {
    ((fastest.as_secs_f64() * BYTES_PER_SECOND) as usize).min(TRANSACTION_BYTES_MAX)
}

/// Writes `rows` in one transaction and returns its duration.
async fn load<B: Backend>(store: &B, rows: &[RawRow]) -> Result<Duration, Fault> {
    turn::yield_processor();
    let began = Instant::now();
    match store.load(rows).await? {
        Committed::Done => Ok(began.elapsed()),
        Committed::NoRoom => Err(refused("no space left on device")),
    }
}

fn refused(cause: impl ToString) -> Fault {
    Fault::Store { action: "receive", cause: cause.to_string() }
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::{Index, MemberId, Term};
    use detcd_core::raft::{Configuration, LogPosition};

    use super::*;
    use crate::memory::{Consumer, MemoryBudget};
    use crate::store::memory::MemoryBackend;
    use crate::store::online_copy::Chunk;
    use crate::store::row_stream::RowEncoder;

    /// Receives an empty store as `snapshot` and returns the error, if any. If `is_whole` is false, nothing is sent and
    /// the driver stops.
    async fn refusal(snapshot: Snapshot, is_whole: bool) -> Option<String> {
        let ((sender, mut parts), (driver, is_there)) = (mpsc::channel(1), mpsc::channel(1));
        let mut encoder = RowEncoder::new(MemoryBackend::default().freeze().unwrap());
        if is_whole {
            sender.send(encoder.read(usize::MAX, Chunk::USUAL).unwrap()).await.unwrap();
        }
        let _is_there = is_whole.then_some(is_there);
        let (store, rules) = (MemoryBackend::default(), LeaseSettings::new(Duration::from_millis(100), 10));
        let charge = MemoryBudget::default().open(Consumer::Peers);
        let receiving = receive((&mut parts, &driver), &store, rules, &snapshot, charge);
        let received = tokio::time::timeout(Duration::from_secs(20), receiving);
        received.await.expect("it ends").err().map(|fault| fault.to_string())
    }

    #[tokio::test]
    async fn a_store_must_be_what_its_message_says() {
        assert_eq!(refusal(Snapshot::default(), true).await, None);
        let later = Snapshot { mark: LogPosition::new(Index(9), Term(1)), ..Snapshot::default() };
        assert!(refusal(later, true).await.unwrap().contains("not at 9@1"));
        let of_others = Snapshot { configuration: Configuration::of_voters([MemberId(1)]), ..Snapshot::default() };
        assert!(refusal(of_others, true).await.unwrap().contains("its members are"));
    }

    #[tokio::test]
    async fn a_member_that_ends_does_not_wait_for_the_rest() {
        assert!(refusal(Snapshot::default(), false).await.unwrap().contains("stopping"));
    }

    #[tokio::test]
    async fn a_frame_is_charged_while_it_arrives_and_a_huge_one_is_refused_at_once() {
        let (store, rules) = (MemoryBackend::default(), LeaseSettings::new(Duration::from_millis(100), 10));
        for (announced, refusal) in [(64_u32 << 20, "cut off"), (66 << 20, "damaged")] {
            let ((sender, mut parts), (driver, _is_there)) = (mpsc::channel(1), mpsc::channel(1));
            sender.send([&announced.to_be_bytes()[..], &[0; 5_000]].concat().into()).await.unwrap();
            drop(sender);
            let memory = MemoryBudget::default();
            let charge = memory.open(Consumer::Peers);
            let received = receive((&mut parts, &driver), &store, rules, &Snapshot::default(), charge).await;
            assert!(received.err().unwrap().to_string().contains(refusal), "{announced}");
            assert_eq!((memory.peak(Consumer::Peers), memory.used(Consumer::Peers)), (5_004, 0));
        }
    }

    #[test]
    fn transactions_grow_with_the_time_of_a_sync() {
        let bytes = [250, 4_000, 1_000_000].map(|micros| transaction_bytes(Duration::from_micros(micros)));
        assert_eq!(bytes, [128_000, 2_048_000, TRANSACTION_BYTES_MAX]);
    }
}
