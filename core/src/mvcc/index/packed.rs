//! Serializes the key index in key order. Loading it is much cheaper than rebuilding it from the rows.
//!
//! Numbers are varints. An entry consists of the length of the prefix shared with the previous key in the chunk, the
//! suffix length, the suffix, and the number of changes. A count of zero denotes a key that was written once, and is
//! followed by its revision. Otherwise it is followed by `created`, `version` and, for each change, the revision delta
//! from the previous change and `2 * sub + is_tombstone`.
//!
//! Invariant: for any input bytes, the decoded index upholds the invariants of [`KeyIndex`].

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::key_map::{KeyMapBuilder, common_prefix_len};
use super::{Change, CountNode, History, KeyIndex, Kind, Slot};

impl KeyIndex {
    /// Appends entries from the key `from` onwards until `chunk` holds at least `bytes_max` bytes. Returns the key at
    /// which the next chunk starts. Changes after `revision` are left out, so apply may continue between chunks.
    #[must_use]
    pub fn pack(&self, revision: i64, from: Option<&[u8]>, bytes_max: usize, chunk: &mut Vec<u8>) -> Option<Bytes> {
        let mut previous = Vec::new();
        let mut current = Vec::new();
        let mut resume = None;
        let start = chunk.len();
        self.keys.walk((from.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded), |key, slot| {
            if start < chunk.len() && bytes_max <= chunk.len() {
                resume = Some(key.to_bytes());
                return ControlFlow::Break(());
            }
            let first = match slot {
                Slot::Single { main, .. } => *main,
                Slot::Deleted(deleted) => deleted.changes()[0].main,
                Slot::Multiple(history) => history.changes[0].main,
            };
            if revision < first {
                return ControlFlow::Continue(());
            }
            key.copy_to(&mut current);
            let shared = common_prefix_len(&previous, &current);
            put_varints(chunk, [shared as u64, (current.len() - shared) as u64]);
            chunk.extend_from_slice(&current[shared..]);
            pack_slot(slot, revision, chunk);
            core::mem::swap(&mut previous, &mut current);
            ControlFlow::Continue(())
        });
        resume
    }
}

fn pack_slot(slot: &Slot, revision: i64, chunk: &mut Vec<u8>) {
    match slot {
        Slot::Single { sub, main } => put_varints(chunk, [0, main.cast_unsigned(), u64::from(*sub)]),
        Slot::Deleted(deleted) => pack_history(&History::new(deleted.changes()), revision, chunk),
        Slot::Multiple(history) => pack_history(history, revision, chunk),
    }
}

fn pack_history(History { created, version, changes, .. }: &History, revision: i64, chunk: &mut Vec<u8>) {
    let changes = &changes[..changes.partition_point(|change| change.main <= revision)];
    put_varints(chunk, [changes.len() as u64, created.cast_unsigned(), version.cast_unsigned()]);
    let mut previous = 0;
    for Change { main, sub, kind } in changes {
        put_varints(chunk, [main.abs_diff(previous), 2 * u64::from(*sub) + u64::from(*kind == Kind::Tombstone)]);
        previous = *main;
    }
}

fn put_varints<const N: usize>(chunk: &mut Vec<u8>, numbers: [u64; N]) {
    for mut number in numbers {
        while 0x80 <= number {
            chunk.push(number as u8 | 0x80);
            number >>= 7;
        }
        chunk.push(number as u8);
    }
}

/// Rebuilds an index from the chunks produced by [`KeyIndex::pack`].
#[derive(Default)]
pub struct IndexUnpacker {
    keys: KeyMapBuilder<Slot>,
    live: usize,
    /// The last decoded key.
    key: Vec<u8>,
}

impl IndexUnpacker {
    /// Decodes the next chunk. Returns `None` if it is malformed.
    #[must_use]
    pub fn with_chunk(mut self, mut chunk: &[u8]) -> Option<Self> {
        while !chunk.is_empty() {
            let (shared, len) = (take_varint(&mut chunk)?, take_varint(&mut chunk)?);
            let suffix = chunk.split_off(..len)?;
            if suffix <= self.key.get(shared..)? && 0 < self.keys.len() {
                return None;
            }
            self.key.truncate(shared);
            self.key.extend_from_slice(suffix);
            let slot = unpack_slot(&mut chunk)?;
            self.live += usize::from(slot.last().kind == Kind::Put);
            self.keys.push(&self.key, slot);
        }
        Some(self)
    }

    #[must_use]
    pub fn finish(self) -> KeyIndex {
        let keys = self.keys.finish();
        KeyIndex { counts: CountNode::build(&keys), keys, live: self.live }
    }
}

fn unpack_slot(chunk: &mut &[u8]) -> Option<Slot> {
    let count: usize = take_varint(chunk)?;
    if count == 0 {
        return Some(Slot::Single { main: take_varint(chunk)?, sub: take_varint(chunk)? });
    }
    let (created, version) = (take_varint::<u64>(chunk)?.cast_signed(), take_varint::<u64>(chunk)?.cast_signed());
    let changes = Vec::with_capacity(count.min(chunk.len()));
    let mut history = History { created, version, changes, generation_starts: Vec::new() };
    let mut previous = unpack_change(chunk, 0)?;
    history.changes.push(previous);
    for _ in 1..count {
        let change = unpack_change(chunk, previous.main)?;
        if change.at() <= previous.at() || (previous.kind, change.kind) == (Kind::Tombstone, Kind::Tombstone) {
            return None;
        }
        history.push(change);
        previous = change;
    }
    Some(history.as_inline().unwrap_or_else(|| Slot::Multiple(Box::new(history))))
}

fn unpack_change(chunk: &mut &[u8], previous: i64) -> Option<Change> {
    let main = previous.checked_add(take_varint(chunk)?)?;
    let sub_and_kind = take_varint::<u64>(chunk)?;
    let kind = if sub_and_kind % 2 == 0 { Kind::Put } else { Kind::Tombstone };
    Some(Change { main, sub: u32::try_from(sub_and_kind / 2).ok()?, kind })
}

fn take_varint<T: TryFrom<u64>>(chunk: &mut &[u8]) -> Option<T> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *chunk.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return T::try_from(number).ok();
        }
    }
    None
}
