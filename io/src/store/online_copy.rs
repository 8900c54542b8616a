//! Copies the store into a fresh one while batches continue to be committed. Defragmentation is built on this.
//!
//! The copy walks the tables in order, one bounded chunk per durable transaction. Both stores are equal up to the
//! cursor. Changes of a committed batch that lie before the cursor are applied to the copy as well, and later chunks
//! pick up the rest. No transaction stays open between chunks, and nothing accumulates in memory.

use std::time::Duration;

use bytes::Bytes;

use super::backend::{Backend, Committed, RawRow, Visit};
use super::batch::Batch;
use super::buckets::Bucket;
use super::cursor::Cursor;
use crate::fault::Fault;

/// How long after a write the store still counts as busy.
const AT_WORK: Duration = Duration::from_millis(500);
/// Minimum pause between chunks.
const REST_LEAST: Duration = Duration::from_millis(1);

/// Size limits for one chunk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Chunk {
    /// Maximum number of rows.
    pub rows: usize,
    /// Maximum bytes of keys and values. The last row may exceed it.
    pub bytes: usize,
}

impl Chunk {
    /// Takes about a millisecond including its fsync, which bounds how long a WAL fsync waits behind it.
    pub const USUAL: Self = Self { rows: 1_024, bytes: 256 << 10 };

    /// Whether a scan continues after collecting `rows` rows and `bytes` bytes.
    pub(super) const fn visit_after(self, rows: usize, bytes: usize) -> Visit {
        if rows < self.rows && bytes < self.bytes { Visit::More } else { Visit::Enough }
    }
}

/// How long to pause between chunks, to limit disk and CPU usage.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CopyPause {
    /// The store is busy: pause for three times as long as the chunk took.
    Long,
    /// The store is idle: pause for a quarter as long as the chunk took.
    Short,
}

impl CopyPause {
    /// Chooses the pause from the time since the last write.
    #[must_use]
    pub fn since(written: Duration) -> Self {
        if written < AT_WORK { Self::Long } else { Self::Short }
    }

    /// The length of the pause, given how long the chunk took.
    #[must_use]
    pub fn after(self, took: Duration) -> Duration {
        let rest = match self {
            Self::Long => took * 3,
            Self::Short => took / 4,
        };
        rest.max(REST_LEAST)
    }
}

/// The state of a copy after a chunk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CopyProgress {
    /// There is more to copy.
    More,
    /// The copy matches the store until the next batch is committed.
    Equal,
}

#[derive(Debug)]
pub enum Failed {
    /// The copy could not be written. The store itself is unchanged.
    Copy(String),
    /// The store could not be read.
    Store(Fault),
}

/// A copy in progress.
pub struct OnlineCopy<B> {
    copy: B,
    /// Both stores are equal up to this position.
    cursor: Cursor,
}

impl<B: Backend> OnlineCopy<B> {
    /// Starts a copy of `store`.
    ///
    /// # Errors
    /// The destination cannot be created.
    pub async fn begin(store: &B) -> Result<Self, Failed> {
        let copy = store.beside().await.map_err(|fault| Failed::Copy(fault.to_string()))?;
        Ok(Self { copy, cursor: Cursor::default() })
    }

    /// Copies one chunk.
    ///
    /// # Errors
    /// The copy cannot be written or the store cannot be read.
    pub async fn advance(&mut self, store: &B, chunk: Chunk) -> Result<CopyProgress, Failed> {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while let Some(bucket) = self.cursor.table() {
            let visit = |key: &[u8], value: &[u8]| {
                bytes += key.len() + value.len();
                let (key, value) = (Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value)));
                rows.push(RawRow { bucket, key, value });
                chunk.visit_after(rows.len(), bytes)
            };
            self.cursor.advance(|slice, visit| store.scan(slice, visit), visit).map_err(Failed::Store)?;
            if self.cursor.is_within_table() {
                break;
            }
        }
        if !rows.is_empty() {
            self.load(&rows).await?;
        }
        Ok(if self.cursor.table().is_none() { CopyProgress::Equal } else { CopyProgress::More })
    }

    /// Applies a batch that the store has just committed to the part that is already copied.
    ///
    /// # Errors
    /// The copy cannot be written.
    pub async fn on_committed(&mut self, batch: &Batch) -> Result<(), Failed> {
        let mut rows = Vec::new();
        for row in &batch.rows {
            let key = row.key();
            if self.cursor.has_passed(Bucket::Key, key.as_slice()) {
                let mut value = Vec::new();
                row.encode_value(&mut value);
                let key = Bytes::copy_from_slice(key.as_slice());
                rows.push(RawRow { bucket: Bucket::Key, key, value: Some(value.into()) });
            }
        }
        let dead = batch.dead.iter().map(|key| (Bucket::Key, key.as_slice(), None));
        for (bucket, key, value) in dead.chain(batch.table_changes()) {
            if self.cursor.has_passed(bucket, key) {
                rows.push(RawRow { bucket, key: Bytes::copy_from_slice(key), value });
            }
        }
        if rows.is_empty() { Ok(()) } else { self.load(&rows).await }
    }

    /// Returns the copy, to replace the store or to be discarded.
    #[must_use]
    pub fn into_copy(self) -> B {
        self.copy
    }

    async fn load(&self, rows: &[RawRow]) -> Result<(), Failed> {
        match self.copy.load(rows).await {
            Ok(Committed::Done) => Ok(()),
            Ok(Committed::NoRoom) => Err(Failed::Copy("no space left on device".to_owned())),
            Err(fault) => Err(Failed::Copy(fault.to_string())),
        }
    }
}
