//! Errors from reading a WAL, with etcd's messages where etcd has them.
//!
//! Invariant: for any file content, reading yields either records or one of these errors, with the file and offset.
//! Only errors that a power loss during a write can explain are repairable.

use std::path::{Path, PathBuf};

use crate::fault::Fault;

/// The kind of corruption found at one offset of a segment.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum DecodeErrorKind {
    /// The file ends inside a frame.
    #[error("unexpected EOF")]
    UnexpectedEof,
    /// The frame's length exceeds the rest of the file.
    #[error("unexpected EOF: [wal] max entry size limit exceeded, recBytes: {record_bytes}, entryLimit({limit_bytes})")]
    TooLong {
        /// The length in the frame header.
        record_bytes: u64,
        /// The most that the rest of the file can hold.
        limit_bytes: u64,
    },
    /// An invalid record in the last segment has an all-zero sector, so it was never written completely.
    #[error("unexpected EOF: a sector of the record was never written")]
    TornWrite,
    /// A segment other than the last ends inside a frame. It was synced before the next one was created.
    #[error("unexpected EOF: the segment is truncated, but is not the last one")]
    Truncated,
    /// The record exceeds the maximum record size.
    #[error("a record of {record_bytes} bytes exceeds the maximum record size")]
    Oversize {
        /// The length in the frame header.
        record_bytes: u64,
    },
    /// The record's checksum does not match the running checksum.
    #[error("walpb: crc mismatch: expected: {expected:x} computed: {computed:x}")]
    Crc {
        /// The checksum stored in the record.
        expected: u32,
        /// The checksum of its data and all preceding data.
        computed: u32,
    },
    /// The record or its data is not validly encoded.
    #[error("malformed record: {0}")]
    Malformed(String),
    #[error("unexpected block type {0}")]
    UnknownType(i64),
    /// There is a gap between an entry and the previous one.
    #[error("wal: slice bounds out of range: entry {index} after {last}")]
    Gap {
        /// The entry's index.
        index: u64,
        /// The index of the previous entry.
        last: u64,
    },
    /// Two metadata records differ: segments of different members were mixed.
    #[error("wal: conflicting metadata found")]
    MetadataConflict,
    /// The record of the starting snapshot has a different term.
    #[error("wal: snapshot mismatch")]
    SnapshotMismatch,
    /// The readable WAL ends before the store's applied index, so this is data loss and not a torn write.
    #[error("the log ends at entry {last}, but the store has applied entry {applied}")]
    BehindStore {
        /// The index of the last readable entry.
        last: u64,
        /// The store's applied index.
        applied: u64,
    },
    /// The readable WAL ends before its watermark, so this is data loss and not a torn write.
    #[error("records are lost, although the log was synced up to entry {synced}")]
    BehindWatermark { synced: u64 },
}

impl DecodeErrorKind {
    /// Whether a write torn by a crash explains the error, so that repair may truncate the segment there.
    #[must_use]
    pub const fn is_repairable(&self) -> bool {
        matches!(self, Self::UnexpectedEof | Self::TooLong { .. } | Self::TornWrite)
    }
}

/// Corruption in a WAL segment.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{kind}: in file '{}' at position: {offset}", base_name(.file))]
pub struct DecodeError {
    pub kind: DecodeErrorKind,
    pub file: PathBuf,
    /// Offset of the invalid frame.
    pub offset: u64,
}

/// An error from creating, opening or reading a WAL.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// A disk operation failed.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// A segment is corrupt.
    #[error(transparent)]
    Corrupt(#[from] DecodeError),
    /// A WAL already exists where one was to be created.
    #[error("wal: {} exists already", .dir.display())]
    Exists { dir: PathBuf },
    /// A repair has started to replace the WAL, or the operator has asked for one.
    #[error("the WAL is marked as corrupt: {} exists", .marker.display())]
    Marked { marker: PathBuf },
    /// No segment can contain the start index.
    #[error("wal: file not found: no file in {} holds index {index}", .dir.display())]
    FileNotFound { dir: PathBuf, index: u64 },
    /// A segment in the middle of the sequence is missing.
    #[error("wal: file sequence numbers (starting from {seq}) do not increase continuously in {}", .dir.display())]
    Sequence {
        dir: PathBuf,
        /// The sequence number after which a segment is missing.
        seq: u64,
    },
    /// The WAL has no record of the starting snapshot.
    #[error("wal: snapshot not found: no record of index {index} in {}", .dir.display())]
    SnapshotNotFound { dir: PathBuf, index: u64 },
    /// The WAL has no metadata record, so its owner is unknown.
    #[error("wal: no metadata in {}", .dir.display())]
    NoMetadata { dir: PathBuf },
}

impl WalError {
    /// Whether truncating the last segment may fix the error.
    #[must_use]
    pub const fn is_repairable(&self) -> bool {
        matches!(self, Self::Corrupt(error) if error.kind.is_repairable())
    }
}

impl From<WalError> for Fault {
    fn from(error: WalError) -> Self {
        let cause = error.to_string();
        match error {
            WalError::Fault(fault) => fault,
            WalError::Corrupt(DecodeError { kind, file, offset }) => {
                Self::Corrupt { file, offset, cause: kind.to_string() }
            }
            WalError::Exists { dir }
            | WalError::FileNotFound { dir, .. }
            | WalError::Marked { marker: dir }
            | WalError::Sequence { dir, .. }
            | WalError::SnapshotNotFound { dir, .. }
            | WalError::NoMetadata { dir } => Self::Inconsistent { path: dir, cause },
        }
    }
}

fn base_name(path: &Path) -> std::path::Display<'_> {
    Path::new(path.file_name().unwrap_or(path.as_os_str())).display()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_messages_match_etcd() {
        let kind = DecodeErrorKind::Crc { expected: 0xabc, computed: 0x12 };
        let error = DecodeError { kind, file: "member/wal/0-0.wal".into(), offset: 40 };
        assert_eq!(
            error.to_string(),
            "walpb: crc mismatch: expected: abc computed: 12: in file '0-0.wal' at position: 40"
        );
        let fault = Fault::from(WalError::Corrupt(error));
        assert_eq!(
            fault.to_string(),
            "member/wal/0-0.wal is corrupt at byte 40: walpb: crc mismatch: expected: abc computed: 12"
        );
    }

    #[test]
    fn only_torn_writes_are_repairable() {
        assert!(DecodeErrorKind::UnexpectedEof.is_repairable());
        assert!(DecodeErrorKind::TornWrite.is_repairable());
        assert!(DecodeErrorKind::TooLong { record_bytes: 9, limit_bytes: 8 }.is_repairable());
        assert!(!DecodeErrorKind::Crc { expected: 1, computed: 2 }.is_repairable());
        assert!(!DecodeErrorKind::UnknownType(0).is_repairable());
        assert!(!DecodeErrorKind::BehindStore { last: 1, applied: 2 }.is_repairable());
        assert!(!DecodeErrorKind::Oversize { record_bytes: 1 << 40 }.is_repairable());
    }
}
