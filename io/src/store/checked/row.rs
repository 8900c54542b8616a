//! The header that precedes each value in format 2. `docs/reference/store-format.md` specifies it.

use twox_hash::XxHash3_64;

use crate::fault::Fault;
use crate::store::buckets::{Bucket, RevisionKey, RowHead};

pub const HEADER_BYTES: usize = 16;
/// The only encoding so far: the value follows unchanged.
const PLAIN: u8 = 0;
/// Longer keys are truncated in messages.
const DISPLAY_BYTES_MAX: usize = 64;

/// Identifies the row that was appended before this one, so that a scan notices a missing row.
pub(super) type Link = [u8; 3];

/// A row as it was read, not yet verified.
#[derive(Clone, Copy, Debug)]
pub struct StoredRow<'a> {
    pub checksum: u64,
    encoding: u8,
    pub(super) link: Link,
    identity: [u8; 4],
    pub value: &'a [u8],
}

impl<'a> StoredRow<'a> {
    /// `None` if the bytes are too short for a header.
    #[must_use]
    pub fn parse(stored: &'a [u8]) -> Option<Self> {
        let (checksum, rest) = stored.split_first_chunk()?;
        let (encoding, rest) = rest.split_first()?;
        let (link, rest) = rest.split_first_chunk()?;
        let (identity, value) = rest.split_first_chunk()?;
        let checksum = u64::from_be_bytes(*checksum);
        Some(Self { checksum, encoding: *encoding, link: *link, identity: *identity, value })
    }

    #[must_use]
    pub fn is_intact(&self, bucket: Bucket, key: &[u8]) -> bool {
        self.encoding == PLAIN && self.checksum == checksum(bucket, key, self.value)
    }

    /// The fields of a history row that the key index needs, if they are intact. The value may still be corrupt.
    #[must_use]
    pub fn intact_head(&self, key: &[u8]) -> Option<RowHead<'a>> {
        RowHead::read(self.value).filter(|head| self.identity == identity(key, head))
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

fn identity(key: &[u8], head: &RowHead<'_>) -> [u8; 4] {
    let seed = XxHash3_64::oneshot(head.key) ^ head.created.cast_unsigned() ^ head.version.cast_unsigned().swap_bytes();
    let [identity @ .., _, _, _, _] = XxHash3_64::oneshot_with_seed(seed, key).to_be_bytes();
    identity
}

/// Fills in the first [`HEADER_BYTES`] of `stored`, which the value follows. Returns the checksum.
pub(super) fn write_header(bucket: Bucket, key: &[u8], link: Link, stored: &mut [u8]) -> u64 {
    let (header, value) = stored.split_at_mut(HEADER_BYTES);
    let head = if bucket == Bucket::Key { RowHead::read(value) } else { None };
    let checksum = checksum(bucket, key, value);
    header[..8].copy_from_slice(&checksum.to_be_bytes());
    header[8] = PLAIN;
    header[9..12].copy_from_slice(&link);
    header[12..].copy_from_slice(&head.map(|head| identity(key, &head)).unwrap_or_default());
    checksum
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
