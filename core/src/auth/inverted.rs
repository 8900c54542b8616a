//! Reproduces etcd's permission check for inverted and empty ranges (`end <= begin`).
//!
//! Such a range contains no key, but a transaction that includes one is rejected or applied as a whole, so all members
//! must agree. etcd searches an interval tree for a permission that contains the first key, and the search skips some
//! nodes if the range is inverted. The result depends on the shape of the tree, so this module builds the same one: a
//! CLRS red-black tree, filled in the order of roles and permissions.

use alloc::boxed::Box;

use super::ranges::{End, Range};

type Tree<'a> = Option<Box<Node<'a>>>;

const LEFT: usize = 0;

#[derive(Debug)]
struct Node<'a> {
    range: Range<'a>,
    is_red: bool,
    /// Left and right.
    children: [Tree<'a>; 2],
}

/// Whether etcd's search finds the first key of an inverted range in `permitted`, which is in the order of roles and
/// permissions.
pub(super) fn is_allowed<'a>(permitted: impl Iterator<Item = Range<'a>>, begin: &[u8], end: &[u8]) -> bool {
    let mut tree = None;
    for range in permitted {
        let mut root = insert(tree, range);
        root.is_red = false;
        tree = Some(root);
    }
    search(&tree, begin, end)
}

fn insert<'a>(tree: Tree<'a>, range: Range<'a>) -> Box<Node<'a>> {
    let Some(mut node) = tree else { return Box::new(Node { range, is_red: true, children: [None, None] }) };
    let side = usize::from((node.range.begin, node.range.end) <= (range.begin, range.end));
    node.children[side] = Some(insert(node.children[side].take(), range));
    balance(node, side)
}

/// Fixes two consecutive red nodes below `node`, the upper of which is its child on `side`.
fn balance(mut node: Box<Node<'_>>, side: usize) -> Box<Node<'_>> {
    let other = 1 - side;
    let Some(parent) = node.children[side].take_if(|parent| parent.is_red && parent.children.iter().any(is_red)) else {
        return node;
    };
    if is_red(&node.children[other]) {
        node.is_red = true;
        node.children[side] = Some(parent);
        for child in node.children.iter_mut().flatten() {
            child.is_red = false;
        }
        return node;
    }
    let mut top = if is_red(&parent.children[other]) { rotate_up(parent, other) } else { parent };
    (top.is_red, node.is_red) = (false, true);
    node.children[side] = Some(top);
    rotate_up(node, side)
}

fn is_red(tree: &Tree<'_>) -> bool {
    tree.as_ref().is_some_and(|node| node.is_red)
}

/// Rotates the subtree so that the child on `side` becomes its root.
fn rotate_up(mut node: Box<Node<'_>>, side: usize) -> Box<Node<'_>> {
    let mut top = node.children[side].take().expect("the red child exists");
    node.children[side] = top.children[1 - side].take();
    top.children[1 - side] = Some(node);
    top
}

fn search(tree: &Tree<'_>, begin: &[u8], end: &[u8]) -> bool {
    let Some(node) = tree else { return false };
    if begin < node.range.begin {
        return search(&node.children[LEFT], begin, end);
    }
    let is_before = |range_end| End::Before(begin) < range_end;
    // Past this node's range, the search continues only if the query overlaps the span from the node's start to the
    // maximum end in its subtree.
    is_before(node.range.end)
        || is_before(max_end(node))
            && node.range.begin < end
            && node.children.iter().any(|child| search(child, begin, end))
}

fn max_end<'a>(node: &Node<'a>) -> End<'a> {
    node.children.iter().flatten().map(|child| max_end(child)).fold(node.range.end, Ord::max)
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    /// The checksum of etcd's own results. `TestInvertedRanges` in `tests/conformance/internal/refusals` computes it
    /// with etcd's interval tree.
    const ETCD_CHECKSUM: u32 = 2_305_727_922;

    #[test]
    fn inverted_range_checks_match_etcd() {
        const KEYS: [[u8; 1]; 40] = {
            let mut keys = [[0]; 40];
            let mut key = 0;
            while key < 40 {
                keys[key as usize] = [key + 1];
                key += 1;
            }
            keys
        };
        let mut state = 1_u64;
        let mut random_below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).expect("31 bits") % bound
        };
        let mut checksum = 0_u32;
        for _ in 0..300 {
            let count = 1 + random_below(20);
            let permitted: Vec<Range<'_>> = (0..count)
                .map(|_| {
                    let begin = random_below(30);
                    Range::new(&KEYS[begin], &KEYS[begin + 1 + random_below(8)])
                })
                .collect();
            for (index, begin) in KEYS[..30].iter().enumerate() {
                for end in &KEYS[..=index] {
                    let is_allowed = is_allowed(permitted.iter().copied(), begin, end);
                    checksum = checksum.wrapping_mul(31).wrapping_add(is_allowed.into());
                }
            }
        }
        assert_eq!(checksum, ETCD_CHECKSUM);
    }
}
