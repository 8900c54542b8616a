//! Counts the live keys of a range without visiting them.
//!
//! Every page of a list reports how many keys remain, at the revision of the first page. This B-tree divides the key
//! space into spans, and each node knows the live keys of its span at recent revisions. A node that has forgotten a
//! revision defers to its children, and a bottom node to the keys. The cost therefore grows only with the creates and
//! deletes within the range since that revision.
//!
//! Invariants: a node's span runs from its `start` to that of the next node. Its first child has the same `start`.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::{Bound, ControlFlow, Range, RangeBounds};

use super::key_map::{Bounds, KeyMap};
use super::{Kind, Slot};
use crate::ids::Revision;
use crate::types::TombstoneRun;

/// Index entries in the span of a bottom node, and children of any other. A larger node is split.
const ENTRIES_MAX: usize = 128;
const CHILDREN_MAX: usize = 32;
/// Revisions that a bottom node remembers, and any other. Each limit costs a few bytes per key.
const BOTTOM_HISTORY_MAX: usize = 8;
const INNER_HISTORY_MAX: usize = 256;

#[derive(Clone, Debug)]
pub(super) struct CountNode {
    start: Box<[u8]>,
    /// Index entries in the span, live or not.
    entries: usize,
    /// The live keys from the end of each main revision on, oldest first. Never empty.
    history: VecDeque<(i64, usize)>,
    children: Vec<Self>,
}

/// A change of one key. The key map must already reflect it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delta {
    pub(super) entries: isize,
    pub(super) live: isize,
    pub(super) main: i64,
}

/// A part of a range.
pub(super) enum Span<'a> {
    /// It has this many live keys.
    Counted(usize),
    /// Its keys must be visited.
    Unknown(Bounds<'a>),
}

impl Default for CountNode {
    fn default() -> Self {
        Self::bottom(Box::default())
    }
}

impl CountNode {
    fn bottom(start: Box<[u8]>) -> Self {
        Self { start, entries: 0, history: [(i64::MIN, 0)].into(), children: Vec::new() }
    }

    fn parent_of(children: Vec<Self>) -> Self {
        let mut parent = Self::bottom(children[0].start.clone());
        children.iter().for_each(|child| parent.absorb(child.entries, child.newest()));
        Self { children, ..parent }
    }

    /// Builds the tree of a whole map, and returns its root.
    pub(super) fn build(keys: &KeyMap<Slot>) -> Self {
        let mut level = Self::bottoms(keys, Box::default(), keys.len(), ENTRIES_MAX * 3 / 4);
        while 1 < level.len() {
            let mut nodes = core::mem::take(&mut level).into_iter();
            while 0 < nodes.len() {
                level.push(Self::parent_of(nodes.by_ref().take(CHILDREN_MAX * 3 / 4).collect()));
            }
        }
        level.pop().unwrap_or_default()
    }

    /// Divides `entries` index entries from `start` on into bottom nodes.
    fn bottoms(keys: &KeyMap<Slot>, start: Box<[u8]>, mut entries: usize, per_node: usize) -> Vec<Self> {
        let mut nodes = Vec::new();
        let mut node = Self::bottom(start.clone());
        keys.walk((Bound::Included(&start), Bound::Unbounded), |key, slot| {
            if node.entries == per_node {
                nodes.push(core::mem::replace(&mut node, Self::bottom(key.to_vec().into())));
            }
            node.absorb(1, (slot.last().main, usize::from(slot.last().kind == Kind::Put)));
            entries -= 1;
            if entries == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        nodes.push(node);
        nodes
    }

    fn newest(&self) -> (i64, usize) {
        *self.history.back().expect("a history is never empty")
    }

    /// Extends the span by entries whose number of live keys is unchanged since revision `main`.
    fn absorb(&mut self, entries: usize, (main, live): (i64, usize)) {
        let (own_main, own_live) = self.newest();
        self.entries += entries;
        self.history.clear();
        self.history.push_back((own_main.max(main), own_live + live));
    }

    /// Records a change at the root.
    pub(super) fn update(&mut self, keys: &KeyMap<Slot>, key: &[u8], delta: Delta) {
        self.update_below(keys, key, delta);
        if self.is_overfull() {
            *self = Self::parent_of(core::mem::take(self).split(keys));
        } else if self.children.len() == 1 {
            *self = self.children.remove(0);
        }
    }

    fn update_below(&mut self, keys: &KeyMap<Slot>, key: &[u8], delta: Delta) {
        self.record(delta);
        let Some(at) = self.child_of(key) else { return };
        self.children[at].update_below(keys, key, delta);
        if self.children[at].is_overfull() {
            let halves = core::mem::take(&mut self.children[at]).split(keys);
            self.children.splice(at..=at, halves);
        } else if delta.entries < 0 {
            self.merge_if_sparse(at);
            self.merge_if_sparse(at.saturating_sub(1));
        }
    }

    /// Records the tombstones at these positions of a run, all of which lie in this node's span.
    pub(super) fn on_deleted(&mut self, run: &TombstoneRun, mut positions: Range<usize>) {
        self.record(Delta { entries: 0, live: -positions.len().cast_signed(), main: run.first().main });
        while !positions.is_empty()
            && let Some(at) = self.child_of(run.key(positions.start))
        {
            let end = self.children.get(at + 1).map_or(positions.end, |next| run.position(&next.start));
            self.children[at].on_deleted(run, positions.start..end);
            positions.start = end;
        }
    }

    fn record(&mut self, delta: Delta) {
        self.entries = self.entries.strict_add_signed(delta.entries);
        if delta.live == 0 {
            return;
        }
        let (main, live) = self.newest();
        let history_max = if self.children.is_empty() { BOTTOM_HISTORY_MAX } else { INNER_HISTORY_MAX };
        if delta.main < main {
            // The index requires revision order only per key.
            self.history.clear();
        } else if delta.main == main {
            self.history.pop_back();
        } else if self.history.len() == history_max {
            self.history.pop_front();
        }
        self.history.push_back((main.max(delta.main), live.strict_add_signed(delta.live)));
    }

    fn child_of(&self, key: &[u8]) -> Option<usize> {
        self.children.partition_point(|child| *child.start <= *key).checked_sub(1)
    }

    /// The node's size and its limit.
    const fn fill(&self) -> (usize, usize) {
        if self.children.is_empty() { (self.entries, ENTRIES_MAX) } else { (self.children.len(), CHILDREN_MAX) }
    }

    const fn is_overfull(&self) -> bool {
        let (size, size_max) = self.fill();
        size_max < size
    }

    fn split(mut self, keys: &KeyMap<Slot>) -> Vec<Self> {
        if self.children.is_empty() {
            return Self::bottoms(keys, self.start, self.entries, self.entries.div_ceil(2));
        }
        let right = self.children.split_off(self.children.len() / 2);
        self.children.shrink_to_fit();
        [self.children, right].map(Self::parent_of).into()
    }

    /// Merges the child at `at` with the next one if together they are at most half full.
    fn merge_if_sparse(&mut self, at: usize) {
        let Some([left, right]) = self.children.get_mut(at..at + 2) else { return };
        let ((left_size, size_max), (right_size, _)) = (left.fill(), right.fill());
        if left_size + right_size <= size_max / 2 {
            left.absorb(right.entries, right.newest());
            left.children.append(&mut right.children);
            self.children.remove(at + 1);
        }
    }

    fn live_at(&self, at: Revision) -> Option<usize> {
        let (main, live) = self.history[self.history.partition_point(|(main, _)| *main <= at.main).checked_sub(1)?];
        // A transaction may read between its own changes.
        (Revision::end_of(main) <= at).then_some(live)
    }

    /// Visits the parts of `range` that lie in this node's span, in key order. The span ends before `end`.
    pub(super) fn visit_spans<'a, B>(
        &'a self,
        end: Option<&'a [u8]>,
        range: Bounds<'a>,
        at: Revision,
        visit: &mut impl FnMut(Span<'a>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        let is_below_upper = |key: &[u8]| RangeBounds::<[u8]>::contains(&(Bound::Unbounded, range.1), key);
        let starts_within = RangeBounds::<[u8]>::contains(&(range.0, Bound::Unbounded), &*self.start);
        let ends_within = end.map_or(range.1 == Bound::Unbounded, is_below_upper);
        if starts_within
            && ends_within
            && let Some(live) = self.live_at(at)
        {
            return visit(Span::Counted(live));
        }
        if self.children.is_empty() {
            let lower = if starts_within { Bound::Included(&*self.start) } else { range.0 };
            return visit(Span::Unknown((lower, end.filter(|_| ends_within).map_or(range.1, Bound::Excluded))));
        }
        let first = match range.0 {
            Bound::Included(key) | Bound::Excluded(key) => self.child_of(key).unwrap_or(0),
            Bound::Unbounded => 0,
        };
        let children = self.children.iter().enumerate().skip(first);
        children.take_while(|(_, child)| is_below_upper(&child.start)).try_for_each(|(position, child)| {
            child.visit_spans(self.children.get(position + 1).map(|next| &*next.start).or(end), range, at, visit)
        })
    }
}
