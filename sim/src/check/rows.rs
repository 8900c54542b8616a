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

use super::{Promise, Violation};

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
    places: Vec<Place>,
    sums: Sums,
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
        let mut rows = Self { places: places(table), sums: Sums::of(table), ..Self::default() };
        for (key, value) in table {
            let wrong = |what: &str| Violation::new(Promise::Durability, format!("row {key:?}: {what}"));
            let (main, sub, is_tombstone) = parse(key).ok_or_else(|| wrong("no revision"))?;
            let kv = KeyValue::decode(value.clone()).map_err(|error| wrong(&error.to_string()))?;
            let changes = rows.changes.entry(main).or_default();
            if sub != changes.len() as i64 {
                return Err(wrong("a change of this revision is missing"));
            }
            let left = if is_tombstone { None } else { Some(kv.clone()) };
            rows.keys.entry(kv.key.clone()).or_default().push((main, left));
            changes.push(if is_tombstone { Change::Delete(kv.key) } else { Change::Put(kv) });
        }
        let is_whole = rows.changes.keys().zip(2..).all(|(main, expected)| *main == expected);
        if !is_whole {
            return Err(Violation::new(Promise::Durability, "a revision is missing".to_owned()));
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
        for (key, lives) in &self.keys {
            let newer = lives.partition_point(|(main, _)| *main <= revision);
            if let Some((_, Some(kv))) = newer.checked_sub(1).map(|last| &lives[last]) {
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
        let lives = self.keys.get(key)?;
        let newer = lives.partition_point(|(main, _)| *main <= revision);
        lives[newer.checked_sub(1)?].1.as_ref()
    }

    /// etcd's KV hash up to `revision`, after a compaction at `compacted` (-1 if there was none).
    #[must_use]
    pub fn hash(&self, revision: i64, compacted: i64, kept: Kept) -> u32 {
        let is_kept = |place: &Place| place.says_at(revision, kept);
        // Rows are sorted by revision.
        let until = |revision| self.places.partition_point(|place| place.main <= revision);
        let (old, end) = (until(compacted.min(revision)), until(revision));
        // etcd treats a key as deleted if this same revision deleted it and put it again.
        let there = self.changes.get(&revision).filter(|_| compacted < revision && matches!(kept, Kept::Live));
        let is_put_again = |change: &&Change| matches!(change, Change::Delete(key) if self.at(key, revision).is_some());
        let put_again = there.into_iter().flatten().filter(is_put_again).count();
        let keeps_some = self.places[..end]
            .iter()
            .filter(|place| place.is_left_by(compacted) && is_kept(place))
            .nth(put_again)
            .is_some();
        let is_counted = |place: &Place| {
            let is_own_delete = place.main == compacted && place.is_tombstone;
            place.is_left_by(compacted) && (is_kept(place) || !keeps_some) && !is_own_delete
        };
        let counted = (0..old).filter(|row| is_counted(&self.places[*row]));
        let crc = counted.fold(crc32c::crc32c(BUCKET), |crc, row| crc32c::crc32c_append(crc, self.sums.row(row)));
        // Every row after the compaction revision is hashed.
        self.sums.behind(crc, old..end)
    }

    /// The last put of `key` in `revision`, if there is one.
    #[must_use]
    pub fn written(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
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
struct Sums {
    bytes: Vec<u8>,
    /// Row boundaries in `bytes`: zero, then the end offset of each row.
    ends: Vec<usize>,
    /// The CRC up to each boundary.
    crcs: Vec<u32>,
}

impl Sums {
    fn of(table: &Table) -> Self {
        let mut sums = Self { bytes: Vec::new(), ends: vec![0], crcs: vec![crc32c::crc32c(BUCKET)] };
        for (row, (key, value)) in table.iter().enumerate() {
            sums.bytes.extend_from_slice(key);
            sums.bytes.extend_from_slice(value);
            sums.ends.push(sums.bytes.len());
            sums.crcs.push(crc32c::crc32c_append(sums.crcs[row], sums.row(row)));
        }
        sums
    }

    /// The bytes of one row.
    fn row(&self, row: usize) -> &[u8] {
        &self.bytes[self.ends[row]..self.ends[row + 1]]
    }

    /// Extends `crc` with the given rows.
    fn behind(&self, crc: u32, rows: Range<usize>) -> u32 {
        let (before, bytes) = (self.crcs[rows.start], self.ends[rows.end] - self.ends[rows.start]);
        if bytes == 0 {
            return crc;
        }
        if crc == before {
            return self.crcs[rows.end];
        }
        // CRC is linear: the difference of two initial values, shifted over the rows, is the difference of the results.
        crc32c::crc32c_combine(crc ^ before, self.crcs[rows.end], bytes)
    }
}

/// Whether the set of rows kept at a revision includes that revision's tombstones. A compaction keeps them; a hash does
/// not.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kept {
    /// Live keys only.
    Live,
    /// Live keys, and keys deleted at that revision.
    LiveAndDeleted,
}

/// A row's position in the history of its key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    main: i64,
    is_tombstone: bool,
    /// The revision of the key's next change.
    next: Option<i64>,
    /// Whether the same revision deleted the key earlier.
    is_rewritten: bool,
}

impl Place {
    /// Whether the row survives a compaction at `compacted`.
    pub(super) fn is_left_by(&self, compacted: i64) -> bool {
        compacted < self.main || self.says_at(compacted, Kept::LiveAndDeleted)
    }

    /// Whether the row is the live version of its key at `revision`. If tombstones of that revision are kept, so are
    /// the rows that the same revision wrote to the key after them.
    fn says_at(&self, revision: i64, kept: Kept) -> bool {
        let is_newest = self.main <= revision && self.next.is_none_or(|next| revision < next);
        let is_there = self.main == revision && kept == Kept::LiveAndDeleted;
        is_newest && !self.is_tombstone || is_there && (self.is_tombstone || self.is_rewritten)
    }
}

/// Metadata for every row of the `key` bucket, in row order. Malformed rows get default values.
pub(super) fn places(table: &Table) -> Vec<Place> {
    let mut newest: BTreeMap<Bytes, usize> = BTreeMap::new();
    let mut places: Vec<Place> = Vec::new();
    for (place, value) in table {
        let (main, _, is_tombstone) = parse(place).unwrap_or_default();
        let key = KeyValue::decode(value.clone()).unwrap_or_default().key;
        let mut is_rewritten = false;
        if let Some(before) = newest.insert(key, places.len()) {
            let before = &mut places[before];
            before.next = Some(main);
            is_rewritten = before.main == main && (before.is_tombstone || before.is_rewritten);
        }
        places.push(Place { main, is_tombstone, next: None, is_rewritten });
    }
    places
}

/// The rows of the `key` bucket that survive a compaction at `compacted`.
#[must_use]
pub fn left_by(table: &Table, compacted: i64) -> Table {
    let places = places(table);
    let left = table.iter().zip(&places).filter(|(_, place)| place.is_left_by(compacted));
    left.map(|((key, value), _)| (key.clone(), value.clone())).collect()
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
            let mut place = [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()[..]].concat();
            place.extend(is_tombstone.then_some(b't'));
            let value = if is_tombstone { Bytes::new() } else { Bytes::from(vec![main as u8; main as usize * 7]) };
            let kv = KeyValue { key: Bytes::from_static(key), value, mod_revision: main, ..KeyValue::default() };
            (Bytes::from(place), Bytes::from(kv.encode_to_vec()))
        };
        let of = |main: i64| match main {
            5 | 9 => vec![row(main, 0, b"a", true), row(main, 1, b"b", false)],
            13 => vec![row(main, 0, b"a", true)],
            7 => vec![row(main, 0, b"c", false)],
            _ => vec![row(main, 0, b"a", false)],
        };
        (2..=13).flat_map(of).collect()
    }

    /// Reference implementation: hashes the surviving rows one at a time.
    fn hash_one_by_one(table: &Table, revision: i64, compacted: i64, kept: Kept) -> u32 {
        let all = places(table);
        let rows: Vec<_> = all.iter().zip(table).filter(|(place, _)| place.main <= revision).collect();
        let left = |place: &Place| compacted < place.main || place.says_at(compacted, Kept::LiveAndDeleted);
        let keeps_some = rows.iter().any(|(place, _)| left(place) && place.says_at(revision, kept));
        let counted = rows.into_iter().filter(|(place, _)| {
            let is_dropped = place.main <= compacted && keeps_some && !place.says_at(revision, kept);
            left(place) && !is_dropped && !(place.main == compacted && place.is_tombstone)
        });
        let bytes: Vec<u8> = counted.flat_map(|(_, (key, value))| [&key[..], &value[..]].concat()).collect();
        crc32c::crc32c_append(crc32c::crc32c(BUCKET), &bytes)
    }

    #[test]
    fn a_hash_is_that_of_all_counted_rows_in_a_row() {
        let table = table();
        let rows = Rows::read(&table).unwrap();
        let mut found = std::collections::BTreeSet::new();
        for revision in 1..=14 {
            for compacted in (1..=revision + 2).chain([-1]) {
                for kept in [Kept::Live, Kept::LiveAndDeleted] {
                    let hash = rows.hash(revision, compacted, kept);
                    assert_eq!(hash, hash_one_by_one(&table, revision, compacted, kept), "{revision}, {compacted}");
                    found.insert(hash);
                }
            }
        }
        assert!(found.len() > 50, "{} hashes", found.len());
    }
}
