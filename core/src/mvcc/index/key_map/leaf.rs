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
    rest: &'a [u8],
}

impl<'a> From<&'a [u8]> for Key<'a> {
    fn from(key: &'a [u8]) -> Self {
        Self { shared: key, rest: &[] }
    }
}

impl Key<'_> {
    pub(in super::super) fn to_vec(self) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.shared.len() + self.rest.len());
        self.copy_to(&mut key);
        key
    }

    /// Overwrites `key` with this key.
    pub(in super::super) fn copy_to(self, key: &mut Vec<u8>) {
        key.clear();
        key.extend_from_slice(self.shared);
        key.extend_from_slice(self.rest);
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
    pub(super) const fn room(&self) -> usize {
        self.bytes.capacity()
    }

    pub(super) fn value(&self, at: usize) -> &V {
        &self.values[at]
    }

    pub(super) fn value_mut(&mut self, at: usize) -> &mut V {
        &mut self.values[at]
    }

    pub(super) fn key(&self, at: usize) -> Key<'_> {
        Key { shared: &self.bytes[..self.shared], rest: self.rest(at) }
    }

    fn span(&self, at: usize) -> Range<usize> {
        let start = at.checked_sub(1).map_or(self.shared, |before| self.ends[before] as usize);
        start..self.ends[at] as usize
    }

    fn rest(&self, at: usize) -> &[u8] {
        &self.bytes[self.span(at)]
    }

    /// Binary search: the index of `key`, or the index at which to insert it.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let shared = &self.bytes[..self.shared];
        let Some(rest) = key.strip_prefix(shared) else {
            return Err(if key < shared { 0 } else { self.len() });
        };
        let mut range = 0..self.len();
        while !range.is_empty() {
            let middle = range.start + range.len() / 2;
            match self.rest(middle).cmp(rest) {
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
        let shared = common(&self.bytes[..self.shared], key);
        if shared < self.shared {
            self.share_only(shared);
        }
        let rest = &key[self.shared..];
        let start = at.checked_sub(1).map_or(self.shared, |before| self.ends[before] as usize);
        let more = self.bytes.len() / 8;
        make_room(&mut self.bytes, rest.len(), more);
        self.bytes.splice(start..start, rest.iter().copied());
        make_room(&mut self.ends, 1, LEN_STEP);
        self.ends.insert(at, place(start));
        for end in &mut self.ends[at..] {
            *end += place(rest.len());
        }
        make_room(&mut self.values, 1, LEN_STEP);
        self.values.insert(at, value);
    }

    /// Appends a key without prefix compression, to a leaf that is only a buffer for [`Self::take_packed`].
    pub(super) fn gather(&mut self, key: &[u8], value: V) {
        debug_assert_eq!(self.shared, 0);
        self.bytes.extend_from_slice(key);
        self.ends.push(place(self.bytes.len()));
        self.values.push(value);
    }

    /// Moves the buffered entries into a compressed leaf without spare capacity. This leaf keeps its capacity.
    pub(super) fn take_packed(&mut self) -> Self {
        let mut values = Vec::with_capacity(self.len());
        values.append(&mut self.values);
        let packed = self.part(0..self.ends.len(), values);
        self.bytes.clear();
        self.ends.clear();
        packed
    }

    /// Shortens the common prefix to `shared` bytes.
    fn share_only(&mut self, shared: usize) {
        let more = self.shared - shared;
        let mut bytes = Vec::with_capacity(self.bytes.len() + more * self.len());
        bytes.extend_from_slice(&self.bytes[..shared]);
        for at in 0..self.len() {
            bytes.extend_from_slice(&self.bytes[shared..self.shared]);
            bytes.extend_from_slice(self.rest(at));
        }
        // Update the offsets last, because the loop above reads the old ones.
        for (end, before) in self.ends.iter_mut().zip(0..) {
            *end += place(more * before);
        }
        (self.bytes, self.shared) = (bytes, shared);
    }

    pub(super) fn remove(&mut self, at: usize) -> V {
        let span = self.span(at);
        let less = place(span.len());
        self.bytes.drain(span);
        self.ends.remove(at);
        for end in &mut self.ends[at..] {
            *end -= less;
        }
        let value = self.values.remove(at);
        // A single large key may have accounted for nearly all of the capacity.
        if self.len() * 2 < self.values.capacity() || self.bytes.len() * 2 < self.bytes.capacity() {
            self.fit();
        }
        value
    }

    fn fit(&mut self) {
        self.bytes.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.values.shrink_to_fit();
    }

    /// Moves the entries from index `at` onwards into a new leaf.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let values = self.values.split_off(at);
        let right = self.part(at..self.ends.len(), values);
        let values = core::mem::take(&mut self.values);
        *self = self.part(0..at, values);
        self.values.shrink_to_fit();
        right
    }

    /// Builds a leaf from the keys at `places`.
    fn part(&self, places: Range<usize>, values: Vec<V>) -> Self {
        let (first, last) = (self.rest(places.start), self.rest(places.end - 1));
        let more = common(first, last);
        let shared = self.shared + more;
        let rests: usize = places.clone().map(|at| self.rest(at).len() - more).sum();
        let mut bytes = Vec::with_capacity(shared + rests);
        bytes.extend_from_slice(&self.bytes[..self.shared]);
        bytes.extend_from_slice(&first[..more]);
        let mut ends = Vec::with_capacity(places.len());
        for at in places {
            bytes.extend_from_slice(&self.rest(at)[more..]);
            ends.push(place(bytes.len()));
        }
        Self { bytes, shared, ends, values }
    }

    /// Consumes the leaf and passes its entries to `take`, in order.
    pub(super) fn give_away(self, mut take: impl FnMut(&[u8], V)) {
        let Self { bytes, shared, ends, values } = self;
        let mut key = Vec::new();
        let mut start = shared;
        for (end, value) in ends.into_iter().zip(values) {
            key.clear();
            key.extend_from_slice(&bytes[..shared]);
            key.extend_from_slice(&bytes[start..end as usize]);
            start = end as usize;
            take(&key, value);
        }
    }

    /// Calls `visit` on the entries at `places`, in order, until it breaks.
    pub(super) fn each(
        &self,
        places: Range<usize>,
        visit: &mut impl FnMut(Key<'_>, &V) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for at in places {
            visit(self.key(at), &self.values[at])?;
        }
        ControlFlow::Continue(())
    }

    /// Like [`Self::each`], with mutable values.
    pub(super) fn each_mut(
        &mut self,
        places: Range<usize>,
        visit: &mut impl FnMut(Key<'_>, &mut V) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        for at in places {
            let span = self.span(at);
            let key = Key { shared: &self.bytes[..self.shared], rest: &self.bytes[span] };
            visit(key, &mut self.values[at])?;
        }
        ControlFlow::Continue(())
    }
}

/// The length of the common prefix of two keys.
pub(in super::super) fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Reserves only slightly more than needed. Leaves are small and numerous, so spare capacity in each would add up.
fn make_room<T>(vec: &mut Vec<T>, needed: usize, at_once: usize) {
    if vec.capacity() - vec.len() < needed {
        vec.reserve_exact(needed.max(at_once));
    }
}

fn place(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("keys are shorter than requests, and a leaf has few")
}
