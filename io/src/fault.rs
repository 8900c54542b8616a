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
    #[error("{} is damaged at byte {offset}: {cause}", .file.display())]
    Corrupt {
        file: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        cause: String,
    },
    /// A committed entry cannot be decoded. A newer version may have written it, and skipping it would silently corrupt
    /// the store.
    #[error("entry {index} of term {term} of the log cannot be read: {cause}")]
    Entry {
        index: Index,
        term: Term,
        cause: String,
    },
    /// Related files are inconsistent with each other, or one of them is missing.
    #[error("{}: {cause}", .path.display())]
    Unfit {
        path: PathBuf,
        cause: String,
    },
    /// Another process holds the lock on a file.
    #[error("{} is locked by another process", .path.display())]
    Locked {
        path: PathBuf,
    },
    /// An earlier operation on the file failed, so its contents are unknown and it must not be written again.
    #[error("{} failed earlier and is not written again", .path.display())]
    AfterFault {
        path: PathBuf,
    },
    /// The storage engine failed, or its contents are invalid.
    #[error("cannot {action} the store: {cause}")]
    Store {
        /// The operation, as a verb.
        action: &'static str,
        cause: String,
    },
    /// The leader's heartbeat commits entries that this member acknowledged but no longer has.
    #[error(
        "{leader} has entries committed that this member acknowledged and does not have: its log was corrupted, truncated or \
         lost, or its directory is an older copy; remove the member and add it anew, with an empty directory"
    )]
    LogLost {
        leader: MemberId,
    },
    /// A task of the member exited while it was still needed.
    #[error("{0} is gone")]
    Gone(&'static str),
    /// This version cannot apply a committed command. Skipping it would silently corrupt the store.
    #[error("a committed command is not built yet: {0}")]
    Unbuilt(&'static str),
}

/// The operator hint for corruption.
pub(crate) const DAMAGED: &str = "nothing was changed; if other members run, remove this one and add it anew with an empty directory, else restore a snapshot";

/// An environmental problem that blocks access to intact files. Each has its own remedy.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Obstacle {
    /// The process's user lacks permission.
    Permission,
    /// The file system is read-only.
    ReadOnly,
    /// The disk is full, or the user's disk quota is exceeded.
    NoRoom,
    /// The file size limit (`RLIMIT_FSIZE`) is exceeded.
    FileSize,
    /// The process or the system has too many open files.
    Descriptors,
    /// The process is out of memory or address space.
    Memory,
}

impl Obstacle {
    /// Classifies an I/O error. `None` if it is none of these.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        use io::ErrorKind::{OutOfMemory, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        match (error.kind(), error.raw_os_error().map(Errno::from_raw)) {
            (PermissionDenied, _) => Some(Self::Permission),
            (ReadOnlyFilesystem, _) => Some(Self::ReadOnly),
            (StorageFull | QuotaExceeded, _) => Some(Self::NoRoom),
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
                "nothing is damaged: the user that runs detcd may not use this path; compare its owner and mode (ls -ld) with that user. If the data directory is there, give it and all in it to that user (chown -R), for instance after files were copied as root; if it is not, make it for that user"
            }
            Self::ReadOnly => {
                "nothing is damaged: the file system is mounted read-only; the kernel does that when a disk fails (dmesg says so), else mount it for writing"
            }
            Self::NoRoom => {
                "nothing is damaged: make room on this file system (df, df -i, quota), and start the member again"
            }
            Self::FileSize => {
                "nothing is damaged: raise the limit on the size of files (ulimit -f, LimitFSIZE=), and start the member again"
            }
            Self::Descriptors => {
                "nothing is damaged: raise the limit on open files (ulimit -n, LimitNOFILE=), and start the member again"
            }
            Self::Memory => {
                "nothing is damaged: give the process more memory and address space (ulimit -v, LimitAS=), and start the member again"
            }
        }
    }
}

impl Fault {
    /// The remedy, for the operator. Empty if the error message is sufficient.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Disk { source, .. } => Obstacle::of(source).map_or(
                "the disk or its file system failed: look at the kernel's log (dmesg) before the member is started again",
                Obstacle::hint,
            ),
            Self::Corrupt { .. } => DAMAGED,
            Self::Locked { .. } => "is another detcd, etcd or detcdutl running on this directory?",
            Self::Entry { .. } | Self::Unbuilt(_) => {
                "nothing was changed; start the version that wrote the log, or remove this member and add it anew"
            }
            Self::Store { .. } => {
                "start the member again: it goes on from the last whole state; if it cannot, remove it and add it anew, or restore a snapshot"
            }
            Self::Unfit { .. } | Self::AfterFault { .. } | Self::LogLost { .. } | Self::Gone(_) => "",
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
    pub fn is_no_room(&self) -> bool {
        matches!(self, Self::Disk { op, source, .. } if *op != "sync" && Obstacle::of(source) == Some(Obstacle::NoRoom))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_names_file_place_and_cause() {
        let fault = Fault::Corrupt { file: "a/b.wal".into(), offset: 24, cause: "crc mismatch".into() };
        assert_eq!(fault.to_string(), "a/b.wal is damaged at byte 24: crc mismatch");
        let fault = Fault::entry(Index(7), Term(2))("no command");
        assert_eq!(fault.to_string(), "entry 7 of term 2 of the log cannot be read: no command");
        let fault = Fault::disk("sync", Path::new("a/b.wal"))(io::Error::from(io::ErrorKind::StorageFull));
        assert!(fault.to_string().starts_with("cannot sync a/b.wal: "));
        assert!(!fault.is_no_room(), "a failed fsync is not recoverable");
        assert!(Fault::disk("preallocate", Path::new("a"))(io::ErrorKind::StorageFull.into()).is_no_room());
        assert!(!Fault::Locked { path: "a".into() }.is_no_room());
    }

    #[test]
    fn what_is_in_the_way_is_no_damage() {
        for (errno, obstacle) in [
            (Errno::EACCES, Some(Obstacle::Permission)),
            (Errno::EPERM, Some(Obstacle::Permission)),
            (Errno::EROFS, Some(Obstacle::ReadOnly)),
            (Errno::ENOSPC, Some(Obstacle::NoRoom)),
            (Errno::EDQUOT, Some(Obstacle::NoRoom)),
            (Errno::EFBIG, Some(Obstacle::FileSize)),
            (Errno::EMFILE, Some(Obstacle::Descriptors)),
            (Errno::ENFILE, Some(Obstacle::Descriptors)),
            (Errno::ENOMEM, Some(Obstacle::Memory)),
            (Errno::EIO, None),
            (Errno::ENOTDIR, None),
        ] {
            let error = || io::Error::from_raw_os_error(errno as i32);
            assert_eq!(Obstacle::of(&error()), obstacle, "{errno}");
            let hint = Fault::disk("open", Path::new("a"))(error()).hint();
            assert_eq!(hint.starts_with("nothing is damaged"), obstacle.is_some(), "{errno}: {hint}");
        }
    }
}
