//! Reads evicted entries back from the WAL in bounded batches, even while the WAL is being written.
//!
//! The reader takes no locks and keeps no file open, so a purge may remove the requested entries. It stops at the last
//! requested entry, which is durable, and therefore never parses a record that is still being written.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use detcd_core::ids::Index;
use detcd_core::raft::log::Log;
use detcd_core::raft::{Entry, EntryRange};

use super::chain::open_decoder;
use super::decoder::{Decoder, Source};
use super::error::{DecodeErrorKind, WalError};
use super::record::Kind;
use super::replay::Recovered;
use super::segment::{SegmentName, select_segments};
use crate::disk::{Access, Disk};
use crate::fault::Fault;

/// Number of sequential readers (apply and lagging followers) that can continue without rescanning a segment.
const CURSORS_MAX: usize = 16;

/// Batch size for offline scans of a WAL, and their limit on entries kept in memory.
pub const SCAN_BYTES: u64 = 8 << 20;

/// Reads entries from a WAL directory.
#[derive(Debug)]
pub struct EntryReader<D> {
    disk: D,
    dir: PathBuf,
    /// Where recent batches ended, least recently used first.
    cursors: VecDeque<Cursor>,
}

/// A record boundary. The current version of every entry after `after` comes later in the WAL, because writing an
/// entry discards all entries with a higher index.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    after: Index,
    segment: SegmentName,
    offset: u64,
    crc: u32,
}

/// A batch that is being filled.
struct Batch {
    range: EntryRange,
    entries: Vec<Entry>,
    bytes_left: u64,
}

impl<D: Disk> EntryReader<D> {
    pub fn new(disk: D, dir: &Path) -> Self {
        Self { disk, dir: dir.to_owned(), cursors: VecDeque::new() }
    }

    /// Reads a non-empty prefix of `range`. It ends with the entry that reaches `bytes_max`.
    ///
    /// # Errors
    /// The first entry was purged ([`WalError::FileNotFound`]) or cannot be read.
    pub async fn read(&mut self, range: EntryRange, bytes_max: u64) -> Result<Vec<Entry>, WalError> {
        let files = self.disk.list(&self.dir).await.map_err(Fault::disk("list", &self.dir))?;
        let all: Vec<SegmentName> = files.iter().filter_map(|file| SegmentName::parse(file.to_str()?)).collect();
        let names = select_segments(&self.dir, &all, range.first)?;
        let cursor = self.take_cursor(range.first, names[0]);
        let mut batch = Batch { range, entries: Vec::new(), bytes_left: bytes_max };
        for &segment in names.iter().filter(|name| cursor.segment <= **name) {
            let start = if segment == cursor.segment { cursor } else { Cursor::at_start(segment) };
            match self.read_segment(&all, start, &mut batch).await {
                Ok(None) => {}
                Ok(Some(end)) => {
                    self.cursors.push_back(end);
                    break;
                }
                Err(error) if batch.entries.is_empty() => return Err(error),
                // The next call reports it, for the entry that it affects.
                Err(_) => break,
            }
        }
        // As in etcd, a replay does not check the index in a segment's name. A stray file must not hide entries.
        let mut earlier = all.iter().filter(|name| **name < names[0]);
        while batch.entries.is_empty() {
            let Some(&segment) = earlier.next_back() else {
                return Err(WalError::FileNotFound { dir: self.dir.clone(), index: range.first.0 });
            };
            self.read_segment(&all, Cursor::at_start(segment), &mut batch).await?;
        }
        Ok(batch.entries)
    }

    /// Returns the next entries of a recovered log after `after`, whether evicted or not. Empty at the end of the log.
    ///
    /// # Errors
    /// The WAL can no longer be read.
    pub async fn batch_after(&mut self, recovered: &Recovered, after: Index) -> Result<Vec<Entry>, WalError> {
        let Some(range) = recovered.evicted.range_from(after.next()) else {
            return Ok(recovered.entries.iter().filter(|entry| after < entry.index).cloned().collect());
        };
        let mut entries = self.read(range, SCAN_BYTES).await?;
        recovered.evicted.restore_changes(&mut entries);
        Ok(entries)
    }

    /// The closest known position before entry `first`, which is in segment `oldest` or a later one.
    fn take_cursor(&mut self, first: Index, oldest: SegmentName) -> Cursor {
        let usable = self.cursors.iter().filter(|cursor| cursor.after < first && oldest <= cursor.segment);
        let closest = usable.max_by_key(|cursor| (cursor.segment, cursor.offset)).copied();
        self.cursors.retain(|cursor| cursor.after.next() != first);
        if self.cursors.len() == CURSORS_MAX {
            self.cursors.pop_front();
        }
        closest.unwrap_or_else(|| Cursor::at_start(oldest))
    }

    /// Adds the entries of one segment to `batch`. Returns the position at which the batch became complete, if it did.
    async fn read_segment(
        &self,
        all: &[SegmentName],
        start: Cursor,
        batch: &mut Batch,
    ) -> Result<Option<Cursor>, WalError> {
        let result = self.read_records(start, batch).await;
        // etcd and earlier releases append to an empty last segment without a header, and a replay accepts that.
        if matches!(&result, Err(WalError::Corrupt(error)) if error.offset == 0)
            && let Some(crc) = self.checksum_after(&all[..all.partition_point(|name| *name < start.segment)]).await
        {
            return self.read_records(Cursor { crc, ..start }, batch).await;
        }
        result
    }

    /// The running checksum at the end of `names`, computed from the newest of them that has a header.
    async fn checksum_after(&self, names: &[SegmentName]) -> Option<u32> {
        for first in (0..names.len()).rev() {
            let mut decoder = open_decoder(&self.disk, &self.dir, &names[first..]).await.ok()?;
            if let Ok(Some(_)) = decoder.next().await {
                while decoder.next().await.ok()?.is_some() {}
                return Some(decoder.crc());
            }
        }
        None
    }

    async fn read_records(&self, start: Cursor, batch: &mut Batch) -> Result<Option<Cursor>, WalError> {
        let path = self.dir.join(start.segment.to_string());
        let file = self.disk.open(&path, Access::Read).await.map_err(Fault::disk("open", &path))?;
        let mut decoder = Decoder::resume(Source::new(Arc::new(file), path).await?, start.offset, start.crc);
        while let Some(record) = decoder.next().await? {
            if record.kind != Kind::Entry {
                continue;
            }
            let entry = super::entry::decode_entry(record.data);
            let entry = entry.map_err(|cause| decoder.error_at_last_record(DecodeErrorKind::Malformed(cause)))?;
            let after = entry.index;
            let next = batch.range.first.plus(batch.entries.len() as u64);
            if entry.index != next || entry.term != batch.range.term {
                continue;
            }
            batch.bytes_left = batch.bytes_left.saturating_sub(Log::memory_of(&entry));
            // A slice would keep the decoder's whole buffer allocated.
            batch.entries.push(Entry { payload: Bytes::copy_from_slice(&entry.payload), ..entry });
            if batch.bytes_left == 0 || after == batch.range.last {
                return Ok(Some(Cursor { after, offset: decoder.offset(), crc: decoder.crc(), ..start }));
            }
        }
        Ok(None)
    }
}

impl Cursor {
    const fn at_start(segment: SegmentName) -> Self {
        Self { after: Index::ZERO, segment, offset: 0, crc: 0 }
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::{MemberId, Term};
    use detcd_core::raft::{EntryKind, LogPosition, Sync, Write};
    use proptest::prelude::*;

    use super::*;
    use crate::disk::MemoryDisk;
    use crate::wal::entry::put_entry;
    use crate::wal::fuzz::ready;
    use crate::wal::{EMPTY_WRITE, Metadata, Options, Wal, list_segments, read_within};

    const DIR: &str = "d/wal";

    /// Each `(back, count)` is a new term that overwrites the last `back` entries with `count` others.
    fn write_wal(terms: &[(usize, usize)]) -> (MemoryDisk, Vec<Entry>) {
        let (disk, mut log) = (MemoryDisk::new(), Vec::<Entry>::new());
        let options = Options { segment_bytes: 512, ..Options::new(DIR) };
        let metadata = Metadata { member: MemberId(1), cluster: 2 };
        let mut wal = ready(Wal::create(disk.clone(), options, metadata, &EMPTY_WRITE)).unwrap();
        for (&(back, count), term) in terms.iter().zip(1..) {
            log.truncate(log.len().saturating_sub(back));
            for _ in 0..count {
                let index = log.len() as u64 + 1;
                let kind = if index.is_multiple_of(7) { EntryKind::ConfChange } else { EntryKind::Normal };
                let payload = format!("{term}-{index}").repeat(20).into();
                let entry = Entry { term: Term(term), index: Index(index), kind, payload };
                let entries = vec![entry.clone()];
                wal.append(&Write { snapshot: None, entries, hard_state: None, sync: Sync::Required });
                ready(wal.cut_if_full()).unwrap();
                log.push(entry);
            }
        }
        ready(wal.sync()).unwrap();
        (disk, log)
    }

    proptest! {
        #[test]
        fn bounded_replay_and_read_back_yield_the_current_log(
            terms in proptest::collection::vec((0..12_usize, 1..15_usize), 1..6),
            resident_max in 0..2000_u64,
            reads in proptest::collection::vec((any::<proptest::sample::Index>(), 0..700_u64), 1..40),
        ) {
            let (disk, log) = write_wal(&terms);
            let recovered = ready(read_within(&disk, Path::new(DIR), LogPosition::ZERO, resident_max)).unwrap();
            prop_assert!(recovered.entries.iter().map(Log::memory_of).sum::<u64>() <= resident_max);
            let changes = log.iter().filter(|entry| entry.kind != EntryKind::Normal);
            prop_assert_eq!(recovered.changes(), changes.cloned().collect::<Vec<_>>());

            let (mut reader, mut scanned) = (EntryReader::new(disk, Path::new(DIR)), Vec::new());
            while scanned.len() < log.len() {
                let batch = ready(reader.batch_after(&recovered, Index(scanned.len() as u64))).unwrap();
                prop_assert!(!batch.is_empty());
                scanned.extend(batch);
            }
            prop_assert_eq!(&scanned, &log);
            for (first, bytes_max) in reads {
                let first = first.index(log.len());
                let Some(range) = recovered.evicted.range_from(log[first].index) else { continue };
                let batch = ready(reader.read(range, bytes_max)).unwrap();
                prop_assert_eq!(&batch[..], &log[first..first + batch.len()]);
                prop_assert!(batch.iter().rev().skip(1).map(Log::memory_of).sum::<u64>() <= bytes_max);
            }
        }
    }

    /// Adds a last segment for entry `index`. Returns its path.
    fn add_segment(disk: &MemoryDisk, index: Index, bytes: Vec<u8>) -> PathBuf {
        let seq = ready(list_segments(disk, Path::new(DIR))).unwrap().len() as u64;
        let path = Path::new(DIR).join(SegmentName { seq, index }.to_string());
        disk.put(&path, bytes);
        path
    }

    fn reopen(disk: &MemoryDisk, start: LogPosition) -> Wal<MemoryDisk> {
        ready(Wal::open(disk.clone(), Options::new(DIR), start)).unwrap().0
    }

    #[test]
    fn segments_without_a_header_are_read_and_verified() {
        let (disk, log) = write_wal(&[(0, 3)]);
        for index in [Index(4), Index(5)] {
            let (entry, mut bytes) = (Entry { index, ..log[0].clone() }, Vec::new());
            put_entry(&mut bytes, &mut reopen(&disk, LogPosition::ZERO).end.crc, &entry);
            let mut damaged = bytes.clone();
            damaged[50] ^= 1;
            let path = add_segment(&disk, index, damaged);
            let mut reader = EntryReader::new(disk.clone(), Path::new(DIR));
            let mut read = || ready(reader.read(EntryRange { first: index, last: index, term: Term(1) }, u64::MAX));
            assert!(matches!(read(), Err(WalError::Corrupt(error)) if error.file == path));
            disk.put(&path, bytes);
            assert_eq!(read().unwrap(), [entry]);
        }
    }

    #[test]
    fn purged_and_corrupt_entries_are_errors() {
        let (disk, log) = write_wal(&[(0, 30)]);
        let dir = Path::new(DIR);
        let names = ready(list_segments(&disk, dir)).unwrap();
        let mut reader = EntryReader::new(disk.clone(), dir);
        let mut read = |first| ready(reader.read(EntryRange { first, last: Index(30), term: Term(1) }, u64::MAX));
        ready(disk.remove_file(&dir.join(names[0].to_string()))).unwrap();
        assert!(matches!(read(Index(1)), Err(WalError::FileNotFound { index: 1, .. })));

        let path = dir.join(names[2].to_string());
        let mut bytes = disk.bytes(&path).unwrap();
        bytes[100] ^= 1;
        disk.put(&path, bytes);
        let (intact, corrupt) = (names[1].index, names[2].index);
        assert_eq!(read(intact).unwrap(), log[intact.0 as usize - 1..corrupt.0 as usize - 1]);
        assert!(matches!(read(corrupt), Err(WalError::Corrupt(_))));
    }
}
