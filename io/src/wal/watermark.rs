//! The watermark: a side file that says how much of the WAL was synced, with a second copy of the term and vote.
//!
//! Invariant: a position is written only after the fsync that it describes has returned. A WAL that ends before it has
//! lost synced records, however much its tail resembles a torn write. The file itself is synced only when the term or
//! vote changes, or in place of a store commit, so after a power loss its position may lag. A missing or invalid file
//! proves nothing.
//!
//! A new term or vote, the *ballot*, counts as durable once both files have it. They are synced at the same time,
//! because an election would otherwise take twice as long as etcd's. The watermark then still has the old position.
//! After a power loss, either file can have the later ballot, and the member starts with that one. That is safe,
//! because the member had decided on the ballot, whether or not it has told a peer.

use std::io::{self, ErrorKind};
use std::path::Path;

use bytes::Buf as _;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{HardState, TermAndVote, Write};

use super::{DecodeError, DecodeErrorKind, EMPTY_WRITE, Metadata, SegmentName, Wal, WalError};
use crate::disk::{Access, Disk, File as _, read_all};
use crate::fault::Fault;
use crate::marks::Mark;

/// etcd and earlier releases warn about any other suffix in the WAL directory.
pub const WATERMARK_FILE: &str = "watermark.tmp";
/// Nine numbers and a checksum. That is less than a sector, so a write is atomic.
const FILE_BYTES: usize = 9 * 8 + 4;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Watermark {
    pub metadata: Metadata,
    pub ballot: TermAndVote,
    /// The sequence number of the segment in which the synced records end.
    pub seq: u64,
    pub offset: u64,
    /// The index of the last synced entry.
    pub last: Index,
    /// The store's applied index when this file was created. Up to there, etcd may have applied entries that it had not
    /// synced. detcd does that only in memory.
    pub inherited: Index,
    /// The [`crate::disk::Stat::identity`] of this file.
    pub identity: u64,
}

impl Watermark {
    /// # Errors
    /// The read failed. Without the file, synced records could pass for a torn write.
    pub async fn read(disk: &impl Disk, dir: &Path) -> Result<Option<Self>, Fault> {
        let path = dir.join(WATERMARK_FILE);
        match read_all(disk, &path, FILE_BYTES as u64).await {
            Ok(bytes) => Ok(Self::decode(&bytes)),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::FileTooLarge) => Ok(None),
            Err(error) => Err(Fault::disk("read", &path)(error)),
        }
    }

    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut fields, crc) = bytes.split_last_chunk().filter(|_| bytes.len() == FILE_BYTES)?;
        (crc32c::crc32c(fields) == u32::from_be_bytes(*crc)).then(|| Self {
            metadata: Metadata { member: MemberId(fields.get_u64()), cluster: fields.get_u64() },
            ballot: TermAndVote {
                term: Term(fields.get_u64()),
                vote: Some(fields.get_u64()).filter(|id| *id != 0).map(MemberId),
            },
            seq: fields.get_u64(),
            offset: fields.get_u64(),
            last: Index(fields.get_u64()),
            inherited: Index(fields.get_u64()),
            identity: fields.get_u64(),
        })
    }

    fn encode(self) -> Vec<u8> {
        let Self { metadata, ballot, seq, offset, last, inherited, identity } = self;
        let vote = ballot.vote.map_or(0, |id| id.0);
        let fields =
            [metadata.member.0, metadata.cluster, ballot.term.0, vote, seq, offset, last.0, inherited.0, identity];
        let fields = fields.map(u64::to_be_bytes);
        [fields.as_flattened(), &crc32c::crc32c(fields.as_flattened()).to_be_bytes()].concat()
    }

    /// Makes the file durable while the WAL writer keeps running. Returns false if the file cannot be opened: a member
    /// runs without it after a full disk, and may be out of file descriptors.
    pub(crate) async fn sync(disk: &impl Disk, dir: &Path) -> Result<bool, Fault> {
        let path = dir.join(WATERMARK_FILE);
        let Ok(file) = disk.open(&path, Access::Write).await else { return Ok(false) };
        file.sync_data().await.map_err(Fault::disk("sync", &path))?;
        Ok(true)
    }

    /// Removes the file of a WAL that another program has written, or that no longer exists.
    pub(crate) async fn remove(disk: &impl Disk, dir: &Path) -> Result<(), Fault> {
        let path = dir.join(WATERMARK_FILE);
        match disk.remove_file(&path).await {
            Ok(()) => disk.sync_dir(dir).await.map_err(Fault::disk("sync", dir)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(Fault::disk("remove", &path)(error)),
        }
    }

    /// Whether the file is not the one that the member wrote.
    pub async fn is_copy(self, disk: &impl Disk, dir: &Path) -> bool {
        disk.stat(&dir.join(WATERMARK_FILE)).await.is_ok_and(|stat| stat.identity != self.identity)
    }

    /// Whether `error` is about a WAL that has all of its synced bytes.
    pub(crate) fn is_misread(self, error: &DecodeError) -> bool {
        matches!(error.kind, DecodeErrorKind::BehindWatermark { .. })
            && self.check_end(&error.file, error.offset).is_ok()
    }

    /// Checks that a WAL whose readable records end at this offset has lost none that was synced.
    pub(super) fn check_end(self, file: &Path, offset: u64) -> Result<(), WalError> {
        let name = SegmentName::of_path(file);
        let is_short = name.is_some_and(|name| (name.seq, offset) < (self.seq, self.offset));
        if is_short { Err(self.error_at(file, offset)) } else { Ok(()) }
    }

    fn error_at(self, file: &Path, offset: u64) -> WalError {
        let kind = DecodeErrorKind::BehindWatermark { synced: self.last.0 };
        DecodeError { kind, file: file.to_owned(), offset }.into()
    }
}

/// Whether a member can have moved from the ballot `earlier` to `later`.
fn follows(later: TermAndVote, earlier: TermAndVote) -> bool {
    let has_voted_since = earlier.vote.is_none() && later.vote.is_some();
    earlier.term < later.term || earlier.term == later.term && has_voted_since
}

impl<D: Disk> Wal<D> {
    /// Checks a WAL that has just been replayed.
    pub(super) async fn check_watermark(&self) -> Result<(), WalError> {
        let Some(synced) = self.read_watermark().await? else { return Ok(()) };
        let found = self.current_watermark(synced.inherited);
        synced.check_end(&self.tail().path, found.offset)?;
        // No checksum covers a record's type, so a record can be intact and still be misread.
        let is_ballot_explained = found.ballot == synced.ballot || follows(synced.ballot, found.ballot);
        let is_misread = (found.seq, found.offset) == (synced.seq, synced.offset)
            && (!is_ballot_explained || found.last < synced.last);
        if is_misread { Err(synced.error_at(&self.tail().path, found.offset)) } else { Ok(()) }
    }

    /// Returns the hard state to start with. If the watermark has a later ballot than the WAL, the WAL gets it too.
    pub async fn recover_ballot(&mut self, replayed: HardState) -> Result<HardState, Fault> {
        let Some(Watermark { ballot, .. }) = self.read_watermark().await? else { return Ok(replayed) };
        if !follows(ballot, self.ballot()) {
            return Ok(replayed);
        }
        Mark::BallotRecovered.hit();
        let recovered = HardState { term: ballot.term, vote: ballot.vote, ..replayed };
        self.append(&Write { hard_state: Some(recovered), ..EMPTY_WRITE });
        self.sync_now().await?;
        Ok(recovered)
    }

    /// Keeps the watermark current from now on. The WAL must be synced. `applied` is the store's applied index.
    pub async fn start_watermark(&mut self, applied: Index) -> Result<(), Fault> {
        if self.disk.skips_fsync() {
            return Watermark::remove(&self.disk, self.dir()).await;
        }
        let previous = self.read_watermark().await?;
        let mut watermark = self.current_watermark(previous.map_or(applied, |previous| previous.inherited));
        let path = self.dir().join(WATERMARK_FILE);
        let create = async {
            let file = self.disk.open(&path, Access::WriteOrCreate).await?;
            watermark.identity = self.disk.stat(&path).await?.identity;
            file.write_all_at(&watermark.encode(), 0).await?;
            file.set_size(FILE_BYTES as u64).await.map(|()| file)
        };
        let file = match create.await.map_err(Fault::disk("write", &path)) {
            Ok(file) => file,
            Err(fault) => return self.on_watermark_failed(fault).await,
        };
        file.sync_all().await.map_err(Fault::disk("sync", &path))?;
        if previous.is_none() {
            self.disk.sync_dir(self.dir()).await.map_err(Fault::disk("sync", self.dir()))?;
        }
        self.watermark = Some((file, watermark));
        Ok(())
    }

    /// Called before each fsync. Returns whether it has written a ballot for [`Self::sync_with_watermark`].
    pub(super) async fn write_new_ballot(&mut self) -> Result<bool, Fault> {
        let ballot = self.ballot();
        let Some(&(_, previous)) = self.watermark.as_ref().filter(|(_, previous)| previous.ballot != ballot) else {
            return Ok(false);
        };
        self.write_watermark(Watermark { ballot, ..previous }).await?;
        Ok(self.watermark.is_some())
    }

    /// Syncs the active segment and the watermark. The inner result is the segment's.
    pub(super) async fn sync_with_watermark(&self) -> Result<io::Result<()>, Fault> {
        let (file, _) = self.watermark.as_ref().expect("a ballot has just been written to it");
        let (segment_result, watermark_result) = self.tail().file.sync_data_with(file).await;
        watermark_result.map_err(Fault::disk("sync", &self.dir().join(WATERMARK_FILE)))?;
        Ok(segment_result)
    }

    /// Called after each fsync, before its writes are reported as durable.
    pub(super) async fn advance_watermark(&mut self) -> Result<(), Fault> {
        let Some(&(_, previous)) = self.watermark.as_ref() else { return Ok(()) };
        assert_eq!(previous.ballot, self.ballot(), "a ballot is synced together with the WAL");
        let watermark = Watermark { identity: previous.identity, ..self.current_watermark(previous.inherited) };
        self.write_watermark(watermark).await
    }

    async fn write_watermark(&mut self, watermark: Watermark) -> Result<(), Fault> {
        let (file, _) = self.watermark.take().expect("the watermark is started");
        if let Err(source) = file.write_all_at(&watermark.encode(), 0).await {
            let fault = Fault::Disk { path: self.dir().join(WATERMARK_FILE), op: "write", source };
            return self.on_watermark_failed(fault).await;
        }
        self.watermark = Some((file, watermark));
        Ok(())
    }

    /// A full disk must not stop the member, and a stale copy of the vote must not remain.
    async fn on_watermark_failed(&self, fault: Fault) -> Result<(), Fault> {
        if !fault.is_no_space() {
            return Err(fault);
        }
        tracing::warn!(%fault, "failed to write the WAL watermark; running without it until the next start");
        Watermark::remove(&self.disk, self.dir()).await
    }

    async fn read_watermark(&self) -> Result<Option<Watermark>, Fault> {
        Ok(Watermark::read(&self.disk, self.dir()).await?.filter(|watermark| watermark.metadata == self.metadata))
    }

    const fn ballot(&self) -> TermAndVote {
        TermAndVote { term: self.state.term, vote: self.state.vote }
    }

    fn current_watermark(&self, inherited: Index) -> Watermark {
        Watermark {
            metadata: self.metadata,
            ballot: self.ballot(),
            seq: self.tail().name.seq,
            offset: self.end.offset,
            last: self.last_index,
            inherited,
            identity: 0,
        }
    }
}
