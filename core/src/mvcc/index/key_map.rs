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
pub(super) use leaf::{Key, common};

mod leaf;
#[cfg(test)]
mod tests;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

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
        let at = leaf.find(key).expect_err("only what is not there is inserted");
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
            self.join(&bound);
        }
        Some(value)
    }

    /// Merges a small leaf into the previous one if it fits.
    fn join(&mut self, bound: &[u8]) {
        let leaf = self.leaves.get(bound).expect("a leaf is filed under its bound");
        let (len, bytes) = (leaf.len(), leaf.bytes());
        if len == 0 {
            self.leaves.remove(bound);
            return;
        }
        let before = self.leaves.range_mut::<[u8], _>((Bound::Unbounded, Bound::Excluded(bound))).next_back();
        if before
            .is_some_and(|(_, before)| before.len() + len <= LEN_MAX * 3 / 4 && before.bytes() + bytes <= BYTES_MAX / 2)
        {
            let leaf = self.leaves.remove(bound).expect("it was just there");
            let before = self.leaves.range_mut::<[u8], _>((Bound::Unbounded, Bound::Excluded(bound))).next_back();
            let (_, before) = before.expect("it was just there");
            leaf.give_away(|key, value| before.insert(before.len(), key, value));
        }
    }

    /// Calls `visit` on the entries within the bounds, in order, until it breaks.
    pub(super) fn walk(&self, (start, end): Bounds<'_>, mut visit: impl FnMut(Key<'_>, &V) -> ControlFlow<()>) {
        for (_, leaf) in self.leaves.range::<[u8], _>((self.leaf_of(start), Bound::Unbounded)) {
            let places = leaf.within(start, end);
            let is_last = places.end < leaf.len();
            if leaf.each(places, &mut visit).is_break() || is_last {
                return;
            }
        }
    }

    /// Like [`Self::walk`], from `start` to the end of the map, with mutable values.
    pub(super) fn walk_mut(&mut self, start: Bound<&[u8]>, mut visit: impl FnMut(Key<'_>, &mut V) -> ControlFlow<()>) {
        let first = self.leaf_of(start).map(Box::<[u8]>::from);
        let first = first.as_ref().map(|bound| &**bound);
        for (_, leaf) in self.leaves.range_mut::<[u8], _>((first, Bound::Unbounded)) {
            let places = leaf.within(start, Bound::Unbounded);
            if leaf.each_mut(places, &mut visit).is_break() {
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
    pub(super) fn work_in<'a, T, E>(
        &mut self,
        items: impl Iterator<Item = (&'a [u8], T)>,
        mut change: impl FnMut(Option<&mut V>, T) -> Result<Option<V>, E>,
    ) -> Result<(), E> {
        let mut items = items.peekable();
        let mut made = Made { leaves: Vec::with_capacity(self.leaves.len()), open: Leaf::EMPTY, most: LEN_MAX };
        let mut leaves = core::mem::take(&mut self.leaves).into_iter().peekable();
        let mut fresh = Vec::new();
        let (mut bound, mut leaf) = (Box::default(), leaves.next().map_or(Leaf::EMPTY, |(_, leaf)| leaf));
        loop {
            let next = leaves.peek().map(|(bound, _)| &**bound);
            while let Some((key, item)) = items.next_if(|(key, _)| next.is_none_or(|next| *key < next)) {
                let found = leaf.find(key);
                let value = change(found.ok().map(|at| leaf.value_mut(at)), item)?;
                fresh.extend(value.map(|value| (key, found.unwrap_or_else(|at| at), value)));
            }
            self.len += fresh.len();
            made.take(bound, leaf, &mut fresh);
            match leaves.next() {
                Some(following) => (bound, leaf) = following,
                None => break,
            }
        }
        self.leaves = made.finish();
        Ok(())
    }
}

/// Builds a map from keys in ascending order.
pub(super) struct Filling<V> {
    made: Made<V>,
    len: usize,
}

impl<V> Default for Filling<V> {
    fn default() -> Self {
        Self { made: Made { leaves: Vec::new(), open: Leaf::EMPTY, most: LEN_MAX }, len: 0 }
    }
}

impl<V> Filling<V> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Appends a key that is greater than all previous ones.
    pub(super) fn push(&mut self, key: &[u8], value: V) {
        self.made.push(key, value);
        self.len += 1;
    }

    pub(super) fn finish(self) -> KeyMap<V> {
        KeyMap { leaves: self.made.finish(), len: self.len }
    }
}

/// Builds leaves in key order.
struct Made<V> {
    leaves: Vec<(Box<[u8]>, Leaf<V>)>,
    /// The leaf being filled. It follows `leaves`.
    open: Leaf<V>,
    /// The entry count at which a leaf is full, chosen so that an overflowing leaf splits into equal parts.
    most: usize,
}

impl<V> Made<V> {
    /// Appends an existing leaf, inserting each of `fresh` before the index given with it.
    fn take(&mut self, bound: Box<[u8]>, mut leaf: Leaf<V>, fresh: &mut Vec<(&[u8], usize, V)>) {
        self.close();
        let bytes: usize = fresh.iter().map(|(key, _, _)| key.len()).sum();
        if 0 < leaf.len() && leaf.len() + fresh.len() <= LEN_MAX && leaf.bytes() + bytes <= BYTES_MAX {
            // Insert in reverse so that the indices stay valid.
            for (key, at, value) in fresh.drain(..).rev() {
                leaf.insert(at, key, value);
            }
            return self.leaves.push((bound, leaf));
        }
        let len = leaf.len() + fresh.len();
        self.most = len.div_ceil(len.div_ceil(LEN_MAX).max(1));
        let mut fresh = fresh.drain(..).peekable();
        let mut at = 0;
        leaf.give_away(|key, value| {
            while let Some((key, _, value)) = fresh.next_if(|(_, before, _)| *before <= at) {
                self.push(key, value);
            }
            self.push(key, value);
            at += 1;
        });
        for (key, _, value) in fresh {
            self.push(key, value);
        }
    }

    fn push(&mut self, key: &[u8], value: V) {
        if self.open.len() == self.most || BYTES_MAX < self.open.bytes() + key.len() {
            self.close();
        }
        self.open.gather(key, value);
    }

    fn close(&mut self) {
        if 0 < self.open.len() {
            let leaf = self.open.take_packed();
            self.file(leaf);
        }
    }

    fn file(&mut self, leaf: Leaf<V>) {
        let bound = self.leaves.last().map_or_else(Box::default, |(_, before)| bound_between(before, &leaf));
        self.leaves.push((bound, leaf));
    }

    fn finish(mut self) -> BTreeMap<Box<[u8]>, Leaf<V>> {
        self.close();
        self.leaves.into_iter().collect()
    }
}

/// The bounds `..=key`.
const fn upto(key: &[u8]) -> Bounds<'_> {
    (Bound::Unbounded, Bound::Included(key))
}

/// The shortest bound that separates two leaves.
fn bound_between<V>(left: &Leaf<V>, right: &Leaf<V>) -> Box<[u8]> {
    let (last, mut first) = (left.key(left.len() - 1).to_vec(), right.key(0).to_vec());
    first.truncate(common(&last, &first) + 1);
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
