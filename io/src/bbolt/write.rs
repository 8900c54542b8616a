//! Writes a bbolt file in one pass from sorted buckets and rows.
//!
//! Trees are built bottom-up: a full leaf is written, its first key is added to the parent branch, and so on. Only one
//! page per level is in memory, whatever the file size. Pages accumulate in a buffer, which the caller drains and
//! writes sequentially. The meta pages are produced last and belong at the start of the file.
//!
//! Invariant: the file becomes valid only when its meta pages are written.

use super::page::{BRANCH, BUCKET, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF};
use super::{META_BYTES, Meta};

/// The page size, the same as on most machines that run etcd.
pub const PAGE_BYTES: usize = 4096;
/// The fill threshold at which a new page starts: bbolt's 90% for sequential inserts.
const FILL_BYTES: usize = PAGE_BYTES / 10 * 9;
/// A bucket up to this size is stored inline in its element.
const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;
/// The first page after the two meta pages.
const FIRST_PAGE: u64 = 2;
/// The size of the two meta pages, and so the offset of the first data page.
pub const METAS_BYTES: u64 = FIRST_PAGE * PAGE_BYTES as u64;

/// Builds a bbolt file incrementally.
#[derive(Debug)]
pub struct Writer {
    /// Complete pages that the caller has not taken yet.
    out: Vec<u8>,
    /// The file offset of `out`.
    offset: u64,
    next_page: u64,
    buckets: Vec<(Vec<u8>, Vec<u8>)>,
    tree: Option<Tree>,
}

/// The bucket being written.
#[derive(Debug, Default)]
struct Tree {
    name: Vec<u8>,
    leaf: Page,
    /// The open branch page of each level, lowest level first.
    branches: Vec<Page>,
    last: Option<Vec<u8>>,
}

/// A page under construction.
#[derive(Debug, Default)]
struct Page {
    elements: Vec<Element>,
    data: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Element {
    key_len: u32,
    kind: Kind,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Child(u64),
    Value { len: u32, flags: u32 },
}

/// The data needed to complete a file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Finished {
    /// The two meta pages, to be written at offset 0.
    pub metas: Vec<u8>,
    /// The total size of the file.
    pub size_bytes: u64,
}

impl Page {
    fn len(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    /// Whether an element with `bytes` of data must start a new page.
    fn is_full_for(&self, bytes: usize) -> bool {
        !self.elements.is_empty() && FILL_BYTES < self.len() + ELEMENT_BYTES + bytes
    }

    fn push(&mut self, key: &[u8], value: &[u8], flags: u32) {
        let len = u32::try_from(value.len()).expect("values are smaller than 4 GiB");
        self.add(key, Kind::Value { len, flags });
        self.data.extend_from_slice(value);
    }

    fn add(&mut self, key: &[u8], kind: Kind) {
        let key_len = u32::try_from(key.len()).expect("keys are smaller than 4 GiB");
        self.elements.push(Element { key_len, kind });
        self.data.extend_from_slice(key);
    }

    fn first_key(&self) -> Vec<u8> {
        let len = self.elements.first().map_or(0, |element| element.key_len as usize);
        self.data[..len].to_vec()
    }

    /// Appends the encoded page to `bytes`, without padding.
    fn encode(&self, pgid: u64, flags: u16, overflow: u32, bytes: &mut Vec<u8>) {
        let count = u16::try_from(self.elements.len()).expect("a page holds far fewer than 65536 elements");
        bytes.extend(Header { pgid, flags, count, overflow }.encode());
        let mut position = self.elements.len() * ELEMENT_BYTES;
        for Element { key_len, kind } in &self.elements {
            let at = u32::try_from(position).expect("a page is shorter than 4 GiB");
            let value_len = match kind {
                Kind::Child(child) => {
                    bytes.extend(at.to_le_bytes());
                    bytes.extend(key_len.to_le_bytes());
                    bytes.extend(child.to_le_bytes());
                    0
                }
                Kind::Value { len, flags } => {
                    for word in [*flags, at, *key_len, *len] {
                        bytes.extend(word.to_le_bytes());
                    }
                    *len
                }
            };
            // Positions are relative to the element itself.
            position = position + *key_len as usize + value_len as usize - ELEMENT_BYTES;
        }
        bytes.extend_from_slice(&self.data);
    }
}

impl Tree {
    fn accepts(&self, key: &[u8]) -> bool {
        !key.is_empty() && self.last.as_deref().is_none_or(|last| last < key)
    }
}

impl Default for Writer {
    fn default() -> Self {
        Self::new()
    }
}

impl Writer {
    /// Creates a writer for an empty file.
    #[must_use]
    pub const fn new() -> Self {
        Self { out: Vec::new(), offset: METAS_BYTES, next_page: FIRST_PAGE, buckets: Vec::new(), tree: None }
    }

    /// Starts a bucket. Names must be in ascending order.
    ///
    /// # Panics
    /// If the names are out of order.
    pub fn bucket(&mut self, name: &[u8]) {
        self.end_bucket();
        assert!(
            self.buckets.last().is_none_or(|(last, _)| last.as_slice() < name),
            "buckets must be in ascending order"
        );
        self.tree = Some(Tree { name: name.to_vec(), ..Tree::default() });
    }

    /// Whether `key` is a valid next key for the current bucket.
    #[must_use]
    pub fn accepts(&self, key: &[u8]) -> bool {
        self.tree.as_ref().is_some_and(|tree| tree.accepts(key))
    }

    /// Adds a row to the current bucket. Keys must be in ascending order.
    ///
    /// # Panics
    /// If the keys are out of order, or no bucket was started.
    pub fn row(&mut self, key: &[u8], value: &[u8]) {
        let mut tree = self.tree.take().expect("a bucket must be started before its rows");
        assert!(tree.accepts(key), "rows must be in ascending order");
        if tree.leaf.is_full_for(key.len() + value.len()) {
            self.end_leaf(&mut tree);
        }
        tree.leaf.push(key, value, 0);
        tree.last.get_or_insert_default().clear();
        tree.last.get_or_insert_default().extend_from_slice(key);
        self.tree = Some(tree);
    }

    /// Returns the file offset and the bytes of the pages completed since the last call.
    pub fn take(&mut self) -> (u64, Vec<u8>) {
        // The next batch will be about the same size.
        let next_buffer = Vec::with_capacity(self.out.len() + PAGE_BYTES);
        let offset = self.offset;
        let out = std::mem::replace(&mut self.out, next_buffer);
        self.offset += out.len() as u64;
        (offset, out)
    }

    /// The number of buffered bytes that have not been taken yet.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.out.len()
    }

    /// Completes the file. The caller must write the remaining pages from [`Writer::take`] before the meta pages.
    #[must_use]
    pub fn finish(&mut self) -> Finished {
        self.end_bucket();
        let mut root = Page::default();
        for (name, bucket) in std::mem::take(&mut self.buckets) {
            root.push(&name, &bucket, BUCKET);
        }
        let root = self.write(&root, LEAF);
        let meta = Meta { page_bytes: PAGE_BYTES as u32, root, high_water: self.next_page, txid: 2 };
        let older = Meta { txid: 1, ..meta };
        let metas = [meta.page(0), older.page(1)].concat();
        Finished { metas, size_bytes: self.next_page * PAGE_BYTES as u64 }
    }

    fn end_bucket(&mut self) {
        let Some(mut tree) = self.tree.take() else { return };
        let mut bucket = Vec::new();
        if tree.branches.is_empty() && tree.leaf.len() <= INLINE_BYTES_MAX {
            bucket.extend([0; 16]);
            tree.leaf.encode(0, LEAF, 0, &mut bucket);
        } else {
            let root = self.end_tree(&mut tree);
            bucket.extend(root.to_le_bytes());
            bucket.extend([0; 8]);
        }
        self.buckets.push((tree.name, bucket));
    }

    /// Writes the remaining pages of a tree bottom-up, and returns its root page ID.
    fn end_tree(&mut self, tree: &mut Tree) -> u64 {
        if !tree.leaf.elements.is_empty() || tree.branches.is_empty() {
            self.end_leaf(tree);
        }
        let mut level = 0;
        loop {
            let branch = std::mem::take(&mut tree.branches[level]);
            if level + 1 == tree.branches.len()
                && let [Element { kind: Kind::Child(child), .. }] = branch.elements.as_slice()
            {
                return *child;
            }
            let pgid = self.write(&branch, BRANCH);
            self.add_child(tree, level + 1, &branch.first_key(), pgid);
            level += 1;
        }
    }

    fn end_leaf(&mut self, tree: &mut Tree) {
        let pgid = self.write(&tree.leaf, LEAF);
        let first = tree.leaf.first_key();
        tree.leaf.elements.clear();
        tree.leaf.data.clear();
        self.add_child(tree, 0, &first, pgid);
    }

    fn add_child(&mut self, tree: &mut Tree, level: usize, key: &[u8], child: u64) {
        if level == tree.branches.len() {
            tree.branches.push(Page::default());
        }
        if tree.branches[level].is_full_for(key.len()) {
            let branch = std::mem::take(&mut tree.branches[level]);
            let pgid = self.write(&branch, BRANCH);
            self.add_child(tree, level + 1, &branch.first_key(), pgid);
        }
        tree.branches[level].add(key, Kind::Child(child));
    }

    /// Appends a page to the output buffer, and returns its newly assigned ID.
    fn write(&mut self, page: &Page, flags: u16) -> u64 {
        let pgid = self.next_page;
        let pages = page.len().div_ceil(PAGE_BYTES).max(1);
        let overflow = u32::try_from(pages - 1).expect("a page is shorter than 16 TiB");
        let end = self.out.len() + pages * PAGE_BYTES;
        page.encode(pgid, flags, overflow, &mut self.out);
        self.out.resize(end, 0);
        self.next_page += pages as u64;
        pgid
    }
}

const _: () = assert!(HEADER_BYTES + META_BYTES <= PAGE_BYTES);
