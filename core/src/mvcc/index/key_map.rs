//! A prefix-compressed ordered map from keys to small values.
//!
//! Neighbouring keys usually share a long prefix. Entries are therefore stored contiguously in leaves of up to 64, each
//! of which stores its common prefix once. A `BTreeMap` locates the leaf. An insertion moves at most one leaf, whose
//! size is bounded.
//!
//! Invariants:
//! - No leaf is empty.
//! - A leaf's bound is at most its first key, and greater than every key of the previous leaf.
//! - The division into leaves affects only memory use, not the map's contents.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::fmt;
use core::ops::{Bound, ControlFlow};

use leaf::{BYTES_MAX, LEN_MAX, Leaf};
pub(super) use leaf::{Key, common_prefix_len};

mod leaf;
#[cfg(test)]
mod tests;

pub(super) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

#[derive(Clone)]
pub(super) struct KeyMap<V> {
    leaves: BTreeMap<Box<[u8]>, Leaf<V>>,
    len: usize,
}

impl<V> KeyMap<V> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&V> {
        let (_, leaf) = self.leaves.range::<[u8], _>(upto(key)).next_back()?;
        leaf.find(key).ok().map(|at| leaf.value(at))
    }

    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        let (_, leaf) = self.leaves.range_mut::<[u8], _>(upto(key)).next_back()?;
        leaf.find(key).ok().map(|at| leaf.value_mut(at))
    }

    /// Inserts a key that must not be present.
    pub(super) fn insert(&mut self, key: &[u8], value: V) {
        self.len += 1;
        let Some((_, leaf)) = self.leaves.range_mut::<[u8], _>(upto(key)).next_back() else {
            let mut leaf = Leaf::EMPTY;
            leaf.insert(0, key, value);
            // The empty key is the smallest bound, so this leaf also covers all smaller keys.
            self.leaves.insert(Box::default(), leaf);
            return;
        };
        let at = leaf.find(key).expect_err("the inserted key must be absent");
        leaf.insert(at, key, value);
        if leaf.len() <= LEN_MAX && (leaf.bytes() <= BYTES_MAX || leaf.len() == 1) {
            return;
        }
        // Split at the end after an append, so that sequential insertion produces full leaves.
        let is_last = at + 1 == leaf.len();
        let right = leaf.split_off(if is_last { at } else { leaf.len() / 2 });
        let bound = bound_between(leaf, &right);
        self.leaves.insert(bound, right);
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<V> {
        let (bound, leaf) = self.leaves.range_mut::<[u8], _>(upto(key)).next_back()?;
        let at = leaf.find(key).ok()?;
        let value = leaf.remove(at);
        self.len -= 1;
        if leaf.len() <= LEN_MAX / 4 {
            let bound = bound.clone();
            self.merge_into_previous(&bound);
        }
        Some(value)
    }

    /// Merges a small leaf into the previous one if it fits.
    fn merge_into_previous(&mut self, bound: &[u8]) {
        let leaf = self.leaves.get(bound).expect("a leaf is stored under its bound");
        let (len, bytes) = (leaf.len(), leaf.bytes());
        if len == 0 {
            self.leaves.remove(bound);
            return;
        }
        let previous = self.leaves.range_mut::<[u8], _>((Bound::Unbounded, Bound::Excluded(bound))).next_back();
        if previous.is_some_and(|(_, previous)| {
            previous.len() + len <= LEN_MAX * 3 / 4 && previous.bytes() + bytes <= BYTES_MAX / 2
        }) {
            let leaf = self.leaves.remove(bound).expect("looked up above");
            let previous = self.leaves.range_mut::<[u8], _>((Bound::Unbounded, Bound::Excluded(bound))).next_back();
            let (_, previous) = previous.expect("looked up above");
            leaf.drain_with(|key, value| previous.insert(previous.len(), key, value));
        }
    }

    /// Calls `visit` on the entries within the bounds, in order, until it breaks.
    pub(super) fn walk(&self, (start, end): Bounds<'_>, mut visit: impl FnMut(Key<'_>, &V) -> ControlFlow<()>) {
        for (_, leaf) in self.leaves.range::<[u8], _>((self.leaf_of(start), Bound::Unbounded)) {
            let indices = leaf.within(start, end);
            let is_last = indices.end < leaf.len();
            if leaf.visit_range(indices, &mut visit).is_break() || is_last {
                return;
            }
        }
    }

    /// Like [`Self::walk`], from `start` to the end of the map, with mutable values.
    pub(super) fn walk_mut(&mut self, start: Bound<&[u8]>, mut visit: impl FnMut(Key<'_>, &mut V) -> ControlFlow<()>) {
        let first = self.leaf_of(start).map(Box::<[u8]>::from);
        let first = first.as_ref().map(|bound| &**bound);
        for (_, leaf) in self.leaves.range_mut::<[u8], _>((first, Bound::Unbounded)) {
            let indices = leaf.within(start, Bound::Unbounded);
            if leaf.visit_range_mut(indices, &mut visit).is_break() {
                return;
            }
        }
    }

    /// The bound of the leaf in which a walk from `start` begins.
    fn leaf_of(&self, start: Bound<&[u8]>) -> Bound<&[u8]> {
        let (Bound::Included(key) | Bound::Excluded(key)) = start else { return Bound::Unbounded };
        let leaf = self.leaves.range::<[u8], _>(upto(key)).next_back();
        leaf.map_or(Bound::Unbounded, |(bound, _)| Bound::Included(&**bound))
    }

    /// Merges items with strictly ascending keys into the map. For each, `change` either updates the existing value or
    /// returns a new one. New entries are inserted in place if they fit; otherwise their leaf is split into several.
    /// Other leaves are unchanged.
    ///
    /// # Errors
    /// The error returned by `change`. The map is then unusable.
    pub(super) fn merge_sorted<'a, T, E>(
        &mut self,
        items: impl Iterator<Item = (&'a [u8], T)>,
        mut change: impl FnMut(Option<&mut V>, T) -> Result<Option<V>, E>,
    ) -> Result<(), E> {
        let mut items = items.peekable();
        let mut builder =
            LeafBuilder { leaves: Vec::with_capacity(self.leaves.len()), current: Leaf::EMPTY, target_len: LEN_MAX };
        let mut leaves = core::mem::take(&mut self.leaves).into_iter().peekable();
        let mut new_entries = Vec::new();
        let mut bound = Box::default();
        let mut leaf = leaves.next().map_or(Leaf::EMPTY, |(_, leaf)| leaf);
        loop {
            let next = leaves.peek().map(|(bound, _)| &**bound);
            while let Some((key, item)) = items.next_if(|(key, _)| next.is_none_or(|next| *key < next)) {
                let position = leaf.find(key);
                let value = change(position.ok().map(|at| leaf.value_mut(at)), item)?;
                new_entries.extend(value.map(|value| (key, position.unwrap_or_else(|at| at), value)));
            }
            self.len += new_entries.len();
            builder.merge_leaf(bound, leaf, &mut new_entries);
            match leaves.next() {
                Some(next_leaf) => (bound, leaf) = next_leaf,
                None => break,
            }
        }
        self.leaves = builder.finish();
        Ok(())
    }
}

/// Builds a map from keys in ascending order.
pub(super) struct KeyMapBuilder<V> {
    builder: LeafBuilder<V>,
    len: usize,
}

impl<V> Default for KeyMapBuilder<V> {
    fn default() -> Self {
        Self { builder: LeafBuilder { leaves: Vec::new(), current: Leaf::EMPTY, target_len: LEN_MAX }, len: 0 }
    }
}

impl<V> KeyMapBuilder<V> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Appends a key that is greater than all previous ones.
    pub(super) fn push(&mut self, key: &[u8], value: V) {
        self.builder.push(key, value);
        self.len += 1;
    }

    pub(super) fn finish(self) -> KeyMap<V> {
        KeyMap { leaves: self.builder.finish(), len: self.len }
    }
}

/// Builds leaves in key order.
struct LeafBuilder<V> {
    leaves: Vec<(Box<[u8]>, Leaf<V>)>,
    /// The leaf being filled. It follows `leaves`.
    current: Leaf<V>,
    /// The entry count at which a leaf is full, chosen so that an overflowing leaf splits into equal parts.
    target_len: usize,
}

impl<V> LeafBuilder<V> {
    /// Appends an existing leaf, inserting each of `new_entries` before the index given with it.
    fn merge_leaf(&mut self, bound: Box<[u8]>, mut leaf: Leaf<V>, new_entries: &mut Vec<(&[u8], usize, V)>) {
        self.flush();
        let bytes: usize = new_entries.iter().map(|(key, _, _)| key.len()).sum();
        if 0 < leaf.len() && leaf.len() + new_entries.len() <= LEN_MAX && leaf.bytes() + bytes <= BYTES_MAX {
            // Insert in reverse so that the indices stay valid.
            for (key, at, value) in new_entries.drain(..).rev() {
                leaf.insert(at, key, value);
            }
            return self.leaves.push((bound, leaf));
        }
        let len = leaf.len() + new_entries.len();
        self.target_len = len.div_ceil(len.div_ceil(LEN_MAX).max(1));
        let mut new_entries = new_entries.drain(..).peekable();
        let mut at = 0;
        leaf.drain_with(|key, value| {
            while let Some((key, _, value)) = new_entries.next_if(|(_, insert_at, _)| *insert_at <= at) {
                self.push(key, value);
            }
            self.push(key, value);
            at += 1;
        });
        for (key, _, value) in new_entries {
            self.push(key, value);
        }
    }

    fn push(&mut self, key: &[u8], value: V) {
        if self.current.len() == self.target_len || BYTES_MAX < self.current.bytes() + key.len() {
            self.flush();
        }
        self.current.push_uncompressed(key, value);
    }

    fn flush(&mut self) {
        if 0 < self.current.len() {
            let leaf = self.current.take_compressed();
            self.push_leaf(leaf);
        }
    }

    fn push_leaf(&mut self, leaf: Leaf<V>) {
        let bound = self.leaves.last().map_or_else(Box::default, |(_, previous)| bound_between(previous, &leaf));
        self.leaves.push((bound, leaf));
    }

    fn finish(mut self) -> BTreeMap<Box<[u8]>, Leaf<V>> {
        self.flush();
        self.leaves.into_iter().collect()
    }
}

/// The bounds `..=key`.
const fn upto(key: &[u8]) -> Bounds<'_> {
    (Bound::Unbounded, Bound::Included(key))
}

/// The shortest bound that separates two leaves.
fn bound_between<V>(left: &Leaf<V>, right: &Leaf<V>) -> Box<[u8]> {
    let last = left.key(left.len() - 1).to_vec();
    let mut first = right.key(0).to_vec();
    first.truncate(common_prefix_len(&last, &first) + 1);
    first.into()
}

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        Self { leaves: BTreeMap::new(), len: 0 }
    }
}

impl<V> KeyMap<V> {
    fn entries(&self) -> impl Iterator<Item = (Vec<u8>, &V)> {
        self.leaves.values().flat_map(|leaf| (0..leaf.len()).map(|at| (leaf.key(at).to_vec(), leaf.value(at))))
    }
}

impl<V: fmt::Debug> fmt::Debug for KeyMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.entries()).finish()
    }
}

impl<V: PartialEq> PartialEq for KeyMap<V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.entries().eq(other.entries())
    }
}

impl<V: Eq> Eq for KeyMap<V> {}
