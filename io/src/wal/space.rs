//! Disk space allocation for the WAL.
//!
//! Invariant: the writer appends a record only after the space for it is allocated. A full disk therefore shows as a
//! failed allocation, which leaves the WAL intact and can be retried, and never as a failed write or fsync.
//!
//! The next segment is allocated as soon as the previous one is put to use. When that fails, the active segment is
//! still nearly empty, and it serves as the reserve.
//!
//! A new WAL starts smaller, because many members never fill even one segment. Its first segment grows ahead of its
//! records and is its own reserve. If it cannot grow, writes continue until only that reserve is left. The next segment
//! is allocated once the first has reached its full size.

use detcd_core::raft::Write;

use super::record::FRAME_HEADER_BYTES;
use super::segment::SpareSegment;
use super::{DiskSpace, Options, SEGMENT_BYTES, SnapshotRecord, Wal};
use crate::disk::{Disk, File};
use crate::fault::Fault;
use crate::mutants::mutated;

/// Upper bound on the size of a record without its payload or member IDs: frame header, checksum, fields and padding.
const RECORD_OVERHEAD_BYTES: u64 = 80;
/// Upper bound on an encoded member ID.
const MEMBER_BYTES: u64 = 11;
/// Upper bound on the three records that start a segment.
const SEGMENT_HEADER_BYTES: u64 = 3 * RECORD_OVERHEAD_BYTES;
/// The last eighth of a segment is kept for votes and for the empty entries of new leaders, which reads depend on.
const ELECTION_RESERVE_DIVISOR: u64 = 8;

/// The reserve at the end of a growing first segment. It is twice the reserve for elections.
const GROWING_RESERVE_BYTES: u64 = 2 * SEGMENT_BYTES / ELECTION_RESERVE_DIVISOR;
const GROWTH_STEP_BYTES: u64 = 2_000_000;
/// The space that a growing first segment has beyond twice its records. The part above the reserve lets even an empty
/// member take some writes while another program fills the disk.
const GROWING_HEADROOM_BYTES: u64 = GROWING_RESERVE_BYTES + 2 * GROWTH_STEP_BYTES;

impl Options {
    /// The length of the first segment while it holds `used` bytes. The segments of a small volume do not grow, because
    /// they are no larger than a reserve must be.
    pub(super) fn first_segment_bytes(&self, used: u64) -> u64 {
        if self.segment_bytes < SEGMENT_BYTES {
            return self.segment_bytes;
        }
        (2 * used + GROWING_HEADROOM_BYTES).next_multiple_of(GROWTH_STEP_BYTES).min(self.segment_bytes)
    }
}

/// The disk space that the WAL holds for future records.
pub(super) struct Allocation<F> {
    /// Length up to which the active segment is known to be allocated; zero until it is first needed.
    pub(super) active_bytes: u64,
    pub(super) spare: SpareSegment<F>,
}

impl<F: File> Allocation<F> {
    pub(super) const fn new() -> Self {
        Self { active_bytes: 0, spare: SpareSegment::new() }
    }
}

/// Upper bound on the bytes that [`Wal::append`] adds.
pub(super) fn write_bytes_max(write: &Write) -> u64 {
    let entries: u64 = write.entries.iter().map(|entry| RECORD_OVERHEAD_BYTES + entry.payload.len() as u64).sum();
    let snapshot = write.snapshot.as_ref().map_or(0, |snapshot| {
        let members = snapshot.configuration.voters.len() + snapshot.configuration.learners.len();
        RECORD_OVERHEAD_BYTES + MEMBER_BYTES * members as u64
    });
    snapshot + entries + RECORD_OVERHEAD_BYTES
}

/// Upper bound on the bytes that [`Wal::save_snapshot`] adds.
pub(super) fn snapshot_bytes_max(record: &SnapshotRecord) -> u64 {
    RECORD_OVERHEAD_BYTES + record.conf_state.as_ref().map_or(0, prost::Message::encoded_len) as u64
}

impl<D: Disk> Wal<D> {
    /// Ensures that `bytes` more can be appended. Returns false if the disk is full.
    pub(super) async fn reserve(&mut self, bytes: u64) -> Result<bool, Fault> {
        if mutated!(WalWriteNotAllocated) {
            return Ok(true);
        }
        if self.extend(bytes).await? {
            return Ok(true);
        }
        // The record would cross the end of the segment, which cannot grow: start the next segment early.
        let fits_next = SEGMENT_HEADER_BYTES + bytes <= self.options.segment_bytes;
        if !fits_next || self.allocation.spare.disk_space() != DiskSpace::Enough {
            return Ok(false);
        }
        self.cut().await?;
        self.extend(bytes).await
    }

    /// Allocates the reserve, unless it is complete or the disk is full.
    pub(super) async fn fill_reserve(&mut self) -> Result<(), Fault> {
        let Some(length) = self.growing_length() else { return self.prepare().await.map(drop) };
        if !self.extend(length - self.used_bytes()).await? {
            // After a restart, this finds the space that the segment already has.
            self.extend(GROWING_RESERVE_BYTES).await?;
        }
        Ok(())
    }

    /// Whether the reserve is complete.
    pub fn disk_space(&self) -> DiskSpace {
        let is_own_reserve = self.growing_length().is_some() && self.has_allocated(GROWING_RESERVE_BYTES);
        if is_own_reserve { DiskSpace::Enough } else { self.allocation.spare.disk_space() }
    }

    /// The length that the active segment should have, if it is the first one and still grows.
    fn growing_length(&self) -> Option<u64> {
        Some(self.planned_length()).filter(|length| *length < self.options.segment_bytes)
    }

    fn planned_length(&self) -> u64 {
        let is_first = self.tail().name.seq == 0;
        if is_first { self.options.first_segment_bytes(self.used_bytes()) } else { self.options.segment_bytes }
    }

    fn used_bytes(&self) -> u64 {
        self.end.offset + self.end.pending.len() as u64
    }

    /// Classifies the space that is left while there is no next segment, and refills the reserve if it runs out.
    pub(super) async fn check_reserve(&mut self) -> Result<DiskSpace, Fault> {
        let floor = self.options.segment_bytes / ELECTION_RESERVE_DIVISOR;
        let has_reserve = self.has_allocated(floor) || self.extend(2 * floor).await? || self.extend(floor).await?;
        Ok(if has_reserve { DiskSpace::Low } else { DiskSpace::Exhausted })
    }

    fn has_allocated(&self, bytes: u64) -> bool {
        self.used_bytes() + bytes <= self.allocation.active_bytes
    }

    /// Grows the active segment, if necessary, until `bytes` more fit. Returns false if the disk is full.
    async fn extend(&mut self, bytes: u64) -> Result<bool, Fault> {
        if self.has_allocated(bytes) {
            return Ok(true);
        }
        self.check_not_failed()?;
        let tail = self.tail();
        let current_length = tail.file.size().await.map_err(Fault::disk("read the length of", &tail.path))?;
        let needed = self.used_bytes() + bytes;
        // A segment that repair has truncated gets its full length back in one step. The current length is already
        // allocated, unless the file is a sparse copy.
        let lengths = [current_length.max(self.planned_length()), current_length, needed];
        for length in lengths.into_iter().filter(|length| needed <= *length) {
            // A run of zeros shorter than a frame header would be read as a torn write.
            let length = length.next_multiple_of(FRAME_HEADER_BYTES);
            let tail = self.tail();
            match tail.file.allocate(length).await.map_err(Fault::disk("preallocate", &tail.path)) {
                Ok(()) => {
                    self.allocation.active_bytes = length;
                    return Ok(true);
                }
                Err(fault) if fault.is_no_space() => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::{Index, MemberId, Term};
    use detcd_core::raft::snapshot::Snapshot;
    use detcd_core::raft::{Configuration, Entry, EntryKind, HardState, LogPosition};

    use super::super::fuzz::ready;
    use super::super::{EMPTY_WRITE, Metadata, Options};
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn first_segment_grows_ahead_of_its_records_before_a_second_is_allocated() {
        let (disk, metadata) = (MemoryDisk::new(), Metadata { member: MemberId(1), cluster: 2 });
        let mut wal = ready(Wal::create(disk.clone(), Options::new("wal"), metadata, &EMPTY_WRITE)).unwrap();
        let mut megabytes = Vec::new();
        for index in 1..=4 {
            ready(wal.fill_reserve()).unwrap();
            assert_eq!(wal.disk_space(), DiskSpace::Enough);
            let files = ready(disk.list(wal.dir())).unwrap();
            let sizes = files.iter().map(|name| ready(disk.stat(&wal.dir().join(name))).unwrap().size_bytes);
            megabytes.push(sizes.sum::<u64>() / 1_000_000);

            let payload = vec![1; 10_000_000].into();
            let entry = Entry { term: Term(1), index: Index(index), kind: EntryKind::Normal, payload };
            let write = Write { entries: vec![entry], ..EMPTY_WRITE };
            assert!(wal.has_allocated(write_bytes_max(&write)));
            wal.append(&write);
            ready(wal.sync()).unwrap();
        }
        assert_eq!(megabytes, [22, 42, 62, 62 + 64]);
    }

    #[test]
    fn size_estimates_cover_records_with_the_longest_encoding() {
        let (term, index) = (Term(u64::MAX), Index(u64::MAX));
        let entry = Entry { term, index, kind: EntryKind::ConfChange, payload: vec![1; 3_000_001].into() };
        let mut configuration = Configuration::default();
        configuration.voters.extend((0..9).map(|number| MemberId(u64::MAX - number)));
        let writes = [
            Write {
                hard_state: Some(HardState { term, vote: Some(MemberId(u64::MAX)), commit: index }),
                ..EMPTY_WRITE
            },
            Write { entries: vec![entry; 9], ..EMPTY_WRITE },
            Write { snapshot: Some(Snapshot { mark: LogPosition { term, index }, configuration }), ..EMPTY_WRITE },
        ];
        for write in writes {
            let (options, member) = (Options { dir: "wal".into(), segment_bytes: 512 }, MemberId(1));
            let metadata = Metadata { member, cluster: 2 };
            let mut wal = ready(Wal::create(MemoryDisk::new(), options, metadata, &EMPTY_WRITE)).unwrap();
            wal.append(&write);
            assert!(wal.pending_bytes() as u64 <= write_bytes_max(&write));
        }
    }
}
