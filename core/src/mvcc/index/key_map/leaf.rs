//! A leaf of the key map: a few adjacent keys and their values.

use alloc::vec::Vec;
use core::cmp::Ordering;
use core::ops::{Bound, ControlFlow, Range};

use bytes::Bytes;

/// Maximum entries per leaf.
pub(super) const LEN_MAX: usize = 64;
/// A leaf with more key bytes than this is split, unless it has only one key.
pub(super) const BYTES_MAX: usize = 16 << 10;
/// Capacity grows by this many entries at a time.
const LEN_STEP: usize = 8;

/// A key as a leaf stores it: the shared prefix and a suffix.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Key<'a> {
    shared: &'a [u8],
    suffix: &'a [u8],
}

impl<'a> From<&'a [u8]> for Key<'a> {
    fn from(key: &'a [u8]) -> Self {
        Self { shared: key, suffix: &[] }
    }
}

impl Key<'_> {
    pub(in super::super) fn to_vec(self) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.shared.len() + self.suffix.len());
        self.copy_to(&mut key);
        key
    }

    pub(in super::super) fn is(self, key: &[u8]) -> bool {
        key.strip_suffix(self.suffix) == Some(self.shared)
    }

    /// Overwrites `key` with this key.
    pub(in super::super) fn copy_to(self, key: &mut Vec<u8>) {
        key.clear();
        self.append_to(key);
    }

    pub(in super::super) fn append_to(self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(self.shared);
        bytes.extend_from_slice(self.suffix);
    }

    pub(in super::super) fn to_bytes(self) -> Bytes {
        self.to_vec().into()
    }
}

/// Sorted keys and their values. The common prefix is stored once.
#[derive(Clone, Debug)]
pub(super) struct Leaf<V> {
    /// The common prefix, followed by the suffix of each key.
    bytes: Vec<u8>,
    /// The length of the common prefix.
    shared: usize,
    /// The end offset of each suffix in `bytes`.
    ends: Vec<u32>,
    values: Vec<V>,
}

impl<V> Leaf<V> {
    pub(super) const EMPTY: Self = Self { bytes: Vec::new(), shared: 0, ends: Vec::new(), values: Vec::new() };

    pub(super) const fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes.len()
    }

    #[cfg(test)]
    pub(super) const fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn value(&self, at: usize) -> &V {
        &self.values[at]
    }

    pub(super) fn value_mut(&mut self, at: usize) -> &mut V {
        &mut self.values[at]
    }

    pub(super) fn key(&self, at: usize) -> Key<'_> {
        Key { shared: &self.bytes[..self.shared], suffix: self.suffix(at) }
    }

    fn span(&self, at: usize) -> Range<usize> {
        let start = at.checked_sub(1).map_or(self.shared, |previous| self.ends[previous] as usize);
        start..self.ends[at] as usize
    }

    fn suffix(&self, at: usize) -> &[u8] {
        &self.bytes[self.span(at)]
    }

    /// Binary search: the index of `key`, or the index at which to insert it.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let shared = &self.bytes[..self.shared];
        let Some(suffix) = key.strip_prefix(shared) else {
            return Err(if key < shared { 0 } else { self.len() });
        };
        let mut range = 0..self.len();
        while !range.is_empty() {
            let middle = range.start + range.len() / 2;
            match self.suffix(middle).cmp(suffix) {
                Ordering::Less => range.start = middle + 1,
                Ordering::Greater => range.end = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(range.start)
    }

    /// The indices of the entries within the bounds.
    pub(super) fn within(&self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Range<usize> {
        let start = match start {
            Bound::Unbounded => 0,
            Bound::Included(key) => self.find(key).unwrap_or_else(|at| at),
            Bound::Excluded(key) => self.find(key).map_or_else(|at| at, |at| at + 1),
        };
        let end = match end {
            Bound::Unbounded => self.len(),
            Bound::Included(key) => self.find(key).map_or_else(|at| at, |at| at + 1),
            Bound::Excluded(key) => self.find(key).unwrap_or_else(|at| at),
        };
        start..end
    }

    /// Inserts an entry at the index where [`Self::find`] missed it.
    pub(super) fn insert(&mut self, at: usize, key: &[u8], value: V) {
        if self.values.is_empty() {
            self.bytes.clear();
            self.bytes.extend_from_slice(key);
            self.shared = key.len();
        }
        let shared = common_prefix_len(&self.bytes[..self.shared], key);
        if shared < self.shared {
            self.shorten_prefix(shared);
        }
        let suffix = &key[self.shared..];
        let start = at.checked_sub(1).map_or(self.shared, |previous| self.ends[previous] as usize);
        let growth = self.bytes.len() / 8;
        reserve(&mut self.bytes, suffix.len(), growth);
        self.bytes.splice(start..start, suffix.iter().copied());
        reserve(&mut self.ends, 1, LEN_STEP);
        self.ends.insert(at, to_offset(start));
        for end in &mut self.ends[at..] {
            *end += to_offset(suffix.len());
        }
        reserve(&mut self.values, 1, LEN_STEP);
        self.values.insert(at, value);
    }

    /// Appends a key without prefix compression, to a leaf that is only a buffer for [`Self::take_compressed`].
    pub(super) fn push_uncompressed(&mut self, key: &[u8], value: V) {
        debug_assert_eq!(self.shared, 0);
        self.bytes.extend_from_slice(key);
        self.ends.push(to_offset(self.bytes.len()));
        self.values.push(value);
    }

    /// Moves the buffered entries into a compressed leaf without spare capacity. This leaf keeps its capacity.
    pub(super) fn take_compressed(&mut self) -> Self {
        let mut values = Vec::with_capacity(self.len());
        values.append(&mut self.values);
        let compressed = self.slice(0..self.ends.len(), values);
        self.bytes.clear();
        self.ends.clear();
        compressed
    }

    /// Shortens the common prefix to `shared` bytes.
    fn shorten_prefix(&mut self, shared: usize) {
        let moved = self.shared - shared;
        let mut bytes = Vec::with_capacity(self.bytes.len() + moved * self.len());
        bytes.extend_from_slice(&self.bytes[..shared]);
        for at in 0..self.len() {
            bytes.extend_from_slice(&self.bytes[shared..self.shared]);
            bytes.extend_from_slice(self.suffix(at));
        }
        // Update the offsets last, because the loop above reads the old ones.
        for (end, preceding) in self.ends.iter_mut().zip(0..) {
            *end += to_offset(moved * preceding);
        }
        (self.bytes, self.shared) = (bytes, shared);
    }

    pub(super) fn remove(&mut self, at: usize) -> V {
        let span = self.span(at);
        let removed_len = to_offset(span.len());
        self.bytes.drain(span);
        self.ends.remove(at);
        for end in &mut self.ends[at..] {
            *end -= removed_len;
        }
        let value = self.values.remove(at);
        // A single large key may have accounted for nearly all of the capacity.
        if self.len() * 2 < self.values.capacity() || self.bytes.len() * 2 < self.bytes.capacity() {
            self.shrink_to_fit();
        }
        value
    }

    fn shrink_to_fit(&mut self) {
        self.bytes.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.values.shrink_to_fit();
    }

    /// Moves the entries from index `at` onwards into a new leaf.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let values = self.values.split_off(at);
        let right = self.slice(at..self.ends.len(), values);
        let values = core::mem::take(&mut self.values);
        *self = self.slice(0..at, values);
        self.values.shrink_to_fit();
        right
    }

    /// Builds a leaf from the keys at `indices`.
    fn slice(&self, indices: Range<usize>, values: Vec<V>) -> Self {
        let first = self.suffix(indices.start);
        let last = self.suffix(indices.end - 1);
        let extra_shared = common_prefix_len(first, last);
        let shared = self.shared + extra_shared;
        let suffix_bytes: usize = indices.clone().map(|at| self.suffix(at).len() - extra_shared).sum();
        let mut bytes = Vec::with_capacity(shared + suffix_bytes);
        bytes.extend_from_slice(&self.bytes[..self.shared]);
        bytes.extend_from_slice(&first[..extra_shared]);
        let mut ends = Vec::with_capacity(indices.len());
        for at in indices {
            bytes.extend_from_slice(&self.suffix(at)[extra_shared..]);
            ends.push(to_offset(bytes.len()));
        }
        Self { bytes, shared, ends, values }
    }

    /// Consumes the leaf and passes its entries to `take`, in order.
    pub(super) fn drain_with(self, mut consume: impl FnMut(&[u8], V)) {
        let Self { bytes, shared, ends, values } = self;
        let mut key = Vec::new();
        let mut start = shared;
        for (end, value) in ends.into_iter().zip(values) {
            key.clear();
            key.extend_from_slice(&bytes[..shared]);
            key.extend_from_slice(&bytes[start..end as usize]);
            start = end as usize;
            consume(&key, value);
        }
    }

    /// Calls `visit` on the entries at `indices`, in order, until it breaks.
    pub(super) fn visit_range(
        &self,
        indices: Range<usize>,
        visit: &mut impl FnMut(Key<'_>, &V) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for at in indices {
            visit(self.key(at), &self.values[at])?;
        }
        ControlFlow::Continue(())
    }

    /// Like [`Self::visit_range`], with mutable values.
    pub(super) fn visit_range_mut(
        &mut self,
        indices: Range<usize>,
        visit: &mut impl FnMut(Key<'_>, &mut V) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for at in indices {
            let span = self.span(at);
            let key = Key { shared: &self.bytes[..self.shared], suffix: &self.bytes[span] };
            visit(key, &mut self.values[at])?;
        }
        ControlFlow::Continue(())
    }
}

/// The length of the common prefix of two keys.
pub(in super::super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Reserves only slightly more than needed. Leaves are small and numerous, so spare capacity in each would add up.
fn reserve<T>(vec: &mut Vec<T>, needed: usize, min_growth: usize) {
    if vec.capacity() - vec.len() < needed {
        vec.reserve_exact(needed.max(min_growth));
    }
}

fn to_offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a leaf holds few keys, each shorter than a request")
}
