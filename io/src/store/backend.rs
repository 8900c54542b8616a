//! The small trait under the store: read, scan, commit a batch, tell the size.
//!
//! Two implementations stand under the same overlay and batching: LMDB in production, a crashing one in the simulator. A batch is one transaction:
//! its rows, its table changes and the applied index become durable together or not at all. Reads see the last committed batch; a scan
//! sees one point for its whole length, so callers keep scans short and reopen at a pinned revision.

use std::future::Future;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;

use super::batch::Batch;
use super::buckets::Bucket;
use crate::fault::Fault;

/// What a commit came to. A failure that is not about room is a [`Fault`]: the member stops.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Committed {
    /// The batch is durable.
    Done,
    /// The disk is full. Nothing of the batch was kept, the file is as it was before; the same batch may be tried again.
    NoRoom,
}

/// How large the store is, in bytes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Size {
    /// Pages ever allocated in the file: what etcd calls dbSize.
    pub allocated: u64,
    /// Allocated pages that hold live data: what etcd calls dbSizeInUse.
    pub in_use: u64,
}

/// The part of the store's reserve that puts never use, so that deletes and compactions work on a full disk.
pub const MINIMUM_RESERVE_BYTES: u64 = 16 << 20;

/// Free pages that LMDB needs to copy the pages of a small commit. Not even a defragmentation keeps them away.
const COPY_ON_WRITE_BYTES: u64 = 32 << 10;

impl Size {
    /// The size that counts against the backend quota. Like etcd's, it includes free pages until a defragmentation.
    #[must_use]
    pub fn for_quota(self) -> u64 {
        self.in_use.max(self.allocated.saturating_sub(COPY_ON_WRITE_BYTES))
    }

    /// Whether a defragmentation releases enough space for the new file's minimum reserve.
    #[must_use]
    pub const fn pays_for_reserve(self) -> bool {
        self.in_use + MINIMUM_RESERVE_BYTES <= self.allocated
    }
}

/// A part of one table, in key order.
#[derive(Clone, Copy, Debug)]
pub struct Slice<'a> {
    /// The table.
    pub bucket: Bucket,
    /// The first key.
    pub start: Bound<&'a [u8]>,
    /// The last key.
    pub end: Bound<&'a [u8]>,
}

/// Whether a scan goes on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Visit {
    /// Show me the next row.
    More,
    /// That is enough.
    Enough,
}

/// A row as it stands in its table. Without a value it is removed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RawRow {
    /// The table.
    pub bucket: Bucket,
    /// Its key there.
    pub key: Bytes,
    /// Its value.
    pub value: Option<Bytes>,
}

/// What is left of stores that were replaced.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Release {
    /// Nothing.
    Done,
    /// More of the same.
    More,
    /// One that is still read.
    Read,
}

/// A store as it was at one moment, however long it is read.
pub trait Frozen: Send + 'static {
    /// Shows the rows of `slice` in key order until `visit` has enough.
    fn scan(&self, slice: Slice<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault>;
}

/// A transactional ordered store of a few tables. Clones share one store.
pub trait Backend: Clone + Send + Sync + 'static {
    /// What [`Backend::freeze`] makes.
    type Frozen: Frozen;

    /// The value under `key`, at the last committed batch.
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault>;

    /// Shows the rows of `slice` in key order, all from one point in time, until `visit` has enough.
    fn scan(&self, slice: Slice<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault>;

    /// Makes `batch` durable as one transaction.
    fn commit(&self, batch: &Batch) -> impl Future<Output = Result<Committed, Fault>> + Send;

    /// Preallocates the space that deletes and compactions use on a full disk. Returns false if the store is short of
    /// space and must not take more data. Cheap while the reserve is complete.
    fn fill_reserve(&self) -> impl Future<Output = Result<bool, Fault>> + Send {
        async { Ok(true) }
    }

    /// Preallocates the part of the reserve that is never released. Returns false if the disk is too full for it.
    fn fill_minimum_reserve(&self) -> impl Future<Output = Result<bool, Fault>> + Send {
        async { Ok(true) }
    }

    /// Returns the rest of the reserve to the file system if a copy of the store fits with it and not without it.
    /// Returns whether it did. Must not run concurrently with a commit.
    fn release_reserve(&self) -> impl Future<Output = Result<bool, Fault>> + Send {
        async { Ok(false) }
    }

    /// How many reads, snapshots and commits use the store at this moment, if the backend counts them.
    fn open_transactions(&self) -> usize {
        0
    }

    /// The size after the last commit.
    fn size(&self) -> impl Future<Output = Result<Size, Fault>> + Send;

    /// The store as the last committed batch left it. Pages that change meanwhile are kept for it, so nobody holds one while waiting for a client, or without a bound for a peer.
    fn freeze(&self) -> Result<Self::Frozen, Fault>;

    /// Puts rows as they are, as one durable transaction. Those of an empty store come fastest in the order of their keys.
    fn load(&self, rows: &[RawRow]) -> impl Future<Output = Result<Committed, Fault>> + Send;

    /// An empty store beside this one, for a copy that is to take its place. What is left of it after a crash is removed when the store is opened.
    fn beside(&self) -> impl Future<Output = Result<Self, Fault>> + Send;

    /// Puts `copy`, which [`Backend::beside`] made, in the place of this store, for all clones and for the next start. Nothing is committed meanwhile. After a crash
    /// it is one or the other. After an error nobody knows which.
    fn replace(&self, copy: Self) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Gives back a bit of the room of what was replaced, unless it is still read. To be called, with rests, until nothing is left.
    fn release(&self) -> impl Future<Output = Release> + Send {
        async { Release::Done }
    }

    /// Gives the file of `copy`, which [`Backend::beside`] made, this name, durably. Renamed into the store's directory as `data.mdb`, it is the store of the next start.
    fn detach(&self, copy: &Self, to: &Path) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Goes on with `copy`, whose file has become the store's, for all clones. It does not block, and nothing is committed meanwhile.
    fn switch_to(&self, copy: Self);

    /// Removes a copy that is not wanted any more.
    fn discard(&self, copy: Self) -> impl Future<Output = ()> + Send;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_counts_free_pages_except_those_that_a_commit_needs() {
        assert_eq!(Size { allocated: 1 << 20, in_use: 8 << 10 }.for_quota(), 992 << 10);
        assert_eq!(Size { allocated: 52 << 10, in_use: 28 << 10 }.for_quota(), 28 << 10);
    }
}
