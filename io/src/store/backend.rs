//! The storage backend trait: get, scan, commit a batch, and report the size.
//!
//! Two implementations share the same overlay and batching: LMDB in production, and a crash-injecting one in the
//! simulator. A batch is one transaction: its rows, its table changes and the applied index become durable atomically.
//! Reads see the last committed batch. A scan sees one consistent view for its whole duration, so callers keep scans
//! short and resume at a pinned revision. Reads are verified ([`super::checked`]).

use std::future::Future;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;

use super::batch::Batch;
use super::buckets::Bucket;
use super::checked::summary::Digests;
use crate::fault::Fault;

/// The result of a commit. Any failure other than a full disk is a [`Fault`] and stops the member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommitOutcome {
    /// The batch is durable.
    Done,
    /// The disk is full. The store is unchanged, and the same batch may be retried.
    NoSpace,
}

/// The size of the store, in bytes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Size {
    /// All pages ever allocated in the file: etcd's dbSize.
    pub allocated: u64,
    /// Allocated pages that hold live data: etcd's dbSizeInUse.
    pub in_use: u64,
}

/// Space kept allocated behind the last page, for batches in flight, deletes and compactions on a full disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Reserve {
    pub bytes: u64,
}

impl Reserve {
    pub const DEFAULT: Self = Self { bytes: 64 << 20 };

    /// An empty store needs the part for deletes, and space for the requests in flight.
    const EMPTY_STORE_BYTES: u64 = 20 << 20;
    const EMPTY_STORE_MINIMUM_BYTES: u64 = 4 << 20;
    /// Large stores keep this fraction of their size: a compaction step rewrites more branch pages there.
    const LARGE_STORE_DIVISOR: u64 = 32;

    /// The reserve of a store whose file has `used` bytes in use. It grows twice as fast as a small store does, so it
    /// is complete long before that store could fill its volume.
    pub(crate) fn bytes_for(self, used: u64) -> u64 {
        let for_small_store = Self::EMPTY_STORE_BYTES + 2 * used;
        self.bytes.min(for_small_store).max(used / Self::LARGE_STORE_DIVISOR)
    }

    /// The part that puts never use, so that deletes and compactions work on a full disk. A small store needs less of
    /// it, and must be able to lend the rest of its reserve to a defragmentation, whose copy needs this part too.
    pub(crate) fn minimum(self, used: u64) -> u64 {
        (used / 2).max(Self::EMPTY_STORE_MINIMUM_BYTES).min(self.bytes / 4)
    }

    /// The file grows in multiples of this size.
    pub(crate) const fn growth_step(self) -> u64 {
        self.bytes / 16
    }
}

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
    pub fn defrag_frees_reserve(self, reserve: Reserve) -> bool {
        self.in_use + reserve.minimum(self.in_use) <= self.allocated
    }
}

/// A key range in one bucket.
#[derive(Clone, Copy, Debug)]
pub struct ScanRange<'a> {
    pub bucket: Bucket,
    pub start: Bound<&'a [u8]>,
    pub end: Bound<&'a [u8]>,
}

impl ScanRange<'_> {
    /// A whole bucket.
    #[must_use]
    pub const fn all(bucket: Bucket) -> Self {
        Self { bucket, start: Bound::Unbounded, end: Bound::Unbounded }
    }
}

/// What [`Backend::scan_history_tolerantly`] found in a row.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RowHealth {
    Intact,
    /// Only the key, its creation revision and its version can be used.
    CorruptValue,
}

/// Receives the key, the value and the health of each row.
pub type HealthVisitor<'a> = dyn FnMut(&[u8], &[u8], RowHealth) -> Visit + 'a;

/// Whether a scan continues.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Visit {
    Continue,
    Stop,
}

/// An encoded row of a bucket.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RawRow {
    pub bucket: Bucket,
    pub key: Bytes,
    /// `None` deletes the row.
    pub value: Option<Bytes>,
}

/// The progress of reclaiming the disk space of replaced stores.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Release {
    /// Nothing is left to reclaim.
    Done,
    /// More space is left to reclaim.
    More,
    /// A replaced store still has readers.
    InUse,
}

/// A consistent point-in-time view of a store.
pub trait Frozen: Send + 'static {
    /// Visits the rows of `slice` in key order until `visit` stops the scan.
    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault>;

    /// The committed digests of the tables, if the store has any.
    fn digests(&self) -> Result<Option<Digests>, Fault> {
        Ok(None)
    }
}

/// A transactional, ordered key-value store with a few buckets. Clones share one store.
pub trait Backend: Clone + Send + Sync + 'static {
    /// The view that [`Backend::freeze`] returns.
    type Frozen: Frozen;

    /// The value of `key` as of the last committed batch.
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault>;

    /// Visits the rows of `slice` in key order, from one consistent view, until `visit` stops the scan.
    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault>;

    /// Visits all of bucket `key`, including rows with a corrupt value.
    fn scan_history_tolerantly(&self, visit: &mut HealthVisitor<'_>) -> Result<(), Fault> {
        self.scan(ScanRange::all(Bucket::Key), &mut |key, value| visit(key, value, RowHealth::Intact))
    }

    /// Checks the structure around the rows of bucket `key` with this prefix. A corrupt value may be only the visible
    /// part of a corrupt page, and replacing or deleting it would then free pages that are in use.
    fn check_history_pages(&self, _prefix: &[u8]) -> Result<(), Fault> {
        Ok(())
    }

    /// The digests of the tables as of the last committed batch, if the store has any.
    fn digests(&self) -> Result<Option<Digests>, Fault> {
        Ok(None)
    }

    /// How much larger the rows are in a backup, an export or a snapshot, where they are not compressed.
    fn saved_bytes(&self) -> Result<u64, Fault> {
        Ok(0)
    }

    /// Whether the store is in an older format without checksums. A sibling always has the current format.
    fn needs_migration(&self) -> bool {
        false
    }

    /// Whether a copy of the store is sure to fit on the disk, without using any reserve.
    fn has_space_for_copy(&self) -> bool {
        true
    }

    /// Makes `batch` durable as one transaction.
    fn commit(&self, batch: &Batch) -> impl Future<Output = Result<CommitOutcome, Fault>> + Send;

    /// The reserve of this store while it is small.
    fn reserve(&self) -> Reserve {
        Reserve::DEFAULT
    }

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

    /// Opens a view of the last committed batch. It prevents the reuse of pages that change later, so never hold it
    /// while waiting for a client, or for a peer without a timeout.
    fn freeze(&self) -> Result<Self::Frozen, Fault>;

    /// Writes raw rows in one durable transaction. Loading an empty store is fastest in key order.
    fn load(&self, rows: &[RawRow]) -> impl Future<Output = Result<CommitOutcome, Fault>> + Send;

    /// Creates an empty sibling store, for a copy that will replace this one. After a crash, opening the store removes
    /// its leftovers.
    fn create_sibling(&self) -> impl Future<Output = Result<Self, Fault>> + Send;

    /// Lets the transactions of a sibling end without an fsync. Until [`Backend::resume_syncs`], a power loss may leave
    /// anything in its file. No transaction may be open during either call.
    fn defer_syncs(&self) -> Result<(), Fault> {
        Ok(())
    }

    /// Makes all transactions durable, including later ones.
    fn resume_syncs(&self) -> Result<(), Fault> {
        Ok(())
    }

    /// Replaces this store with `copy`, which [`Backend::create_sibling`] created, for all clones and for the next
    /// start. No commit may run concurrently. A crash leaves either the old store or the new one. After an error it is
    /// unknown which.
    fn replace(&self, copy: Self) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Reclaims part of the disk space of a replaced store, unless it still has readers. Call it, with pauses, until
    /// nothing is left.
    fn release(&self) -> impl Future<Output = Release> + Send {
        async { Release::Done }
    }

    /// Durably renames the file of `copy`, which [`Backend::create_sibling`] created, to `to`. Once it is `data.mdb` in
    /// the store's directory, the next start uses it.
    fn detach(&self, copy: &Self, to: &Path) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Switches all clones to `copy`, whose file has already replaced the store's. Does not block. No commit may run
    /// concurrently.
    fn switch_to(&self, copy: Self);

    /// Removes a copy that is no longer needed.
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
