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

use super::key_map::{Filling, common};
use super::{Change, History, KeyIndex, Kind, Slot};

impl KeyIndex {
    /// Appends entries from the key `from` onwards until `chunk` holds at least `bytes_max` bytes. Returns the key at
    /// which the next chunk starts.
    #[must_use]
    pub fn pack(&self, from: Option<&[u8]>, bytes_max: usize, chunk: &mut Vec<u8>) -> Option<Bytes> {
        let (mut before, mut whole, mut resume, start) = (Vec::new(), Vec::new(), None, chunk.len());
        self.keys.walk((from.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded), |key, slot| {
            if start < chunk.len() && bytes_max <= chunk.len() {
                resume = Some(key.to_bytes());
                return ControlFlow::Break(());
            }
            key.copy_to(&mut whole);
            let shared = common(&before, &whole);
            put(chunk, [shared as u64, (whole.len() - shared) as u64]);
            chunk.extend_from_slice(&whole[shared..]);
            pack_slot(slot, chunk);
            core::mem::swap(&mut before, &mut whole);
            ControlFlow::Continue(())
        });
        resume
    }
}

fn pack_slot(slot: &Slot, chunk: &mut Vec<u8>) {
    match slot {
        Slot::Once { sub, main } => put(chunk, [0, main.cast_unsigned(), u64::from(*sub)]),
        Slot::Often(history) => {
            let History { created, version, changes, .. } = &**history;
            put(chunk, [changes.len() as u64, created.cast_unsigned(), version.cast_unsigned()]);
            let mut before = 0;
            for Change { main, sub, kind } in changes {
                put(chunk, [main.abs_diff(before), 2 * u64::from(*sub) + u64::from(*kind == Kind::Tombstone)]);
                before = *main;
            }
        }
    }
}

fn put<const N: usize>(chunk: &mut Vec<u8>, numbers: [u64; N]) {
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
    keys: Filling<Slot>,
    live: usize,
    /// The last decoded key.
    key: Vec<u8>,
}

impl IndexUnpacker {
    /// Decodes the next chunk. Returns `None` if it is malformed.
    #[must_use]
    pub fn with(mut self, mut chunk: &[u8]) -> Option<Self> {
        while !chunk.is_empty() {
            let (shared, len) = (take(&mut chunk)?, take(&mut chunk)?);
            let rest = chunk.split_off(..len)?;
            if rest <= self.key.get(shared..)? && 0 < self.keys.len() {
                return None;
            }
            self.key.truncate(shared);
            self.key.extend_from_slice(rest);
            let slot = unpack_slot(&mut chunk)?;
            self.live += usize::from(slot.last().kind == Kind::Put);
            self.keys.push(&self.key, slot);
        }
        Some(self)
    }

    #[must_use]
    pub fn finish(self) -> KeyIndex {
        KeyIndex { keys: self.keys.finish(), live: self.live }
    }
}

fn unpack_slot(chunk: &mut &[u8]) -> Option<Slot> {
    let count: usize = take(chunk)?;
    if count == 0 {
        return Some(Slot::Once { main: take(chunk)?, sub: take(chunk)? });
    }
    let (created, version) = (take::<u64>(chunk)?.cast_signed(), take::<u64>(chunk)?.cast_signed());
    let changes = Vec::with_capacity(count.min(chunk.len()));
    let mut history = History { created, version, changes, births: Vec::new() };
    let mut before = unpack_change(chunk, 0)?;
    history.changes.push(before);
    for _ in 1..count {
        let change = unpack_change(chunk, before.main)?;
        if change.at() <= before.at() || (before.kind, change.kind) == (Kind::Tombstone, Kind::Tombstone) {
            return None;
        }
        history.push(change);
        before = change;
    }
    Some(Slot::Often(Box::new(history)))
}

fn unpack_change(chunk: &mut &[u8], before: i64) -> Option<Change> {
    let (main, rest) = (before.checked_add(take(chunk)?)?, take::<u64>(chunk)?);
    let kind = if rest % 2 == 0 { Kind::Put } else { Kind::Tombstone };
    Some(Change { main, sub: u32::try_from(rest / 2).ok()?, kind })
}

fn take<T: TryFrom<u64>>(chunk: &mut &[u8]) -> Option<T> {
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
