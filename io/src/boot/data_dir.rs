//! Classifies a data directory by the names it contains, before any file in it is opened.
//!
//! Invariant: a [`DataDir`] is only an observation. It holds no handle and may be stale a moment later. The exclusive
//! lock prevents that, and `Locked` reports that another process holds it.

use crate::fault::OsErrorKind;

/// The cause in a [`DataDir::Corrupt`] whose path is not a directory, for example a regular file.
pub(super) const NOT_A_DIRECTORY: &str = "not a directory";

/// The state of the data directory, and of the WAL directory if it is separate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DataDir {
    /// The directory does not exist yet.
    Absent,
    /// The directory is empty.
    Empty,
    /// The directory holds only entries that no member writes. etcd starts there, with a warning for each.
    Foreign {
        /// The entries' names, sorted.
        names: Vec<String>,
    },
    /// The directory contains `member`.
    Member(MemberDir),
    /// The directory contains `proxy` but not `member`: it belonged to an etcd v2 proxy.
    Proxy,
    /// The directory contains both `member` and `proxy`.
    MemberAndProxy,
    /// The path is itself a `member` directory; the operator meant its parent.
    InsideMember {
        /// The entries that indicate this.
        names: Vec<String>,
    },
    /// A path that must be a directory is not one, or cannot be read.
    Corrupt {
        /// The offending path.
        path: String,
        cause: String,
    },
    /// The operating system denies this process access to part of the directory.
    Inaccessible {
        /// The inaccessible path.
        path: String,
        /// The operating system's error message.
        cause: String,
        /// The kind of problem, if it was recognized.
        obstacle: Option<OsErrorKind>,
    },
    /// Another process is using the directory.
    Locked {
        /// The locked file.
        path: String,
    },
}

/// The state of a data directory that contains `member`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct MemberDir {
    /// Whether the WAL has at least one segment, which means that the member was initialized.
    pub wal: Presence,
    /// Whether detcd's store, `member/lmdb`, exists.
    pub store: Presence,
    /// Whether etcd's store, `member/snap/db`, exists.
    pub etcd_store: Presence,
    /// Whether there is a WAL in `member/wal` although `--wal-dir` points elsewhere.
    pub default_wal: Presence,
    /// Whether detcd's store contains the marker of an unfinished import.
    pub import_marker: Presence,
    /// Entries next to `member` that no member writes, sorted.
    pub foreign: Vec<String>,
}

/// Whether a file or directory exists.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub enum Presence {
    #[default]
    Absent,
    Present,
}

impl Presence {
    /// `Present` if the condition holds.
    #[must_use]
    pub const fn when(exists: bool) -> Self {
        if exists { Self::Present } else { Self::Absent }
    }
}
