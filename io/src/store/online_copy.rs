//! Copies the store into a fresh one while batches continue to be committed. Defragmentation is built on this.
//!
//! The copy walks the tables in order, one bounded chunk per transaction. Both stores are equal up to the cursor.
//! Changes of a committed batch that lie before the cursor are applied to the copy as well, and later chunks pick up
//! the rest. No transaction stays open between chunks, and nothing accumulates in memory.
//!
//! A crash discards an unfinished copy, so the copy is synced only once it has caught up.

use std::time::Duration;

use bytes::Bytes;

use super::backend::{Backend, CommitOutcome, RawRow, Visit};
use super::batch::Batch;
use super::buckets::Bucket;
use super::cursor::Cursor;
use crate::failpoints::Failpoint;
use crate::fault::Fault;

/// Minimum pause between chunks.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Size limits for one chunk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ChunkLimits {
    /// Maximum number of rows.
    pub rows: usize,
    /// Maximum bytes of keys and values. The last row may exceed it.
    pub bytes: usize,
}

impl ChunkLimits {
    /// Takes about a millisecond to reach the disk, which bounds how long a WAL fsync waits behind it.
    pub const DEFAULT: Self = Self { rows: 1_024, bytes: 256 << 10 };

    /// Whether a scan continues after collecting `rows` rows and `bytes` bytes.
    pub(super) const fn visit_after(self, rows: usize, bytes: usize) -> Visit {
        if rows < self.rows && bytes < self.bytes { Visit::Continue } else { Visit::Stop }
    }
}

/// A fixed pause between the chunks of work that no client waits for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CopyPause {
    /// Three times as long as the chunk took.
    Long,
    /// A quarter as long as the chunk took.
    Short,
}

impl CopyPause {
    /// The length of the pause, given how long the chunk took.
    #[must_use]
    pub fn after(self, elapsed: Duration) -> Duration {
        let pause = match self {
            Self::Long => elapsed * 3,
            Self::Short => elapsed / 4,
        };
        pause.max(PAUSE_MIN)
    }
}

/// The state of a copy after a chunk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CopyProgress {
    /// There is more to copy.
    More,
    /// The copy matches the store until the next batch is committed.
    CaughtUp,
}

#[derive(Debug)]
pub enum OnlineCopyError {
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
    pub async fn begin(store: &B) -> Result<Self, OnlineCopyError> {
        Failpoint::DefragOpenFileError.try_hit().map_err(OnlineCopyError::Copy)?;
        let copy = store.create_sibling().await.map_err(|fault| OnlineCopyError::Copy(fault.to_string()))?;
        if let Err(fault) = copy.defer_syncs() {
            store.discard(copy).await;
            return Err(OnlineCopyError::Copy(fault.to_string()));
        }
        Ok(Self { copy, cursor: Cursor::default() })
    }

    /// Copies one chunk.
    ///
    /// # Errors
    /// The copy cannot be written or the store cannot be read.
    pub async fn advance(&mut self, store: &B, limits: ChunkLimits) -> Result<CopyProgress, OnlineCopyError> {
        Failpoint::DefragdbFail.try_hit().map_err(OnlineCopyError::Copy)?;
        let mut rows = Vec::new();
        let mut bytes = 0;
        while let Some(bucket) = self.cursor.table() {
            let visit = |key: &[u8], value: &[u8]| {
                bytes += key.len() + value.len();
                let key = Bytes::copy_from_slice(key);
                let value = Some(Bytes::copy_from_slice(value));
                rows.push(RawRow { bucket, key, value });
                limits.visit_after(rows.len(), bytes)
            };
            self.cursor.advance(|slice, visit| store.scan(slice, visit), visit).map_err(OnlineCopyError::Store)?;
            if self.cursor.is_within_table() {
                break;
            }
        }
        if !rows.is_empty() {
            self.load(&rows).await?;
        }
        if self.cursor.table().is_some() {
            return Ok(CopyProgress::More);
        }
        self.verify(store)?;
        self.copy.resume_syncs().map_err(|fault| OnlineCopyError::Copy(fault.to_string()))?;
        Ok(CopyProgress::CaughtUp)
    }

    /// The copy's digests describe the rows that were read, so a difference means that the store has lost some.
    fn verify(&self, store: &B) -> Result<(), OnlineCopyError> {
        let copied = self.copy.digests().map_err(|fault| OnlineCopyError::Copy(fault.to_string()))?;
        let Some((copied, committed)) = copied.zip(store.digests().map_err(OnlineCopyError::Store)?) else {
            return Ok(());
        };
        let verify = |bucket: Bucket| copied[bucket.position()].verify(bucket, committed[bucket.position()]);
        Bucket::ALL.into_iter().try_for_each(verify).map_err(OnlineCopyError::Store)
    }

    /// Applies a batch that the store has just committed to the part that is already copied.
    ///
    /// # Errors
    /// The copy cannot be written.
    pub async fn on_committed(&mut self, batch: &Batch) -> Result<(), OnlineCopyError> {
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
        let removals = batch.compacted_rows.iter().map(|key| (Bucket::Key, key.as_slice(), None));
        for (bucket, key, value) in removals.chain(batch.table_changes()) {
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

    async fn load(&self, rows: &[RawRow]) -> Result<(), OnlineCopyError> {
        match self.copy.load(rows).await {
            Ok(CommitOutcome::Done) => Ok(()),
            Ok(CommitOutcome::NoSpace) => Err(OnlineCopyError::Copy("no space left on device".to_owned())),
            Err(fault) => Err(OnlineCopyError::Copy(fault.to_string())),
        }
    }
}
