//! Fuzzes row stream snapshots: arbitrary bytes with corrected checksums, after a matching header.

use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_core::ids::Term;
use detcd_core::raft::Message;
use tokio::sync::mpsc;

use super::{Outcome, Plan, REMOTE, Trouble, World, judge, planned, snapshot_of, tables};
use crate::copier::Format;
use crate::peer::SentStore;
use crate::peer::snapshot_head::SnapshotHead;
use crate::store::backend::Backend as _;
use crate::store::memory::{MemoryBackend, Tables};
use crate::store::online_copy::Chunk;
use crate::store::row_stream::{Frame, RowDecoder, RowEncoder};

/// Processes the input as a row stream and returns the outcome.
///
/// # Panics
/// If an invariant is violated.
#[must_use]
pub fn receive_rows(input: &[u8]) -> Outcome {
    let (mut plan, stream) = planned(input);
    if plan.trouble == Trouble::Spool {
        // A row stream is not written to a file first.
        plan.trouble = Trouble::Stage;
    }
    let stream = sealed(stream);
    let sent = decoded(&stream);
    let fitting = sent.clone().and_then(snapshot_of);
    let is_taken = fitting.is_some() && plan.trouble == Trouble::Nothing;
    let snapshot = fitting.unwrap_or_default();
    let (mark, message) = (snapshot.mark, Message::Snapshot { term: Term(1), snapshot: snapshot.clone() });
    let world = World::new();
    let result = world.receive(SnapshotHead { from: REMOTE, message, snapshot }, (&stream, Format::Rows), plan);
    assert_eq!(result.is_ok(), is_taken, "{result:?}");
    judge(&world, (mark, plan), result, || sent)
}

/// Encodes an etcd database as the row stream that a leader would send.
///
/// # Panics
/// If the database is invalid.
#[must_use]
pub fn rows_of(database: &[u8]) -> Vec<u8> {
    let store = MemoryBackend::holding(tables(database).expect("a database"));
    let mut encoder = RowEncoder::new(store.freeze().expect("a store in memory"));
    let pieces = std::iter::repeat_with(|| encoder.read(usize::MAX, Chunk { rows: 3, ..Chunk::USUAL }));
    pieces.map_while(|piece| piece.ok().filter(|piece| !piece.is_empty())).flatten().collect()
}

/// Queues the whole stream in chunks of the plan's size. An injected disconnect drops the last byte.
pub(super) fn arriving(stream: &Bytes, plan: Plan) -> SentStore {
    let stream = &stream[..stream.len().saturating_sub(usize::from(plan.trouble == Trouble::Cut))];
    let (parts, taken) = mpsc::channel(stream.len() + 1);
    stream.chunks(plan.step).for_each(|part| parts.try_send(Bytes::copy_from_slice(part)).expect("room for all"));
    SentStore::Rows(taken)
}

/// Recomputes the checksums of all frames up to the end marker.
fn sealed(mut stream: &[u8]) -> Bytes {
    let (mut sealed, mut crc) = (Vec::new(), 0);
    while let Ok(length) = { stream }.try_get_u32()
        && let Some((frame, rest)) = stream.split_at_checked(4 + length as usize)
    {
        crc = crc32c::crc32c_append(crc, frame);
        sealed.extend_from_slice(frame);
        sealed.put_u32(crc);
        stream = rest.get(4..).unwrap_or_default();
        if length == 0 {
            return sealed.into();
        }
    }
    [&sealed, stream].concat().into()
}

fn decoded(stream: &[u8]) -> Option<Tables> {
    let (mut decoder, mut tables) = (RowDecoder::default(), Tables::new());
    decoder.feed(stream);
    while let Frame::Rows(rows) = decoder.read().ok()?? {
        tables.extend(rows.into_iter().map(|row| ((row.bucket, row.key), row.value.unwrap_or_default())));
    }
    Some(tables)
}
