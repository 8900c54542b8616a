//! The contents of one backend transaction: new revision rows, table changes, and the applied index.
//!
//! Rows are kept unencoded: the hot path only pushes them, and the committer encodes them on its own thread. They are
//! in ascending revision order, which lets the backend append.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_core::ids::{Index, Revision, Term};
use detcd_core::mvcc::KeyValue;
use detcd_core::types::TombstoneRun;

use super::buckets::{self, Bucket, RevisionKey};

/// One new row of bucket `key`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Row {
    pub revision: Revision,
    pub change: Change,
}

/// The change that a row records for its key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Change {
    /// This value was written.
    Put(KeyValue),
    /// The key was deleted.
    Tombstone(Bytes),
}

impl Row {
    /// The row's key in bucket `key`.
    #[must_use]
    pub fn key(&self) -> RevisionKey {
        match self.change {
            Change::Put(_) => RevisionKey::put(self.revision),
            Change::Tombstone(_) => RevisionKey::tombstone(self.revision),
        }
    }

    /// Appends the row's value in bucket `key`.
    pub fn encode_value(&self, out: &mut Vec<u8>) {
        match &self.change {
            Change::Put(kv) => buckets::encode_key_value(kv, out),
            Change::Tombstone(key) => buckets::encode_tombstone(key, out),
        }
    }
}

/// New rows in ascending revision order. The tombstones of large deletes stay in their compact form.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Rows {
    single: Vec<Row>,
    runs: Vec<TombstoneRun>,
    count: usize,
}

impl Rows {
    /// The number of rows.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.count
    }

    /// Whether there is no row.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// All rows.
    pub fn iter(&self) -> impl Iterator<Item = Cow<'_, Row>> {
        self.iter_from(Revision::default())
    }

    /// The rows from `start` on.
    pub fn iter_from(&self, start: Revision) -> impl Iterator<Item = Cow<'_, Row>> {
        let mut single = self.single[self.single.partition_point(|row| row.revision < start)..].iter().peekable();
        let runs = self.runs[self.runs.partition_point(|run| run.last() < start)..].iter();
        let mut tombstones = runs.flat_map(move |run| run.iter_from(start)).peekable();
        std::iter::from_fn(move || {
            let next_single = single.peek().map(|row| row.revision);
            match tombstones.next_if(|(revision, _)| next_single.is_none_or(|next| *revision < next)) {
                Some((revision, key)) => Some(Cow::Owned(Row { revision, change: Change::Tombstone(key) })),
                None => single.next().map(Cow::Borrowed),
            }
        })
    }

    /// The number and the key bytes of the tombstones that the first large delete has in runs.
    pub(super) fn first_large_delete(&self) -> Option<(usize, usize)> {
        let runs = self.runs.chunk_by(|left, right| left.first().main == right.first().main).next()?;
        Some(runs.iter().fold((0, 0), |(count, bytes), run| (count + run.count(), bytes + run.key_bytes())))
    }

    fn is_before(&self, revision: Revision) -> bool {
        self.single.last().is_none_or(|last| last.revision < revision)
            && self.runs.last().is_none_or(|run| run.last() < revision)
    }
}

impl<'a> IntoIterator for &'a Rows {
    type Item = Cow<'a, Row>;
    type IntoIter = Box<dyn Iterator<Item = Cow<'a, Row>> + Send + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

/// The log position that the store has applied once a batch is committed.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Applied {
    /// The newest applied entry.
    pub index: Index,
    /// Its term.
    pub term: Term,
}

/// One transaction of the store.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Batch {
    /// New rows of bucket `key`, in ascending revision order.
    pub rows: Rows,
    /// Rows of bucket `key` that a compaction deletes. They are deleted after `rows` are inserted.
    pub compacted_rows: Vec<RevisionKey>,
    /// Changes to the other buckets. `None` deletes the key.
    pub tables: BTreeMap<(Bucket, Bytes), Option<Bytes>>,
    /// The applied position once this batch is durable. It is always written atomically with the rows: if either were
    /// ahead of the other, a crash would lose or reapply entries (etcd issues 13766 and 14685).
    pub applied: Applied,
    /// Bytes of keys and values in `rows`, for the overlay's size limit.
    pub row_bytes: usize,
}

impl Batch {
    /// How many changes the batch holds.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.rows.len() + self.compacted_rows.len() + self.tables.len()
    }

    /// Adds a row after all others.
    pub fn push_row(&mut self, row: Row) {
        assert!(self.rows.is_before(row.revision));
        self.row_bytes += match &row.change {
            Change::Put(kv) => kv.key.len() + kv.value.len(),
            Change::Tombstone(key) => key.len(),
        };
        self.rows.count += 1;
        self.rows.single.push(row);
    }

    /// Adds tombstones after all other rows.
    pub fn push_run(&mut self, run: TombstoneRun) {
        assert!(self.rows.is_before(run.first()));
        self.row_bytes += run.key_bytes();
        self.rows.count += run.count();
        self.rows.runs.push(run);
    }

    /// The row at `revision`, if this batch holds it and it is not in a run of tombstones.
    #[must_use]
    pub fn row(&self, revision: Revision) -> Option<&Row> {
        let index = self.rows.single.binary_search_by(|row| row.revision.cmp(&revision)).ok()?;
        self.rows.single.get(index)
    }

    /// All table changes, including the applied index and term: everything that a backend writes besides the rows.
    pub fn table_changes(&self) -> impl Iterator<Item = (Bucket, &[u8], Option<Bytes>)> + '_ {
        let term = (self.applied.term.0 != 0).then(|| Bytes::copy_from_slice(&self.applied.term.0.to_be_bytes()));
        let index = Bytes::copy_from_slice(&self.applied.index.0.to_be_bytes());
        let term = term.map(|term| (Bucket::Meta, buckets::APPLIED_TERM, Some(term)));
        self.tables
            .iter()
            .map(|((bucket, key), value)| (*bucket, key.as_ref(), value.clone()))
            .chain([(Bucket::Meta, buckets::APPLIED_INDEX, Some(index))])
            .chain(term)
    }
}
