//! Bulk loading of the key index at startup.
//!
//! Rows arrive in revision order, so their keys are in random order, and inserting them one by one would search a large
//! tree for each. Instead, a bounded batch of rows is buffered, sorted by key and merged into the leaves sequentially.
//! Invariant: the result is the same as calling [`KeyIndex::restore`] on each row.

use alloc::vec::Vec;

use super::key_map::common_prefix_len;
use super::{BadRow, Change, CountNode, KeyIndex, Kind, RowMetadata, Slot};
use crate::ids::Revision;

/// Maximum bytes of buffered keys.
const KEY_BYTES_MAX: usize = 32 << 20;
/// If the map is more than this many times larger than the batch, inserting each row is cheaper than a full merge.
const MERGE_RATIO_MAX: usize = 64;

/// Each merge traverses the whole map, so batches grow to the map's size divided by this. Otherwise startup time would
/// be quadratic in the number of keys.
const BATCH_DIVISOR: usize = 8;

/// Rows or keys processed between yields: a tenth of a millisecond of work, or a small multiple of that.
const ROWS_PER_YIELD: usize = 512;

/// Builds a key index from rows.
#[derive(Debug)]
pub struct IndexLoader {
    index: KeyIndex,
    rows: Vec<BufferedRow>,
    /// The keys of `rows`, concatenated.
    keys: Vec<u8>,
    rows_max: usize,
    bytes_max: usize,
    on_yield: fn(),
}

#[derive(Debug)]
struct BufferedRow {
    change: Change,
    created: i64,
    version: i64,
    /// The offset and length of the key in `keys`.
    start: u32,
    length: u32,
}

/// A row that cannot be part of any history, with its revision.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MisplacedRow {
    pub at: Revision,
    pub reason: BadRow,
}

impl Default for IndexLoader {
    fn default() -> Self {
        Self::with_batch_size(Self::ROWS_MAX)
    }
}

impl IndexLoader {
    /// The default batch size: about 10 MB of temporary memory, including the sort order. Larger batches would be
    /// faster, but the allocator retains freed memory for a while.
    pub const ROWS_MAX: usize = 1 << 17;

    /// Buffers `rows_max` rows per merge, or more once the index is much larger.
    #[must_use]
    pub fn with_batch_size(rows_max: usize) -> Self {
        assert!(0 < rows_max && rows_max <= Self::ROWS_MAX, "the batch size must be positive and at most ROWS_MAX");
        Self {
            index: KeyIndex::default(),
            rows: Vec::new(),
            keys: Vec::new(),
            rows_max,
            bytes_max: usize::MAX,
            on_yield: || (),
        }
    }

    /// Limits the temporary memory of a batch, at the cost of more merges.
    #[must_use]
    pub fn with_bytes_max(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Adds the rows to `index`, which has all earlier ones.
    #[must_use]
    pub fn extending(self, index: KeyIndex) -> Self {
        Self { index, ..self }
    }

    /// Makes the loader call `on_yield` every few hundred rows. This does not affect the result.
    #[must_use]
    pub fn with_yield(self, on_yield: fn()) -> Self {
        Self { on_yield, ..self }
    }

    /// Adds the next row. Rows must be in revision order.
    ///
    /// # Errors
    /// This row or a previously buffered one is corrupt.
    pub fn add(&mut self, at: Revision, row: RowMetadata<'_>) -> Result<(), MisplacedRow> {
        let (key, kind, created, version) = match row {
            RowMetadata::Put { key, created, version } => (key, Kind::Put, created, version),
            RowMetadata::Tombstone { key } => (key, Kind::Tombstone, 0, 0),
        };
        let change = Change::new(at, kind).ok_or(MisplacedRow { at, reason: BadRow::BadRevision })?;
        if self.rows.len() == self.rows_max.max(self.index.indexed() / BATCH_DIVISOR)
            || self.bytes_max < self.keys.len() + self.rows.len() * size_of::<(BufferedRow, SortEntry)>()
            || KEY_BYTES_MAX < self.keys.len() + key.len()
        {
            self.flush()?;
        }
        let (Ok(start), Ok(length)) = (u32::try_from(self.keys.len()), u32::try_from(key.len())) else {
            unreachable!("a key is shorter than its row");
        };
        self.keys.extend_from_slice(key);
        self.rows.push(BufferedRow { change, created, version, start, length });
        if self.rows.len().is_multiple_of(ROWS_PER_YIELD) {
            (self.on_yield)();
        }
        Ok(())
    }

    /// Merges the remaining rows and returns the index.
    ///
    /// # Errors
    /// A buffered row is corrupt.
    pub fn finish(mut self) -> Result<KeyIndex, MisplacedRow> {
        self.flush()?;
        self.index.counts = CountNode::build(&self.index.keys);
        Ok(self.index)
    }

    fn flush(&mut self) -> Result<(), MisplacedRow> {
        let Self { index, rows, keys, on_yield, .. } = self;
        let order = sort_by_key(rows, keys);
        if rows.len() * MERGE_RATIO_MAX < index.keys.len() {
            for entry in order {
                let row = &rows[entry.row as usize];
                index.restore_uncounted(row.change.at(), row.metadata(keys)).map_err(|reason| row.misplaced(reason))?;
            }
        } else {
            merge(index, rows, keys, &order, *on_yield)?;
        }
        rows.clear();
        keys.clear();
        Ok(())
    }
}

impl BufferedRow {
    fn key<'a>(&self, keys: &'a [u8]) -> &'a [u8] {
        let start = self.start as usize;
        &keys[start..start + self.length as usize]
    }

    fn metadata<'a>(&self, keys: &'a [u8]) -> RowMetadata<'a> {
        let key = self.key(keys);
        match self.change.kind {
            Kind::Put => RowMetadata::Put { key, created: self.created, version: self.version },
            Kind::Tombstone => RowMetadata::Tombstone { key },
        }
    }

    fn misplaced(&self, reason: BadRow) -> MisplacedRow {
        MisplacedRow { at: self.change.at(), reason }
    }
}

/// The sort key of a buffered row.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct SortEntry {
    /// The eight bytes after the prefix common to all keys. This nearly always orders two keys without reading them.
    prefix: u64,
    row: u32,
}

/// Sorts the rows by key. Rows with the same key keep their order.
fn sort_by_key(rows: &[BufferedRow], keys: &[u8]) -> Vec<SortEntry> {
    let shared = shared_prefix_len(rows, keys);
    let numbered = (0_u32..).zip(rows);
    let mut order: Vec<SortEntry> =
        numbered.map(|(row, buffered)| SortEntry { prefix: prefix(&buffered.key(keys)[shared..]), row }).collect();
    order.sort_unstable();
    let key = |entry: &SortEntry| rows[entry.row as usize].key(keys);
    for ties in order.chunk_by_mut(|a, b| a.prefix == b.prefix) {
        if 1 < ties.len() {
            ties.sort_unstable_by(|a, b| key(a).cmp(key(b)).then(a.row.cmp(&b.row)));
        }
    }
    order
}

/// The length of the prefix common to all keys.
fn shared_prefix_len(rows: &[BufferedRow], keys: &[u8]) -> usize {
    let Some(first) = rows.first().map(|row| row.key(keys)) else { return 0 };
    let mut shared = first.len();
    for key in rows.iter().map(|row| row.key(keys)) {
        if !key.starts_with(&first[..shared]) {
            shared = common_prefix_len(first, key);
        }
    }
    shared
}

/// The first eight bytes as a big-endian integer. If two such integers differ, the smaller belongs to the smaller key.
fn prefix(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let length = key.len().min(8);
    bytes[..length].copy_from_slice(&key[..length]);
    u64::from_be_bytes(bytes)
}

/// Merges the sorted rows into the map in one pass.
fn merge(
    index: &mut KeyIndex,
    rows: &[BufferedRow],
    keys: &[u8],
    order: &[SortEntry],
    on_yield: fn(),
) -> Result<(), MisplacedRow> {
    let row = |entry: &SortEntry| &rows[entry.row as usize];
    let is_same_key = |a: &SortEntry, b: &SortEntry| a.prefix == b.prefix && row(a).key(keys) == row(b).key(keys);
    let live = &mut index.live;
    let items = order.chunk_by(is_same_key).map(|group| (row(&group[0]).key(keys), group));
    let mut merged = 0_usize;
    index.keys.merge_sorted(items, |existing, group| {
        merged += 1;
        if merged.is_multiple_of(ROWS_PER_YIELD) {
            on_yield();
        }
        let first = row(&group[0]);
        let (mut new_slot, later) = match existing {
            Some(_) => (None, group),
            None => {
                *live += usize::from(first.change.kind == Kind::Put);
                (Some(Slot::first(first.change, first.metadata(keys))), &group[1..])
            }
        };
        let Some(slot) = existing.or(new_slot.as_mut()) else { unreachable!("the slot is either existing or new") };
        for row in later.iter().map(row) {
            let was_live = slot.last().kind == Kind::Put;
            slot.restore(row.change).map_err(|reason| row.misplaced(reason))?;
            *live = *live + usize::from(slot.last().kind == Kind::Put) - usize::from(was_live);
        }
        Ok(new_slot)
    })
}
