//! Raft log entries, and the validation of entries from outside.
//!
//! Invariant: [`ContiguousEntries`] has consecutive indexes and non-decreasing terms, so a leader could have written
//! it. Entries from peers and from disk both pass through [`ContiguousEntries::parse`], and are not checked again.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

use crate::ids::{Index, MemberId, Term};

/// An entry of the replicated log. The payload is opaque to Raft.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: Term,
    pub index: Index,
    pub kind: EntryKind,
    /// Empty in the first entry of every term.
    #[cfg_attr(feature = "serde", serde(with = "super::serde_payload"))]
    pub payload: Bytes,
}

/// etcd's entry types.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub enum EntryKind {
    /// A command for the state machine.
    #[default]
    Normal,
    /// A single-member configuration change.
    ConfChange,
    /// A joint configuration change. etcd never logs one, and a member that applies one stops.
    ConfChangeV2,
}

/// A log index and the term of its entry. Two logs that agree on a position agree on everything before it.
///
/// Ordered as Raft compares logs (paper, section 5.4.1): by term, then by index.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct LogPosition {
    /// The entry's term. Zero before the first entry.
    pub term: Term,
    pub index: Index,
}

/// The state that a member must persist in addition to its entries.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct HardState {
    /// The latest term seen.
    pub term: Term,
    /// The member voted for in that term.
    pub vote: Option<MemberId>,
    /// The highest index known to be committed. It may lag, because the next leader restores it.
    pub commit: Index,
}

/// Entries that are validated to follow `after` and each other.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct ContiguousEntries {
    after: LogPosition,
    entries: Vec<Entry>,
}

/// Why entries failed validation.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum NotContiguous {
    /// An entry's index does not follow the previous one.
    Gap {
        /// The previous index.
        after: Index,
        /// The index found.
        found: Index,
    },
    /// An entry's term is lower than the previous one, or zero.
    TermWentBack {
        /// The entry's index.
        at: Index,
    },
}

impl Entry {
    /// The size used for message and memory limits: the payload plus an upper bound on the encoding overhead.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.payload.len() as u64 + ENTRY_OVERHEAD
    }

    /// The entry's position in the log.
    #[must_use]
    pub const fn mark(&self) -> LogPosition {
        LogPosition { term: self.term, index: self.index }
    }
}

impl LogPosition {
    /// The position before the first entry.
    pub const ZERO: Self = Self { term: Term(0), index: Index::ZERO };

    #[must_use]
    pub const fn new(index: Index, term: Term) -> Self {
        Self { term, index }
    }
}

impl ContiguousEntries {
    /// Checks that the entries follow `after` and each other.
    pub fn parse(after: LogPosition, entries: Vec<Entry>) -> Result<Self, NotContiguous> {
        let mut last = after;
        for entry in &entries {
            if INDEX_MAX <= last.index || entry.index != last.index.next() {
                return Err(NotContiguous::Gap { after: last.index, found: entry.index });
            }
            if entry.term < last.term || entry.term == Term(0) {
                return Err(NotContiguous::TermWentBack { at: entry.index });
            }
            last = entry.mark();
        }
        Ok(Self { after, entries })
    }

    /// The position that the entries follow.
    #[must_use]
    pub const fn after(&self) -> LogPosition {
        self.after
    }

    /// The position of the last entry, or `after` if there is none.
    #[must_use]
    pub fn last(&self) -> LogPosition {
        self.entries.last().map_or(self.after, Entry::mark)
    }

    /// The entries, oldest first.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Unwraps the entries.
    #[must_use]
    pub fn into_entries(self) -> Vec<Entry> {
        self.entries
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{} \"{}\"", self.mark(), self.kind, self.payload.escape_ascii())
    }
}

impl fmt::Display for EntryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Normal => "",
            Self::ConfChange => " conf",
            Self::ConfChangeV2 => " conf-v2",
        })
    }
}

impl fmt::Display for NotContiguous {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gap { after, found } => write!(f, "entry {found} follows entry {after}"),
            Self::TermWentBack { at } => write!(f, "the term goes back at entry {at}"),
        }
    }
}

/// No real log reaches this index. Rejecting larger ones keeps increments from overflowing.
pub(super) const INDEX_MAX: Index = Index(u64::MAX / 2);

/// Two varints of ten bytes, three tags, a kind and a length.
const ENTRY_OVERHEAD: u64 = 32;

/// Deprecated alias of [`LogPosition`].
#[doc(hidden)]
#[deprecated = "renamed to `LogPosition`"]
pub type Mark = LogPosition;
/// Deprecated alias of [`ContiguousEntries`].
#[doc(hidden)]
#[deprecated = "renamed to `ContiguousEntries`"]
pub type Run = ContiguousEntries;
/// Deprecated alias of [`NotContiguous`].
#[doc(hidden)]
#[deprecated = "renamed to `NotContiguous`"]
pub type Broken = NotContiguous;
