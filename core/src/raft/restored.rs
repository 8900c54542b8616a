//! Builds and validates the persisted state from which a member starts.
//!
//! This state comes from a file, so an inconsistency is a typed error and never a panic.

use alloc::vec::Vec;
use core::fmt;

use super::configuration::Configuration;
use super::effect::Write;
use super::entry::{ContiguousEntries, Entry, EntryKind, HardState, INDEX_MAX, LogPosition, NotContiguous};
use super::evicted::EvictedEntries;
use super::log::Log;
use super::receive::TERM_MAX;
use super::snapshot::Snapshot;
use crate::ids::{Index, MemberId, Term};

/// A member's persisted state, or the initial state created at bootstrap.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Restored {
    /// The latest hard state.
    pub hard_state: HardState,
    /// The start of the log: the position of the latest snapshot record.
    pub base: LogPosition,
    /// The members as of `applied`. Empty for a joining member that has received nothing yet.
    pub configuration: Configuration,
    /// The entries after `base`.
    pub entries: Vec<Entry>,
    /// The store's applied index. `Apply` resumes after it.
    pub applied: Index,
}

/// Why a member cannot start from its persisted state.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Malformed {
    /// The store is behind the start of the log, so the entries in between are missing.
    AppliedBeforeBase {
        /// The store's applied index.
        applied: Index,
        /// The log's base index.
        base: Index,
    },
    /// The sole voter's store is ahead of its log, so new entries would get indexes that count as applied.
    AppliedBeyondLog {
        /// The store's applied index.
        applied: Index,
        /// The log's last index.
        last: Index,
    },
    /// The commit index lies outside the log.
    CommitOutsideLog {
        commit: Index,
        /// The log's base index.
        base: Index,
        /// The log's last index.
        last: Index,
    },
    /// The entries are not contiguous.
    Entries(NotContiguous),
    /// The configuration is invalid: it has a member in two roles, or too many members.
    Configuration,
    /// A term or an index is larger than any cluster can have reached.
    OutOfRange,
    /// A member ID is zero.
    ZeroMember,
}

impl Restored {
    /// The state for the first boot of an initial member. All initial members need the same voters and the same initial
    /// state machine.
    ///
    /// The log starts after index 1, as if a snapshot held the initial state. A member that joins later therefore gets
    /// a snapshot, and learns the initial voters from it.
    #[must_use]
    pub fn bootstrap(voters: impl IntoIterator<Item = MemberId>) -> Self {
        let base = LogPosition::new(Index(1), Term(1));
        Self {
            hard_state: HardState { term: base.term, vote: None, commit: base.index },
            base,
            configuration: Configuration::of_voters(voters),
            entries: Vec::new(),
            applied: base.index,
        }
    }

    /// The state for the first boot of a member that joins a running cluster. It waits for the leader.
    #[must_use]
    pub fn joining() -> Self {
        Self {
            hard_state: HardState::default(),
            base: LogPosition::ZERO,
            configuration: Configuration::default(),
            entries: Vec::new(),
            applied: Index::ZERO,
        }
    }

    /// Adds the next write of the WAL. If it has a snapshot, the state machine must start from that snapshot's data.
    ///
    /// # Errors
    /// The write's entries start outside the log, so writes are missing or out of order. The state is unchanged.
    pub fn replay(&mut self, write: Write) -> Result<(), Malformed> {
        let (base, last) = match &write.snapshot {
            Some(snapshot) => (snapshot.mark.index, snapshot.mark.index),
            None => (self.base.index, self.entries.last().map_or(self.base.index, |entry| entry.index)),
        };
        if let Some(first) = write.entries.first() {
            if first.index <= base || 1 < first.index.distance_from(last) {
                return Err(Malformed::Entries(NotContiguous::Gap { after: last, found: first.index }));
            }
            self.entries.truncate(self.entries.partition_point(|entry| entry.index < first.index));
        }
        if let Some(snapshot) = write.snapshot {
            self.entries.clear();
            self.compact(snapshot);
        }
        self.entries.extend(write.entries);
        if let Some(hard_state) = write.hard_state {
            // The write may have been in flight during `compact`.
            self.hard_state = HardState { commit: hard_state.commit.max(base), ..hard_state };
        }
        Ok(())
    }

    /// Discards the entries that a durable snapshot of this member's state machine includes. A snapshot before the
    /// start of the log has no effect.
    pub fn compact(&mut self, snapshot: Snapshot) {
        let index = snapshot.mark.index;
        if index < self.base.index {
            return;
        }
        self.entries.retain(|entry| index < entry.index);
        self.base = snapshot.mark;
        self.hard_state.commit = self.hard_state.commit.max(index);
        if self.applied <= index {
            (self.applied, self.configuration) = (index, snapshot.configuration);
        }
    }

    /// Checks the fields against each other and builds the log, in which `evicted` precedes `entries`.
    pub(super) fn parse(self, id: MemberId, evicted: EvictedEntries) -> Result<(HardState, Self, Log), Malformed> {
        let mut restored = self;
        if restored.configuration.contains(MemberId(0)) || id == MemberId(0) {
            return Err(Malformed::ZeroMember);
        }
        if !restored.configuration.is_valid() {
            return Err(Malformed::Configuration);
        }
        let base = restored.base;
        if TERM_MAX < restored.hard_state.term.max(base.term) || INDEX_MAX < base.index.max(restored.applied) {
            return Err(Malformed::OutOfRange);
        }
        let entries = core::mem::take(&mut restored.entries);
        let resident = evicted.validate(base).and_then(|after| ContiguousEntries::parse(after, entries));
        let log = Log::with_evicted(base, evicted, resident.map_err(Malformed::Entries)?);
        let last = log.last();
        let commit = restored.hard_state.commit;
        if commit < base.index || last.index < commit {
            return Err(Malformed::CommitOutsideLog { commit, base: base.index, last: last.index });
        }
        let applied = restored.applied;
        if applied < base.index {
            return Err(Malformed::AppliedBeforeBase { applied, base: base.index });
        }
        if last.index < applied && restored.configuration.is_sole_voter(id) {
            return Err(Malformed::AppliedBeyondLog { applied, last: last.index });
        }
        if TERM_MAX < last.term {
            return Err(Malformed::OutOfRange);
        }
        let mut hard_state = restored.hard_state;
        if hard_state.term < last.term {
            // A torn write can keep entries but lose the hard state that follows them. No vote was sent in that term,
            // because votes wait for the disk.
            hard_state = HardState { term: last.term, vote: None, commit };
        }
        // Applied entries are committed, even if the persisted commit index lags.
        hard_state.commit = commit.max(applied.min(last.index)).max(implied_commit(&log));
        Ok((hard_state, restored, log))
    }
}

/// The index of the second-to-last membership change. A leader appends a change only when all earlier ones are applied,
/// so this one is committed, even if a torn write lost the commit index that said so. Without this, the member could
/// campaign two changes behind, with a quorum that is disjoint from another one.
fn implied_commit(log: &Log) -> Index {
    let mut changes =
        log.evicted().changes().chain(log.entries()).rev().filter(|entry| entry.kind != EntryKind::Normal);
    changes.nth(1).map_or(Index::ZERO, |entry| entry.index)
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AppliedBeforeBase { applied, base } => {
                write!(f, "the store has applied entry {applied}, but the log begins after entry {base}")
            }
            Self::AppliedBeyondLog { applied, last } => {
                write!(f, "the store has applied entry {applied}, but the log ends at entry {last}")
            }
            Self::Configuration => write!(f, "the configuration has a member in two roles, or too many members"),
            Self::CommitOutsideLog { commit, base, last } => {
                write!(f, "commit index {commit} is outside the log, which spans entries {base} to {last}")
            }
            Self::Entries(error) => write!(f, "the log is broken: {error}"),
            Self::OutOfRange => write!(f, "a term or an index is out of range"),
            Self::ZeroMember => write!(f, "member id zero is not allowed"),
        }
    }
}

impl core::error::Error for Malformed {}
