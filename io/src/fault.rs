//! How this machine fails. A fault is never replicated and never an answer to a client: the member stops.
//!
//! The invariant: there is one closed list, and each entry says what an operator needs – which file, where in it, and why. Answers
//! that every member gives alike (`Rejected`) live in the engine and never appear here.

use core::fmt;
use std::io;
use std::path::{Path, PathBuf};

use detcd_core::ids::{Index, MemberId, Term};
use nix::errno::Errno;

/// A failure of this machine.
///
/// Closed on purpose: a new way to fail is a new variant here, so that every place that sorts faults is seen by the compiler.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The operating system refused or failed a call on a file or directory.
    #[error("cannot {op} {}: {source}", .path.display())]
    Disk {
        /// The file or directory.
        path: PathBuf,
        /// What was tried, as a verb: "open", "write", "sync".
        op: &'static str,
        /// What the system said.
        source: io::Error,
    },
    /// A file holds bytes that it cannot lawfully hold.
    #[error("{} is damaged at byte {offset}: {cause}", .file.display())]
    Corrupt {
        /// The file.
        file: PathBuf,
        /// Where in the file the damage shows.
        offset: u64,
        /// What is wrong there.
        cause: String,
    },
    /// A committed entry says what no command says. A later version may have written it; skipping it would be silent damage.
    #[error("entry {index} of term {term} of the log cannot be read: {cause}")]
    Entry {
        /// Its index.
        index: Index,
        /// Its term.
        term: Term,
        /// What is wrong with its payload.
        cause: String,
    },
    /// Files that belong together do not fit each other, or one of them is gone.
    #[error("{}: {cause}", .path.display())]
    Unfit {
        /// The directory or file.
        path: PathBuf,
        /// What does not fit.
        cause: String,
    },
    /// Another process holds the lock on a file.
    #[error("{} is locked by another process", .path.display())]
    Locked {
        /// The file.
        path: PathBuf,
    },
    /// A file failed before, so that nobody knows what it holds; it is not written again.
    #[error("{} failed earlier and is not written again", .path.display())]
    AfterFault {
        /// The file or directory.
        path: PathBuf,
    },
    /// The store's engine failed, or holds what it cannot lawfully hold.
    #[error("cannot {action} the store: {cause}")]
    Store {
        /// What was tried, as a verb.
        action: &'static str,
        /// What the engine said, or what is wrong.
        cause: String,
    },
    /// A leader's heartbeat names entries as committed that this member told of and does not have.
    #[error(
        "{leader} has entries committed that this member acknowledged and does not have: its log was corrupted, truncated or \
         lost, or its directory is an older copy; remove the member and add it anew, with an empty directory"
    )]
    LogLost {
        /// The leader.
        leader: MemberId,
    },
    /// A part of the member ended although it is still needed.
    #[error("{0} is gone")]
    Gone(&'static str),
    /// The log holds a committed command that this version cannot carry out. Skipping it would be silent damage.
    #[error("a committed command is not built yet: {0}")]
    Unbuilt(&'static str),
}

/// What to do about damage.
pub(crate) const DAMAGED: &str = "nothing was changed; if other members run, remove this one and add it anew with an empty directory, else restore a snapshot";

/// What keeps a member from its files although nothing is wrong with them. Each is mended in a place of its own.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Obstacle {
    /// The user of the process may not do this.
    Permission,
    /// The file system takes no writes.
    ReadOnly,
    /// The disk, or the user's share of it, is full.
    NoRoom,
    /// No file of this process may be as large.
    FileSize,
    /// The process, or the machine, has too many files open.
    Descriptors,
    /// The process gets no more memory, or address space.
    Memory,
}

impl Obstacle {
    /// What is in the way, if it is one of these.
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

    /// What to do about it.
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
    /// What an operator should do about it; empty where the text says it already.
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

    /// Makes the fault of an entry whose payload does not decode; to be used with `map_err`.
    pub fn entry<E: fmt::Display>(index: Index, term: Term) -> impl Fn(E) -> Self {
        move |error| Self::Entry { index, term, cause: error.to_string() }
    }

    /// Makes the fault of a failed call; to be used with `map_err`.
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
