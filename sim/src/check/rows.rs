//! The MVCC history of all keys, decoded from the store's rows: the changes of every revision and the state at any
//! revision.
//!
//! The rows cover every revision, compacted or not, as produced by replaying the whole Raft log. They are decoded from
//! the format's rules, independently of the store's code.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use detcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::{Invariant, Violation};

/// The keyspace at one revision.
pub type State = BTreeMap<Bytes, KeyValue>;

/// A change to one key in one revision.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    Put(KeyValue),
    Delete(Bytes),
}

/// The full history of the keyspace.
#[derive(Debug, Default)]
pub struct Rows {
    /// The changes of each revision, in sub-revision order.
    pub changes: BTreeMap<i64, Vec<Change>>,
    /// The versions of each key, oldest first. `None` is a tombstone.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// Metadata of each row, in row order.
    row_infos: Vec<RowInfo>,
    checksums: PrefixCrcs,
}

/// The rows of the `key` bucket.
pub type Table = BTreeMap<Bytes, Bytes>;

const REVISION_BYTES: usize = 17;

impl Rows {
    /// Decodes the `key` bucket.
    ///
    /// # Errors
    /// A row is malformed, or a revision or sub-revision is missing.
    pub fn read(table: &Table) -> Result<Self, Violation> {
        let mut rows =
            Self { row_infos: row_infos(table), checksums: PrefixCrcs::from_table(table), ..Self::default() };
        for (key, value) in table {
            let invalid_row = |reason: &str| Violation::new(Invariant::Durability, format!("row {key:?}: {reason}"));
            let (main, sub, is_tombstone) = parse(key).ok_or_else(|| invalid_row("key is not a revision"))?;
            let kv = KeyValue::decode(value.clone()).map_err(|error| invalid_row(&error.to_string()))?;
            let changes = rows.changes.entry(main).or_default();
            if sub != changes.len() as i64 {
                return Err(invalid_row("a sub-revision is missing"));
            }
            let version = if is_tombstone { None } else { Some(kv.clone()) };
            rows.keys.entry(kv.key.clone()).or_default().push((main, version));
            changes.push(if is_tombstone { Change::Delete(kv.key) } else { Change::Put(kv) });
        }
        let is_contiguous = rows.changes.keys().zip(2..).all(|(main, expected)| *main == expected);
        if !is_contiguous {
            return Err(Violation::new(Invariant::Durability, "a revision is missing".to_owned()));
        }
        Ok(rows)
    }

    /// The newest revision.
    #[must_use]
    pub fn current(&self) -> i64 {
        self.changes.keys().last().copied().unwrap_or(1)
    }

    /// The state after `revision`.
    #[must_use]
    pub fn state(&self, revision: i64) -> State {
        let mut state = State::new();
        for (key, versions) in &self.keys {
            let newer = versions.partition_point(|(main, _)| *main <= revision);
            if let Some((_, Some(kv))) = newer.checked_sub(1).map(|last| &versions[last]) {
                state.insert(key.clone(), kv.clone());
            }
        }
        state
    }

    /// Every key that ever existed, in key order.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys()
    }

    /// The value of `key` at `revision`.
    #[must_use]
    pub fn at(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
        let versions = self.keys.get(key)?;
        let newer = versions.partition_point(|(main, _)| *main <= revision);
        versions[newer.checked_sub(1)?].1.as_ref()
    }

    /// etcd's KV hash up to `revision`, after a compaction at `compacted` (-1 if there was none).
    #[must_use]
    pub fn hash(&self, revision: i64, compacted: i64, keep_mode: KeepMode) -> u32 {
        let is_kept = |info: &RowInfo| info.is_kept_at(revision, keep_mode);
        // Rows are sorted by revision.
        let count_up_to = |revision| self.row_infos.partition_point(|info| info.main <= revision);
        let compacted_end = count_up_to(compacted.min(revision));
        let end = count_up_to(revision);
        // etcd treats a key as deleted if this same revision deleted it and put it again.
        let changes =
            self.changes.get(&revision).filter(|_| compacted < revision && matches!(keep_mode, KeepMode::Live));
        let is_put_again = |change: &&Change| matches!(change, Change::Delete(key) if self.at(key, revision).is_some());
        let put_again = changes.into_iter().flatten().filter(is_put_again).count();
        let keeps_any = self.row_infos[..end]
            .iter()
            .filter(|info| info.survives_compaction(compacted) && is_kept(info))
            .nth(put_again)
            .is_some();
        let is_hashed = |info: &RowInfo| {
            let is_boundary_tombstone = info.main == compacted && info.is_tombstone;
            info.survives_compaction(compacted) && (is_kept(info) || !keeps_any) && !is_boundary_tombstone
        };
        let hashed = (0..compacted_end).filter(|row| is_hashed(&self.row_infos[*row]));
        let crc = hashed.fold(crc32c::crc32c(BUCKET), |crc, row| crc32c::crc32c_append(crc, self.checksums.row(row)));
        // Every row after the compaction revision is hashed.
        self.checksums.append(crc, compacted_end..end)
    }

    /// The last put of `key` in `revision`, if there is one.
    #[must_use]
    pub fn last_put(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
        let changes = self.changes.get(&revision)?;
        changes.iter().rev().find_map(|change| match change {
            Change::Put(kv) if kv.key == key => Some(kv),
            _ => None,
        })
    }
}

/// The bucket whose rows are hashed.
const BUCKET: &[u8] = b"key";

/// The concatenated raw rows with prefix CRCs, so that hashing many rows does not reread all their bytes each time.
#[derive(Debug, Default)]
struct PrefixCrcs {
    bytes: Vec<u8>,
    /// Row boundaries in `bytes`: zero, then the end offset of each row.
    ends: Vec<usize>,
    /// The CRC up to each boundary.
    crcs: Vec<u32>,
}

impl PrefixCrcs {
    fn from_table(table: &Table) -> Self {
        let mut checksums = Self { bytes: Vec::new(), ends: vec![0], crcs: vec![crc32c::crc32c(BUCKET)] };
        for (row, (key, value)) in table.iter().enumerate() {
            checksums.bytes.extend_from_slice(key);
            checksums.bytes.extend_from_slice(value);
            checksums.ends.push(checksums.bytes.len());
            checksums.crcs.push(crc32c::crc32c_append(checksums.crcs[row], checksums.row(row)));
        }
        checksums
    }

    /// The bytes of one row.
    fn row(&self, row: usize) -> &[u8] {
        &self.bytes[self.ends[row]..self.ends[row + 1]]
    }

    /// Extends `crc` with the given rows.
    fn append(&self, crc: u32, rows: Range<usize>) -> u32 {
        let prefix_crc = self.crcs[rows.start];
        let bytes = self.ends[rows.end] - self.ends[rows.start];
        if bytes == 0 {
            return crc;
        }
        if crc == prefix_crc {
            return self.crcs[rows.end];
        }
        // CRC is linear: the difference of two initial values, shifted over the rows, is the difference of the results.
        crc32c::crc32c_combine(crc ^ prefix_crc, self.crcs[rows.end], bytes)
    }
}

/// Whether the set of rows kept at a revision includes that revision's tombstones. A compaction keeps them; a hash does
/// not.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeepMode {
    /// Live keys only.
    Live,
    /// Live keys, and keys deleted at that revision.
    LiveAndDeleted,
}

/// A row's position in the history of its key.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowInfo {
    main: i64,
    is_tombstone: bool,
    /// The revision of the key's next change.
    next: Option<i64>,
    /// Whether the same revision deleted the key earlier.
    is_recreated: bool,
}

impl RowInfo {
    /// Whether the row survives a compaction at `compacted`.
    pub(super) fn survives_compaction(&self, compacted: i64) -> bool {
        compacted < self.main || self.is_kept_at(compacted, KeepMode::LiveAndDeleted)
    }

    /// Whether the row is the live version of its key at `revision`. If tombstones of that revision are kept, so are
    /// the rows that the same revision wrote to the key after them.
    fn is_kept_at(&self, revision: i64, keep_mode: KeepMode) -> bool {
        let is_newest = self.main <= revision && self.next.is_none_or(|next| revision < next);
        let keeps_deleted = self.main == revision && keep_mode == KeepMode::LiveAndDeleted;
        is_newest && !self.is_tombstone || keeps_deleted && (self.is_tombstone || self.is_recreated)
    }
}

/// Metadata for every row of the `key` bucket, in row order. Malformed rows get default values.
pub(super) fn row_infos(table: &Table) -> Vec<RowInfo> {
    let mut newest: BTreeMap<Bytes, usize> = BTreeMap::new();
    let mut infos: Vec<RowInfo> = Vec::new();
    for (revision_key, value) in table {
        let (main, _, is_tombstone) = parse(revision_key).unwrap_or_default();
        let key = KeyValue::decode(value.clone()).unwrap_or_default().key;
        let mut is_recreated = false;
        if let Some(previous) = newest.insert(key, infos.len()) {
            let previous = &mut infos[previous];
            previous.next = Some(main);
            is_recreated = previous.main == main && (previous.is_tombstone || previous.is_recreated);
        }
        infos.push(RowInfo { main, is_tombstone, next: None, is_recreated });
    }
    infos
}

/// The rows of the `key` bucket that survive a compaction at `compacted`.
#[must_use]
pub fn after_compaction(table: &Table, compacted: i64) -> Table {
    let infos = row_infos(table);
    let surviving = table.iter().zip(&infos).filter(|(_, info)| info.survives_compaction(compacted));
    surviving.map(|((key, value), _)| (key.clone(), value.clone())).collect()
}

fn parse(key: &[u8]) -> Option<(i64, i64, bool)> {
    let is_tombstone = match key.len() {
        REVISION_BYTES => false,
        len if len == REVISION_BYTES + 1 && key[REVISION_BYTES] == b't' => true,
        _ => return None,
    };
    let number = |bytes: &[u8]| bytes.try_into().ok().map(i64::from_be_bytes);
    Some((number(&key[..8])?, number(&key[9..REVISION_BYTES])?, is_tombstone))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Revisions 2 to 13 over three keys. Most revisions put `a`, and every fourth deletes it. Some put `b` or `c`.
    fn table() -> Table {
        let row = |main: i64, sub: i64, key: &'static [u8], is_tombstone: bool| {
            let mut revision_key = [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()[..]].concat();
            revision_key.extend(is_tombstone.then_some(b't'));
            let value = if is_tombstone { Bytes::new() } else { Bytes::from(vec![main as u8; main as usize * 7]) };
            let kv = KeyValue { key: Bytes::from_static(key), value, mod_revision: main, ..KeyValue::default() };
            (Bytes::from(revision_key), Bytes::from(kv.encode_to_vec()))
        };
        let rows_at = |main: i64| match main {
            5 | 9 => vec![row(main, 0, b"a", true), row(main, 1, b"b", false)],
            13 => vec![row(main, 0, b"a", true)],
            7 => vec![row(main, 0, b"c", false)],
            _ => vec![row(main, 0, b"a", false)],
        };
        (2..=13).flat_map(rows_at).collect()
    }

    /// Reference implementation: hashes the surviving rows one at a time.
    fn reference_hash(table: &Table, revision: i64, compacted: i64, keep_mode: KeepMode) -> u32 {
        let infos = row_infos(table);
        let rows: Vec<_> = infos.iter().zip(table).filter(|(info, _)| info.main <= revision).collect();
        let survives = |info: &RowInfo| compacted < info.main || info.is_kept_at(compacted, KeepMode::LiveAndDeleted);
        let keeps_any = rows.iter().any(|(info, _)| survives(info) && info.is_kept_at(revision, keep_mode));
        let hashed = rows.into_iter().filter(|(info, _)| {
            let is_dropped = info.main <= compacted && keeps_any && !info.is_kept_at(revision, keep_mode);
            survives(info) && !is_dropped && !(info.main == compacted && info.is_tombstone)
        });
        let bytes: Vec<u8> = hashed.flat_map(|(_, (key, value))| [&key[..], &value[..]].concat()).collect();
        crc32c::crc32c_append(crc32c::crc32c(BUCKET), &bytes)
    }

    #[test]
    fn hash_matches_reference_implementation() {
        let table = table();
        let rows = Rows::read(&table).unwrap();
        let mut hashes = std::collections::BTreeSet::new();
        for revision in 1..=14 {
            for compacted in (1..=revision + 2).chain([-1]) {
                for keep_mode in [KeepMode::Live, KeepMode::LiveAndDeleted] {
                    let hash = rows.hash(revision, compacted, keep_mode);
                    assert_eq!(hash, reference_hash(&table, revision, compacted, keep_mode), "{revision}, {compacted}");
                    hashes.insert(hash);
                }
            }
        }
        assert!(hashes.len() > 50, "{} hashes", hashes.len());
    }
}
