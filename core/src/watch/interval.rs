//! An interval tree of key ranges: an AVL tree ordered by start and end, in which each node stores the maximum end of
//! its subtree.
//!
//! Finding the ranges that contain a key costs the depth of the tree plus the number of matches, however many other
//! ranges there are. The tree is height-balanced rather than randomized, because the engine has no RNG and a client
//! must not be able to force a degenerate shape.

use alloc::vec::Vec;
use core::cmp::Ordering;

use bytes::Bytes;

use crate::mvcc::key_range::{KeyRange, KeyRangeEnd};

/// An index into the node arena. Zero means no node.
type NodeId = usize;
const NONE: NodeId = 0;

/// A map from key ranges to values.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Intervals {
    /// Index zero is an unused sentinel.
    nodes: Vec<Node>,
    free: Vec<NodeId>,
    root: NodeId,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct Node {
    start: Bytes,
    end: End,
    /// The maximum end in this subtree.
    max_end: End,
    value: u64,
    left: NodeId,
    right: NodeId,
    height: u32,
}

/// The end of a range. `Open` is greater than every key.
#[derive(Clone, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
enum End {
    Before(Bytes),
    #[default]
    Open,
}

impl Default for Intervals {
    fn default() -> Self {
        let sentinel = Node { end: End::Before(Bytes::new()), max_end: End::Before(Bytes::new()), ..Node::default() };
        Self { nodes: [sentinel].into(), free: Vec::new(), root: NONE }
    }
}

fn end_of(range: &KeyRange) -> End {
    match &range.end {
        KeyRangeEnd::One => unreachable!("single keys are not stored in the interval tree"),
        KeyRangeEnd::Before(end) => End::Before(end.clone()),
        KeyRangeEnd::Open => End::Open,
    }
}

impl Intervals {
    /// The value of exactly this range.
    #[must_use]
    pub fn get(&self, range: &KeyRange) -> Option<u64> {
        let end = end_of(range);
        let mut at = self.root;
        while at != NONE {
            let node = &self.nodes[at];
            at = match (&range.key, &end).cmp(&(&node.start, &node.end)) {
                Ordering::Equal => return Some(node.value),
                Ordering::Less => node.left,
                Ordering::Greater => node.right,
            };
        }
        None
    }

    /// Inserts a range that must not be present.
    pub fn insert(&mut self, range: &KeyRange, value: u64) {
        let end = end_of(range);
        let node = Node { start: range.key.clone(), max_end: end.clone(), end, value, height: 1, ..Node::default() };
        let id = match self.free.pop() {
            Some(id) => {
                self.nodes[id] = node;
                id
            }
            None => {
                self.nodes.push(node);
                self.nodes.len() - 1
            }
        };
        self.root = self.insert_at(self.root, id);
    }

    /// Removes a range that must be present.
    pub fn remove(&mut self, range: &KeyRange) {
        let end = end_of(range);
        self.root = self.remove_at(self.root, &range.key, &end);
    }

    /// Calls `visit` with the value of every range that contains `key`, in range order.
    pub fn stab(&self, key: &[u8], visit: &mut impl FnMut(u64)) {
        self.stab_at(self.root, key, visit);
    }

    fn stab_at(&self, at: NodeId, key: &[u8], visit: &mut impl FnMut(u64)) {
        let node = &self.nodes[at];
        if at == NONE || !node.max_end.is_beyond(key) {
            return;
        }
        self.stab_at(node.left, key, visit);
        if node.start <= key {
            if node.end.is_beyond(key) {
                visit(node.value);
            }
            self.stab_at(node.right, key, visit);
        }
    }

    fn insert_at(&mut self, at: NodeId, new: NodeId) -> NodeId {
        if at == NONE {
            return new;
        }
        match self.compare(new, at) {
            Ordering::Less => self.nodes[at].left = self.insert_at(self.nodes[at].left, new),
            Ordering::Greater => self.nodes[at].right = self.insert_at(self.nodes[at].right, new),
            Ordering::Equal => unreachable!("a range is inserted only once"),
        }
        self.balance(at)
    }

    fn remove_at(&mut self, at: NodeId, start: &Bytes, end: &End) -> NodeId {
        assert!(at != NONE, "the removed range must be present");
        let Node { left, right, .. } = self.nodes[at];
        match (start, end).cmp(&(&self.nodes[at].start, &self.nodes[at].end)) {
            Ordering::Less => self.nodes[at].left = self.remove_at(left, start, end),
            Ordering::Greater => self.nodes[at].right = self.remove_at(right, start, end),
            Ordering::Equal => {
                self.nodes[at] = Node::default();
                self.free.push(at);
                if left == NONE || right == NONE {
                    return left + right;
                }
                let (rest, first) = self.take_first(right);
                (self.nodes[first].left, self.nodes[first].right) = (left, rest);
                return self.balance(first);
            }
        }
        self.balance(at)
    }

    /// Detaches the minimum node of a subtree. Returns the remaining subtree and that node.
    fn take_first(&mut self, at: NodeId) -> (NodeId, NodeId) {
        if self.nodes[at].left == NONE {
            return (self.nodes[at].right, at);
        }
        let (rest, first) = self.take_first(self.nodes[at].left);
        self.nodes[at].left = rest;
        (self.balance(at), first)
    }

    fn compare(&self, a: NodeId, b: NodeId) -> Ordering {
        let (a, b) = (&self.nodes[a], &self.nodes[b]);
        (&a.start, &a.end).cmp(&(&b.start, &b.end))
    }

    fn height(&self, at: NodeId) -> u32 {
        if at == NONE { 0 } else { self.nodes[at].height }
    }

    /// Recomputes a node's height and maximum end from its children.
    fn update(&mut self, at: NodeId) {
        let Node { left, right, .. } = self.nodes[at];
        let height = 1 + self.height(left).max(self.height(right));
        let mut max_end = &self.nodes[at].end;
        for child in [left, right] {
            if child != NONE {
                max_end = max_end.max(&self.nodes[child].max_end);
            }
        }
        let max_end = max_end.clone();
        let node = &mut self.nodes[at];
        (node.height, node.max_end) = (height, max_end);
    }

    /// Restores the balance of a node whose children are balanced. Returns the root of the subtree.
    fn balance(&mut self, at: NodeId) -> NodeId {
        self.update(at);
        let Node { left, right, .. } = self.nodes[at];
        if self.height(left) > self.height(right) + 1 {
            let Node { left: outer, right: inner, .. } = self.nodes[left];
            if self.height(inner) > self.height(outer) {
                self.nodes[at].left = self.rotate_left(left);
            }
            return self.rotate_right(at);
        }
        if self.height(right) > self.height(left) + 1 {
            let Node { left: inner, right: outer, .. } = self.nodes[right];
            if self.height(inner) > self.height(outer) {
                self.nodes[at].right = self.rotate_right(right);
            }
            return self.rotate_left(at);
        }
        at
    }

    fn rotate_left(&mut self, at: NodeId) -> NodeId {
        let top = self.nodes[at].right;
        self.nodes[at].right = self.nodes[top].left;
        self.nodes[top].left = at;
        self.update(at);
        self.update(top);
        top
    }

    fn rotate_right(&mut self, at: NodeId) -> NodeId {
        let top = self.nodes[at].left;
        self.nodes[at].left = self.nodes[top].right;
        self.nodes[top].right = at;
        self.update(at);
        self.update(top);
        top
    }

    /// The depth, for tests.
    #[must_use]
    pub fn depth(&self) -> u32 {
        self.height(self.root)
    }
}

impl End {
    fn is_beyond(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_ref(),
            Self::Open => true,
        }
    }
}
