//! The layout of a bbolt page: a header, an array of elements, and the key and value bytes that they point to.
//!
//! Invariant: for any input, a returned element lies within its page.

use bytes::Bytes;

/// Size of a page header.
pub const HEADER_BYTES: usize = 16;
/// Size of a branch or leaf element.
pub const ELEMENT_BYTES: usize = 16;
/// Page flag: the page holds keys and child page IDs.
pub const BRANCH: u16 = 0x01;
/// Page flag: the page holds keys and values.
pub const LEAF: u16 = 0x02;
/// Page flag: the page holds a meta record.
pub const META: u16 = 0x04;
/// Leaf element flag: the value is a bucket.
pub const BUCKET: u32 = 0x01;

/// A page's header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Header {
    /// The page ID; zero for an inline page.
    pub pgid: u64,
    /// The page type.
    pub flags: u16,
    /// Number of elements.
    pub count: u16,
    /// Number of overflow pages that follow this page.
    pub overflow: u32,
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at.checked_add(4)?)?.try_into().ok()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at.checked_add(8)?)?.try_into().ok()?))
}

impl Header {
    /// Reads the header of a page.
    #[must_use]
    pub fn parse(page: &[u8]) -> Option<Self> {
        let word = u32_at(page, 8)?;
        let [flags_low, flags_high, count_low, count_high] = word.to_le_bytes();
        Some(Self {
            pgid: u64_at(page, 0)?,
            flags: u16::from_le_bytes([flags_low, flags_high]),
            count: u16::from_le_bytes([count_low, count_high]),
            overflow: u32_at(page, 12)?,
        })
    }

    /// Encodes the header in little-endian byte order.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&self.pgid.to_le_bytes());
        bytes[8..10].copy_from_slice(&self.flags.to_le_bytes());
        bytes[10..12].copy_from_slice(&self.count.to_le_bytes());
        bytes[12..].copy_from_slice(&self.overflow.to_le_bytes());
        bytes
    }
}

/// A branch element: a separator key and its child page.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BranchElement {
    /// The first key in the child's subtree.
    pub key: Bytes,
    /// The child's page ID.
    pub child: u64,
}

/// A leaf element: one key and value.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LeafElement {
    /// Whether the value is a bucket.
    pub is_bucket: bool,
    pub key: Bytes,
    pub value: Bytes,
}

/// Returns `len` bytes at `position`, which is relative to the element at offset `at`. `None` if they exceed the page.
fn element_bytes(page: &Bytes, at: usize, position: u32, len: u32) -> Option<Bytes> {
    let start = at.checked_add(position as usize)?;
    let end = start.checked_add(len as usize)?;
    if end <= page.len() { Some(page.slice(start..end)) } else { None }
}

/// Decodes the element at `index` of a branch page.
#[must_use]
pub fn branch_element(page: &Bytes, index: usize) -> Option<BranchElement> {
    let at = HEADER_BYTES + index * ELEMENT_BYTES;
    let position = u32_at(page, at)?;
    let key_len = u32_at(page, at + 4)?;
    Some(BranchElement { key: element_bytes(page, at, position, key_len)?, child: u64_at(page, at + 8)? })
}

/// Decodes the element at `index` of a leaf page.
#[must_use]
pub fn leaf_element(page: &Bytes, index: usize) -> Option<LeafElement> {
    let at = HEADER_BYTES + index * ELEMENT_BYTES;
    let flags = u32_at(page, at)?;
    let position = u32_at(page, at + 4)?;
    let (key_len, value_len) = (u32_at(page, at + 8)?, u32_at(page, at + 12)?);
    let key = element_bytes(page, at, position, key_len)?;
    let value = element_bytes(page, at, position.checked_add(key_len)?, value_len)?;
    Some(LeafElement { is_bucket: flags & BUCKET != 0, key, value })
}
