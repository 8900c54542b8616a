//! The history of all keys, read from the store's rows: what every revision changed, and every state there ever was.
//!
//! The rows are those of every revision, as a replay of the whole log makes them, compacted or not. They are read with the format's own rules, not with the store's
//! code.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use detcd_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::{Promise, Violation};

/// One state of all keys.
pub type State = BTreeMap<Bytes, KeyValue>;

/// What one revision did to one key: a value, or its end.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// The key holds this.
    Put(KeyValue),
    /// The key is gone.
    Delete(Bytes),
}

/// Everything that ever happened to the keys.
#[derive(Debug, Default)]
pub struct Rows {
    /// The changes of each revision, in their order.
    pub changes: BTreeMap<i64, Vec<Change>>,
    /// What each revision left of each key that it touched, oldest first.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// What is to be known of each row, in their order.
    places: Vec<Place>,
    sums: Sums,
}

/// Table `key`.
pub type Table = BTreeMap<Bytes, Bytes>;

const REVISION_BYTES: usize = 17;

impl Rows {
    /// Reads table `key`.
    ///
    /// # Errors
    /// A row that no rule allows.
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

    /// Every key that ever was, in their order.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys()
    }

    /// What `key` held at `revision`.
    #[must_use]
    pub fn at(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
        let lives = self.keys.get(key)?;
        let newer = lives.partition_point(|(main, _)| *main <= revision);
        lives[newer.checked_sub(1)?].1.as_ref()
    }

    /// etcd's hash of everything up to `revision`, after a compaction at `compacted`; -1 for none.
    #[must_use]
    pub fn hash(&self, revision: i64, compacted: i64, kept: Kept) -> u32 {
        let is_kept = |place: &Place| place.says_at(revision, kept);
        // Rows lie by their revisions.
        let until = |revision| self.places.partition_point(|place| place.main <= revision);
        let (old, end) = (until(compacted.min(revision)), until(revision));
        // etcd takes a key for dead that this very revision deleted and put again.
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
        // Behind the compaction every row counts.
        self.sums.behind(crc, old..end)
    }

    /// What wrote `key` at `revision`, if something did and the key was not deleted there.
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

/// The rows as they are stored, one behind the other, so that the hash over many of them need not be taken from all of their bytes each time.
#[derive(Debug, Default)]
struct Sums {
    bytes: Vec<u8>,
    /// Where rows begin and end: zero, and the end of each.
    ends: Vec<usize>,
    /// The hash up to each of these ends.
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

    /// The hash of something whose hash is `crc`, and of these rows behind it.
    fn behind(&self, crc: u32, rows: Range<usize>) -> u32 {
        let (before, bytes) = (self.crcs[rows.start], self.ends[rows.end] - self.ends[rows.start]);
        if bytes == 0 {
            return crc;
        }
        if crc == before {
            return self.crcs[rows.end];
        }
        // A hash is linear: what two beginnings differ by, carried over the rows, is what their ends differ by.
        crc32c::crc32c_combine(crc ^ before, self.crcs[rows.end], bytes)
    }
}

/// Whether a set of kept rows holds the tombstones of its very revision: a compaction keeps them, a hash does not.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kept {
    /// Live keys alone.
    Live,
    /// And those that were deleted there.
    LiveAndDeleted,
}

/// One row among the others of its key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    main: i64,
    is_tombstone: bool,
    /// When the key changes next.
    next: Option<i64>,
    /// Whether its revision has deleted the key before.
    is_rewritten: bool,
}

impl Place {
    /// Whether a compaction leaves the row.
    pub(super) fn is_left_by(&self, compacted: i64) -> bool {
        compacted < self.main || self.says_at(compacted, Kept::LiveAndDeleted)
    }

    /// Whether it is the newest of its key at `revision` and says something there. Deletes of that very revision that are kept are so whatever the revision wrote afterwards.
    fn says_at(&self, revision: i64, kept: Kept) -> bool {
        let is_newest = self.main <= revision && self.next.is_none_or(|next| revision < next);
        let is_there = self.main == revision && kept == Kept::LiveAndDeleted;
        is_newest && !self.is_tombstone || is_there && (self.is_tombstone || self.is_rewritten)
    }
}

/// The rows of table `key`, in their order. No row is nobody's.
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

/// What a compaction leaves of table `key`.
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

    /// Revisions 2 to 13, of three keys: `a` is put by all but each fourth, which deletes it, and `b` and `c` by some.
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

    /// The same hash, of what is left, row by row.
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
