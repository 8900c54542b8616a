//! Splits a large history row into LMDB entries that fill their pages.
//!
//! LMDB would round the row up to whole pages, and would need them to be adjacent, so a file with scattered free pages
//! would keep growing. Here each full page is an entry of its own, and the remainder shares leaf pages with other rows.
//! The first part is stored under the row's key. The *fragments* follow it directly in key order.
//!
//! Readers concatenate whatever fragments they find, so only the maximum size is part of the format. A lost
//! fragment fails the row's checksum.

use std::borrow::Cow;

use super::compression::DESCRIPTOR_BYTES;
use super::row::{self, HEADER_BYTES};
use super::{Format, RawEntry};
use crate::fault::Fault;
use crate::store::buckets::{Bucket, REVISION_BYTES};

const MARK: u8 = b'+';
const KEY_BYTES: usize = REVISION_BYTES + 1 + 4;
/// The capacity of a 4 KiB overflow page.
const PAGE_BYTES: usize = 4_080;
/// Eight fragments of this size fill a leaf page.
const SMALL_BYTES: usize = 478;
/// Three rows of this size fill a leaf page. Larger ones could leave a third of it empty.
const UNSPLIT_BYTES_MAX: usize = 1_332;
/// A larger remainder gets its own page, which a compaction frees completely.
const REMAINDER_BYTES_MAX: usize = PAGE_BYTES * 3 / 4;
/// A delete reads only the first part, and needs this much.
const FIRST_BYTES_MIN: usize = HEADER_BYTES + DESCRIPTOR_BYTES;

/// Whether a row of this size is split.
pub(super) fn is_needed(bucket: Bucket, key: &[u8], stored_bytes: usize) -> bool {
    bucket == Bucket::Key && key.len() == REVISION_BYTES && UNSPLIT_BYTES_MAX < stored_bytes
}

/// The first part of a row that [`is_needed`] selects, and its fragments.
pub(super) fn split(stored: &[u8]) -> (&[u8], impl Iterator<Item = &[u8]>) {
    let remainder = (stored.len() - FIRST_BYTES_MIN) % PAGE_BYTES;
    let (small, pages) =
        stored.split_at(FIRST_BYTES_MIN + if remainder <= REMAINDER_BYTES_MAX { remainder } else { 0 });
    let (first, small) = small.split_at(small.len().min(SMALL_BYTES));
    (first, small.chunks(SMALL_BYTES).chain(pages.chunks(PAGE_BYTES)))
}

/// The keys of a row's fragments, in order and without end. Empty for a key that cannot have any.
pub(super) fn keys(row_key: &[u8]) -> impl Iterator<Item = [u8; KEY_BYTES]> {
    (0..u32::MAX).take_while(|_| row_key.len() == REVISION_BYTES).map(|number| {
        let mut key = [MARK; KEY_BYTES];
        key[..REVISION_BYTES].copy_from_slice(row_key);
        key[REVISION_BYTES + 1..].copy_from_slice(&number.to_be_bytes());
        key
    })
}

/// The key of the row that a fragment belongs to, or `None` if this is not a fragment's key.
pub(crate) fn owner(bucket: Bucket, key: &[u8]) -> Option<&[u8]> {
    (bucket == Bucket::Key && key.len() == KEY_BYTES && key[REVISION_BYTES] == MARK).then(|| &key[..REVISION_BYTES])
}

/// Turns entries into rows. A fragment without its row passes as a row, which then fails its checksum.
pub(super) fn join<'a>(
    format: Format,
    bucket: Bucket,
    entries: impl Iterator<Item = Result<RawEntry<'a>, Fault>>,
) -> impl Iterator<Item = Result<(&'a [u8], Cow<'a, [u8]>), Fault>> {
    let mut entries = entries.peekable();
    let mut parts = Vec::new();
    std::iter::from_fn(move || {
        Some(entries.next()?.and_then(|(key, first)| {
            if format == Format::V1 || !row::is_fragmented(first) {
                return Ok((key, Cow::Borrowed(first)));
            }
            parts.clear();
            parts.push(first);
            while let Some(entry) =
                entries.next_if(|entry| !entry.as_ref().is_ok_and(|(next, _)| owner(bucket, next) != Some(key)))
            {
                parts.push(entry?.1);
            }
            // A corrupt page can claim any length.
            if parts.iter().any(|part| PAGE_BYTES < part.len()) {
                return Err(row::corrupt(bucket, key, "a fragment is larger than a page"));
            }
            Ok((key, Cow::Owned(parts.concat())))
        }))
    })
}
