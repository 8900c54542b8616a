//! The header that precedes each value in format 2. `docs/reference/store-format.md` specifies it.

use std::borrow::Cow;

use twox_hash::XxHash3_64;

use super::compression::{self, Compressor};
use super::fragment;
use crate::fault::Fault;
use crate::store::buckets::{Bucket, RevisionKey, RowHead};

pub const HEADER_BYTES: usize = 16;
const ENCODING_OFFSET: usize = 8;
/// The bits of the encoding. With neither, the value follows the header unchanged.
const COMPRESSED: u8 = 1;
const FRAGMENTED: u8 = 2;
/// Longer keys are truncated in messages.
const DISPLAY_BYTES_MAX: usize = 64;

/// Identifies the row that was appended before this one, so that a scan notices a missing row.
pub(super) type Link = [u8; 3];

/// A row as it was read, not yet verified.
#[derive(Clone, Debug)]
pub struct StoredRow<'a> {
    pub checksum: u64,
    encoding: u8,
    pub(super) link: Link,
    identity: [u8; 4],
    /// Decompressed.
    pub value: Cow<'a, [u8]>,
}

impl<'a> StoredRow<'a> {
    /// Decodes a row whose fragments are joined. `None` if its header is invalid.
    #[must_use]
    pub fn parse(stored: &'a [u8]) -> Option<Self> {
        let (checksum, rest) = stored.split_first_chunk()?;
        let (encoding, rest) = rest.split_first()?;
        let (link, rest) = rest.split_first_chunk()?;
        let (identity, value) = rest.split_first_chunk()?;
        let checksum = u64::from_be_bytes(*checksum);
        let value = if encoding & COMPRESSED == 0 { value.into() } else { compression::decompress(value)?.into() };
        Some(Self { checksum, encoding: *encoding, link: *link, identity: *identity, value })
    }

    #[must_use]
    pub fn is_intact(&self, bucket: Bucket, key: &[u8]) -> bool {
        self.encoding & !(COMPRESSED | FRAGMENTED) == 0 && self.checksum == checksum(bucket, key, &self.value)
    }

    /// The fields of a history row that the key index needs, if they are intact. The value may still be corrupt.
    #[must_use]
    pub fn intact_head(&self, key: &[u8]) -> Option<RowHead<'_>> {
        RowHead::read(&self.value).filter(|head| self.identity == identity(key, head))
    }
}

/// The checksum of a row. It covers the table and the key, so a misdirected write fails it.
#[must_use]
pub fn checksum(bucket: Bucket, key: &[u8], value: &[u8]) -> u64 {
    // A seed is free only for short inputs, so the value is hashed without one.
    XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(value).wrapping_add(bucket.position() as u64), key)
}

pub(super) fn link_to(key: &[u8]) -> Link {
    let [link @ .., _, _, _, _, _] = XxHash3_64::oneshot(key).to_be_bytes();
    link
}

/// The link in the first part of a row.
pub(super) fn link_of(stored: &[u8]) -> Option<Link> {
    stored.get(ENCODING_OFFSET + 1..)?.first_chunk().copied()
}

fn identity(key: &[u8], head: &RowHead<'_>) -> [u8; 4] {
    let seed = XxHash3_64::oneshot(head.key) ^ head.created.cast_unsigned() ^ head.version.cast_unsigned().swap_bytes();
    let [identity @ .., _, _, _, _] = XxHash3_64::oneshot_with_seed(seed, key).to_be_bytes();
    identity
}

fn has_encoding(stored: &[u8], bit: u8) -> bool {
    stored.get(ENCODING_OFFSET).is_some_and(|encoding| encoding & bit != 0)
}

/// Whether fragments follow this first part of a row.
pub(crate) fn is_fragmented(stored: &[u8]) -> bool {
    has_encoding(stored, FRAGMENTED)
}

/// What a row contributes to the summary.
pub(super) struct Contribution {
    pub(super) checksum: u64,
    pub(super) saved_bytes: u64,
}

impl Contribution {
    /// Reads the first part of a row, without decoding its value.
    pub(super) fn of(stored: &[u8]) -> Option<Self> {
        let checksum = u64::from_be_bytes(*stored.first_chunk()?);
        let body = stored.get(HEADER_BYTES..)?;
        let saved_bytes = if has_encoding(stored, COMPRESSED) { compression::saved_bytes(body) } else { 0 };
        Some(Self { checksum, saved_bytes })
    }
}

/// Builds the stored form of rows, reusing its buffers.
#[derive(Default)]
pub(super) struct RowEncoder {
    compressor: Compressor,
    stored: Vec<u8>,
}

impl RowEncoder {
    /// The caller splits the result if it [`is_fragmented`].
    pub(super) fn encode(&mut self, bucket: Bucket, key: &[u8], link: Link, value: &[u8]) -> &[u8] {
        let Self { compressor, stored } = self;
        let head = if bucket == Bucket::Key { RowHead::read(value) } else { None };
        stored.clear();
        stored.extend(checksum(bucket, key, value).to_be_bytes());
        stored.push(0);
        stored.extend(link);
        stored.extend(head.map(|head| identity(key, &head)).unwrap_or_default());
        if head.is_some() && compressor.compress(value, stored) {
            stored[ENCODING_OFFSET] |= COMPRESSED;
        } else {
            stored.extend_from_slice(value);
        }
        if fragment::is_needed(bucket, key, stored.len()) {
            stored[ENCODING_OFFSET] |= FRAGMENTED;
        }
        stored
    }
}

/// Names a row for the operator.
#[must_use]
pub fn describe(bucket: Bucket, key: &[u8]) -> String {
    match RevisionKey::parse(key).filter(|_| bucket == Bucket::Key) {
        Some((revision, _)) => format!("table key, revision {}_{}", revision.main, revision.sub),
        None => format!("table {}, row {}", bucket.name(), key[..key.len().min(DISPLAY_BYTES_MAX)].escape_ascii()),
    }
}

pub(super) fn corrupt(bucket: Bucket, key: &[u8], cause: &str) -> Fault {
    Fault::store_corrupt(format!("{}: {cause}", describe(bucket, key)))
}
