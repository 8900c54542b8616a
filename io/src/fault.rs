//! Fatal local errors. A fault stops the member; it is never replicated or returned to a client.
//!
//! Invariant: all faults are in one enum, and each says what an operator needs: the file, the offset and the cause.
//! Deterministic rejections that all members agree on (`Rejected`) belong to the core and never appear here.

use core::fmt;
use std::io;
use std::path::{Path, PathBuf};

use detcd_core::ids::{Index, MemberId, Term};
use nix::errno::Errno;

/// A fatal local error.
///
/// Deliberately exhaustive: a new failure mode is a new variant, so the compiler finds every place that matches on
/// faults.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// A system call on a file or directory failed.
    #[error("cannot {op} {}: {source}", .path.display())]
    Disk {
        path: PathBuf,
        /// The operation, as a verb: "open", "write", "sync".
        op: &'static str,
        source: io::Error,
    },
    /// A file's contents are invalid.
    #[error("{} is corrupt at byte {offset}: {cause}", .file.display())]
    Corrupt {
        file: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        cause: String,
    },
    /// A committed entry cannot be decoded. A newer version may have written it, and skipping it would silently corrupt
    /// the store.
    #[error("cannot decode Raft log entry {index} of term {term}: {cause}")]
    Entry { index: Index, term: Term, cause: String },
    /// Related files are inconsistent with each other, or one of them is missing.
    #[error("{}: {cause}", .path.display())]
    Inconsistent { path: PathBuf, cause: String },
    /// Another process holds the lock on a file.
    #[error("{} is locked by another process", .path.display())]
    Locked { path: PathBuf },
    /// An earlier operation on the file failed, so its contents are unknown and it must not be written again.
    #[error("{} cannot be written after an earlier failure", .path.display())]
    Poisoned { path: PathBuf },
    /// The store's contents are not what was written. The member repairs this if it can (see `repair`).
    #[error("the store is corrupt: {cause}")]
    StoreCorrupt {
        cause: String,
        /// Set if the failed read found no other damage.
        value: Option<Box<CorruptValue>>,
    },
    /// The storage engine failed.
    #[error("cannot {action} the store: {cause}")]
    Store {
        /// The operation, as a verb.
        action: &'static str,
        cause: String,
    },
    /// The leader's heartbeat commits entries that this member acknowledged but no longer has.
    #[error(
        "{leader} committed entries that this member acknowledged but no longer has: its log was corrupted, truncated or \
         lost, or its data directory is an older copy; remove the member and add it again with an empty data directory"
    )]
    LogLost { leader: MemberId },
    /// This member could only acknowledge entries that it does not have, and serve reads from another history.
    #[error("the leader {leader} has another entry at index {index} than the one that this member has committed")]
    HistoriesDiffer { leader: MemberId, index: u64 },
    /// A snapshot has replaced the store on disk. The member restarts in the same process to load it.
    #[error("there is not enough memory for two key indexes")]
    NeedsReload,
    /// The member restarts in the same process, and then stays out of Raft.
    #[error("a recovery has fenced this member")]
    Fenced,
    /// A task of the member exited while it was still needed.
    #[error("{0} exited unexpectedly")]
    TaskExited(&'static str),
    /// This version cannot apply a committed command. Skipping it would silently corrupt the store.
    #[error("a committed command is not supported yet: {0}")]
    Unsupported(&'static str),
}

/// A row of table `key` whose value is corrupt, while the fields for the key index are intact.
#[derive(Debug)]
pub struct CorruptValue {
    pub key: bytes::Bytes,
    /// The stored checksum, which a good copy of the row matches.
    pub checksum: u64,
}

/// The operator hint for corruption.
pub(crate) const CORRUPTION_HINT: &str = "no data was modified; if other members are running, remove this one and add it again with an empty data directory, otherwise restore a snapshot";

/// Part of the cause of each [`Fault::StoreCorrupt`] that is a failed read. It is text, so that the marker keeps it.
pub const UNREADABLE_PAGE: &str = "unreadable page";

/// An environmental problem that blocks access to intact files. Each has its own remedy.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum OsErrorKind {
    /// The process's user lacks permission.
    Permission,
    /// The file system is read-only.
    ReadOnly,
    /// The disk is full, or the user's disk quota is exceeded.
    NoSpace,
    /// The file size limit (`RLIMIT_FSIZE`) is exceeded.
    FileSize,
    /// The process or the system has too many open files.
    Descriptors,
    /// The process is out of memory or address space.
    Memory,
}

impl OsErrorKind {
    /// Classifies an I/O error. `None` if it is none of these.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        use io::ErrorKind::{OutOfMemory, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        match (error.kind(), error.raw_os_error().map(Errno::from_raw)) {
            (PermissionDenied, _) => Some(Self::Permission),
            (ReadOnlyFilesystem, _) => Some(Self::ReadOnly),
            (StorageFull | QuotaExceeded, _) => Some(Self::NoSpace),
            (OutOfMemory, _) => Some(Self::Memory),
            (_, Some(Errno::EFBIG)) => Some(Self::FileSize),
            (_, Some(Errno::EMFILE | Errno::ENFILE)) => Some(Self::Descriptors),
            _ => None,
        }
    }

    /// The remedy, for the operator.
    #[must_use]
    pub const fn hint(self) -> &'static str {
        match self {
            Self::Permission => {
                "no data is corrupt: the user that runs detcd cannot access this path; check its owner and mode (ls -ld). If the data directory exists, make that user its owner (chown -R), for example after copying files as root; otherwise create it for that user"
            }
            Self::ReadOnly => {
                "no data is corrupt: the file system is mounted read-only; check dmesg, because the kernel does that after disk errors, and otherwise remount it read-write"
            }
            Self::NoSpace => {
                "no data is corrupt: free space on this file system (df, df -i, quota) and restart the member"
            }
            Self::FileSize => {
                "no data is corrupt: raise the file size limit (ulimit -f, LimitFSIZE=) and restart the member"
            }
            Self::Descriptors => {
                "no data is corrupt: raise the open file limit (ulimit -n, LimitNOFILE=) and restart the member"
            }
            Self::Memory => {
                "no data is corrupt: give the process more memory and address space (ulimit -v, LimitAS=) and restart the member"
            }
        }
    }
}

impl Fault {
    /// The remedy, for the operator. Empty if the error message is sufficient.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Disk { source, .. } => OsErrorKind::of(source).map_or(
                "the disk or its file system failed: check the kernel log (dmesg) before restarting the member",
                OsErrorKind::hint,
            ),
            Self::Corrupt { .. } => CORRUPTION_HINT,
            Self::Locked { .. } => "is another detcd, etcd or detcdutl running on this directory?",
            Self::Entry { .. } | Self::Unsupported(_) => {
                "no data was modified; run the version that wrote the WAL, or remove this member and add it again"
            }
            Self::StoreCorrupt { .. } => {
                "stop the member and run detcdutl verify on its data directory to list the damage; restore a backup, or add --salvage FILE to save the intact keys"
            }
            Self::Store { .. } => {
                "restart the member to resume from its last consistent state; if that fails, remove it and add it again, or restore a snapshot"
            }
            Self::HistoriesDiffer { .. } => {
                "the other members have lost writes, probably because they started from older copies of their data; keep this data directory, which still has those writes; then either force a new cluster from it, or remove this member and add it again with an empty one"
            }
            Self::Inconsistent { .. }
            | Self::Poisoned { .. }
            | Self::LogLost { .. }
            | Self::NeedsReload
            | Self::Fenced
            | Self::TaskExited(_) => "",
        }
    }

    pub fn store_corrupt(cause: impl Into<String>) -> Self {
        Self::StoreCorrupt { cause: cause.into(), value: None }
    }

    #[must_use]
    pub fn corrupt_value(&self) -> Option<&CorruptValue> {
        if let Self::StoreCorrupt { value, .. } = self { value.as_deref() } else { None }
    }

    #[must_use]
    pub const fn is_store_corrupt(&self) -> bool {
        matches!(self, Self::StoreCorrupt { .. })
    }

    /// Whether a file could not be read. That may pass, and is no proof of corruption.
    pub(crate) fn is_read_error(&self) -> bool {
        match self {
            Self::StoreCorrupt { cause, .. } => cause.contains(UNREADABLE_PAGE),
            _ => matches!(self, Self::Disk { op: "open" | "read" | "stat", .. }),
        }
    }

    /// Returns a `map_err` adapter for an entry whose payload fails to decode.
    pub fn entry<E: fmt::Display>(index: Index, term: Term) -> impl Fn(E) -> Self {
        move |error| Self::Entry { index, term, cause: error.to_string() }
    }

    /// Returns a `map_err` adapter for a failed file operation.
    pub fn disk(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Disk { path: path.to_owned(), op, source }
    }

    /// Whether an allocation failed because the disk is full. A failed fsync never counts, whatever its error: the
    /// kernel may have dropped the pages.
    #[must_use]
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::Disk { op, source, .. } if *op != "sync" && OsErrorKind::of(source) == Some(OsErrorKind::NoSpace))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_message_includes_file_offset_and_cause() {
        let fault = Fault::Corrupt { file: "a/b.wal".into(), offset: 24, cause: "crc mismatch".into() };
        assert_eq!(fault.to_string(), "a/b.wal is corrupt at byte 24: crc mismatch");
        let fault = Fault::entry(Index(7), Term(2))("no command");
        assert_eq!(fault.to_string(), "cannot decode Raft log entry 7 of term 2: no command");
        let fault = Fault::disk("sync", Path::new("a/b.wal"))(io::Error::from(io::ErrorKind::StorageFull));
        assert!(fault.to_string().starts_with("cannot sync a/b.wal: "));
        assert!(!fault.is_no_space(), "a failed fsync is not recoverable");
        assert!(Fault::disk("preallocate", Path::new("a"))(io::ErrorKind::StorageFull.into()).is_no_space());
        assert!(!Fault::Locked { path: "a".into() }.is_no_space());
    }

    #[test]
    fn environmental_errors_are_not_reported_as_corruption() {
        for (errno, kind) in [
            (Errno::EACCES, Some(OsErrorKind::Permission)),
            (Errno::EPERM, Some(OsErrorKind::Permission)),
            (Errno::EROFS, Some(OsErrorKind::ReadOnly)),
            (Errno::ENOSPC, Some(OsErrorKind::NoSpace)),
            (Errno::EDQUOT, Some(OsErrorKind::NoSpace)),
            (Errno::EFBIG, Some(OsErrorKind::FileSize)),
            (Errno::EMFILE, Some(OsErrorKind::Descriptors)),
            (Errno::ENFILE, Some(OsErrorKind::Descriptors)),
            (Errno::ENOMEM, Some(OsErrorKind::Memory)),
            (Errno::EIO, None),
            (Errno::ENOTDIR, None),
        ] {
            let error = || io::Error::from_raw_os_error(errno as i32);
            assert_eq!(OsErrorKind::of(&error()), kind, "{errno}");
            let hint = Fault::disk("open", Path::new("a"))(error()).hint();
            assert_eq!(hint.starts_with("no data is corrupt"), kind.is_some(), "{errno}: {hint}");
        }
    }
}
