//! Reads a segment from one frozen view of the store, in chunks with pauses in between.

use std::ops::Bound;

use detcd_core::ids::Revision;
use detcd_io::Fault;
use detcd_io::clock::Instant;
use detcd_io::disk::Disk;
use detcd_io::store::backend::{Frozen, ScanRange, Visit};
use detcd_io::store::buckets::{self, Bucket, RevisionKey};
use detcd_io::store::checked::row::checksum;
use detcd_io::store::checked::summary::Digests;
use detcd_io::store::online_copy::CopyPause;
use ring::digest::{SHA256, digest};

use crate::error::BackupError;
use crate::format::{put_block, put_row};
use crate::spool::Spool;
use crate::tables::{Diff, Outline, RELATIVE};

/// The uncompressed size of a block, as a fraction of the size of a part.
const BLOCKS_PER_PART: usize = 16;

pub(crate) struct Capture<D: Disk> {
    pub(crate) spool: Spool<D>,
    pub(crate) digests: Digests,
    /// Empty for a snapshot, which is never a base: restores must be able to bypass a corrupt one.
    pub(crate) outline: Outline,
    /// The applied index of the view.
    pub(crate) index: u64,
    pub(crate) revision: i64,
    part_bytes: usize,
}

/// The key and checksum of the last row of a revision.
fn last_row(view: &impl Frozen, revision: i64) -> Result<Option<(Vec<u8>, u64)>, Fault> {
    let start = RevisionKey::put(Revision::new(revision, 0));
    let end = RevisionKey::tombstone(Revision::end_of(revision));
    let start = Bound::Included(start.as_slice());
    let end = Bound::Included(end.as_slice());
    let mut last = None;
    view.scan(ScanRange { bucket: Bucket::Key, start, end }, &mut |key, value| {
        last = Some((key.to_vec(), checksum(Bucket::Key, key, value)));
        Visit::Continue
    })?;
    Ok(last)
}

/// The fingerprint of a revision that is not compacted.
pub(crate) fn fingerprint(view: &impl Frozen, revision: i64, salt: u64) -> Result<u64, Fault> {
    let checksum = last_row(view, revision)?.map_or(0, |(_, checksum)| checksum);
    let hash = digest(&SHA256, [salt, checksum].map(u64::to_be_bytes).as_flattened());
    Ok(u64::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes")))
}

impl<D: Disk> Capture<D> {
    pub(crate) fn new(spool: Spool<D>, part_bytes: usize) -> Self {
        Self { spool, digests: Digests::default(), outline: Outline::default(), index: 0, revision: 1, part_bytes }
    }

    /// Reads the changes after a revision, or everything. Returns the view.
    pub(crate) async fn read<F: Frozen>(
        &mut self,
        view: F,
        after: Option<i64>,
        base: Option<&Outline>,
    ) -> Result<F, BackupError> {
        let pause = if after.is_some() { CopyPause::Short } else { CopyPause::Long };
        let mut part = Vec::new();
        for table in Bucket::ALL.into_iter().filter(|table| *table != Bucket::Key).chain([Bucket::Key]) {
            let mut diff = base.and_then(|base| base.diff(table));
            let is_outlined = after.is_some() && RELATIVE.contains(&table);
            let after = after.filter(|_| table == Bucket::Key);
            let mut start = match after {
                None => Bound::Unbounded,
                // One row of overlap lets a restore check that the segments belong to one history.
                Some(after) => Bound::Included(match last_row(&view, after)? {
                    Some((key, _)) => key,
                    None => RevisionKey::put(Revision::end_of(after)).as_slice().to_vec(),
                }),
            };
            loop {
                if self.part_bytes <= part.len() {
                    self.spool.push(std::mem::take(&mut part)).await?;
                }
                let started = Instant::now();
                let Some(last) = self.read_block(&view, table, &start, is_outlined, diff.as_mut(), &mut part)? else {
                    break;
                };
                start = Bound::Excluded(last);
                tokio::time::sleep(pause.after(started.elapsed())).await;
            }
            if let (None, Some(committed)) = (after, view.digests()?) {
                self.digests[table.position()].verify(table, committed[table.position()])?;
            }
        }
        self.spool.push(part).await.map(|()| view)
    }

    /// Appends a block to `part`. Returns its last key, unless the table has ended.
    fn read_block(
        &mut self,
        view: &impl Frozen,
        table: Bucket,
        start: &Bound<Vec<u8>>,
        is_outlined: bool,
        mut diff: Option<&mut Diff<'_>>,
        part: &mut Vec<u8>,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let mut rows = Vec::new();
        let mut scanned_bytes = 0;
        let mut last = None;
        let range = ScanRange { bucket: table, start: start.as_ref().map(Vec::as_slice), end: Bound::Unbounded };
        view.scan(range, &mut |key, value| {
            let checksum = checksum(table, key, value);
            self.digests[table.position()].add(checksum);
            self.on_row(table, key, value);
            if is_outlined {
                self.outline.push(table, key, checksum);
            }
            match &mut diff {
                Some(diff) => diff.put_row(&mut rows, key, value, checksum),
                None => put_row(&mut rows, key, value),
            }
            scanned_bytes += key.len() + value.len();
            if rows.len().max(scanned_bytes) < self.part_bytes / BLOCKS_PER_PART {
                return Visit::Continue;
            }
            last = Some(key.to_vec());
            Visit::Stop
        })?;
        if let (Some(diff), None) = (diff, &last) {
            diff.finish(&mut rows);
        }
        if !rows.is_empty() {
            put_block(part, table, &rows);
        }
        Ok(last)
    }

    fn on_row(&mut self, table: Bucket, key: &[u8], value: &[u8]) {
        let revision = |key| RevisionKey::parse(key).map_or(0, |(revision, _)| revision.main);
        match (table, key) {
            (Bucket::Key, _) => self.revision = self.revision.max(revision(key)),
            // An old etcd may have compacted the row of the current revision.
            (Bucket::Meta, buckets::SCHEDULED_COMPACTION) => self.revision = self.revision.max(revision(value)),
            (Bucket::Meta, buckets::APPLIED_INDEX) => self.index = value.try_into().map_or(0, u64::from_be_bytes),
            _ => {}
        }
    }
}
