//! Fuzzes row stream snapshots: arbitrary bytes with corrected checksums, after a matching header.

use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_core::ids::Term;
use detcd_core::raft::Message;
use tokio::sync::mpsc;

use super::{Harness, InjectedFailure, Outcome, Plan, REMOTE, check_outcome, snapshot_of, split_plan, tables};
use crate::copier::Format;
use crate::peer::SnapshotBody;
use crate::peer::snapshot_head::SnapshotHead;
use crate::store::backend::Backend as _;
use crate::store::memory::{MemoryBackend, Tables};
use crate::store::online_copy::ChunkLimits;
use crate::store::row_stream::{Frame, RowDecoder, RowEncoder};

/// Processes the input as a row stream and returns the outcome.
///
/// # Panics
/// If an invariant is violated.
#[must_use]
pub fn receive_rows(input: &[u8]) -> Outcome {
    let (mut plan, stream) = split_plan(input);
    if plan.failure == InjectedFailure::FileSync {
        // A row stream is not written to a file first.
        plan.failure = InjectedFailure::StageSync;
    }
    let stream = fix_checksums(stream);
    let sent = decode_rows(&stream);
    let matching = sent.clone().and_then(snapshot_of);
    let should_succeed = matching.is_some() && plan.failure == InjectedFailure::None;
    let snapshot = matching.unwrap_or_default();
    let position = snapshot.mark;
    let message = Message::Snapshot { term: Term(1), snapshot: snapshot.clone() };
    let harness = Harness::new();
    let result = harness.receive(SnapshotHead { from: REMOTE, message, snapshot }, (&stream, Format::Rows), plan);
    assert_eq!(result.is_ok(), should_succeed, "{result:?}");
    check_outcome(&harness, position, plan, result, || sent)
}

/// Encodes an etcd database as the row stream that a leader would send.
///
/// # Panics
/// If the database is invalid.
#[must_use]
pub fn rows_of(database: &[u8]) -> Vec<u8> {
    let store = MemoryBackend::with_tables(tables(database).expect("a database"));
    let mut encoder = RowEncoder::new(store.freeze().expect("a store in memory"));
    let chunks = std::iter::repeat_with(|| encoder.read(usize::MAX, ChunkLimits { rows: 3, ..ChunkLimits::DEFAULT }));
    chunks.map_while(|chunk| chunk.ok().filter(|chunk| !chunk.is_empty())).flatten().collect()
}

/// Queues the whole stream in chunks of the plan's size. An injected disconnect drops the last byte.
pub(super) fn queue_chunks(stream: &Bytes, plan: Plan) -> SnapshotBody {
    let stream = &stream[..stream.len().saturating_sub(usize::from(plan.failure == InjectedFailure::Disconnect))];
    let (sender, receiver) = mpsc::channel(stream.len() + 1);
    stream
        .chunks(plan.step)
        .for_each(|chunk| sender.try_send(Bytes::copy_from_slice(chunk)).expect("the channel holds every chunk"));
    SnapshotBody::Rows(receiver)
}

/// Recomputes the checksums of all frames up to the end marker.
fn fix_checksums(mut stream: &[u8]) -> Bytes {
    let mut fixed = Vec::new();
    let mut crc = 0;
    while let Ok(length) = { stream }.try_get_u32()
        && let Some((frame, rest)) = stream.split_at_checked(4 + length as usize)
    {
        crc = crc32c::crc32c_append(crc, frame);
        fixed.extend_from_slice(frame);
        fixed.put_u32(crc);
        stream = rest.get(4..).unwrap_or_default();
        if length == 0 {
            return fixed.into();
        }
    }
    [&fixed, stream].concat().into()
}

fn decode_rows(stream: &[u8]) -> Option<Tables> {
    let (mut decoder, mut tables) = (RowDecoder::default(), Tables::new());
    decoder.feed(stream);
    while let Frame::Rows(rows) = decoder.read().ok()?? {
        tables.extend(rows.into_iter().map(|row| ((row.bucket, row.key), row.value.unwrap_or_default())));
    }
    Some(tables)
}
